//! Tests volumes that are backed by an external S3 bucket.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use reqwest::Method;
use serde_json::{Value, json};

use crate::Rule;
use crate::world::{EU, US, World};

pub const RULES: &[Rule] = &[
    ("sandboxes_of_all_regions_share_a_bucket", shared),
    ("unusable_bucket_is_rejected_with_a_reason", refused),
];

pub const ON_DOCKER: &[Rule] = &[("docker_rejects_bucket_mounts", on_docker)];

const DATA: &str = "/home/daytona/data";
/// Writes are uploaded after one second, and other mounts poll every five seconds.
const SEEN_WITHIN: Duration = Duration::from_secs(30);

struct Service {
    s3: S3,
    dir: tempfile::TempDir,
}

impl Service {
    fn start() -> Service {
        let dir = tempfile::tempdir().unwrap();
        Service { s3: S3::start(dir.path()).unwrap(), dir }
    }

    fn bucket(&self, change: Value) -> Value {
        let mut bucket = json!({
            "endpoint": self.s3.endpoint(), "bucket": BUCKET, "prefix": "team/a",
            "accessKeyId": ACCESS_KEY_ID, "secretAccessKey": SECRET_KEY,
        });
        bucket.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        bucket
    }

    fn object(&self, key: &str) -> PathBuf {
        self.dir.path().join(BUCKET).join("team/a").join(key)
    }
}

/// A volume that is deleted on drop.
struct Volume<'w> {
    world: &'w World,
    id: String,
}

impl<'w> Volume<'w> {
    fn new(world: &'w World, name: &str, bucket: Value) -> Volume<'w> {
        let made = world.api(0, Method::POST, "/volumes", Some(json!({ "name": name, "bucket": bucket })));
        let made = made.expect(200);
        assert!(!made.body.contains(SECRET_KEY), "{}", made.body);
        Volume { world, id: made.json()["id"].as_str().expect("an id").to_owned() }
    }
}

impl Drop for Volume<'_> {
    fn drop(&mut self) {
        let url = format!("{}/volumes/{}", self.world.cluster.api(0), self.id);
        let _ =
            self.world.try_send(self.world.http.delete(url).bearer_auth(&self.world.cluster.ready.api_key));
    }
}

fn mounted(volume: &str, more: Value) -> Value {
    let mut mount = json!({ "volumeId": volume, "mountPath": DATA });
    mount.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({ "volumes": [mount] })
}

fn shared(world: &World) {
    let service = Service::start();
    let volume = Volume::new(world, "store", service.bucket(json!({})));
    for node in [EU[0], EU[1], US] {
        for path in [format!("/volumes/{}", volume.id), "/volumes/by-name/store".to_owned()] {
            let shown = world.get(node, &path).expect(200);
            assert_eq!(shown.json()["bucket"]["bucket"], BUCKET);
            assert!(!shown.body.contains(SECRET_KEY));
        }
        let listed = world.get(node, "/volumes").expect(200);
        assert!(listed.body.contains(&volume.id) && !listed.body.contains(SECRET_KEY), "{}", listed.body);
    }

    let mut in_us = mounted("store", json!({}));
    in_us["target"] = json!("us");
    let (here, there) = (world.create_with(0, mounted(&volume.id, json!({}))), world.create_with(0, in_us));
    assert!(EU.contains(&here.owner) && there.owner == US, "a bucket must not constrain placement");
    let shown = world.get(0, &format!("/sandbox/{}", here.id)).expect(200);
    assert_eq!(shown.json()["volumes"], json!([{ "volumeId": volume.id, "mountPath": DATA }]));
    assert!(!shown.body.contains(SECRET_KEY));

    let write = format!(
        "sh -c 'mkdir {DATA}/deep && echo from here > {DATA}/deep/file && stat -c %U {DATA}/deep/file'"
    );
    assert_eq!(world.exec(1, &here, &write), (0, "daytona\n".to_owned()));
    let object = service.object("deep/file");
    world.eventually(SEEN_WITHIN, || {
        let text = fs::read_to_string(&object).unwrap_or_default();
        (text == "from here\n", text)
    });
    world.eventually(SEEN_WITHIN, || {
        let read = world.exec(0, &there, &format!("cat {DATA}/deep/file"));
        (read.1 == "from here\n", read)
    });

    let part = json!({ "subpath": "deep", "readOnly": true });
    let reader = world.create_with(1, mounted("store", part));
    assert_eq!(world.exec(0, &reader, &format!("cat {DATA}/file")), (0, "from here\n".to_owned()));
    let refused = world.exec(0, &reader, &format!("touch {DATA}/new"));
    assert!(refused.0 != 0 && refused.1.contains("Read-only"), "{refused:?}");

    let path = format!("/volumes/{}", volume.id);
    let answer = world.api(1, Method::DELETE, &path, None).expect(409).body;
    assert!(answer.contains("in use by"), "{answer}");
    drop((here, there, reader));
    world.api(1, Method::DELETE, &path, None).expect(200);
    world.get(2, &path).expect(404);
    assert!(object.exists(), "the bucket keeps its files");
}

fn refused(world: &World) {
    let service = Service::start();
    let locked = Volume::new(world, "locked", service.bucket(json!({ "readOnly": true })));
    let again = |name: &str, bucket: Value| {
        world.api(1, Method::POST, "/volumes", Some(json!({ "name": name, "bucket": bucket })))
    };
    let reader = world.create_with(0, mounted("locked", json!({})));
    let refused = world.exec(0, &reader, &format!("touch {DATA}/new"));
    assert!(refused.0 != 0 && refused.1.contains("Read-only"), "{refused:?}");

    again("locked", service.bucket(json!({}))).expect(409);
    world.api(1, Method::POST, "/volumes", Some(json!({ "name": "locked" }))).expect(409);
    for (change, word) in [
        (json!({ "secretAccessKey": "another" }), "refuses this key"),
        (json!({ "bucket": "nobodys" }), "no bucket of this name"),
        (json!({ "bucket": "a/b" }), "bucket must be"),
        (json!({ "endpoint": "s3.example.org" }), "https://"),
        (json!({ "endpoint": "http://127.0.0.1:1" }), "does not respond"),
        (json!({ "prefix": "../x" }), "prefix"),
        (json!({ "accessKeyId": "" }), "accessKeyId"),
    ] {
        let answer = again("other", service.bucket(change.clone())).expect(400).body;
        assert!(answer.contains(word) && !answer.contains(SECRET_KEY), "{change}: {answer}");
    }
    drop((reader, locked));
}

fn on_docker(world: &World) {
    let service = Service::start();
    let volume = Volume::new(world, "store", service.bucket(json!({})));
    let answer = world.api(0, Method::POST, "/sandbox", Some(mounted(&volume.id, json!({}))));
    let answer = answer.expect(400).body;
    assert!(answer.contains("embedded runtime"), "{answer}");
}
