//! Tests memory reclaim from idle sandboxes.

use std::sync::Arc;
use std::time::Duration;

use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::{eventually, spec};

pub const TESTS: &[TestCase] = &[("memory_is_reclaimed_only_from_idle_sandboxes", reclaims_memory)];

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
        let baseline = memory_mib(host);
        // Fill the page cache, and allocate and free anonymous memory.
        let work = format!(
            "mkdir -p /a/b; mkfifo /a/pipe; dd if=/dev/urandom of=/a/b/file bs=1M count={CACHED_MIB} 2>/dev/null; \
             dd if=/dev/zero of=/dev/null bs=100M count=1 2>/dev/null; md5sum /a/b/file"
        );
        let sum = run(&harness.runner, 1, &work).await.output;

        // The runner evicts the whole file. A host with proactive reclaim may evict a part of it earlier.
        let is_reclaimed = || memory_mib(host) < baseline + CACHED_MIB / 4;
        tokio::time::sleep(IDLE_AFTER * 3).await;
        assert!(!is_reclaimed(), "{baseline} MiB, then {}", memory_mib(host));
        run(&harness.runner, 1, "rm /busy").await;
        eventually("the memory is reclaimed", async || is_reclaimed()).await;

        assert_eq!(run(&harness.runner, 1, "md5sum /a/b/file").await.output, sum);
    });
}
