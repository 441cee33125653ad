//! Tests that sandboxes stay on the gVisor build that started them when the installed `runsc` is replaced.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_api::sandbox::Desired;
use atoll_reconciler::ReportKind;
use atoll_runtime::embedded::gvisor::GvisorConfig;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};

use crate::TestCase;
use crate::gvisor::copy_installed;
use crate::host::{Host, run};
use crate::suspending::{assert_resumed, count, on_gvisor, pause, start_counter};
use crate::world::Harness;

pub const TESTS: &[TestCase] = &[
    ("sandbox_keeps_its_runsc_when_the_installed_one_is_replaced", keeps_its_build),
    ("missing_runsc_build_causes_reported_cold_start", missing_build),
];

/// Starts a runtime on a build that is installed nowhere else. Returns the path of its `runsc`.
async fn start_on_own_build(host: &Host) -> (Harness, PathBuf) {
    let runsc = copy_installed(&host.dir.path().join("installed"));
    File::options().append(true).open(&runsc).unwrap().write_all(b"own").unwrap();
    let gvisor = Some(GvisorConfig {
        runsc: runsc.clone(),
        always: false,
        cpu_features: Vec::new(),
        network: None,
        standby: 0,
    });
    let runtime = EmbeddedRuntime::open(EmbeddedConfig { gvisor, ..host.config.clone() }).unwrap();
    (host.harness(Arc::new(runtime)).await, runsc)
}

/// Installs another build in place of the one from [`start_on_own_build`].
fn replace(runsc: &Path) {
    let dir = runsc.parent().unwrap();
    fs::remove_dir_all(dir).unwrap();
    copy_installed(dir);
}

fn keeps_its_build(host: &Host) {
    host.tokio.block_on(async {
        let (mut harness, runsc) = start_on_own_build(host).await;
        start_counter(&mut harness).await;
        let before = count(&harness.runner).await;

        replace(&runsc);

        // Repeat, so that a restored sandbox is saved again.
        for _ in 0..2 {
            pause(&mut harness).await;
            assert!(host.init_pids().is_empty(), "the sandbox was only frozen");
            harness.set_desired(1, Desired::Running);
            harness.until_running(1).await;
            assert_resumed(&harness.runner, before).await;
        }
        harness.place(2, on_gvisor());
        harness.until_running(2).await;
        let size = |path: &Path| fs::metadata(path).unwrap().len();
        let pids = host.init_pids();
        let on_new = pids.iter().filter(|pid| size(Path::new(&format!("/proc/{pid}/exe"))) == size(&runsc));
        assert_eq!((pids.len(), on_new.count()), (2, 1), "only the new sandbox uses the replacement");
    });
}

fn missing_build(host: &Host) {
    host.tokio.block_on(async {
        let (mut harness, runsc) = start_on_own_build(host).await;
        start_counter(&mut harness).await;
        run(&harness.runner, 1, "echo kept > /root/kept").await;
        pause(&mut harness).await;
        replace(&runsc);
        fs::remove_dir_all(host.config.state_dir.join("gvisor")).unwrap();

        harness.set_desired(1, Desired::Running);
        let report = harness.until(1, |kind| matches!(kind, ReportKind::ColdStarted { .. })).await;

        assert!(format!("{report:?}").contains("does not have the gVisor build"), "{report:?}");
        let output = run(&harness.runner, 1, "cat /root/kept; ps | grep -c '[h]ttpd'").await.output;
        assert_eq!(output, "kept\n0\n");
    });
}
