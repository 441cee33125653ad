//! Durability cases that the model does not generate.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::cluster::{Cluster, TIMEOUT};

/// Creates a path that is too long for a checkpoint.
pub(super) const MAKE_LONG_PATH: &str =
    r#"python3 -c 'import os; [(os.mkdir("x" * 200), os.chdir("x" * 200)) for _ in range(21)]'"#;

/// Sums a metric over the running nodes that `atoll dev` started.
fn metric(cluster: &Cluster, name: &str) -> f64 {
    let (world, ready) = (&cluster.world, &cluster.world.cluster.ready);
    let pages = ready.nodes.iter().filter_map(|node| {
        world.try_send(world.http.get(format!("{}/metrics", node.http)).bearer_auth(&ready.api_key)).ok()
    });
    pages
        .map(|page| {
            page.body.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok()).unwrap()
        })
        .sum()
}

pub fn checkpoint_failures() {
    let cluster = Cluster::start("eu,eu");
    cluster.atoll(&["node", "cordon", "n2"]);
    let id = cluster.create(json!({}));
    let fails_with = |reason: &str| {
        let response = cluster.try_post(&format!("/api/sandbox/{id}/backup"), &json!({})).expect(503);
        let sandbox = cluster.sandbox(&id);
        assert!(response.body.contains(reason), "{}", response.body);
        assert!(sandbox["backupErrorReason"].as_str().unwrap().contains(reason));
        assert_eq!(
            json!([sandbox["state"], sandbox["backupState"], sandbox["backupCopies"]]),
            json!(["started", "Error", 2])
        );
        assert_eq!(metric(&cluster, "atoll_sandboxes_checkpoint_failing"), 1.0);
    };

    cluster.exec(&id, "truncate -s 1200G sparse && echo kept > .wh.name");
    cluster.act(&id, "pause");
    assert_eq!(cluster.act(&id, "backup")["backupCopies"], 2, "the cordoned node has a replica");
    cluster.act(&id, "start");

    cluster.exec(&id, MAKE_LONG_PATH);
    fails_with("longer than 4095 bytes");
    cluster.exec(&id, "rm -r xxx*");
    assert_eq!(cluster.act(&id, "backup")["backupState"], "Completed");

    cluster.world.cluster.set_store_writable(1, false).unwrap();
    cluster.exec(&id, "touch later");
    fails_with("no other node accepted");
    let refuses = |path: String, status| {
        let response = cluster.try_post(&path, &json!({ "name": "unsaved" })).expect(status);
        assert!(response.body.contains("no other node accepted"), "{path}: {}", response.body);
    };
    refuses(format!("/api/sandbox/{id}/checkpoints"), 409);
    refuses(format!("/api/sandbox/{id}/snapshot"), 503);
    refuses(format!("/api/sandbox/{id}/pause"), 503);
    refuses(format!("/e2b/sandboxes/{id}/pause"), 503);
    assert_eq!(cluster.act(&id, "stop")["backupState"], "Error");
    refuses(format!("/api/v2/sandboxes/{id}/stop"), 503);
    let archive = cluster.try_post(&format!("/api/sandbox/{id}/archive"), &json!({})).expect(503);
    assert!(archive.body.contains("no other node accepted"), "{}", archive.body);
    cluster.world.cluster.set_store_writable(1, true).unwrap();

    assert_eq!(cluster.act(&id, "archive")["backupState"], "Completed");
    cluster.act(&id, "start");
    assert_eq!(
        cluster.exec(&id, "cat .wh.name && stat -c %s sparse later"),
        format!("kept\n{}\n0\n", 1200_u64 << 30)
    );
}

