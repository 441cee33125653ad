//! Sandboxes of a pulled image need neither its registry nor the blobs that nodes have pruned.

use std::path::Path;

use atoll_testkit::dev::{DevCluster, Runtime};
use serde_json::json;

use super::cluster::{Cluster, TIMEOUT};
use crate::images::lazy_images::{layer_blob, pull_image};

/// Starts three nodes that have the layer of the snapshot `lazy`. Returns the node that has pruned its blob.
fn start_pruned() -> (Cluster, usize) {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let settings = [("ATOLL_RUNTIME_BLOB_PRUNE_INTERVAL_S", "2".to_owned())];
    let cluster =
        Cluster::new(DevCluster::start_with_separate_layers(atoll, Runtime::Embedded, 3, &settings).unwrap());
    pull_image(&cluster.world);
    cluster.atoll(&["snapshot", "warm", "lazy"]);
    let pruned = cluster.world.eventually(TIMEOUT, || {
        let pruned: Vec<usize> = (0..3).filter(|node| layer_blob(&cluster.world, *node).is_none()).collect();
        (!pruned.is_empty(), pruned)
    });
    assert_eq!(pruned.len(), 1, "two nodes keep the blob");
    (cluster, pruned[0])
}

pub fn pruned_blobs() {
    let (mut cluster, pruned) = start_pruned();
    let [owner, second, third] = [0, 1, 2].map(|offset| cluster.nodes[(pruned + offset) % 3].name.clone());
    let blob = layer_blob(&cluster.world, (pruned + 1) % 3).unwrap();
    let hex = blob.file_name().unwrap().to_str().unwrap();
    cluster.world.get(pruned, &format!("/cluster/blobs/sha256:{hex}")).expect(200);

    cluster.atoll(&["node", "cordon", &second]);
    cluster.atoll(&["node", "cordon", &third]);
    // The region applies a cordon asynchronously.
    let id = cluster.world.eventually(TIMEOUT, || {
        let id = cluster.create(json!({ "snapshot": "lazy", "autoStopInterval": 0 }));
        (cluster.owner(&id).as_ref() == Some(&owner), id)
    });
    cluster.atoll(&["node", "uncordon", &second]);
    cluster.atoll(&["node", "uncordon", &third]);
    cluster
        .world
        .eventually(TIMEOUT, || (layer_blob(&cluster.world, pruned).is_some(), "the owner has no blob"));
    cluster.exec(&id, "echo written > file");
    cluster.act(&id, "backup");

    cluster.kill(&owner);
    cluster.world.eventually(TIMEOUT, || (cluster.owner(&id).as_ref() != Some(&owner), cluster.sandbox(&id)));
    assert_files(&cluster, &id);

    cluster.act(&id, "stop");
    restore_from_backup(&mut cluster);
    cluster.act(&id, "start");
    assert_files(&cluster, &id);
}

fn restore_from_backup(cluster: &mut Cluster) {
    let dir = tempfile::tempdir().unwrap();
    let [file, passphrase] = ["backup", "passphrase"].map(|name| format!("{}/{name}", dir.path().display()));
    std::fs::write(&passphrase, "correct horse").unwrap();
    cluster.atoll(&["cluster", "backup", &file, "--passphrase-file", &passphrase, "--disks"]);
    while let Some(name) = cluster.nodes.first().map(|node| node.name.clone()) {
        cluster.kill(&name);
    }
    cluster.add(&["cluster", "restore", &file, "--passphrase-file", &passphrase, "--region", "eu"]).unwrap();
}

#[track_caller]
fn assert_files(cluster: &Cluster, id: &str) {
    cluster.wait_for(id, "started");
    assert_eq!(cluster.exec(id, "cat file /data/demand"), "written\ndemand");
}
