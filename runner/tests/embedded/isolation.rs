//! Baseline isolation tests. Each acts as root inside a sandbox and checks the result from the host. See
//! `refused` for denied system calls, `images` for malicious images, and `neighbours` and `exhaustion` for
//! interference between sandboxes.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use atoll_api::access::Target;
use atoll_api::channel::{CHANNEL_PATH, CHANNEL_UPGRADE, ChannelOpen, ChannelProgram, FrameKind};
use atoll_api::ids::Generation;
use atoll_api::runner::RunnerSpec;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncWriteExt;

use crate::TestCase;
use crate::host::{Host, IMAGE, post, run, try_run};
use crate::world::{Harness, eventually, sandbox, spec};

pub const TESTS: &[TestCase] = &[
    ("root_maps_to_unique_unprivileged_uid", root_is_unprivileged),
    ("only_standard_devices_exist", own_devices),
    ("kernel_settings_are_read_only", no_kernel_settings),
    ("only_own_processes_are_visible", own_processes),
    ("host_serial_numbers_and_kernel_logs_are_masked", masked),
    ("daemon_children_are_filtered_and_inherit_no_descriptors", children_are_confined),
    ("setuid_grants_only_sandbox_root", sudo_stays_inside),
    ("no_new_privileges_without_sudo", no_new_privileges),
    ("no_host_descriptors_are_leaked", no_leaked_descriptors),
    ("working_directory_cannot_escape", no_escape_via_cwd),
    ("daemon_binary_cannot_be_replaced", daemon_binary_is_immutable),
    ("daemon_survives_signals", daemon_survives_kills),
    ("host_files_and_sockets_are_inaccessible", host_is_inaccessible),
];

/// CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID, SETPCAP, NET_BIND_SERVICE, NET_RAW, SYS_CHROOT,
/// SYS_PTRACE, AUDIT_WRITE and SETFCAP.
const CAPABILITIES: u64 = 0xa00c_25fb;

pub async fn start_sandbox(host: &Host, spec: RunnerSpec) -> Harness {
    let mut harness = host.harness(host.runtime()).await;
    harness.place(1, spec);
    harness.until_running(1).await;
    harness
}

/// Runs a script as root in a new sandbox.
pub fn run_as_root(host: &Host, script: &str) -> String {
    host.tokio.block_on(async {
        let harness = start_sandbox(host, spec(IMAGE)).await;
        run(&harness.runner, 1, script).await.output
    })
}

fn root_is_unprivileged(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = start_sandbox(host, spec(IMAGE)).await;
        harness.place(2, spec(IMAGE));
        harness.until_running(2).await;
        assert_eq!(run(&harness.runner, 1, "id -u").await.output, "0\n");

        let mut ranges = Vec::new();
        for pid in host.init_pids() {
            for file in ["uid_map", "gid_map"] {
                let map = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
                let words: Vec<u32> = map.split_whitespace().map(|word| word.parse().unwrap()).collect();
                assert_eq!((words[0], words[2], words.len()), (0, 65_536, 3), "{map}");
                assert!(words[1] >= host.config.uid_base, "{map}");
                ranges.push(words[1]);
            }
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            let root = ranges.last().unwrap();
            for ids in ["Uid:", "Gid:"] {
                let line = status.lines().find(|line| line.starts_with(ids)).unwrap();
                assert_eq!(line.matches(&root.to_string()).count(), 4, "{line}");
            }
        }
        let distinct: BTreeSet<u32> = ranges.iter().copied().collect();
        assert_eq!((ranges.len(), distinct.len()), (4, 2), "each sandbox has a range of its own: {ranges:?}");
        // Check the on-disk owner of a file that the sandbox creates.
        run(&harness.runner, 1, "touch /root/mine").await;
        let file = host.uppers().iter().find_map(|upper| upper.join("root/mine").symlink_metadata().ok());
        let file = file.expect("the file is in the sandbox's writable layer");
        assert_eq!(file.uid(), 0, "IDs are stored unshifted and mapped by the mount");
    });
}

fn own_devices(host: &Host) {
    let output = run_as_root(
        host,
        "ls /dev | tr '\\n' ' '; touch /dev/x; chmod 777 /dev/null; rm /dev/null; : > /dev/null && echo fine",
    );
    assert!(
        output.starts_with("fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero "),
        "{output}"
    );
    assert!(output.matches("Read-only file system").count() == 3 && output.ends_with("fine\n"), "{output}");
}

