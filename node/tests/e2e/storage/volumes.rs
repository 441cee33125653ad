//! Tests volumes, which sandboxes share and which outlive them.

use std::path::Path;
use std::time::Duration;

use atoll_testkit::dev::DevCluster;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{EU, TestSandbox, US, World};

pub const TESTS: &[TestCase] = &[
    ("volume_is_shared_and_outlives_its_sandboxes", shared),
    ("sandbox_is_created_in_its_volumes_region", across_regions),
    ("volumes_are_colocated_unless_both_are_in_use", colocation),
    ("invalid_volume_requests_are_rejected_with_a_reason", invalid_requests),
    ("volume_is_remounted_after_a_stop", stopped),
    ("volume_version_is_read_only_and_pinned_on_other_nodes", versions),
    ("volume_and_its_sandboxes_fail_over_together", failover),
];

pub const EXCLUSIVE_TESTS: &[TestCase] = &[("volume_colocation_avoids_cordoned_nodes", avoids_cordon)];

pub const DOCKER_TESTS: &[TestCase] = &[("docker_rejects_volumes", no_volumes)];

const DATA: &str = "/home/daytona/data";
/// Covers the 6 s until a node is marked down, plus restarting the volume and then its sandboxes.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// A volume that is deleted, with its contents, on drop.
pub struct Volume<'w> {
    world: &'w World,
    id: String,
    name: &'static str,
}

impl<'w> Volume<'w> {
    pub fn new(world: &'w World, entry_node: usize, name: &'static str) -> Volume<'w> {
        let created =
            world.api(entry_node, Method::POST, "/volumes", Some(json!({ "name": name }))).expect(200).json();
        assert_eq!((&created["name"], &created["state"]), (&json!(name), &json!("ready")), "{created}");
        Volume { world, id: created["id"].as_str().expect("an id").to_owned(), name }
    }

    /// Creates a volume on a different node. A volume is placed on the node that receives the request, unless
    /// that node is much busier than another.
    fn on_another_node(&self, name: &'static str) -> Volume<'w> {
        let mut tries =
            EU.into_iter().cycle().take(30).map(|entry_node| Volume::new(self.world, entry_node, name));
        tries.find(|other| other.node() != self.node()).expect("there are three nodes")
    }

    fn node(&self) -> Value {
        self.world.get(0, &format!("/volumes/{}", self.id)).json()["runnerId"].clone()
    }

    fn mount_at(&self, path: &str, sub_path: Option<&str>) -> Value {
        json!({ "volumes": [{ "volumeId": self.name, "mountPath": path, "subpath": sub_path }] })
    }
}

impl Drop for Volume<'_> {
    fn drop(&mut self) {
        let url = format!("{}/volumes/{}", self.world.cluster.api(0), self.id);
        let _ =
            self.world.try_send(self.world.http.delete(url).bearer_auth(&self.world.cluster.ready.api_key));
    }
}

fn shared(world: &World) {
    let volume = Volume::new(world, 0, "shared");
    let first = world.create_with(1, volume.mount_at(DATA, None));
    let second = world.create_with(2, volume.mount_at("/srv", Some("deep/in")));
    assert_eq!(first.owner, second.owner, "both sandboxes must be on the volume's node");

    let info = world.get(0, &format!("/sandbox/{}", second.id)).expect(200).json();
    assert_eq!(
        info["volumes"],
        json!([{ "volumeId": volume.id, "mountPath": "/srv", "subpath": "deep/in" }])
    );
    assert_eq!(world.exec(0, &first, &format!("sh -c 'echo from first > {DATA}/deep/in/file'")).0, 0);
    assert_eq!(world.exec(1, &second, "cat /srv/file").1, "from first\n");
    drop((first, second));

    let third = world.create_with(0, volume.mount_at(DATA, None));
    assert_eq!(world.exec(1, &third, &format!("cat {DATA}/deep/in/file")).1, "from first\n");
    assert_eq!(world.exec(1, &third, &format!("fallocate -l 50M {DATA}/large")).0, 0);
    for node in [EU[0], EU[1], US] {
        // A list omits the usage if the volume's node takes more than a second to report it.
        let used = world.eventually(Duration::from_secs(30), || {
            let all = world.get(node, "/volumes").expect(200).json();
            let listed: Vec<_> =
                all.as_array().unwrap().iter().filter(|listed| listed["id"] == volume.id).collect();
            assert_eq!(listed.len(), 1, "{all}");
            let used = listed[0]["usedBytes"].as_u64();
            (used.is_some(), used)
        });
        assert!((50 << 20..1 << 30).contains(&used.unwrap()), "{used:?}");
        assert_eq!(world.get(node, "/volumes/by-name/shared").expect(200).json()["id"], volume.id);
        // The volume must not be visible as a sandbox.
        assert!(!world.get(node, "/sandbox").expect(200).body.contains(&volume.id));
        for path in [format!("/sandbox/{}", volume.id), "/sandbox/volume%2Fshared".to_owned()] {
            world.get(node, &path).expect(404);
        }
        let daemon = format!("{}/toolbox/{}/files", world.cluster.node(node).http, volume.id);
        world.send(world.http.get(daemon).bearer_auth(&world.cluster.ready.api_key)).expect(404);
    }
}

