//! Tests the mechanisms that make gVisor faster. `bench/gvisor_operations.py` measures their effect.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use atoll_api::sandbox::{Desired, Resources};
use atoll_runtime::Runtime;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use rustix::process::Pid;
use rustix::thread::sched_getaffinity;

use crate::TestCase;
use crate::gvisor::installed;
use crate::host::{Host, IMAGE, run};
use crate::suspending::{on_gvisor, pause};
use crate::world::{incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("included_gvisor_has_precompiled_seccomp_filters", has_precompiled_filters),
    ("gvisor_threads_share_a_host_cpu_while_the_sandbox_has_one_cpu", is_colocated),
    ("gvisor_threads_are_not_pinned_without_pin_cpus", is_not_pinned),
];

const SCHED_OTHER: u32 = 0;
const SCHED_BATCH: u32 = 3;

/// gVisor compiles a missing filter at startup, and reports that only in its log.
fn has_precompiled_filters(_host: &Host) {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let output = Command::new(installed(false).runsc)
        .arg(format!("--root={}", dir.path().join("state").display()))
        .arg(format!("--debug-log={}", log.display()))
        .args(["--debug", "--network=none", "--ignore-cgroups", "--gofer-network-namespace=new"])
        .args(["do", "--force-overlay=false", "true"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let log = String::from_utf8_lossy(&fs::read(log).unwrap()).into_owned();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("precompiled")).collect();
    let loaded = lines.iter().filter(|line| line.contains("Loaded precompiled seccomp instructions"));
    assert_eq!(loaded.count(), 2, "the kernel and the gofer must each load a filter: {lines:#?}");
}

fn is_colocated(host: &Host) {
    let (pinned, released) = ((SCHED_BATCH, 1), (SCHED_OTHER, host_cpus()));
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, on_gvisor());
        harness.until_running(1).await;
        // New processes get new host threads, which must inherit the settings.
        let script = "for i in 1 2 3 4; do sleep 600 > /dev/null 2>&1 & done; nproc";
        assert_eq!(run(&harness.runner, 1, script).await.output, "1\n");
        assert!(!has_fast_path(host));
        assert_eq!(thread_settings(host), BTreeSet::from([pinned]));

        pause(&mut harness).await;
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        run(&harness.runner, 1, "true").await;
        assert_eq!(thread_settings(host), BTreeSet::from([pinned]));
        assert!(!has_fast_path(host));

        let cpus = host_cpus().min(2);
        let one = spec(IMAGE).resources;
        runtime.resize(incarnation(1, 1), &Resources { cpu: 2, ..one }).await.unwrap();
        assert_eq!(run(&harness.runner, 1, "nproc").await.output, format!("{cpus}\n"));
        assert_eq!(thread_settings(host), BTreeSet::from([if cpus == 1 { pinned } else { released }]));

        runtime.resize(incarnation(1, 1), &one).await.unwrap();
        assert_eq!(thread_settings(host), BTreeSet::from([pinned]));
    });
}

fn is_not_pinned(host: &Host) {
    host.tokio.block_on(async {
        let runtime =
            EmbeddedRuntime::open(EmbeddedConfig { pin_cpus: false, ..host.config.clone() }).unwrap();
        let mut harness = host.harness(std::sync::Arc::new(runtime)).await;
        harness.place(1, on_gvisor());
        harness.until_running(1).await;
        run(&harness.runner, 1, "true").await;

        assert_eq!(thread_settings(host), BTreeSet::from([(SCHED_OTHER, host_cpus())]));
        assert!(has_fast_path(host));
        for name in ["shmem_enabled", "defrag"] {
            let path = format!("/sys/kernel/mm/transparent_hugepage/{name}");
            let copy = fs::read_to_string(format!("/proc/{}/root{path}", host.init_pid()));
            assert_eq!(copy.ok(), fs::read_to_string(&path).ok(), "runsc must see the host's {name}");
        }
    });
}

fn has_fast_path(host: &Host) -> bool {
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", host.init_pid())).unwrap();
    !arguments.contains("--systrap-disable-fast-path=true")
}

fn host_cpus() -> u32 {
    sched_getaffinity(None).unwrap().count()
}

/// Returns the distinct scheduling policies and CPU counts of the only sandbox's host threads.
fn thread_settings(host: &Host) -> BTreeSet<(u32, u32)> {
    /// The index of the policy among the fields of `stat` that follow the command name.
    const POLICY_FIELD: usize = 38;
    let cgroups = |pid: &str| fs::read_to_string(format!("/proc/{pid}/cgroup")).ok();
    let names = |dir: &str| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect::<Vec<_>>()
    };
    let own = cgroups(&host.init_pid().to_string()).unwrap();
    let processes = names("/proc").into_iter().filter(|pid| cgroups(pid).is_some_and(|found| found == own));
    let threads = processes.flat_map(|pid| names(&format!("/proc/{pid}/task")));
    // A thread may exit at any time.
    let settings = |thread: String| -> Option<(u32, u32)> {
        let stat = fs::read_to_string(format!("/proc/{thread}/stat")).ok()?;
        let policy = stat.rsplit_once(") ")?.1.split(' ').nth(POLICY_FIELD)?.parse().ok()?;
        Some((policy, sched_getaffinity(Pid::from_raw(thread.parse().ok()?)).ok()?.count()))
    };
    threads.filter_map(settings).collect()
}
