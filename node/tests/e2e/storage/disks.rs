//! Tests that snapshots, forks and archives preserve every file of a sandbox's disk, on any node.

use std::fs::{self, DirEntry};
use std::time::Duration;

use atoll_testkit::dev::Runtime;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{TestSandbox, World};

pub const TESTS: &[TestCase] = &[
    ("snapshot_of_a_running_sandbox_preserves_files_across_nodes", snapshot),
    ("fork_copies_files_and_then_diverges", fork),
    ("archive_preserves_files_id_and_preview_token", archive),
    ("backup_takes_a_checkpoint_on_demand", backup),
    ("invalid_archive_and_snapshot_requests_are_rejected", invalid_requests),
];

/// The Docker runtime takes no checkpoints.
pub const CHECKPOINT_TESTS: &[TestCase] = &[
    ("deleting_a_sandbox_removes_its_checkpoints_from_all_nodes", checkpoint_gc),
    ("an_archive_that_is_started_and_stopped_at_once_can_be_copied", interrupted_unarchive),
];

/// Creates the cases that a copy can get wrong: deleted image files, hard links, sparse files, attributes and
/// unusual names.
const MAKE_TREE: &str = r#"set -e
mkdir -p /srv/data/sub /srv/data/empty && cd /srv/data
echo first > a && ln a b && ln -s a 'link to a'
truncate -s 64M hole && printf end | dd of=hole bs=1 seek=67108861 conv=notrunc status=none
cp /bin/true suid && chmod 4755 suid && chmod 0000 sub
printf x > "$(printf 'odd \n \377 name')"
mkfifo pipe
touch -d '2001-02-03 04:05:06' old && chown 1234:5678 old
head -c 3000000 /dev/urandom > random
python3 -c 'import os; os.setxattr("random", "user.e2b.key", b"v" * 4000)'
rm /etc/debian_version"#;
/// Hashes the tree, excluding volatile values: access and change times, and tar's PID.
const HASH_TREE: &str = "test ! -e /etc/debian_version && cd /srv/data && \
    tar --sort=name --numeric-owner --xattrs --pax-option=exthdr.name=%d/%f,delete=atime,delete=ctime -cf - . | \
    sha256sum && stat -c '%h %b' a suid hole";

/// `docker commit` drops sub-second timestamps and fills holes.
const HASH_TREE_ON_DOCKER: &str = "test ! -e /etc/debian_version && cd /srv/data && \
    tar --sort=name --numeric-owner --format=gnu -cf - . | sha256sum && stat -c '%h %b' a suid";

/// gVisor keeps named pipes in memory.
const HASH_TREE_ON_GVISOR: &str = "test ! -e /etc/debian_version && cd /srv/data && \
    tar --sort=name --numeric-owner --xattrs --exclude=./pipe --pax-option=exthdr.name=%d/%f,delete=atime,delete=ctime -cf - . | \
    sha256sum && stat -c '%h %b' a suid hole";

fn hash_tree(world: &World) -> &'static str {
    match world.cluster.runtime {
        Runtime::Embedded | Runtime::Vm => HASH_TREE,
        Runtime::Gvisor => HASH_TREE_ON_GVISOR,
        Runtime::Docker => HASH_TREE_ON_DOCKER,
    }
}

fn backup(world: &World) {
    let sandbox = world.create(0);
    let save = || {
        let path = format!("/sandbox/{}/backup", sandbox.id);
        let info = world.api(world.non_owner(&sandbox), Method::POST, &path, None).expect(200).json();
        (info["backupCreatedAt"].clone(), info["backupCopies"].clone())
    };
    let (first, copies) = save();
    if world.cluster.runtime == Runtime::Docker {
        assert_eq!(first, Value::Null, "Docker does not take checkpoints");
        return;
    }
    assert_eq!(copies, 2);

    // A file that changed within `FILE_CLOCK_LAG` of a checkpoint is also saved by the next one.
    assert_eq!(world.exec(0, &sandbox, "touch /tmp/new && sleep 0.1").0, 0);
    let (second, _) = save();

    assert_ne!(second, first);
    assert_eq!(save().0, second, "nothing has changed since");
}

