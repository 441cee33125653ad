//! Tests for named checkpoints, rollbacks and batches of forks.

use std::collections::BTreeSet;
use std::fs;

use atoll_testkit::dev::Runtime;
use atoll_wait::TIMEOUT;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{TestSandbox, US, World};
use crate::storage::disks::{hash, post, sandbox_with_tree};

pub const TESTS: &[TestCase] = &[
    ("rollback_restores_a_checkpoint_in_place", rollback),
    ("forks_of_a_batch_share_one_incremental_capture", fork_batch),
];

pub const SLOW_TESTS: &[TestCase] = &[
    ("live_diff_shows_changed_lines_and_adds_no_checkpoint", live_diff),
    ("repeated_rollbacks_keep_the_layer_depth_bounded", layer_depth),
    ("automatic_history_keeps_the_newest_checkpoints", automatic_history),
];

/// A node runs one diff per organization at a time, and a debug build may exceed the timeout of that queue.
static DIFFS: Mutex<()> = Mutex::new(());

#[track_caller]
pub fn run(world: &World, sandbox: &TestSandbox<'_>, command: &str) -> String {
    let (code, output) = world.exec(0, sandbox, command);
    assert_eq!(code, 0, "{command}: {output}");
    output
}

fn cli(world: &World, command: &str, sandbox: &TestSandbox<'_>, rest: &[&str]) -> Result<String, String> {
    let _guard = (command == "diff").then(|| DIFFS.lock());
    world.atoll(&[&["checkpoint", command, &sandbox.id], rest].concat())
}

/// Returns the layers of the image that the sandbox's runner has created it from.
pub fn layers(world: &World, sandbox: &TestSandbox<'_>) -> Vec<Value> {
    let dirs = fs::read_dir(world.cluster.runner_dir(sandbox.owner).join("embedded/sandboxes")).unwrap();
    let dir = dirs.flatten().find(|dir| dir.file_name().to_string_lossy().contains(&sandbox.id)).unwrap();
    let record: Value = serde_json::from_slice(&fs::read(dir.path().join("record.json")).unwrap()).unwrap();
    record["image"]["layers"].as_array().unwrap().clone()
}

fn rollback(world: &World) {
    let sandbox = sandbox_with_tree(world, 0);
    let create = |name: &str| post(world, US, &sandbox, "checkpoints", json!({ "name": name }));
    if world.cluster.runtime == Runtime::Docker {
        assert!(create("good").expect(400).body.contains("Docker runtime"));
        return;
    }
    let has_memory = world.cluster.runtime == Runtime::Gvisor;
    let ssh = post(world, 0, &sandbox, "ssh-access", json!({})).expect(200).json();
    let before = (hash(world, 0, &sandbox), world.preview_token(&sandbox, 3000));
    run(world, &sandbox, "sleep 1000 >/dev/null 2>&1 & echo $! > /dev/shm/pid");
    assert_eq!(create("good").expect(200).json()["hasMemory"], has_memory);
    create("good").expect(409);
    create("a/b").expect(400);
    run(world, &sandbox, "kill $(cat /dev/shm/pid); cd /srv/data; rm random; echo 1 > old; echo 2 > new");
    cli(world, "create", &sandbox, &["bad", "--no-memory"]).unwrap();
    let diff = cli(world, "diff", &sandbox, &["bad", "--path", "/srv"]).unwrap();
    assert_eq!(
        diff.split_whitespace().skip(4).collect::<Vec<_>>().join(" "),
        "added file 2 /srv/data/new modified file 2 /srv/data/old deleted file 3000000 /srv/data/random"
    );

    let restored = post(world, US, &sandbox, "checkpoints/good/restore", json!({})).expect(200).json();

    assert_eq!(restored["state"], "started");
    assert_eq!((hash(world, US, &sandbox), world.preview_token(&sandbox, 3000)), before);
    assert_eq!(world.exec(0, &sandbox, "kill -0 $(cat /dev/shm/pid)").0 == 0, has_memory);
    let validate = format!("/sandbox/ssh-access/validate?token={}", ssh["token"].as_str().unwrap());
    assert_eq!(world.get(0, &validate).json()["valid"], true);

    cli(world, "delete", &sandbox, &["good"]).unwrap();
    assert!(cli(world, "delete", &sandbox, &[".."]).unwrap_err().contains("not a checkpoint"));
    assert!(cli(world, "restore", &sandbox, &["good"]).unwrap_err().contains("no checkpoint good"));
    assert_eq!(cli(world, "list", &sandbox, &[]).unwrap().lines().count(), 2);
    post(world, 0, &sandbox, "checkpoints/bad/restore", json!({ "memory": true })).expect(409);
    post(world, 0, &sandbox, "stop", json!({})).expect(200);
    cli(world, "restore", &sandbox, &["bad"]).unwrap();
    assert_eq!(run(world, &sandbox, "cat /srv/data/new; echo 3 > /srv/data/new"), "2\n");

    let saved = cli(world, "restore", &sandbox, &["bad", "--save"]).unwrap();
    cli(world, "restore", &sandbox, &[saved.trim(), "--no-memory"]).unwrap();
    assert_eq!(run(world, &sandbox, "cat /srv/data/new"), "3\n");
    let rollbacks = world.get(US, &format!("/sandbox/{}/rollbacks", sandbox.id)).json();
    let names = rollbacks.as_array().unwrap().iter().map(|mark| mark["checkpointName"].as_str().unwrap());
    assert_eq!(names.collect::<Vec<_>>(), ["good", "bad", "bad", saved.trim()]);
}

