//! Rollbacks and checkpoints on full disks, at the size limit, during a crash, and after their node has left.

use std::time::Instant;

use reqwest::Method;
use serde_json::{Value, json};

use super::cluster::{Cluster, TIMEOUT};
use crate::harness::small_disk::SmallDisk;

fn checkpoint(cluster: &Cluster, id: &str, name: &str) {
    let path = format!("/api/sandbox/{id}/checkpoints");
    let response = cluster.try_post(&path, &json!({ "name": name }));
    // A large checkpoint can outlast the request.
    assert!(matches!(response.status, 200 | 504), "{}", response.body);
    cluster.world.eventually(TIMEOUT, || {
        let listed = cluster.get(&path);
        (listed.as_array().unwrap().iter().any(|entry| entry["name"] == name), listed)
    });
}

fn without_periodic_checkpoints(name: &str) -> Value {
    json!({ "name": name, "labels": { "atoll/checkpoint-interval": "0" } })
}

pub fn full_disk() {
    let disk = SmallDisk::mount(6);
    let cluster = Cluster::start_on(&disk, 1);
    let id = cluster.create(json!({}));
    cluster.exec(&id, "echo old > file");
    checkpoint(&cluster, &id, "old");
    cluster.exec(&id, "echo new > file");
    disk.leave_free(900 << 20);

    let refusal =
        cluster.try_post(&format!("/api/sandbox/{id}/checkpoints/old/restore"), &json!({})).expect(503);

    assert!(
        refusal.body.contains("unchanged") && refusal.body.contains("MiB of disk left"),
        "{}",
        refusal.body
    );
    assert_eq!(cluster.exec(&id, "cat file"), "new\n");
    disk.clear();
    assert_eq!(cluster.act(&id, "checkpoints/old/restore")["state"], "started");
    assert_eq!(cluster.exec(&id, "cat file"), "old\n");
}

pub fn deleted_data() {
    let cluster = Cluster::start("eu");
    let id = cluster.create(json!({ "disk": 1, "labels": { "atoll/checkpoint-history": "2" } }));
    let organization = &cluster.world.cluster.ready.organization_id;
    let quota = format!("/api/organizations/{organization}/quota/eu");
    cluster.call(Method::PATCH, &quota, Some(json!({ "totalDiskQuota": 1 })));
    let checkpoints = format!("/api/sandbox/{id}/checkpoints");
    cluster.exec(&id, "yes first | head -c 520M > first");
    checkpoint(&cluster, &id, "first");
    cluster.act(&id, "checkpoints/first/restore");
    cluster.exec(&id, "rm first && yes second | head -c 520M > second");
    let refusal = cluster.try_post(&checkpoints, &json!({ "name": "second" })).expect(409);
    assert!(refusal.body.contains("limit of 1024 MiB"), "{}", refusal.body);
    cluster.call(Method::DELETE, &format!("{checkpoints}/first"), None);

    checkpoint(&cluster, &id, "second");

    cluster.exec(&id, "echo later > small");
    cluster.act(&id, "backup");
    let automatic = cluster.world.eventually(TIMEOUT, || {
        let newest = cluster.get(&checkpoints).as_array().unwrap().last().unwrap().clone();
        (newest["automatic"] == true, newest)
    });
    for (name, small) in [("second", ""), (automatic["id"].as_str().unwrap(), "small\n")] {
        cluster.act(&id, &format!("checkpoints/{name}/restore"));
        let files = cluster.exec(&id, "ls | grep -E 'first|second|small'; wc -c < second; head -n 1 second");
        assert_eq!(files, format!("second\n{small}{}\nsecond\n", 520 << 20));
    }
}

