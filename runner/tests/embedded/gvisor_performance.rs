//! Tests the mechanisms that make gVisor faster. `bench/gvisor_operations.py` measures their effect.

use std::process::Command;

use crate::TestCase;
use crate::gvisor::installed;
use crate::host::Host;

pub const TESTS: &[TestCase] =
    &[("included_gvisor_has_precompiled_seccomp_filters", has_precompiled_filters)];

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

    let log = String::from_utf8_lossy(&std::fs::read(log).unwrap()).into_owned();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("precompiled")).collect();
    let loaded = lines.iter().filter(|line| line.contains("Loaded precompiled seccomp instructions"));
    assert_eq!(loaded.count(), 2, "the kernel and the gofer must each load a filter: {lines:#?}");
}
