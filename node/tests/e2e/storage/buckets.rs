//! Tests volumes that are backed by an external S3 bucket.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use atoll_api::warning;
use atoll_testkit::Suite;
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use super::durability::cluster::Cluster;
use crate::harness::world::{EU, US, World};
use crate::{TestCase, catch_panic};

pub const TESTS: &[TestCase] = &[
    ("sandboxes_of_all_regions_share_a_bucket", shared),
    ("unusable_bucket_is_rejected_with_a_reason", invalid_buckets),
];

pub const GVISOR_TESTS: &[TestCase] = &[("a_stop_pause_or_delete_waits_for_bucket_uploads", awaited_uploads)];

pub const DOCKER_TESTS: &[TestCase] = &[("docker_rejects_bucket_mounts", on_docker)];

pub fn tests() -> Vec<Trial> {
    vec![Suite::Faults.test("buckets::files_that_miss_their_bucket_are_reported", || catch_panic(outage))]
}

const DATA: &str = "/home/daytona/data";
/// Writes are uploaded after one second, and other mounts poll every five seconds.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

struct Service {
    s3: S3,
    dir: tempfile::TempDir,
}

impl Service {
    fn start() -> Service {
        let dir = tempfile::tempdir().unwrap();
        Service { s3: S3::start(dir.path()).unwrap(), dir }
    }

    fn bucket(&self, overrides: Value) -> Value {
        let mut bucket = json!({
            "endpoint": self.s3.endpoint(), "bucket": BUCKET, "prefix": "team/a",
            "accessKeyId": ACCESS_KEY_ID, "secretAccessKey": SECRET_KEY,
        });
        bucket.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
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
        let created = world.api(0, Method::POST, "/volumes", Some(json!({ "name": name, "bucket": bucket })));
        let created = created.expect(200);
        assert!(!created.body.contains(SECRET_KEY), "{}", created.body);
        Volume { world, id: created.json()["id"].as_str().expect("an id").to_owned() }
    }
}

impl Drop for Volume<'_> {
    fn drop(&mut self) {
        let url = format!("{}/volumes/{}", self.world.cluster.api(0), self.id);
        let _ =
            self.world.try_send(self.world.http.delete(url).bearer_auth(&self.world.cluster.ready.api_key));
    }
}

fn with_mount(volume: &str, extra: Value) -> Value {
    let mut mount = json!({ "volumeId": volume, "mountPath": DATA });
    mount.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({ "volumes": [mount] })
}

