//! Tests that checkpoints include a write that was in progress when its file was read ahead.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_runtime::{Flush, LayerFormat, Runtime};

use crate::TestCase;
use crate::checkpoints::{content_of, read};
use crate::host::{Host, IMAGE, run};
use crate::volumes::{VOLUME, spec_with_mount, volume_spec};
use crate::world::{Harness, incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("checkpoint_includes_a_direct_write_in_progress", on_the_own_disk),
    ("volume_checkpoint_includes_a_direct_write_in_progress", on_a_volume),
];

const FILE_BYTES: usize = 32 << 20;

fn on_the_own_disk(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        overwrite_during_read_ahead(host, &harness, &*runtime, 1, "root").await;
    });
}

fn on_a_volume(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(VOLUME, volume_spec(IMAGE));
        harness.until_running(VOLUME).await;
        harness.place(1, spec_with_mount("root", "/volume", ""));
        harness.until_running(1).await;
        overwrite_during_read_ahead(host, &harness, &*runtime, VOLUME, "volume").await;
    });
}

/// Sandbox 1 writes to a file in `dir`, which is on the disk of sandbox `disk`.
async fn overwrite_during_read_ahead(
    host: &Host,
    harness: &Harness,
    runtime: &dyn Runtime,
    disk: u8,
    dir: &str,
) {
    let (disk, name) = (incarnation(disk, 1), format!("{dir}/file"));
    run(&harness.runner, 1, &format!("head -c {FILE_BYTES} /dev/urandom > /{name}")).await;
    let file = host.uppers().into_iter().map(|upper| upper.join(&name)).find(|file| file.exists()).unwrap();
    assert!(runtime.checkpoints().unwrap().has_changed(disk, None, Flush::BestEffort).await.unwrap());
    let modified = || fs::metadata(&file).unwrap().modified().unwrap();
    let (created, throttle) = (modified(), Throttle::new(host, &file));

    let overwrite = format!(
        "dd if=/dev/zero of=/{name} bs={FILE_BYTES} count=1 iflag=fullblock oflag=direct conv=notrunc,fsync"
    );
    let read_ahead = async {
        while modified() == created {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // The ctime must be too old to count as a recent change.
        tokio::time::sleep(Duration::from_millis(50)).await;
        read(runtime.checkpoints().unwrap().read_ahead(disk, None, LayerFormat::Oci).await.unwrap().unwrap())
            .await
    };
    let both = async { tokio::join!(run(&harness.runner, 1, &overwrite), read_ahead) };
    let (written, mut last) = tokio::time::timeout(Duration::from_secs(30), both).await.unwrap();
    drop(throttle);
    assert_eq!(written.exit_code, 0, "{written:?}");

    let mut content = content_of(&last.tar, &name);
    if runtime.checkpoints().unwrap().has_changed(disk, Some(last.mark), Flush::BestEffort).await.unwrap() {
        runtime.pause(disk).await.unwrap();
        last = read(
            runtime.checkpoints().unwrap().changes(disk, Some(last.mark), LayerFormat::Oci).await.unwrap(),
        )
        .await;
        runtime.resume(disk).await.unwrap();
        if last.tar.len() > FILE_BYTES {
            content = content_of(&last.tar, &name);
        }
    }
    assert!(content == vec![0; FILE_BYTES], "the checkpoint has old content");
    harness.runner.destroy_all().await.unwrap();
}

/// Limits the rate at which this node's sandboxes write to a file's device, so that overwriting it takes a second.
enum Throttle {
    /// A temporary group in the `blkio` hierarchy, which the runtime does not use.
    V1(PathBuf),
    /// The limit disappears with the sandboxes' groups.
    V2,
}

impl Throttle {
    fn new(host: &Host, file: &Path) -> Throttle {
        let device = fs::metadata(file).unwrap().dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let root = Path::new("/sys/fs/cgroup");
        let groups = |hierarchy: &str, root: PathBuf| {
            host.init_pids().into_iter().map(|pid| group_of(pid, hierarchy, &root)).collect::<Vec<_>>()
        };
        if !root.join("blkio").exists() {
            for group in groups("", root.to_owned()) {
                let ancestors: Vec<_> =
                    group.ancestors().skip(1).filter(|dir| dir.starts_with(root)).collect();
                for ancestor in ancestors.into_iter().rev() {
                    fs::write(ancestor.join("cgroup.subtree_control"), "+io").unwrap();
                }
                fs::write(group.join("io.max"), format!("{device} wbps={FILE_BYTES}")).unwrap();
            }
            return Throttle::V2;
        }
        let throttled = root.join(format!("blkio/atoll-throttle-{}", host.config.node_id));
        fs::create_dir(&throttled).unwrap();
        let throttle = Throttle::V1(throttled.clone());
        fs::write(throttled.join("blkio.throttle.write_bps_device"), format!("{device} {FILE_BYTES}"))
            .unwrap();
        for group in groups("freezer", root.join("freezer")) {
            move_processes(&group, &throttled);
        }
        throttle
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        if let Throttle::V1(group) = self {
            move_processes(group, group.parent().unwrap());
            let _ = fs::remove_dir(group);
        }
    }
}

fn group_of(pid: i64, hierarchy: &str, root: &Path) -> PathBuf {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let separator = format!(":{hierarchy}:/");
    root.join(groups.lines().find_map(|line| line.split_once(&separator)).unwrap().1)
}

fn move_processes(from: &Path, to: &Path) {
    for pid in fs::read_to_string(from.join("cgroup.procs")).unwrap().lines() {
        // The process may have exited.
        let _ = fs::write(to.join("cgroup.procs"), pid);
    }
}
