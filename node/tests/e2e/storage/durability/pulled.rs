//! Snapshots from images that exist only in the cluster: a lazily loaded one whose registry is gone, and imported ones.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use serde_json::json;

use super::cluster::{Cluster, TIMEOUT};
use crate::images::catalogue::{ExternalRegistry, wait_for_snapshot, write_layout};

pub const SNAPSHOT: &str = "pulled";
const FILES: usize = 100;
/// Large enough for the layer to be indexed.
const FILLER_BYTES: usize = 2 << 20;

pub fn create_snapshot(cluster: &Cluster) {
    let registry = ExternalRegistry::start();
    let image = registry.push_compressed(&cluster.world, "pulled:1", populate);
    cluster.post("/api/snapshots", json!({ "name": SNAPSHOT, "imageName": image }));
    let snapshot = wait_for_snapshot(&cluster.world, 0, SNAPSHOT);
    assert_eq!(snapshot["state"], "active", "{snapshot}");
}

/// Imports an image and creates a snapshot from it. Both are called `name`.
pub fn import_snapshot(cluster: &Cluster, name: &str) {
    let layout = tempfile::tempdir().unwrap();
    populate(&layout.path().join("root"));
    write_layout(layout.path(), name, if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" });
    let (output, _) =
        cluster.atoll(&["image", "import", layout.path().to_str().unwrap(), "--name", &format!("{name}:1")]);
    let image = output.split_whitespace().find(|word| word.contains(name)).unwrap();
    cluster.post("/api/snapshots", json!({ "name": name, "imageName": image }));
    cluster.world.eventually(TIMEOUT, || {
        let snapshot = cluster.get(&format!("/api/snapshots/{name}"));
        (snapshot["state"] == "active", snapshot)
    });
}

/// Reads another file of the image at each step, so that prefetching does not hide missing content.
pub fn assert_readable(cluster: &Cluster, id: &str, step: usize) {
    let name = (step % FILES).to_string();
    assert_eq!(cluster.exec(id, &format!("cat /image/{name}")), name, "the image of {id}");
}

fn populate(root: &Path) {
    for dir in ["bin", "home/user", "image"] {
        fs::create_dir_all(root.join(dir)).unwrap();
    }
    // Root owns all files of the image.
    fs::set_permissions(root.join("home/user"), fs::Permissions::from_mode(0o777)).unwrap();
    for applet in ["head", "mkdir", "mv", "touch"] {
        symlink("busybox", root.join("bin").join(applet)).unwrap();
    }
    for number in 0..FILES {
        fs::write(root.join(format!("image/{number}")), number.to_string()).unwrap();
    }
    let mut filler = vec![0u8; FILLER_BYTES];
    rand::RngCore::fill_bytes(&mut rand::rng(), &mut filler);
    fs::write(root.join("filler"), filler).unwrap();
}