/// Kills the node and its runner at evenly spaced moments of a rollback, and once just after it.
pub fn crash() {
    const MOMENTS: u32 = 8;
    let mut cluster = Cluster::start("eu");
    let id = cluster.create(without_periodic_checkpoints("crashed"));
    cluster.exec(&id, "echo old > file");
    checkpoint(&cluster, &id, "old");
    let started_at = Instant::now();
    cluster.act(&id, "checkpoints/old/restore");
    let duration = started_at.elapsed();
    for moment in 0..=MOMENTS {
        cluster.exec(&id, "echo new > file");
        cluster.act(&id, "backup");
        let path = format!("/api/sandbox/{id}/checkpoints/old/restore");
        let request = cluster.request(Method::POST, &path).json(&json!({}));
        let (world, dev) = (&cluster.world, &cluster.world.cluster);

        let response = std::thread::scope(|scope| {
            let rollback = scope.spawn(|| world.try_send(request));
            match moment {
                MOMENTS => world.eventually(TIMEOUT, || (rollback.is_finished(), ())),
                _ => std::thread::sleep(duration * moment / MOMENTS),
            }
            dev.kill_runner(0).unwrap();
            dev.kill(0).unwrap();
            rollback.join().unwrap()
        });
        let node = cluster.kill("n1");
        cluster.world.cluster.restart_runner(0).unwrap();
        cluster.restart(node);

        cluster.world.eventually(TIMEOUT, || {
            let sandbox = cluster.act(&id, "start");
            (sandbox["state"] == "started", sandbox)
        });
        let is_acknowledged = response.is_ok_and(|response| response.status == 200);
        let found = cluster.exec(&id, "cat file");
        println!("moment {moment}: acknowledged: {is_acknowledged}, found {found:?}");
        assert!(found == "old\n" || found == "new\n" && !is_acknowledged, "moment {moment}: {found:?}");
    }
}

pub fn after_leave() {
    let mut cluster = Cluster::start("eu");
    let [rolled_back, copied, archived] = ["rolled-back", "copied", "archived"].map(|name| {
        let id = cluster.create(without_periodic_checkpoints(name));
        cluster.exec(&id, "echo old > file");
        checkpoint(&cluster, &id, "old");
        cluster.exec(&id, "echo new > file");
        cluster.act(&id, "stop");
        id
    });
    cluster.join();
    cluster.leave("n1");
    let post = |id: &str, action: &str, body| {
        cluster.try_post(&format!("/api/sandbox/{id}/{action}"), &body).expect(200).json()
    };

    assert_eq!(post(&rolled_back, "checkpoints/old/restore", json!({}))["state"], "started");
    let fork = post(&copied, "fork", json!({}))["id"].as_str().unwrap().to_owned();
    post(&copied, "snapshot", json!({ "name": "saved" }));
    post(&copied, "checkpoints", json!({ "name": "new" }));
    assert_eq!(post(&archived, "archive", json!({}))["state"], "archived");

    assert_eq!(cluster.sandbox(&copied)["state"], "stopped");
    assert_eq!(cluster.exec(&rolled_back, "cat file"), "old\n");
    cluster.act(&copied, "checkpoints/new/restore");
    cluster.act(&archived, "start");
    for id in [fork, copied, archived, cluster.create(json!({ "snapshot": "saved" }))] {
        assert_eq!(cluster.exec(&id, "cat file"), "new\n");
    }
}

pub fn removal_warnings() {
    let mut cluster = Cluster::start("eu,eu,eu");
    let on_other_nodes = |action| ["n1", "n3"].map(|node| cluster.atoll(&["node", action, node]));
    on_other_nodes("cordon");
    let [_, running, stopped] = ["new", "running", "stopped"].map(|name| {
        let mut body = without_periodic_checkpoints(name);
        body["onNodeLoss"] = json!("keep");
        cluster.create(body)
    });
    on_other_nodes("uncordon");
    cluster.exec(&running, "echo kept > file");
    checkpoint(&cluster, &running, "named");
    cluster.act(&stopped, "stop");
    cluster.wait_for_voters();
    let names_the_losses = |text: &str| {
        text.contains("sandbox new: all files")
            && text.contains("sandbox running: any changes since 20")
            && !text.contains("sandbox stopped: a")
    };

    cluster.kill("n2");

    cluster.world.eventually(TIMEOUT, || {
        let (_, warning) = cluster.atoll(&["cluster", "status", "--output", "table"]);
        (names_the_losses(&warning), warning)
    });
    let path = format!("/api/cluster/nodes/{}", cluster.world.cluster.node(1).id);
    let delete = |query: &str| cluster.world.send(cluster.request(Method::DELETE, &format!("{path}{query}")));
    delete("").expect(409);
    let (_, warning) = cluster.atoll(&["cluster", "remove-node", "--force", "--dry-run", "n2"]);
    assert!(names_the_losses(&warning), "{warning}");
    delete("?force=false").expect(409);
    delete("?force=true").expect(204);
    cluster.wait_for(&running, "started");
    assert_eq!(cluster.exec(&running, "cat file"), "kept\n");
}