fn colocation(world: &World) {
    let first = Volume::new(world, 0, "one");
    let second = first.on_another_node("other");
    let users = [&first, &second].map(|volume| world.create_with(0, volume.mount_at(DATA, None)));
    for (user, volume) in users.iter().zip([&first, &second]) {
        assert_eq!(world.exec(1, user, &format!("sh -c 'echo {} > {DATA}/file'", volume.name)).0, 0);
    }
    let both = json!({ "volumes": [{ "volumeId": "other", "mountPath": "/b" }, { "volumeId": "one", "mountPath": "/a" }] });
    let rejected = world.api(1, Method::POST, "/sandbox", Some(both.clone())).expect(409).body;
    assert!(rejected.contains("cannot move while a sandbox mounts it"), "{rejected}");
    let [remaining, deleted] = users;
    drop(deleted);

    let sandbox = world.create_with(2, both);

    assert_eq!((sandbox.owner, second.node()), (remaining.owner, first.node()));
    assert_eq!(world.exec(0, &sandbox, "cat /a/file /b/file").1, "one\nother\n");
}

fn avoids_cordon(world: &World) {
    let first = Volume::new(world, 0, "left");
    let second = first.on_another_node("right");
    // Without the cordon, the unmounted volume with the lowest ID would stay in place.
    let lowest = [&first, &second].into_iter().min_by_key(|volume| &volume.id).unwrap();
    let cordoned = lowest.node();
    let cordon = format!("/cluster/nodes/{}/cordon", cordoned.as_str().unwrap());
    world.api(0, Method::PUT, &cordon, None).expect(204);
    let both = json!({ "volumes": [{ "volumeId": first.id, "mountPath": "/a" }, { "volumeId": second.id, "mountPath": "/b" }] });
    let created = world.api(0, Method::POST, "/sandbox", Some(both));
    world.api(0, Method::DELETE, &cordon, None).expect(204);
    let created = created.expect(200).json();
    world.api(0, Method::DELETE, &format!("/sandbox/{}", created["id"].as_str().unwrap()), None).expect(200);
    assert_ne!(created["runnerId"], cordoned);
}

fn across_regions(world: &World) {
    let volume = Volume::new(world, US, "far");
    let info = world.get(0, "/volumes/by-name/far").expect(200).json();
    assert_eq!(info["target"], "us");

    let sandbox = world.create_with(0, volume.mount_at(DATA, None));

    assert_eq!(sandbox.owner, US);
    assert_eq!(world.exec(0, &sandbox, &format!("touch {DATA}/file")).0, 0);
    let mut elsewhere = volume.mount_at(DATA, None);
    elsewhere["target"] = json!("eu");
    let response = world.api(0, Method::POST, "/sandbox", Some(elsewhere)).expect(400).body;
    assert!(response.contains("is in region us"), "{response}");
}

