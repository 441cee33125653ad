//! A full store forgets the images that no sandbox needs, and a later create pulls them again.

use std::fs;
use std::path::Path;

use atoll_testkit::dev::{DevCluster, Runtime, relaxed_timing};
use reqwest::Method;
use serde_json::json;

use super::cluster::{Cluster, TIMEOUT};
use crate::images::catalogue::ExternalRegistry;

/// Makes a layer larger than any other blob, including the saved disks.
const FILLER_BYTES: u64 = 4 << 20;

/// Returns how many images' layers each node stores.
fn stored_layers(cluster: &Cluster) -> Vec<usize> {
    let count = |dir: &Path| {
        let blobs = fs::read_dir(dir.join("store/blobs/sha256")).unwrap().flatten();
        blobs.filter(|blob| blob.metadata().is_ok_and(|blob| blob.len() >= FILLER_BYTES)).count()
    };
    cluster.nodes.iter().map(|node| count(&node.data_dir)).collect()
}

pub fn eviction() {
    let mut settings = relaxed_timing();
    settings.push(("ATOLL_RUNTIME_STORE_BUDGET_GIB", "0".to_owned()));
    settings.push(("ATOLL_RUNTIME_BLOB_PRUNE_INTERVAL_S", "2".to_owned()));
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let cluster = Cluster::new(DevCluster::start_with(atoll, Runtime::Gvisor, 2, "eu", &settings).unwrap());
    let registries = [ExternalRegistry::start(), ExternalRegistry::start()];
    let push = |registry: &ExternalRegistry, name: &str| {
        registry.push_compressed(&cluster.world, name, |root| {
            fs::create_dir_all(root).unwrap();
            let mut random = std::io::Read::take(fs::File::open("/dev/urandom").unwrap(), FILLER_BYTES);
            std::io::copy(&mut random, &mut fs::File::create(root.join("filler")).unwrap()).unwrap();
        })
    };
    let create = |image: &str| {
        cluster.create(json!({ "buildInfo": { "dockerfileContent": format!("FROM {image}") } }))
    };
    let (kept_image, evicted_image) = (push(&registries[0], "kept:1"), push(&registries[1], "evicted:1"));
    let (kept, deleted) = (create(&kept_image), create(&evicted_image));
    assert_eq!(stored_layers(&cluster), [2, 2]);

    cluster.call(Method::DELETE, &format!("/api/sandbox/{deleted}"), None);
    cluster.world.eventually(TIMEOUT, || {
        let layers = stored_layers(&cluster);
        (layers == [1, 1], layers)
    });

    assert_eq!(cluster.exec(&create(&evicted_image), "cat /etc/made-of"), "evicted:1");
    assert_eq!(stored_layers(&cluster), [2, 2], "the other sandbox's image keeps its replicas");
    assert_eq!(cluster.exec(&kept, "cat /etc/made-of"), "kept:1");
}