fn shared(world: &World) {
    let service = Service::start();
    let volume = Volume::new(world, "store", service.bucket(json!({})));
    for node in [EU[0], EU[1], US] {
        for path in [format!("/volumes/{}", volume.id), "/volumes/by-name/store".to_owned()] {
            let info = world.get(node, &path).expect(200);
            assert_eq!(info.json()["bucket"]["bucket"], BUCKET);
            assert!(!info.body.contains(SECRET_KEY));
        }
        let listed = world.get(node, "/volumes").expect(200);
        assert!(listed.body.contains(&volume.id) && !listed.body.contains(SECRET_KEY), "{}", listed.body);
    }

    let nested = ["/a", "/a/b"].map(|path| json!({ "volumeId": "store", "mountPath": path }));
    let refusal = world.api(0, Method::POST, "/sandbox", Some(json!({ "volumes": nested }))).expect(400).body;
    assert!(refusal.contains("/a/b is within a bucket's mount path"), "{refusal}");

    let mut in_us = with_mount("store", json!({}));
    in_us["target"] = json!("us");
    let (eu_sandbox, us_sandbox) =
        (world.create_with(0, with_mount(&volume.id, json!({}))), world.create_with(0, in_us));
    assert!(
        EU.contains(&eu_sandbox.owner) && us_sandbox.owner == US,
        "a bucket must not constrain placement"
    );
    let info = world.get(0, &format!("/sandbox/{}", eu_sandbox.id)).expect(200);
    assert_eq!(info.json()["volumes"], json!([{ "volumeId": volume.id, "mountPath": DATA }]));
    assert!(!info.body.contains(SECRET_KEY));

    let write = format!(
        "sh -c 'mkdir {DATA}/deep && echo from here > {DATA}/deep/file && stat -c %U {DATA}/deep/file'"
    );
    assert_eq!(world.exec(1, &eu_sandbox, &write), (0, "daytona\n".to_owned()));
    let object = service.object("deep/file");
    world.eventually(SYNC_TIMEOUT, || {
        let text = fs::read_to_string(&object).unwrap_or_default();
        (text == "from here\n", text)
    });
    world.eventually(SYNC_TIMEOUT, || {
        let read = world.exec(0, &us_sandbox, &format!("cat {DATA}/deep/file"));
        (read.1 == "from here\n", read)
    });

    let options = json!({ "subpath": "deep", "readOnly": true });
    let reader = world.create_with(1, with_mount("store", options));
    assert_eq!(world.exec(0, &reader, &format!("cat {DATA}/file")), (0, "from here\n".to_owned()));
    let rejected = world.exec(0, &reader, &format!("touch {DATA}/new"));
    assert!(rejected.0 != 0 && rejected.1.contains("Read-only"), "{rejected:?}");

    let path = format!("/volumes/{}", volume.id);
    let response = world.api(1, Method::DELETE, &path, None).expect(409).body;
    assert!(response.contains("in use by"), "{response}");
    drop((eu_sandbox, us_sandbox, reader));
    world.api(1, Method::DELETE, &path, None).expect(200);
    world.get(2, &path).expect(404);
    assert!(!world.get(US, "/volumes").expect(200).body.contains(&volume.id));
    assert!(object.exists(), "the bucket keeps its files");
}

fn awaited_uploads(world: &World) {
    let service = Service::start();
    let volume = Volume::new(world, "results", service.bucket(json!({})));
    let uploaded = |key: &str| fs::read_to_string(service.object(key)).unwrap_or_default();
    // A regular volume keeps two sandboxes on one node.
    let pin =
        world.api(0, Method::POST, "/volumes", Some(json!({ "name": "results-pin" }))).expect(200).json();
    let pin = Volume { world, id: pin["id"].as_str().unwrap().to_owned() };
    let mut body = with_mount(&volume.id, json!({}));
    body["volumes"].as_array_mut().unwrap().push(json!({ "volumeId": pin.id, "mountPath": "/pin" }));
    let [sandbox, neighbor] = [body.clone(), body].map(|body| world.create_with(0, body));
    let run = |sandbox, script: &str| {
        assert_eq!(world.exec(0, sandbox, &format!("sh -c 'cd {DATA} && {script}'")), (0, String::new()));
    };
    let in_background = |script: &str, file: &str| {
        format!("({script}) >/dev/null 2>&1 & until test -s {DATA}/{file}; do sleep 0.1; done")
    };
    let hold_open =
        |file: &str| in_background(&format!("exec 3>{file}; echo open >&3; exec sleep 999"), file);
    let request = |method: Method, action: &str| {
        let path = format!("/sandbox/{}{action}", sandbox.id);
        let response =
            world.repeat_while_unavailable(|| world.api(1, method.clone(), &path, None)).expect(200);
        assert!(!response.headers.contains_key(warning::HEADER), "{:?}", response.headers);
        assert_ne!(response.json()["backupState"], "Error", "{}", response.body);
    };

    run(&sandbox, "echo paused >paused");
    request(Method::POST, "/pause");
    assert_eq!(uploaded("paused"), "paused\n");
    request(Method::POST, "/start");

    // The files that a neighbor is using never finish uploading, and must not count against this sandbox.
    run(&neighbor, &hold_open("log"));
    run(&neighbor, &in_background("while :; do echo . >>heartbeat; sleep 0.3; done", "heartbeat"));
    run(&sandbox, &hold_open("stopped"));
    request(Method::POST, "/stop");
    assert_eq!(uploaded("stopped"), "open\n");

    request(Method::POST, "/start");
    run(&sandbox, &hold_open("deleted"));
    request(Method::DELETE, "");
    assert_eq!((uploaded("deleted"), uploaded("log")), ("open\n".to_owned(), String::new()));
}