fn invalid_requests(world: &World) {
    let volume = Volume::new(world, 0, "wanted");
    world.api(1, Method::POST, "/volumes", Some(json!({ "name": "wanted" }))).expect(409);
    world.api(1, Method::POST, "/volumes", Some(json!({ "name": "" }))).expect(400);
    world.api(1, Method::POST, "/volumes", Some(json!({ "name": "a/b" }))).expect(400);
    world.api(1, Method::POST, "/volumes", Some(json!({ "name": "large", "size": 65_000 }))).expect(503);
    for (mount, status, expected) in [
        (json!({ "volumeId": "nobodys", "mountPath": "/a" }), 404, "Volume with name nobodys not found"),
        (json!({ "volumeId": "wanted", "mountPath": "/etc" }), 400, "mountPath"),
        (json!({ "volumeId": "wanted" }), 400, "mountPath"),
    ] {
        let response = world.api(1, Method::POST, "/sandbox", Some(json!({ "volumes": [mount] })));
        let body = response.expect(status).body;
        assert!(body.contains(expected), "{body}");
    }
    let mut large = volume.mount_at(DATA, None);
    large["disk"] = json!(65_000);
    let response = world.api(1, Method::POST, "/sandbox", Some(large)).expect(409).body;
    assert!(response.contains("beside its volumes, and that node cannot take it"), "{response}");

    let user = world.create_with(2, {
        let mut body = volume.mount_at(DATA, None);
        body["name"] = json!("its-user");
        body
    });
    let path = format!("/volumes/{}", volume.id);
    let response = world.api(1, Method::DELETE, &path, None).expect(409).body;
    assert!(response.contains("in use by its-user"), "{response}");
    world.exec(0, &user, &format!("touch {DATA}/file"));
    drop(user);
    world.api(1, Method::DELETE, &path, None).expect(200);
    world.get(2, &path).expect(404);
    world.get(2, "/volumes/by-name/wanted").expect(404);
}

fn stopped(world: &World) {
    let volume = Volume::new(world, 0, "found-again");
    let user = world.create_with(0, volume.mount_at(DATA, None));
    world.exec(0, &user, &format!("sh -c 'echo kept > {DATA}/file'"));

    world.api(1, Method::POST, &format!("/sandbox/{}/stop", user.id), None).expect(200);
    world.eventually(TIMEOUT, || {
        let state = world.get(1, &format!("/sandbox/{}", user.id)).expect(200).json()["state"].clone();
        (state == "stopped", state)
    });
    world.api(2, Method::POST, &format!("/sandbox/{}/start", user.id), None).expect(200);

    assert_eq!(world.exec(0, &user, &format!("cat {DATA}/file")).1, "kept\n");
}

fn versions(world: &World) {
    let volume = Volume::new(world, 0, "dataset");
    let writer = world.create_with(0, volume.mount_at(DATA, None));
    let write = |text: &str| {
        let command = format!("sh -c 'umask 077; mkdir -p {DATA}/set; echo {text} > {DATA}/set/file'");
        assert_eq!(world.exec(0, &writer, &command).0, 0);
    };
    let reader = |offset: usize, subpath: Option<&str>| {
        let node = EU[(writer.owner + offset) % EU.len()];
        let mount = json!({ "volumeId": "dataset@latest", "mountPath": DATA, "subpath": subpath });
        let body = json!({ "nodeId": world.cluster.node(node).id, "volumes": [mount] });
        let reader = world.create_and_wait(0, body);
        assert_eq!(reader.owner, node);
        reader
    };
    let read =
        |sandbox: &TestSandbox<'_>, file: &str| world.exec(0, sandbox, &format!("cat {DATA}/{file}")).1;
    let wait_for = |sandbox: &TestSandbox<'_>, expected: &str| {
        world.eventually(TIMEOUT, || {
            let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
            (info["state"] == expected, info)
        })
    };

    write("old");
    let first = reader(1, None);
    write("new");
    let second = reader(2, Some("set"));

    assert_eq!([read(&first, "set/file"), read(&second, "file")], ["old\n", "new\n"]);
    let (code, output) = world.exec(0, &second, &format!("sh -c 'touch {DATA}/other 2>&1'"));
    assert!(code != 0 && output.contains("Read-only file system"), "{output}");

    // A restart and a fork keep the version.
    world.api(0, Method::POST, &format!("/sandbox/{}/stop", first.id), None).expect(200);
    wait_for(&first, "stopped");
    world.api(0, Method::POST, &format!("/sandbox/{}/start", first.id), None).expect(200);
    let info = wait_for(&first, "started");
    assert_eq!(info["volumes"], json!([{ "volumeId": volume.id, "mountPath": DATA, "readOnly": true }]));
    let fork = world.api(0, Method::POST, &format!("/sandbox/{}/fork", first.id), Some(json!({})));
    let fork = world.track(&fork.expect(200).json());
    wait_for(&fork, "started");
    assert_eq!([read(&first, "set/file"), read(&fork, "set/file")], ["old\n", "old\n"]);

    drop(writer);
    let refused = world.api(0, Method::DELETE, &format!("/volumes/{}", volume.id), None).expect(409).body;
    assert!(refused.contains(&second.id), "{refused}");
}