fn live_diff(world: &World) {
    if world.cluster.runtime == Runtime::Docker {
        return;
    }
    let settings = json!({ "checkpointInterval": 0, "labels": { "atoll/checkpoint-history": "5" } });
    let sandbox = world.create_with(0, settings);
    assert!(cli(world, "diff", &sandbox, &[]).unwrap_err().contains("atoll checkpoint create"));
    run(world, &sandbox, "mkdir /tmp/app; cd /tmp/app; printf 'a\\nb\\n' > text");
    cli(world, "create", &sandbox, &["start", "--no-memory"]).unwrap();
    run(
        world,
        &sandbox,
        "cd /tmp/app; printf 'a\\nc\\n' > text; printf '\\0' > binary; ln -s /etc/passwd link",
    );

    let patch = cli(world, "diff", &sandbox, &["--patch", "--path", "/tmp/app"]).unwrap();

    let expected = "# added file /tmp/app/binary (binary)\n# added symlink /tmp/app/link\n\
        --- /dev/null\n+++ b/tmp/app/link\n@@ -0,0 +1 @@\n+/etc/passwd\n\\ No newline at end of file\n\
        --- a/tmp/app/text\n+++ b/tmp/app/text\n@@ -1,2 +1,2 @@\n a\n-b\n+c\n";
    assert_eq!(patch, expected);
    run(world, &sandbox, "rm /tmp/app/text");
    let path = format!("/sandbox/{}/diff?from=start&path=/tmp/app/text&patch=true", sandbox.id);
    let _guard = DIFFS.lock();
    assert_eq!(world.get(US, &path).expect(200).json()["changes"][0]["patch"], "@@ -1,2 +0,0 @@\n-a\n-b\n");
    let listed = world.get(0, &format!("/sandbox/{}/checkpoints", sandbox.id)).json();
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
}

fn fork_batch(world: &World) {
    let parent = world.create_with(0, json!({ "checkpointInterval": 0 }));
    run(world, &parent, "head -c 9000000 /dev/urandom > large");
    let first = world.atoll(&["sandbox", "fork", &parent.id, "--count", "1"]).unwrap();
    let first = world.track(&world.get(0, &format!("/sandbox/{}", first.trim())).json());
    let expected = run(world, &parent, "echo line > small; cksum large small");
    post(world, US, &parent, "forks", json!({ "count": 101 })).expect(400);
    let fork_with_key = |node: usize, count: u32| {
        let url = format!("{}/sandbox/{}/forks", world.cluster.api(node), parent.id);
        let request = world.http.post(url).bearer_auth(&world.cluster.ready.api_key);
        world.send(request.header("idempotency-key", "fork-batch").json(&json!({ "count": count })))
    };

    let batch = fork_with_key(US, 3).expect(200).json();

    let forks = [0, 1, 2].map(|index| world.track(&batch["results"][index]["sandbox"]));
    let repeated = fork_with_key(0, 3).expect(200).json();
    assert!(fork_with_key(0, 2).expect(409).body.contains("this key and other options"));
    for (index, fork) in forks.iter().enumerate() {
        assert_eq!(repeated["results"][index]["sandbox"]["id"], fork.id);
        assert_eq!(run(world, fork, "cksum large small"), expected);
    }
    if world.cluster.runtime == Runtime::Docker {
        return;
    }
    assert!(forks.iter().map(|fork| fork.owner).collect::<BTreeSet<_>>().len() > 1);
    let (earlier, current) = (layers(world, &first), layers(world, &forks[0]));
    assert!(forks.iter().all(|fork| layers(world, fork) == current));
    let new = current.iter().filter(|layer| !earlier.contains(layer));
    let new_bytes: u64 = new.map(|layer| layer["blob_bytes"].as_u64().unwrap()).sum();
    assert!(new_bytes < 100_000, "the second capture has {new_bytes} bytes");
}

fn layer_depth(world: &World) {
    const LIST: &str = "ls -AR /srv/work && cat /srv/work/kept/*";
    let sandbox = sandbox_with_tree(world, 0);
    let (tree, image_depth) = (hash(world, 0, &sandbox), layers(world, &sandbox).len());
    for n in 1..=45 {
        let previous = n - 1;
        let change = format!(
            "mkdir -p /srv/work && cd /srv/work && rm -rf {previous}/file replaced && mkdir -p {n} kept replaced && \
             echo {n} | tee {n}/file replaced/{n} > kept/{n} && {LIST}"
        );
        let expected = run(world, &sandbox, &change);
        post(world, 0, &sandbox, "checkpoints", json!({ "name": format!("c{n}") })).expect(200);
        post(world, 0, &sandbox, &format!("checkpoints/c{n}/restore"), json!({})).expect(200);
        assert_eq!(run(world, &sandbox, LIST), expected, "generation {n}");
        assert!(layers(world, &sandbox).len() <= image_depth + 34, "generation {n}");
    }
    assert_eq!(hash(world, 0, &sandbox), tree);
}

fn automatic_history(world: &World) {
    let sandbox = world
        .create_with(0, json!({ "checkpointInterval": 0, "labels": { "atoll/checkpoint-history": "2" } }));
    let mut history = Value::Null;
    for n in 1..=3 {
        run(world, &sandbox, &format!("echo {n} > file"));
        post(world, 0, &sandbox, "backup", json!({})).expect(200);
        history = world.eventually(TIMEOUT, || {
            let listed = world.get(0, &format!("/sandbox/{}/checkpoints", sandbox.id)).json();
            (listed != history && listed[0]["automatic"] == true, listed)
        });
    }

    cli(world, "restore", &sandbox, &[history[0]["id"].as_str().unwrap()]).unwrap();

    assert_eq!((history.as_array().unwrap().len(), run(world, &sandbox, "cat file").as_str()), (2, "2\n"));
}
