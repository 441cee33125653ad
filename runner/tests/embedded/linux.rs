//! Checks that a sandbox behaves like an ordinary Linux machine of its size.

use std::sync::Arc;

use atoll_api::sandbox::Resources;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use atoll_runtime::{Finding, Runtime};

use crate::TestCase;
use crate::checkpoints::take_checkpoint;
use crate::host::{Host, IMAGE, run};
use crate::isolation::{run_as_root, start_sandbox};
use crate::world::{Harness, eventually, incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("image_directory_is_renamed_in_place_and_checkpointed", rename),
    ("image_with_an_owner_above_65535_runs", high_owner),
    ("shared_memory_is_half_of_the_limit_and_counts_as_used", memory),
    ("cpu_affinity_and_cgroup_files_match_the_size", cpus),
    ("root_inspects_user_processes_but_not_the_daemon", inspection),
    ("user_namespaces_work_when_enabled_and_cannot_lift_limits", user_namespaces),
    ("host_check_passes_on_a_working_host", host_check),
];

async fn output(harness: &Harness, script: &str) -> String {
    run(&harness.runner, 1, script).await.output
}

async fn start_with(host: &Host, config: EmbeddedConfig) -> (Arc<EmbeddedRuntime>, Harness) {
    let runtime = Arc::new(EmbeddedRuntime::open(config).unwrap());
    let mut harness = host.harness(runtime.clone()).await;
    harness.place(1, spec(IMAGE));
    harness.until_running(1).await;
    (runtime, harness)
}

fn rename(host: &Host) {
    host.tokio.block_on(async {
        let (runtime, mut harness) = start_with(host, host.config.clone()).await;

        assert_eq!(output(&harness, "mv /usr/bin /root/moved").await, "");
        // `mv` copies the files if the rename fails.
        assert!(!host.upper().join("root/moved/sudo").exists());

        host.images.stack(IMAGE, "checkpoint", &[take_checkpoint(&*runtime, None).await.tar]);
        harness.place(2, spec("checkpoint"));
        harness.until_running(2).await;
        let script = "ls /usr; cmp /root/moved/sudo /bin/busybox && stat -c %a /root/moved/sudo";
        assert_eq!(run(&harness.runner, 2, script).await.output, "4755\n");
    });
}

fn high_owner(host: &Host) {
    let image = host.images.variant(host.dir.path(), "high-owner", |root| {
        let path = root.join("var/file");
        std::fs::write(&path, "first\n").unwrap();
        std::os::unix::fs::chown(&path, Some(1_516_583_083), Some(65_536)).unwrap();
    });
    host.tokio.block_on(async {
        let harness = start_sandbox(host, spec(&image)).await;

        let script = "cd /var; echo second >> file; stat -c %u:%g file; cat file";
        assert_eq!(output(&harness, script).await, "65534:65534\nfirst\nsecond\n");
    });
}

fn memory(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_sandbox(host, spec(IMAGE)).await;
        let used_mib = async || {
            let script = "awk '/MemAvailable/ { print 1024 - $2 / 1024 }' /proc/meminfo";
            output(&harness, script).await.trim().parse::<u32>().unwrap()
        };

        assert_eq!(output(&harness, "df -m /dev/shm | awk 'NR == 2 { print $2 }'").await, "512\n");
        output(&harness, "dd if=/dev/zero of=/dev/shm/data bs=1M count=300").await;
        eventually("the memory counts as used", async || used_mib().await >= 300).await;
        output(&harness, "rm /dev/shm/data").await;
        eventually("the memory counts as free", async || used_mib().await < 200).await;
    });
}

fn cpus(host: &Host) {
    host.tokio.block_on(async {
        let (runtime, harness) = start_with(host, host.config.clone()).await;
        // BusyBox's `nproc` counts the CPUs of its affinity mask.
        let script = "nproc; cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>/dev/null";
        assert_eq!(output(&harness, script).await, "1\n1073741824\n");
        assert_eq!(output(&harness, "grep -c '^cpu[0-9]' /proc/stat").await, "1\n");

        // Java needs these controllers in /proc/cgroups, and with cgroup v1 also in the mount table.
        let controllers = "for name in cpu cpuacct cpuset memory; do
            grep -qw ^$name /proc/cgroups && grep -qE \" - cgroup(2| .*,$name(,|$))\" /proc/self/mountinfo || echo $name
            done; cat /sys/fs/cgroup/cpuset/cpuset.cpus 2>/dev/null; echo end";
        assert_eq!(output(&harness, controllers).await, "end\n");

        let larger = Resources { cpu: 2, memory_gib: 2, ..spec(IMAGE).resources };
        runtime.resize(incarnation(1, 1), &larger).await.unwrap();

        let cpus = std::thread::available_parallelism().unwrap().get().min(2);
        assert_eq!(output(&harness, script).await, format!("{cpus}\n2147483648\n"));
    });
}

fn inspection(host: &Host) {
    let script = "su user -c 'echo $$ > /tmp/pid; exec sleep 100' >/dev/null 2>&1 &
        until [ -s /tmp/pid ]; do sleep 0.01; done
        readlink /proc/$(cat /tmp/pid)/exe; readlink /proc/1/exe || echo denied
        [ $(cat /proc/self/oom_score_adj) -ge 480 ] && echo killed first";

    assert_eq!(run_as_root(host, script), "/bin/busybox\ndenied\nkilled first\n");
}

fn user_namespaces(host: &Host) {
    host.tokio.block_on(async {
        let (_, harness) =
            start_with(host, EmbeddedConfig { user_namespaces: true, ..host.config.clone() }).await;
        let nested = "unshare -rm sh -c 'mount -t tmpfs none /var && id -u'";

        assert_eq!(output(&harness, &format!("{nested}; su user -c \"{nested}\"")).await, "0\n0\n");
        for attempt in [
            "mount -t tmpfs none /var",
            "unshare -rm sh -c 'mount -o remount,bind,rw /.atoll; touch /.atoll/file'",
            "unshare -rm cat /proc/1/environ",
        ] {
            assert_ne!(run(&harness.runner, 1, attempt).await.exit_code, 0, "{attempt}");
        }
    });
}

fn host_check(host: &Host) {
    for attach_layers in [false, true] {
        let config = EmbeddedConfig { attach_layers, ..host.config.clone() };
        let findings =
            host.tokio.block_on(async { EmbeddedRuntime::open(config).unwrap().check().await.unwrap() });

        assert!(!findings.iter().any(|finding| matches!(finding, Finding::Fault(_))), "{findings:?}");
    }
}