/// Uses a separate cluster, so that killing a node does not affect other tests.
fn failover(world: &World) {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let world =
        World::new(DevCluster::start(atoll, world.cluster.runtime, 3, "local").expect("the cluster starts"));
    let request = json!({ "name": "moves", "labels": { "atoll/checkpoint-interval": "5" } });
    let volume = world.api(0, Method::POST, "/volumes", Some(request)).expect(200).json();
    let volume = |entry_node: usize| {
        world.get(entry_node, &format!("/volumes/{}", volume["id"].as_str().unwrap())).expect(200).json()
    };
    let mounts = json!({ "volumes": [{ "volumeId": "moves", "mountPath": DATA }] });
    let users: Vec<TestSandbox<'_>> =
        (0..2).map(|entry_node| world.create_with(entry_node, mounts.clone())).collect();
    let idle = world.create_with(0, mounts);
    assert_eq!(world.exec(0, &idle, "sh -c 'echo mine > ~/own'").0, 0);
    let state = |entry_node: usize, sandbox: &TestSandbox<'_>| {
        world.get(entry_node, &format!("/sandbox/{}", sandbox.id)).expect(200).json()["state"].clone()
    };
    world.api(0, Method::POST, &format!("/sandbox/{}/stop", idle.id), None).expect(200);
    world.eventually(FAILOVER_TIMEOUT, || (state(0, &idle) == "stopped", state(0, &idle)));
    assert_eq!(world.exec(0, &users[0], &format!("sh -c 'echo kept > {DATA}/file'")).0, 0);
    for user in &users {
        world.api(0, Method::POST, &format!("/sandbox/{}/backup", user.id), None).expect(200);
    }
    let version = json!({ "volumeId": "moves@latest", "mountPath": DATA });
    let body = json!({ "nodeId": world.cluster.node(users[0].owner).id, "volumes": [version] });
    let reader = world.create_and_wait(0, body);
    assert_eq!(world.exec(0, &reader, "touch own").0, 0);
    // Wait for two checkpoints, because the first may have started before the write.
    for round in 0..2 {
        let before = volume(0)["backupCreatedAt"].clone();
        assert_eq!(world.exec(0, &users[0], &format!("touch {DATA}/round-{round}")).0, 0);
        world.eventually(FAILOVER_TIMEOUT, || {
            let saved = volume(0)["backupCreatedAt"].clone();
            (saved.as_str() > before.as_str(), saved)
        });
    }

    let (lost, entry_node) = (users[0].owner, (users[0].owner + 1) % 3);
    world.cluster.kill(lost).unwrap();

    for user in users.iter().chain([&reader]) {
        world.eventually(FAILOVER_TIMEOUT, || {
            let run = json!({ "command": format!("cat {DATA}/file") });
            let request = world.toolbox(entry_node, user, Method::POST, "/process/execute").json(&run);
            let response = world.send(request);
            (response.status == 200 && response.json()["result"] == "kept\n", response.body)
        });
    }
    assert_eq!(world.exec(entry_node, &reader, &format!("ls {DATA}")).1, "file\n");
    let new_owner = volume(entry_node)["runnerId"].clone();
    for user in &users {
        assert_eq!(
            world.get(entry_node, &format!("/sandbox/{}", user.id)).expect(200).json()["runnerId"],
            new_owner
        );
    }
    // The sandboxes still share the volume on the new node.
    assert_eq!(world.exec(entry_node, &users[0], &format!("sh -c 'echo more > {DATA}/more'")).0, 0);
    assert_eq!(world.exec(entry_node, &users[1], &format!("cat {DATA}/more")).1, "more\n");

    // The stopped sandbox follows the volume when it starts.
    world.cluster.restart(lost).unwrap();
    world.eventually(FAILOVER_TIMEOUT, || {
        let response = world.api(entry_node, Method::POST, &format!("/sandbox/{}/start", idle.id), None);
        (response.status == 200 && state(entry_node, &idle) == "started", response.body)
    });
    assert_eq!(world.exec(entry_node, &idle, &format!("cat {DATA}/more own")).1, "more\nmine\n");
}

fn no_volumes(world: &World) {
    let response = world.api(0, Method::POST, "/volumes", Some(json!({ "name": "none" }))).expect(400).body;
    assert!(response.contains("Docker"), "{response}");
}