fn interrupted_unarchive(world: &World) {
    let sandbox = world.create(0);
    let written = world.exec(0, &sandbox, "head -c 20M /dev/urandom > file && cksum file");
    let call = |action: &str| post(world, 0, &sandbox, action, json!({}));
    let get = || world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    call("stop").expect(200);

    // The second round also archives a sandbox whose start was interrupted.
    for _ in 0..2 {
        call("archive").expect(200);
        std::thread::scope(|scope| {
            scope.spawn(|| call("start").status);
            world.eventually(TIMEOUT, || (get()["desiredState"] == "started", "the start is not recorded"));
            call("stop").expect(200);
        });
    }

    post(world, 0, &sandbox, "checkpoints", json!({ "name": "stopped" })).expect(200);
    let fork = world.track(&call("fork").expect(200).json());
    assert_eq!(world.exec(0, &fork, "cksum file"), written);
}

fn checkpoint_gc(world: &World) {
    let sandbox = world.create(0);
    let marker = format!("written by {}", sandbox.id);
    assert_eq!(world.exec(0, &sandbox, &format!("echo {marker} > /tmp/word")).0, 0);
    post(world, 0, &sandbox, "backup", json!({})).expect(200);
    let holders = || {
        let has_marker = |blob: &DirEntry| {
            let is_small = blob.metadata().is_ok_and(|value| value.len() < 256 * 1024);
            is_small
                && fs::read(blob.path()).is_ok_and(|value| String::from_utf8_lossy(&value).contains(&marker))
        };
        let stores = world.cluster.ready.nodes.iter().map(|node| node.data_dir.join("store/blobs/sha256"));
        stores.filter(|blobs| fs::read_dir(blobs).unwrap().flatten().any(|blob| has_marker(&blob))).count()
    };
    assert_eq!(holders(), 2);

    drop(sandbox);

    world.eventually(Duration::from_secs(240), || {
        std::thread::sleep(Duration::from_secs(1));
        (holders() == 0, "a node still has the checkpoint")
    });
}

pub fn sandbox_with_tree(world: &World, node: usize) -> TestSandbox<'_> {
    let sandbox = world.create_with(node, json!({ "user": "root" }));
    let (code, output) =
        world.exec(node, &sandbox, &format!("bash -c '{}'", MAKE_TREE.replace('\'', r"'\''")));
    assert_eq!(code, 0, "{output}");
    sandbox
}

#[track_caller]
pub fn hash(world: &World, node: usize, sandbox: &TestSandbox<'_>) -> String {
    let (code, output) =
        world.exec(node, sandbox, &format!("bash -c '{}'", hash_tree(world).replace('\'', r"'\''")));
    assert_eq!(code, 0, "{output}");
    output
}

pub fn post(
    world: &World,
    node: usize,
    sandbox: &TestSandbox<'_>,
    operation: &str,
    body: Value,
) -> crate::harness::world::TestResponse {
    world.api(node, Method::POST, &format!("/sandbox/{}/{operation}", sandbox.id), Some(body))
}

fn snapshot(world: &World) {
    let source = sandbox_with_tree(world, 0);
    let (other, name) = (world.non_owner(&source), "of-a-sandbox");
    let before = hash(world, 0, &source);

    let response = post(world, other, &source, "snapshot", json!({ "name": name })).expect(200).json();

    assert_eq!(response["state"], "started", "{response}");
    assert_eq!(hash(world, 0, &source), before, "the source must be unchanged");
    post(world, 0, &source, "snapshot", json!({ "name": name })).expect(409);
    let listed = world.get(other, &format!("/snapshots/{name}")).expect(200).json();
    assert_eq!(listed["state"], "active", "{listed}");
    for node in crate::harness::world::EU {
        let copy = world.create_with(node, json!({ "snapshot": name, "user": "root" }));
        assert_eq!(hash(world, other, &copy), before, "created through node {node}, on node {}", copy.owner);
    }
}

