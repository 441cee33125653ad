//! gVisor-specific tests. gVisor sandboxes also run all other tests, except those in [`SHARED_KERNEL_ONLY`].

use std::path::{Path, PathBuf};

use atoll_api::isolation::Isolation;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Desired, Resources};
use atoll_runtime::Runtime;
use atoll_runtime::embedded::gvisor::{GvisorConfig, installed_runsc};
use atoll_runtime::embedded::zygote::IDS_PER_SANDBOX;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::{incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("gvisor_is_used_when_requested", runs_on_gvisor),
    ("gvisor_root_cannot_change_host", changes_nothing_outside),
    #[cfg(target_arch = "x86_64")]
    ("gvisor_cpu_features_can_be_limited", limited_cpu_features),
    ("gvisor_exposes_no_host_files_sockets_or_descriptors", exposes_no_host_resources),
    ("gvisor_root_has_net_raw_but_no_raw_sockets", has_no_raw_sockets),
    ("gvisor_processes_are_unprivileged_and_filtered", is_confined),
    ("gvisor_stop_sends_sigterm_first", stops_gracefully),
    ("gvisor_memory_cgroup_shows_the_limit_after_a_resize", memory_cgroup),
];

/// Tests that depend on the host kernel's behavior, or on limits that apply to a gVisor sandbox as a whole.
pub const SHARED_KERNEL_ONLY: &[&str] = &[
    // This makes processes compete for one CPU, but gVisor only emulates their affinity.
    "organizations_get_equal_cpu_shares",
    // These expect Linux error codes. The tests above cover what gVisor allows instead.
    "mounting_is_denied",
    "device_node_access_is_denied",
    "kernel_modification_is_denied",
    "namespace_creation_and_entry_are_denied",
    "daemon_cannot_be_read_or_traced",
    "host_root_privileges_are_denied",
    "terminal_injection_is_denied",
    "only_ordinary_sockets_can_be_opened",
    "seccomp_cannot_be_bypassed",
    "all_probes_are_covered_and_denied_for_user",
    "ipv6_and_raw_frames_are_blocked",
    "kernel_settings_are_read_only",
    "daemon_children_are_filtered_and_inherit_no_descriptors",
    "setuid_grants_only_sandbox_root",
    "host_files_and_sockets_are_inaccessible",
    // These inspect /dev, /proc and the kernel log, which gVisor emulates.
    "only_standard_devices_exist",
    "host_serial_numbers_and_kernel_logs_are_masked",
    "sandbox_sees_own_limits_and_can_ping",
    "cpu_affinity_and_cgroup_files_match_the_size",
    // The sandbox's first process is gVisor's, and not the daemon.
    "no_host_descriptors_are_leaked",
    // Memory for pipes and open files is not limited inside gVisor, which also has no per-user limits on them. The
    // tests in `gvisor_limits` cover processes and their memory.
    "exhaustion_of_processes_is_contained",
    "exhaustion_of_memory_is_contained",
    "exhaustion_of_files_is_contained",
    // This fills memory with System V messages, which gVisor limits tightly.
    "oom_kill_is_reported",
    "per_user_kernel_limits_apply_per_sandbox",
    // gVisor keeps named pipes in memory.
    "build_step_sees_previous_changes",
    // Each gVisor sandbox needs about 20 MB.
    "five_hundred_sandboxes_leak_nothing",
];

pub fn installed(always: bool) -> GvisorConfig {
    GvisorConfig {
        runsc: installed_runsc().expect("runsc is not installed; run deploy/gvisor.sh"),
        always,
        cpu_features: Vec::new(),
        network: None,
        // Most tests count the processes of their sandboxes.
        standby: 0,
    }
}

/// Copies the installed `runsc` and its helper binaries to a new directory. Returns the path of the copy.
pub fn copy_installed(dir: &Path) -> PathBuf {
    let runsc = installed(false).runsc;
    let files = [runsc.with_file_name("gvisor-bin"), runsc].into_iter().filter(|path| path.exists());
    std::fs::create_dir(dir).unwrap();
    assert!(std::process::Command::new("cp").arg("-rL").args(files).arg(dir).status().unwrap().success());
    dir.join("runsc")
}

fn runs_on_gvisor(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, RunnerSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        harness.until_running(1).await;
        harness.place(2, spec(IMAGE));
        harness.until_running(2).await;

        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let kernel = "uname -r; dmesg | head -n 1";
        let (gvisor, shared) = (run(&harness.runner, 1, kernel).await, run(&harness.runner, 2, kernel).await);
        assert!(gvisor.output.contains("gVisor"), "{gvisor:?}");
        assert!(!gvisor.output.contains(release.trim()), "{gvisor:?}");
        assert!(shared.output.starts_with(&release), "{shared:?}");
    });
}

#[cfg(target_arch = "x86_64")]
fn limited_cpu_features(host: &Host) {
    let listed = std::process::Command::new(installed(true).runsc).arg("cpu-features").output().unwrap();
    let available = String::from_utf8(listed.stdout).unwrap();
    assert!(available.contains(",aes,"), "{available}");
    // Only Xeon Phi processors have avx512er.
    let cpu_features =
        available.trim().replace(",aes,", ",avx512er,").split(',').map(str::to_owned).collect();
    let gvisor = Some(GvisorConfig { cpu_features, ..installed(true) });
    host.tokio.block_on(async {
        let runtime = EmbeddedRuntime::open(EmbeddedConfig { gvisor, ..host.config.clone() }).unwrap();
        let findings = format!("{:?}", runtime.check().await.unwrap());
        assert!(findings.contains("this CPU lacks avx512er;"), "{findings}");

        let mut harness = host.harness(std::sync::Arc::new(runtime)).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        // The runtime overrides /proc/cpuinfo, so read gVisor's own file from a new mount.
        let script = "unshare -rmpf sh -c 'mount -t proc proc /var && grep -m 1 ^flags /var/cpuinfo'";
        let flags = run(&harness.runner, 1, script).await.output;
        assert!(flags.contains(" sse2 ") && !flags.contains(" aes "), "{flags}");
    });
}