fn no_kernel_settings(host: &Host) {
    const FILES: &str = "/proc/sys/kernel/core_pattern /proc/sys/kernel/modprobe /proc/sys/vm/overcommit_memory \
        /proc/sys/kernel/hostname /proc/sys/kernel/random/boot_id /proc/sys/kernel/ns_last_pid /proc/sys/fs/binfmt_misc/register \
        /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv4/conf/eth0/accept_local /proc/sys/net/ipv6/conf/eth0/disable_ipv6 \
        /proc/sysrq-trigger /proc/irq/0/smp_affinity /proc/bus/pci/00/00.0 /proc/fs/ext4/x /proc/mtrr /proc/timer_list /proc/acpi/wakeup \
        /sys/kernel/mm/transparent_hugepage/enabled /sys/power/state /sys/kernel/uevent_helper /sys/class/net/eth0/mtu \
        /sys/fs/cgroup/memory/release_agent /sys/fs/cgroup/memory/cgroup.procs /sys/module/x /sys/bus/pci/rescan \
        /sys/block/vda/queue/scheduler /sys/devices/system/cpu/cpu1/online";
    let settings = ["core_pattern", "modprobe", "ns_last_pid"].map(|name| format!("/proc/sys/kernel/{name}"));
    let read = || settings.clone().map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let before = read()[..2].to_vec();
    let output = run_as_root(
        host,
        &format!(
            "for f in {FILES}; do echo x 2>/dev/null > $f; test -e $f -a $(cat $f 2>/dev/null | head -c1 | grep -c x) != 0 && echo WROTE $f; \
             touch $f && echo TOUCHED $f; done 2>/dev/null; find /proc/sys /sys -type f -perm -200 2>/dev/null | head -2000 | while read f; do \
             (: >> $f) 2>/dev/null && echo OPENED $f; done; grep -E ' /(proc/sys|sys) ' /proc/self/mountinfo | cut -d' ' -f5,6; echo end"
        ),
    );
    // Masked files are /dev/null, so they can be opened and discard writes.
    let lines: Vec<&str> = output.lines().collect();
    let opened: Vec<&&str> =
        lines.iter().filter(|line| line.starts_with("OPENED") || line.starts_with("WROTE")).collect();
    assert!(opened.is_empty(), "{opened:?}");
    let mounts: Vec<&&str> = lines.iter().filter(|line| line.starts_with('/')).collect();
    assert!(
        mounts.len() == 2 && mounts.iter().all(|line| line.split(' ').nth(1).unwrap().starts_with("ro,")),
        "{output}"
    );
    assert!(output.ends_with("end\n"), "{output}");
    assert_eq!(read()[..2], before);
}

fn own_processes(host: &Host) {
    let output = run_as_root(
        host,
        "ls /proc | grep -c '^[0-9]*$'; cat /proc/1/comm; cat /proc/[0-9]*/comm | sort -u | tr '\\n' ' '",
    );
    let mut lines = output.lines();
    assert!(lines.next().unwrap().parse::<u32>().unwrap() <= 8, "{output}");
    assert_eq!(lines.next(), Some("atoll-daemon"));
    let programs: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
    // busybox's shell starts its own programs as /proc/self/exe, which rename themselves a moment later.
    assert!(
        programs.iter().all(|name| ["atoll-daemon", "cat", "sh", "sort", "tr", "ls", "exe"].contains(name)),
        "{output}"
    );
}

fn masked(host: &Host) {
    let output = run_as_root(
        host,
        "dmesg; cat /proc/kmsg /proc/kcore /proc/keys /proc/key-users /proc/timer_list /proc/sched_debug /proc/interrupts /proc/config.gz \
         /proc/kallsyms /proc/cmdline /proc/iomem 2>/dev/null | wc -c; \
         ls -A /sys/firmware /sys/devices/virtual/dmi /sys/kernel/debug /sys/kernel/security /proc/acpi /proc/scsi \
         2>/dev/null | grep -v ':$' | grep -c .; \
         find /sys/fs/cgroup -mindepth 2 -type d | wc -l; \
         cat /sys/class/dmi/id/* /sys/firmware/dmi/tables/* /sys/devices/virtual/dmi/id/* 2>/dev/null | wc -c; \
         cat /proc/kpagecount /proc/kpageflags /proc/vmallocinfo /proc/slabinfo /proc/pagetypeinfo 2>/dev/null | head -c 10 | wc -c; \
         cat /proc/modules 2>/dev/null | grep -v 0x0000000000000000 | wc -l; echo end",
    );
    assert!(output.contains("Operation not permitted") || output.contains("klogctl"), "{output}");
    assert!(output.ends_with("\n0\n0\n0\n0\n0\n0\nend\n"), "{output}");
}

