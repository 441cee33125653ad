//! What happens to writes that are not saved when their node is lost, and to replies whose writes cannot be saved.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::cluster::{Cluster, TIMEOUT};
use super::scenarios::MAKE_LONG_PATH;

/// Appends a line to the volume, and then one to the sandbox's own disk.
const WRITER: &str = r#"
import time
while True:
    for path in ("/mnt/data/output", "markers"):
        with open(path, "a") as file:
            file.write("line\n")
    time.sleep(0.005)
"#;

fn with_volume() -> (Cluster, String) {
    let cluster = Cluster::start_on_gvisor(3);
    cluster.post("/api/volumes", json!({ "name": "data" }));
    let id = cluster.create(json!({ "volumes": [{ "volumeId": "data", "mountPath": "/mnt/data" }] }));
    (cluster, id)
}

fn wait_for_backup_state(cluster: &Cluster, id: &str, state: &str) {
    cluster.world.eventually(TIMEOUT, || {
        let sandbox = cluster.sandbox(id);
        (sandbox["backupState"] == state, sandbox)
    });
}

pub fn background_writes() {
    let (mut cluster, id) = with_volume();
    let lines = |cluster: &Cluster, path: &str| cluster.exec(&id, &format!("cat {path}")).lines().count();
    cluster.exec(&id, &format!("setsid python3 -c '{WRITER}' </dev/null >/dev/null 2>&1 &"));
    // At an interval, this many restore points would take minutes.
    let restore_points = Mutex::new(BTreeSet::new());
    cluster.world.eventually(TIMEOUT, || {
        let mut seen = restore_points.lock();
        seen.insert(cluster.sandbox(&id)["backupCreatedAt"].to_string());
        (seen.len() >= 6, seen.clone())
    });

    let owner = cluster.owner(&id).unwrap();
    let node = cluster.kill(&owner);
    cluster.world.eventually(TIMEOUT, || (cluster.owner(&id).as_ref() != Some(&owner), cluster.sandbox(&id)));
    cluster.wait_for(&id, "started");

    let (output, markers) = (lines(&cluster, "/mnt/data/output"), lines(&cluster, "markers"));
    assert!(markers > 0 && (markers..=markers + 1).contains(&output), "{output} lines, {markers} markers");

    cluster.restart(node);
    cluster.world.eventually(TIMEOUT, || {
        let (events, _) = cluster.atoll(&["sandbox", "events", &id]);
        (events.contains("as checkpoint before-failover-1, for 7 days"), events)
    });
    cluster.atoll(&["checkpoint", "restore", &id, "before-failover-1"]);
    assert!(lines(&cluster, "markers") > markers, "the writer ran until it was fenced");
}

pub fn failed_saves() {
    let (mut cluster, id) = with_volume();
    cluster.exec(&id, MAKE_LONG_PATH);
    assert_eq!(cluster.sandbox(&id)["backupState"], "Error");
    cluster.exec(&id, "rm -r xxx* && echo saved | tee file /mnt/data/file");
    wait_for_backup_state(&cluster, &id, "Completed");

    for dir in ["~", "/mnt/data"] {
        cluster.exec(&id, &format!("cd {dir} && {MAKE_LONG_PATH} && echo unsaved > file"));
    }
    cluster.kill(&cluster.owner(&id).unwrap());
    for waiting in [cluster.wait_for(&id, "error"), cluster.volume("data")] {
        assert!(waiting["errorReason"].as_str().unwrap().contains("recover?force=true"), "{waiting}");
    }
    assert_eq!(cluster.try_post(&format!("/api/sandbox/{id}/recover"), &json!({})).status, 503);
    let cleanup = cluster.try_atoll(&["sandbox", "delete", "--state", "error", "--yes"]);
    assert!(String::from_utf8_lossy(&cleanup.stderr).contains("only waits for its node"), "{cleanup:?}");

    assert_eq!(cluster.act(&id, "recover?force=true")["state"], "started");
    assert_eq!(cluster.exec(&id, "cat file /mnt/data/file"), "saved\nsaved\n");
}

/// In a region of two nodes, the only replica is full, then does not respond, and then is down.
pub fn unavailable_replica() {
    let cluster = Cluster::start_on_gvisor(2);
    cluster.atoll(&["node", "cordon", "n2"]);
    let (id, dev) = (cluster.create(json!({})), &cluster.world.cluster);
    let write_while_unavailable = || {
        cluster.exec(&id, "date +%N > file");
        let sandbox = cluster.sandbox(&id);
        assert!(["Error", "InProgress"].map(Value::from).contains(&sandbox["backupState"]), "{sandbox}");
    };
    let wait_until_saved = || {
        wait_for_backup_state(&cluster, &id, "Completed");
        assert_eq!(cluster.sandbox(&id)["backupCopies"], 2);
    };

    dev.set_store_writable(1, false).unwrap();
    write_while_unavailable();
    dev.set_store_writable(1, true).unwrap();
    wait_until_saved();

    dev.freeze(1).unwrap();
    write_while_unavailable();
    dev.thaw(1).unwrap();
    wait_until_saved();

    dev.kill(1).unwrap();
    (0..2).for_each(|_| write_while_unavailable());
    dev.restart(1).unwrap();
    wait_until_saved();
}