/// Finds the limit as Java does, through the list of controllers and the mount table.
fn memory_cgroup(host: &Host) {
    const SCRIPT: &str = "grep -q ^memory /proc/cgroups && grep -q :memory: /proc/self/cgroup &&
        cat $(awk '/ - cgroup .*,memory$/ { print $5 }' /proc/self/mountinfo)/memory.limit_in_bytes";
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, RunnerSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, SCRIPT).await.output, "1073741824\n");

        let larger = Resources { memory_gib: 2, ..spec(IMAGE).resources };
        runtime.resize(incarnation(1, 1), &larger).await.unwrap();

        assert_eq!(run(&harness.runner, 1, SCRIPT).await.output, "2147483648\n");
    });
}

/// Root may do more on gVisor than on the shared kernel, because the effects stay within the sandbox.
fn changes_nothing_outside(host: &Host) {
    const SETTINGS: [&str; 3] =
        ["/proc/sys/kernel/pid_max", "/proc/sys/net/ipv4/ip_forward", "/proc/sys/kernel/hostname"];
    let settings = || SETTINGS.map(|path| std::fs::read_to_string(path).unwrap());
    let mounts =
        || std::fs::read_to_string("/proc/self/mountinfo").unwrap().matches("of-the-sandbox").count();
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, RunnerSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        harness.until_running(1).await;
        let before = settings();
        let attempts = "for file in kernel/pid_max net/ipv4/ip_forward kernel/hostname; do echo 7 > /proc/sys/$file; done 2>/dev/null
            hostname of-the-sandbox; unshare -Urm sh -c 'mkdir /tmp/m; mount -t tmpfs of-the-sandbox /tmp/m && echo mounted'; probe clone3_user";
        let result = run(&harness.runner, 1, attempts).await;
        assert!(result.output.contains("mounted") || result.output.contains("OK"), "nothing was tried: {result:?}");
        assert_eq!((settings(), mounts()), (before, 0), "{result:?}");
    });
}

/// Root has the same capabilities as on the shared kernel.
fn has_no_raw_sockets(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, RunnerSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        harness.until_running(1).await;

        let output = run(&harness.runner, 1, "grep CapEff /proc/self/status; probe socket_raw").await.output;

        assert!(output.starts_with("CapEff:\t00000000a00c25fb\n") && output.contains("EPERM"), "{output}");
    });
}

fn exposes_no_host_resources(host: &Host) {
    let marker = host.dir.path().join("host-file");
    std::fs::write(&marker, "secret").unwrap();
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, RunnerSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        harness.until_running(1).await;
        // Also try every descriptor, root and working directory. gVisor's bundle is next to the sandbox's
        // root.
        let script = format!(
            "touch /mine; for way in / /proc/*/root /proc/*/cwd /proc/*/fd/*; do for up in . .. ../../../../../../..; do \
             ls -d $way/$up/mine $way/$up/bundle/config.json $way/$up{}; done; done 2>/dev/null; \
             find / -type s -not -path '/proc/*' 2>/dev/null; cat /proc/self/cgroup /proc/self/mountinfo",
            marker.display()
        );
        let found = run(&harness.runner, 1, &script).await.output;

        assert!(found.contains("/proc/self/root/./mine\n"), "nothing was tried: {found}");
        let (node, dir) = (host.config.node_id.to_string(), host.dir.path().display().to_string());
        for needle in ["config.json", ".sock", &node, &dir] {
            assert!(!found.contains(needle), "{needle}: {found}");
        }
    });
}

fn stops_gracefully(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, RunnerSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        harness.until_running(1).await;
        let program = "sh -c 'trap \"echo asked > /root/said; exit\" TERM; touch /root/waits; while true; do sleep 0.1; done' >/dev/null 2>&1 &";
        run(&harness.runner, 1, &format!("{program} while ! [ -e /root/waits ]; do sleep 0.1; done")).await;

        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;

        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;

        assert_eq!(run(&harness.runner, 1, "cat /root/said").await.output, "asked\n");
    });
}

/// A process that escapes gVisor is still confined by the usual sandbox isolation and by gVisor's seccomp
/// filters.
fn is_confined(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, RunnerSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        harness.until_running(1).await;
        run(&harness.runner, 1, "sleep 60 >/dev/null 2>&1 &").await;

        let first = host.init_pid();
        let group = std::fs::read_to_string(format!("/proc/{first}/cgroup")).unwrap();
        let processes = std::fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| entry.unwrap().file_name().into_string().ok());
        let members = processes.filter(|pid| {
            std::fs::read_to_string(Path::new("/proc").join(pid).join("cgroup"))
                .is_ok_and(|cgroup| cgroup == group)
        });
        let mut seen = 0;
        for pid in members {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            let field = |name: &str| {
                let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
                line.split_whitespace().next().unwrap().to_owned()
            };
            let uid: u32 = field("Uid:").parse().unwrap();
            let range = host.config.uid_base..host.config.uid_base + IDS_PER_SANDBOX;
            assert!(range.contains(&uid), "{pid} is {uid}: {status}");
            assert_eq!((&*field("Seccomp:"), &*field("NoNewPrivs:")), ("2", "1"), "{status}");
            seen += 1;
        }
        assert!(
            seen >= 4,
            "{seen} processes: gVisor's program, its kernel, its file server and the sandbox's own"
        );
    });
}