fn outage() {
    let (mut cluster, mut service) = (Cluster::start_on_gvisor(3), Service::start());
    cluster.wait_for_voters();
    cluster.post("/api/volumes", json!({ "name": "store", "bucket": service.bucket(json!({})) }));
    let id = cluster.create(with_mount("store", json!({})));
    let (node, node_id) = (cluster.owner(&id).unwrap(), cluster.sandbox(&id)["runnerId"].take());
    let at_risk = format!("volume store: 1 file is only on {node} and not yet in the bucket");
    let hold_open = "(exec 3>file; echo late >&3; exec sleep 999) >/dev/null 2>&1";
    cluster.exec(&id, &format!("cd {DATA}; {hold_open} & until test -s {DATA}/file; do sleep 0.1; done"));
    service.s3.stop();

    let stopped = cluster.act(&id, "stop");
    assert_eq!((&stopped["state"], &stopped["backupState"]), (&json!("stopped"), &json!("Error")));
    assert!(stopped["backupErrorReason"].as_str().unwrap().contains(&at_risk), "{stopped}");
    let (_, warnings) = cluster.atoll(&["sandbox", "delete", &id]);
    assert!(warnings.contains(&at_risk), "{warnings}");
    let (output, warnings) = cluster.atoll(&["node", "drain", &node]);
    assert!(output.contains("partly drained") && warnings.contains(&at_risk), "{output}{warnings}");
    let removal =
        cluster.request(Method::DELETE, &format!("/api/cluster/nodes/{}", node_id.as_str().unwrap()));
    let refusal = cluster.world.send(removal).expect(409).body;
    assert!(refusal.contains(&at_risk), "{refusal}");

    service.s3.resume().unwrap();
    cluster.leave(&node);
    assert_eq!(fs::read_to_string(service.object("file")).unwrap(), "late\n");
}

fn invalid_buckets(world: &World) {
    let service = Service::start();
    let locked = Volume::new(world, "locked", service.bucket(json!({ "readOnly": true })));
    world.api(1, Method::POST, "/volumes", Some(json!({ "name": "locked" }))).expect(409);
    let create_volume = |name: &str, bucket: Value| {
        world.api(1, Method::POST, "/volumes", Some(json!({ "name": name, "bucket": bucket })))
    };
    let reader = world.create_with(0, with_mount("locked", json!({})));
    let rejected = world.exec(0, &reader, &format!("touch {DATA}/new"));
    assert!(rejected.0 != 0 && rejected.1.contains("Read-only"), "{rejected:?}");

    create_volume("locked", service.bucket(json!({}))).expect(409);
    for (overrides, expected) in [
        (json!({ "secretAccessKey": "another" }), "refuses this key"),
        (json!({ "bucket": "nobodys" }), "no bucket of this name"),
        (json!({ "bucket": "a/b" }), "bucket must be"),
        (json!({ "endpoint": "s3.example.org" }), "https://"),
        (json!({ "endpoint": "http://127.0.0.1:1" }), "does not respond"),
        (json!({ "prefix": "../x" }), "prefix"),
        (json!({ "accessKeyId": "" }), "accessKeyId"),
    ] {
        let response = create_volume("other", service.bucket(overrides.clone())).expect(400).body;
        assert!(response.contains(expected) && !response.contains(SECRET_KEY), "{overrides}: {response}");
    }
    drop((reader, locked));
}

fn on_docker(world: &World) {
    let service = Service::start();
    let volume = Volume::new(world, "store", service.bucket(json!({})));
    let response = world.api(0, Method::POST, "/sandbox", Some(with_mount(&volume.id, json!({}))));
    let response = response.expect(400).body;
    assert!(response.contains("embedded runtime"), "{response}");
}