fn fork(world: &World) {
    let parent = sandbox_with_tree(world, 0);
    let before = hash(world, 0, &parent);

    let body = post(world, 1, &parent, "fork", json!({ "name": "forked" })).expect(200).json();
    let child = world.track(&body);

    assert_ne!(child.id, parent.id);
    assert_eq!(body["parentId"], parent.id.as_str());
    assert_eq!(hash(world, 2, &child), before);
    world.exec(0, &child, "echo child > /srv/data/a");
    world.exec(0, &parent, "echo parent > /srv/data/new");
    assert_eq!(world.exec(1, &parent, "cat /srv/data/a"), (0, "first\n".into()));
    assert_ne!(world.exec(1, &child, "cat /srv/data/new").0, 0);
    let forks = world.get(2, &format!("/sandbox/{}/forks", parent.id)).expect(200).json();
    assert_eq!((forks[0]["id"].as_str(), forks.as_array().unwrap().len()), (Some(child.id.as_str()), 1));
    for path in ["parent", "ancestors"] {
        let response = world.get(1, &format!("/sandbox/forked/{path}")).expect(200).json();
        let response = if path == "parent" { &response } else { &response[0] };
        assert_eq!(response["id"], parent.id.as_str());
    }
    let rejected = world.api(2, Method::DELETE, &format!("/sandbox/{}", parent.id), None).expect(400);
    assert!(rejected.body.contains("forked"), "{}", rejected.body);
    drop(child);
    world.api(2, Method::DELETE, &format!("/sandbox/{}", parent.id), None).expect(200);
}

fn archive(world: &World) {
    let sandbox = sandbox_with_tree(world, 0);
    let (before, token) = (hash(world, 0, &sandbox), world.preview_token(&sandbox, 3000));
    post(world, 1, &sandbox, "stop", json!({})).expect(200);

    let archived = post(world, 2, &sandbox, "archive", json!({})).expect(200).json();

    assert_eq!((&archived["state"], &archived["backupState"]), (&json!("archived"), &json!("Completed")));
    // Docker archives live in a single engine, which all test nodes share.
    let copies = if world.cluster.runtime == Runtime::Docker { 1 } else { 2 };
    assert_eq!(archived["backupCopies"], copies, "{archived}");
    post(world, 0, &sandbox, "archive", json!({})).expect(400);
    post(world, 0, &sandbox, "stop", json!({})).expect(400);
    let started = post(world, 1, &sandbox, "start", json!({})).expect(200).json();
    assert_eq!((&started["state"], &started["id"]), (&json!("started"), &json!(sandbox.id)));
    assert_eq!(hash(world, 2, &sandbox), before);
    assert_eq!(world.preview_token(&sandbox, 3000), token);
    // Writes after a restore must be in the next archive.
    world.exec(0, &sandbox, "echo again > /srv/data/a");
    post(world, 0, &sandbox, "stop", json!({})).expect(200);
    post(world, 0, &sandbox, "archive", json!({})).expect(200);
    post(world, 2, &sandbox, "start", json!({})).expect(200);
    assert_eq!(world.exec(1, &sandbox, "cat /srv/data/a"), (0, "again\n".into()));
    // Docker separates hard links on the first write.
    if world.cluster.runtime != Runtime::Docker {
        assert_eq!(world.exec(1, &sandbox, "cat /srv/data/b"), (0, "again\n".into()));
    }
}

fn invalid_requests(world: &World) {
    let running = world.create(0);
    let rejected = post(world, 1, &running, "archive", json!({})).expect(400);
    assert!(rejected.body.contains("stopped"), "{}", rejected.body);
    post(world, 1, &running, "snapshot", json!({ "name": "a b" })).expect(400);
    world.get(1, &format!("/sandbox/{}/parent", running.id)).expect(404);
    let archived = world.create(1);
    post(world, 0, &archived, "stop", json!({})).expect(200);
    post(world, 0, &archived, "snapshot", json!({ "name": "m", "includeMemory": true })).expect(400);
    post(world, 0, &archived, "archive", json!({})).expect(200);
    world.api(2, Method::DELETE, &format!("/sandbox/{}", archived.id), None).expect(200);
    let gone = || {
        let response = world.get(1, &format!("/sandbox/{}", archived.id)).status;
        (response == 404, response)
    };
    world.eventually(TIMEOUT, gone);
}