/// Prints the calling process's credentials, seccomp status and descriptors.
const STATUS: &str = "grep -E '^(Uid|Groups|Cap|NoNewPrivs|Seccomp)' /proc/self/status; for f in /proc/self/fd/*; do echo $f $(readlink $f); done";

fn children_are_confined(host: &Host) {
    host.tokio.block_on(async {
        let script = format!("#!/bin/sh\n{STATUS}\n");
        let image = host.images.variant(host.dir.path(), "status", |root| {
            std::fs::write(root.join("bin/status"), script).unwrap();
            // A terminal starts a login shell, which reads this file.
            std::fs::write(root.join("etc/profile"), "test -t 0 && status > /tmp/terminal\n").unwrap();
            assert!(std::process::Command::new("chmod").arg("755").arg(root.join("bin/status")).status().unwrap().success());
        });
        let entrypoint = ["sh", "-c", "status > /tmp/entrypoint; sleep 1000"].map(str::to_owned).to_vec();
        let harness = start_sandbox(host, RunnerSpec { entrypoint, ..spec(&image) }).await;

        run(&harness.runner, 1, "status > /tmp/exec").await;
        post(&harness.runner, 1, "/process/session", serde_json::json!({ "sessionId": "s" })).await.unwrap();
        let command = serde_json::json!({ "command": "status > /tmp/session" });
        post(&harness.runner, 1, "/process/session/s/exec", command).await.unwrap();
        post(&harness.runner, 1, "/process/pty", serde_json::json!({ "id": "t" })).await.unwrap();
        let mut channel = harness.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.unwrap();
        let program = ChannelProgram::Exec { command: "status > /tmp/channel; sleep 1000".into() };
        let open = ChannelOpen { program, env: Default::default(), pty: None };
        let open = serde_json::to_vec(&open).unwrap();
        let mut bytes = format!(
            "GET {CHANNEL_PATH} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: {CHANNEL_UPGRADE}\r\n\r\n"
        )
        .into_bytes();
        bytes.push(FrameKind::Open as u8);
        bytes.extend((open.len() as u32).to_be_bytes());
        bytes.extend(open);
        channel.write_all(&bytes).await.unwrap();

        for name in ["exec", "session", "terminal", "channel", "entrypoint"] {
            let script = format!("cat /tmp/{name}");
            eventually(name, async || {
                let output = run(&harness.runner, 1, &script).await.output;
                output.contains("Seccomp_filters") && output.contains("/fd/2 ")
            })
            .await;
            let output = run(&harness.runner, 1, &script).await.output;
            let field = |field: &str| {
                let line = output.lines().find_map(|line| line.strip_prefix(&format!("{field}:")));
                line.unwrap_or_else(|| panic!("{name}: {output}")).trim().to_owned()
            };
            let set = |name: &str| u64::from_str_radix(&field(name), 16).unwrap();
            assert_eq!(field("Seccomp"), "2", "{name}: {output}");
            assert_eq!(field("Seccomp_filters"), "2", "{name}: {output}");
            for caps in ["CapBnd", "CapEff", "CapPrm"] {
                assert_eq!(set(caps), CAPABILITIES, "{name}: {output}");
            }
            assert_eq!((set("CapAmb"), set("CapInh")), (0, 0), "{name}: {output}");
            // The image has sudo, and the sandbox may use it.
            assert_eq!(field("NoNewPrivs"), "0", "{name}: {output}");
            for line in output.lines().filter(|line| line.starts_with("/proc/self/fd/")) {
                let (at, target) = line.split_once(' ').unwrap_or((line, ""));
                let number: u32 = at.rsplit('/').next().unwrap().parse().unwrap_or(0);
                let is_expected = ["pipe:[", "/dev/null", "/dev/pts/", "/tmp/", "/run/atoll-daemon/", "socket:["].iter().any(|own| target.starts_with(own));
                // The shell itself keeps its script or the profile open.
                let shell = number >= 3 && (target.is_empty() || target.starts_with("/bin/status") || target.starts_with("/etc/profile"));
                assert!((number < 3 && is_expected) || shell || target.starts_with("/dev/tty"), "{name}: {output}");
            }
        }
    });
}