/// Pushes an image without layers, and returns the paths of its tag and its configuration blob.
fn push(cluster: &Cluster) -> [String; 2] {
    const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
    let config =
        json!({ "os": "linux", "architecture": "amd64", "rootfs": { "type": "layers", "diff_ids": [] } })
            .to_string();
    let digest = format!("sha256:{}", hex::encode(Sha256::digest(&config)));
    let manifest = json!({
        "schemaVersion": 2, "mediaType": MANIFEST, "layers": [],
        "config": { "mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest, "size": config.len() },
    });
    let repository = format!("/v2/{}/app", cluster.world.cluster.ready.organization_id);
    let tag = format!("{repository}/manifests/1");
    cluster
        .world
        .send(
            cluster
                .request(Method::POST, &format!("{repository}/blobs/uploads/?digest={digest}"))
                .body(config),
        )
        .expect(201);
    cluster
        .world
        .send(cluster.request(Method::PUT, &tag).header("content-type", MANIFEST).body(manifest.to_string()))
        .expect(201);
    [tag, format!("{repository}/blobs/{digest}")]
}

pub fn volumes_and_images() {
    let mut cluster = Cluster::start("eu");
    let paths = push(&cluster);
    cluster.post("/api/volumes", json!({ "name": "shared" }));
    let mount = json!({ "volumes": [{ "volumeId": "shared", "mountPath": "/data" }] });
    let users = [0, 1, 2].map(|number| {
        let id = cluster.create(mount.clone());
        cluster.exec(&id, &format!("echo {number} | tee own > /data/{number}"));
        id
    });
    cluster.act(&users[2], "stop");
    let (_, warning) = cluster.atoll(&["cluster", "remove-node", "--force", "--dry-run", "n1"]);
    assert!(warning.contains("/app:1: 0 of 1 replicas") && warning.contains(&users[2]), "{warning}");
    cluster.join();

    cluster.atoll(&["node", "drain", "n1"]);
    assert_eq!(users.each_ref().map(|id| cluster.owner(id).unwrap()), ["extra-1", "extra-1", "n1"]);
    cluster.leave("n1");

    cluster.act(&users[2], "start");
    for (number, id) in users.iter().enumerate() {
        cluster.wait_for(id, "started");
        assert_eq!(cluster.exec(id, "cat own /data/?"), format!("{number}\n0\n1\n2\n"));
    }
    for path in paths {
        cluster.get(&path);
    }
}

pub fn repair() {
    let mut cluster = Cluster::start("eu,eu,eu");
    cluster.atoll(&["node", "cordon", "n3"]);
    let paths = push(&cluster);
    let id = cluster.create(json!({ "name": "cold" }));
    cluster.exec(&id, "echo kept > file");
    cluster.post(&format!("/api/sandbox/{id}/snapshot"), json!({ "name": "saved" }));
    cluster.act(&id, "stop");
    cluster.act(&id, "archive");
    cluster.atoll(&["node", "uncordon", "n3"]);
    let wait_for_degraded = |cluster: &Cluster, count: u32| {
        cluster.world.eventually(TIMEOUT, || {
            std::thread::sleep(std::time::Duration::from_millis(500));
            let found = metric(cluster, "atoll_objects_under_replicated");
            (found == f64::from(count), found)
        });
        let status: Value = serde_json::from_str(&cluster.atoll(&["cluster", "status"]).0).unwrap();
        assert_eq!(status["replication"]["underReplicated"], count, "{status}");
    };

    cluster.world.cluster.set_store_writable(2, false).unwrap();
    cluster.kill("n1");
    wait_for_degraded(&cluster, 3);
    let (_, warning) = cluster.atoll(&["cluster", "status", "--output", "table"]);
    assert!(
        warning.contains("archive cold: 1 of 2") && warning.contains("snapshot saved: 1 of 2"),
        "{warning}"
    );
    cluster.world.cluster.set_store_writable(2, true).unwrap();
    wait_for_degraded(&cluster, 0);

    // Only the repaired replicas remain.
    let store = cluster.world.cluster.node(1).data_dir.join("store");
    for file in ["blobs/sha256", "names"].iter().flat_map(|dir| std::fs::read_dir(store.join(dir)).unwrap()) {
        std::fs::remove_file(file.unwrap().path()).unwrap();
    }
    cluster.act(&id, "start");
    for id in [id, cluster.create(json!({ "snapshot": "saved" }))] {
        assert_eq!(cluster.exec(&id, "cat file"), "kept\n");
    }
    for path in paths {
        cluster.get(&path);
    }
}

pub fn restore_regions() {
    let mut cluster = Cluster::start("eu,us,ap");
    let sandboxes = ["eu", "us", "ap"].map(|region| {
        let id = cluster.create(json!({ "target": region }));
        cluster.exec(&id, "echo earlier > file");
        cluster.post(&format!("/api/sandbox/{id}/checkpoints"), json!({ "name": "earlier" }));
        cluster.exec(&id, &format!("echo {region} > file"));
        cluster.act(&id, "stop");
        (region, id)
    });
    let dir = tempfile::tempdir().unwrap();
    let [file, previous, passphrase] =
        ["backup", "backup.previous-1", "passphrase"].map(|name| format!("{}/{name}", dir.path().display()));
    std::fs::write(&passphrase, "correct horse").unwrap();
    let backup = ["cluster", "backup", &file, "--passphrase-file", &passphrase, "--disks"];
    cluster.atoll(&backup);
    let (_, warning) = cluster.atoll(&backup[..5]);
    assert!(warning.contains("has no disks") && warning.contains(&previous), "{warning}");
    for name in ["n1", "n2", "n3"] {
        cluster.kill(name);
    }

    let restore = ["cluster", "restore", &previous, "--passphrase-file", &passphrase, "--region"];
    cluster.add(&[&restore[..], &["us"]].concat()).unwrap();
    let mut restore_further = |region| {
        let (peer, token) = (cluster.nodes[0].mesh.clone(), cluster.join_token());
        cluster.add(&[&restore[..], &[region, "--peer", &peer, "--token", &token]].concat())
    };
    restore_further("ap").unwrap();
    restore_further("eu").unwrap();

    assert!(restore_further("eu").unwrap_err().to_string().contains("already has nodes"));
    for (region, id) in sandboxes {
        cluster.act(&id, "start");
        assert_eq!(cluster.exec(&id, "cat file"), format!("{region}\n"));
        cluster.act(&id, "checkpoints/earlier/restore");
        assert_eq!(cluster.exec(&id, "cat file"), "earlier\n");
    }
}

pub fn volume_saves() {
    let cluster = Cluster::start("eu,eu");
    cluster.atoll(&["node", "cordon", "n2"]);
    let labels = json!({ "atoll/checkpoint-interval": "0" });
    cluster.post("/api/volumes", json!({ "name": "data", "labels": labels }));
    let body = json!({ "labels": labels, "volumes": [{ "volumeId": "data", "mountPath": "/mnt/data" }] });
    let replica_blobs = cluster.world.cluster.node(1).data_dir.join("store/blobs/sha256");
    let replicas = || std::fs::read_dir(&replica_blobs).unwrap().count();

    // A timeout deletes this sandbox, so only its volume can be replicated.
    let (expiring, before) = (cluster.create(body.clone()), replicas());
    cluster.exec(&expiring, "echo kept > /mnt/data/file");
    cluster.post(&format!("/e2b/sandboxes/{expiring}/timeout"), json!({ "timeout": 1 }));
    cluster.world.eventually(TIMEOUT, || (replicas() > before, before));

    let id = cluster.create(body);
    cluster.exec(&id, &format!("cd /mnt/data && {MAKE_LONG_PATH}"));
    for sandbox in [cluster.act(&id, "stop"), cluster.sandbox(&id), cluster.act(&id, "stop")] {
        assert_eq!(sandbox["backupState"], "Error", "{sandbox}");
        assert!(
            sandbox["backupErrorReason"].as_str().unwrap().starts_with("volume data was not saved"),
            "{sandbox}"
        );
    }
    cluster.act(&id, "start");
    cluster.exec(&id, "rm -r /mnt/data/xxx*");
    assert_eq!(cluster.act(&id, "stop")["backupState"], "Completed");
}

pub fn interrupted_stop() {
    let mut cluster = Cluster::start("eu,eu,eu");
    let id = cluster.create(json!({}));
    cluster.act(&id, "backup");
    cluster.exec(&id, "echo kept > file");
    let node = cluster.kill(&cluster.owner(&id).unwrap());

    // The first requests may fail because the killed node was the leader.
    cluster.world.eventually(TIMEOUT, || {
        let response = cluster.try_post(&format!("/api/sandbox/{id}/stop"), &json!({})).expect(503);
        (response.body.contains("before its disk was saved"), response.body)
    });
    let retried = cluster.try_post(&format!("/api/sandbox/{id}/stop"), &json!({})).expect(503);
    assert_eq!(retried.json()["code"], "UNAVAILABLE");
    assert!(retried.json()["message"].as_str().unwrap().starts_with("the sandbox's node was lost"));

    cluster.restart(node);
    cluster.act(&id, "start");
    cluster.wait_for(&id, "started");
    assert_eq!(cluster.exec(&id, "cat file"), "kept\n");
}

/// The owner's node process crashes during the checkpoint, and returns before it is considered down.
pub fn interrupted_pause() {
    let cluster = Cluster::start("eu,eu");
    cluster.atoll(&["node", "cordon", "n1"]);
    let id = cluster.create(json!({ "labels": { "atoll/checkpoint-interval": "0" } }));
    assert_eq!(cluster.owner(&id).unwrap(), "n2");
    cluster.exec(&id, "head -c 64M /dev/urandom > file");
    let (world, ingest) = (&cluster.world, cluster.nodes[1].data_dir.join("store/ingest"));
    let request = cluster.request(Method::POST, &format!("/api/sandbox/{id}/pause")).json(&json!({}));

    let response = std::thread::scope(|scope| {
        let pause = scope.spawn(move || world.send(request));
        // `eventually` polls too rarely to see the owner write the layer.
        while std::fs::read_dir(&ingest).unwrap().next().is_none() && !pause.is_finished() {
            std::thread::sleep(Duration::from_millis(2));
        }
        world.cluster.kill(1).unwrap();
        assert!(!pause.is_finished(), "the pause ended before the owner had restarted");
        world.cluster.restart(1).unwrap();
        pause.join().unwrap()
    });

    assert_eq!(response.status, 200, "{}", response.body);
    let sandbox = cluster.sandbox(&id);
    assert_eq!(
        json!([sandbox["state"], sandbox["backupState"], sandbox["backupCopies"]]),
        json!(["paused", "Completed", 2])
    );
}

/// A volume fails over, but its sandboxes wait for their node.
pub fn left_behind() {
    let mut cluster = Cluster::start("eu,eu,eu");
    cluster.post("/api/volumes", json!({ "name": "data" }));
    let volumes = json!([{ "volumeId": "data", "mountPath": "/mnt/data" }]);
    let running = cluster.create(json!({ "volumes": volumes, "labels": { "atoll/on-node-loss": "keep" } }));
    let paused = cluster.create(json!({ "volumes": volumes }));
    cluster.exec(&paused, "echo volume > /mnt/data/file && echo paused > file");
    cluster.act(&paused, "pause");
    cluster.exec(&running, "echo running > file");
    let owner = cluster.owner(&running).unwrap();

    let node = cluster.kill(&owner);
    let volume_node = cluster.world.eventually(TIMEOUT, || {
        let volume_node = cluster.node_name(&cluster.volume("data")["runnerId"]);
        (volume_node.as_ref().is_some_and(|name| *name != owner), volume_node)
    });
    cluster.restart(node);

    cluster.world.eventually(TIMEOUT, || (cluster.owner(&running) == volume_node, cluster.sandbox(&running)));
    cluster.wait_for(&running, "started");
    assert_eq!(cluster.exec(&running, "cat file /mnt/data/file"), "running\nvolume\n");
    cluster.wait_for(&paused, "stopped");
    cluster.act(&paused, "start");
    assert_eq!(cluster.exec(&paused, "cat file /mnt/data/file"), "paused\nvolume\n");
}

/// The node returns without the disks of its sandboxes, as after the replacement of a drive.
pub fn missing_disks() {
    // Two nodes replicate, but never fail over.
    let mut cluster = Cluster::start("eu,eu");
    cluster.post("/api/volumes", json!({ "name": "data" }));
    let id = cluster.create(json!({ "volumes": [{ "volumeId": "data", "mountPath": "/mnt/data" }] }));
    cluster.exec(&id, "echo disk > file && echo volume > /mnt/data/file");
    cluster.act(&id, "stop");
    let owner = cluster.owner(&id).unwrap();
    let node = cluster.kill(&owner);
    let dev = &cluster.world.cluster;
    let index = dev.ready.nodes.iter().position(|node| node.name == owner).unwrap();
    dev.kill_runner(index).unwrap();
    for dir in std::fs::read_dir(dev.runner_dir(index).join("embedded/sandboxes")).unwrap() {
        std::fs::remove_file(dir.unwrap().path().join("record.json")).unwrap();
    }
    dev.restart_runner(index).unwrap();
    cluster.restart(node);

    let failed = cluster.wait_for(&id, "error");
    assert!(failed["errorReason"].as_str().unwrap().contains("uses its restore point"), "{failed}");
    cluster.world.eventually(TIMEOUT, || {
        let volume = cluster.volume("data");
        (volume["state"] == "ready" && volume["lastFailover"].is_object(), volume)
    });
    assert!(cluster.act(&id, "start")["lastFailover"].is_object());
    assert_eq!(cluster.exec(&id, "cat file /mnt/data/file"), "disk\nvolume\n");
}
