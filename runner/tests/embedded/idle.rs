//! Tests that idle sandboxes release their memory and their mounts.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::sandbox::Desired;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use atoll_runtime::{LayerFormat, Runtime};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::ioctl_fionread;

use crate::TestCase;
use crate::checkpoints::read;
use crate::host::{Host, IMAGE, run};
use crate::world::{eventually, incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("memory_is_reclaimed_only_from_idle_sandboxes", reclaims_memory),
    ("a_stopped_sandbox_holds_no_mount_or_loop_device", releases_disk),
];

const IDLE_AFTER: Duration = Duration::from_secs(2);
const CACHED_MIB: u64 = 100;

/// Returns the memory usage of all the node's sandboxes, including the page cache.
fn memory_mib(host: &Host) -> u64 {
    let node = format!("atoll-{}", host.config.node_id);
    let cgroups = std::path::Path::new("/sys/fs/cgroup");
    let files = [
        cgroups.join(&node).join("memory.current"),
        cgroups.join("memory").join(&node).join("memory.usage_in_bytes"),
    ];
    let text =
        files.iter().find_map(|file| std::fs::read_to_string(file).ok()).expect("the node's control group");
    text.trim().parse::<u64>().unwrap() >> 20
}

fn reclaims_memory(host: &Host) {
    host.tokio.block_on(async {
        let config = EmbeddedConfig { idle_after: IDLE_AFTER, ..host.config.clone() };
        let mut harness = host.harness(Arc::new(EmbeddedRuntime::open(config).unwrap())).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        run(&harness.runner, 1, "touch /busy; (while [ -e /busy ]; do :; done) >/dev/null 2>&1 &").await;
        // The runner skips a small sandbox, so this one must stay large even if the host evicts its cache.
        run(&harness.runner, 1, "dd if=/dev/zero of=/dev/shm/large bs=1M count=20").await;
        let baseline = memory_mib(host);
        // Fill the page cache, and allocate and free anonymous memory.
        let work = format!(
            "mkdir -p /a/b; mkfifo /a/pipe; dd if=/dev/urandom of=/a/b/file bs=1M count={CACHED_MIB} 2>/dev/null; \
             dd if=/dev/zero of=/dev/null bs=100M count=1 2>/dev/null; md5sum /a/b/file"
        );
        let sum = run(&harness.runner, 1, &work).await.output;

        // A host with proactive reclaim may evict the file at any time, but only the runner opens it.
        let opens = inotify::init(CreateFlags::CLOEXEC).unwrap();
        inotify::add_watch(&opens, host.upper().join("a/b/file"), WatchFlags::OPEN).unwrap();
        let was_opened = || ioctl_fionread(&opens).unwrap() > 0;
        tokio::time::sleep(IDLE_AFTER * 3).await;
        assert!(!was_opened(), "the runner evicted a file of a busy sandbox");
        run(&harness.runner, 1, "rm /busy").await;
        let is_reclaimed = async || was_opened() && memory_mib(host) < baseline + CACHED_MIB / 4;
        eventually("the memory is reclaimed", is_reclaimed).await;

        assert_eq!(run(&harness.runner, 1, "md5sum /a/b/file").await.output, sum);
    });
}

fn has_loop_device(host: &Host) -> bool {
    let sandboxes = host.config.state_dir.join("sandboxes").display().to_string();
    std::fs::read_dir("/sys/block").unwrap().any(|device| {
        std::fs::read_to_string(device.unwrap().path().join("loop/backing_file"))
            .is_ok_and(|file| file.starts_with(&sandboxes))
    })
}

fn releases_disk(host: &Host) {
    host.tokio.block_on(async {
        let config = EmbeddedConfig { idle_after: Duration::from_millis(50), ..host.config.clone() };
        let runtime = Arc::new(EmbeddedRuntime::open(config).unwrap());
        let mut harness = host.harness(runtime.clone()).await;
        let is_released = || !host.upper().exists() && !has_loop_device(host);
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        run(&harness.runner, 1, "echo before >/file").await;
        assert!(has_loop_device(host));

        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;
        eventually("the stopped disk is released", async || is_released()).await;
        let changes = runtime.checkpoints().unwrap().changes(incarnation(1, 1), None, LayerFormat::Oci).await;
        assert!(String::from_utf8_lossy(&read(changes.unwrap()).await.tar).contains("before"));
        eventually("the captured disk is released", async || is_released()).await;

        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, "echo after >>/file; cat /file").await.output, "before\nafter\n");
    });
}