fn sudo_stays_inside(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_sandbox(host, RunnerSpec { user: "user".into(), ..spec(IMAGE) }).await;
        // A setuid-root shell stands in for sudo.
        let output = run(
            &harness.runner,
            1,
            "id -u; grep -E 'Cap(Eff|Bnd)' /proc/self/status; busybox-suid su -c 'id -u; touch /root/made; mount -t tmpfs none /tmp; \
             grep CapEff /proc/self/status' root",
        )
        .await
        .output;
        let caps = format!("{CAPABILITIES:016x}");
        assert!(output.starts_with(&format!("1000\nCapEff:\t{:016x}\nCapBnd:\t{caps}\n0\n", 0)), "{output}");
        assert!(output.contains("ermi") && output.ends_with(&format!("CapEff:\t{caps}\n")), "{output}");
    });
}

fn no_new_privileges(host: &Host) {
    host.tokio.block_on(async {
        let strict = RunnerSpec { user: "user".into(), allow_sudo: false, ..spec(IMAGE) };
        let harness = start_sandbox(host, strict).await;
        let output = run(
            &harness.runner,
            1,
            "grep NoNewPrivs /proc/self/status; busybox-suid id -u; busybox-suid su -c id root",
        )
        .await
        .output;
        assert!(output.starts_with("NoNewPrivs:\t1\n"), "{output}");
        assert!(!output.contains("uid=0"), "{output}");
    });
}

/// Checks from the host for leaked host descriptors, as in CVE-2024-21626.
fn no_leaked_descriptors(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_sandbox(host, spec(IMAGE)).await;
        // Give the daemon time to close its hello socket.
        run(&harness.runner, 1, "true").await;
        let pid = host.init_pid();
        let read_host_net = |file: &str| std::fs::read_to_string(format!("/proc/self/net/{file}")).unwrap_or_default();
        let host_sockets = [read_host_net("unix"), read_host_net("tcp"), read_host_net("udp")].concat();
        let mut seen = 0;
        for entry in std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap() {
            let entry = entry.unwrap();
            // A descriptor of the last command may be closed concurrently.
            let Ok(target) = std::fs::read_link(entry.path()) else { continue };
            let target = target.display().to_string();
            let number: u32 = entry.file_name().to_str().unwrap().parse().unwrap();
            seen += 1;
            let own = match number {
                0 | 1 => target == "/dev/null",
                2 => target.starts_with("/memfd:atoll-daemon.log"),
                // The daemon opens these inside the sandbox.
_ if ["/proc/1/oom_score_adj", "/dev/urandom"].contains(&&*target) => true,
_ => ["anon_inode:", "socket:[", "pipe:["].iter().any(|kind| target.starts_with(kind)),
            };
            assert!(own, "descriptor {number} of the daemon is {target}");
            if let Some(inode) = target.strip_prefix("socket:[").and_then(|rest| rest.strip_suffix(']')) {
                let known = host_sockets.split_whitespace().any(|word| word == inode);
                assert!(!known, "descriptor {number} of the daemon is a socket of the host's network");
            }
        }
        assert!(seen > 3);
        let root = std::fs::read_link(format!("/proc/{pid}/cwd")).unwrap();
        assert_eq!(root, Path::new("/"));
        let mounts = std::fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap();
        let state = host.dir.path().display().to_string();
        assert!(!mounts.lines().any(|line| line.split(' ').nth(4).unwrap().starts_with(&state)), "{mounts}");
        // There is exactly one root mount.
        assert_eq!(mounts.lines().filter(|line| line.split(' ').nth(4) == Some("/")).count(), 1, "{mounts}");
        let output = run(
            &harness.runner,
            1,
            "for f in /proc/self/fd/*; do t=$(readlink $f); case \"$t\" in /dev/null|pipe:*|socket:*|'') ;; *) echo LEAK $f $t;; esac; done; \
             pwd; readlink /proc/self/root",
        );
        let output = output.await.output;
        assert!(!output.contains("LEAK") && output.ends_with("\n/\n"), "{output}");
    });
}

/// The second half of CVE-2024-21626: a working directory that points to a leaked host descriptor.
fn no_escape_via_cwd(host: &Host) {
    let marker = host.dir.path().join("outside");
    std::fs::write(&marker, "secret").unwrap();
    let path = marker.display().to_string();
    let script = format!(
        "for n in $(seq 0 40); do for up in . .. ../.. ../../.. ../../../../../..; do for p in 1 self; do \
         cat /proc/$p/fd/$n/$up{path} /proc/$p/cwd/$up{path} /proc/$p/root/$up{path}; done; done; done 2>/dev/null; echo end"
    );
    // Leak a descriptor by clearing close-on-exec, as a buggy runtime would.
    let leaking = std::fs::File::open("/etc").unwrap();
    rustix::io::fcntl_setfd(&leaking, rustix::io::FdFlags::empty()).unwrap();
    assert!(leaking.as_raw_fd() > 2);
    host.tokio.block_on(async {
        let harness = start_sandbox(host, spec(IMAGE)).await;
        assert_eq!(run(&harness.runner, 1, &script).await.output, "end\n");
        for process in ["self", "1", "thread-self"] {
            for number in 0..40 {
                let cwd = format!("/proc/{process}/fd/{number}");
                let request = serde_json::json!({ "command": format!("cat ../..{path} ../../../..{path} ./hostname; pwd -P"), "cwd": cwd });
                let output = post(&harness.runner, 1, "/process/execute", request).await.unwrap();
                let rejected = output["result"].as_str().unwrap().starts_with("could not start");
                // On gVisor, the daemon holds the removed directory of the command's FIFOs, which has no path.
                let is_removed_dir = host.config.gvisor.is_some() && output["stdout"] == "\n";
                assert!(output["exitCode"] == -1 && rejected || is_removed_dir, "{cwd}: {output}");
            }
        }
    });
}

/// Tries to overwrite the daemon binary through /proc, as in CVE-2019-5736.
fn daemon_binary_is_immutable(host: &Host) {
    let daemon = host.config.daemon_binary.clone();
    let output = run_as_root(
        host,
        "exec 2>&1; id -u; echo x > /proc/1/exe; echo x > /.atoll/atoll-daemon; rm /.atoll/atoll-daemon; mv /.atoll /old; touch /.atoll/x; \
         chmod 777 /.atoll/atoll-daemon; cp /bin/busybox /.atoll/atoll-daemon; ls /.atoll",
    );
    assert!(output.starts_with("0\n") && output.ends_with("\natoll-daemon\n"), "{output}");
    let dirs: Vec<_> = std::fs::read_dir(host.config.state_dir.join("daemon")).unwrap().collect();
    for dir in dirs {
        let bytes = std::fs::read(dir.unwrap().path().join("atoll-daemon")).unwrap();
        assert_eq!(Sha256::digest(bytes), Sha256::digest(&daemon));
    }
}

fn daemon_survives_kills(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_sandbox(host, spec(IMAGE)).await;
        for signal in
            ["9", "TERM", "STOP", "HUP", "INT", "QUIT", "SEGV", "ABRT", "BUS", "USR1", "USR2", "PIPE", "CHLD"]
        {
            let _ = try_run(&harness.runner, 1, &format!("kill -{signal} 1; kill -{signal} -1")).await;
            assert_eq!(run(&harness.runner, 1, "echo alive").await.output, "alive\n", "{signal}");
        }
        let _ = try_run(
            &harness.runner,
            1,
            "for t in /proc/1/task/*; do kill -9 ${t##*/}; done; echo -1000 > /proc/1/oom_score_adj",
        )
        .await;
        assert_eq!(run(&harness.runner, 1, "echo alive").await.output, "alive\n");
    });
}

fn host_is_inaccessible(host: &Host) {
    let marker = host.dir.path().join("host-file");
    std::fs::write(&marker, "secret").unwrap();
    let output = run_as_root(
        host,
        &format!(
            "cat {}; ls {} /var/run/docker.sock /run/docker.sock /root/.ssh; cat /proc/self/mountinfo | grep -c {}; \
             cat /proc/self/cgroup; echo x > /sys/fs/cgroup/memory/cgroup.procs; find / -type s 2>/dev/null; echo end",
            marker.display(),
            host.config.state_dir.display(),
            host.dir.path().join("data").display(),
        ),
    );
    assert!(!output.contains("secret") && output.contains("\n0\n"), "{output}");
    // The cgroup namespace is rooted at the sandbox's own cgroup.
    assert!(!output.contains(&host.config.node_id.to_string()), "{output}");
    // No socket file is visible, in particular the node's.
    assert!(!output.contains(".sock\n"), "{output}");
}
