//! Sandboxes with a kernel of their own. They keep the rules of all others, but for those that [`DIFFERENT`] names.

use std::path::Path;

use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Desired, Phase, SandboxSpec};
use atoll_reconciler::ReportKind;
use atoll_runtime::embedded::gvisor::{GvisorConfig, installed_runsc};
use atoll_runtime::embedded::zygote::IDS_PER_SANDBOX;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};

use crate::Rule;
use crate::host::{Host, IMAGE, run};
use crate::world::spec;

pub const RULES: &[Rule] = &[
    ("who_asks_for_it_has_a_kernel_of_their_own", has_its_own_kernel),
    ("what_their_own_kernel_allows_changes_nothing_of_the_hosts", changes_nothing_outside),
    ("debians_old_release_runs_sandboxes_too", old_release),
    ("on_their_own_kernel_no_file_socket_or_descriptor_is_the_hosts", has_nothing_of_the_host),
    ("gvisors_processes_are_nobody_on_the_host_and_filtered", is_confined),
    ("its_programs_are_asked_to_end_before_they_are_ended", ends_gently),
];

/// Rules that are about the host's kernel, which programs on gVisor do not talk to, or that its processes meet as a whole.
pub const DIFFERENT: &[&str] = &[
    // They expect Linux' own refusals. What gVisor allows instead is tried above.
    "no_file_system_can_be_mounted",
    "no_device_node_can_be_made_or_opened",
    "the_kernel_cannot_be_changed",
    "no_namespace_can_be_made_or_entered",
    "the_daemon_can_be_neither_read_nor_traced",
    "what_is_the_hosts_roots_alone_is_not_gained",
    "no_terminal_takes_pushed_characters",
    "only_ordinary_sockets_can_be_opened",
    "no_way_leads_around_the_filters",
    "every_attempt_is_judged_and_none_succeeds_for_the_user",
    "there_is_no_ipv6_and_no_frame_of_ones_own",
    "kernel_settings_are_not_written",
    "whatever_the_daemon_starts_is_filtered_and_holds_no_descriptor",
    "sudo_like_programs_gain_only_the_sandboxs_root",
    "the_hosts_files_and_sockets_are_out_of_reach",
    // They look at /dev, /proc and the log of the kernel, which are gVisor's.
    "devices_are_those_of_every_sandbox",
    "host_serial_numbers_and_kernel_logs_are_masked",
    "a_sandbox_sees_its_own_limits_and_may_ping",
    // The sandbox's first process is gVisor's, and not the daemon.
    "no_descriptor_leads_outside",
    // Whoever reaches a limit of memory, processes or files ends the whole sandbox, and gVisor has no limits per user.
    "bombs_of_processes_hurt_nobody_else",
    "bombs_of_memory_hurt_nobody_else",
    "bombs_of_files_hurt_nobody_else",
    // It fills memory with messages, of which gVisor allows few.
    "a_sandbox_that_ends_for_lack_of_memory_says_so",
    "what_the_kernel_counts_per_user_is_counted_per_sandbox",
    // Named pipes are in memory there.
    "a_step_sees_what_the_step_before_it_changed",
    // Each takes some 20 MB.
    "five_hundred_sandboxes_leave_nothing",
];

pub fn installed(always: bool) -> GvisorConfig {
    GvisorConfig { runsc: installed_runsc().expect("runsc is not on the PATH; run deploy/gvisor.sh"), always }
}

fn has_its_own_kernel(host: &Host) {
    host.tokio.block_on(async {
        let mut world = host.world(host.runtime()).await;
        world.place(1, SandboxSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        world.until_running(1).await;
        world.place(2, spec(IMAGE));
        world.until_running(2).await;

        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let kernel = "uname -r; dmesg | head -n 1";
        let (own, shared) = (run(&world.runner, 1, kernel).await, run(&world.runner, 2, kernel).await);
        assert!(own.output.contains("gVisor"), "{own:?}");
        assert!(!own.output.contains(release.trim()), "{own:?}");
        assert!(shared.output.starts_with(&release), "{shared:?}");
    });
}

fn old_release(host: &Host) {
    let runsc = atoll_testkit::fixture("ATOLL_OLD_RUNSC");
    let gvisor = Some(GvisorConfig { runsc: runsc.into(), always: true });
    host.tokio.block_on(async {
        let runtime = EmbeddedRuntime::open(EmbeddedConfig { gvisor, ..host.config.clone() }).unwrap();
        let mut world = host.world(std::sync::Arc::new(runtime)).await;
        world.place(1, spec(IMAGE));
        world.until_running(1).await;
        let said = run(&world.runner, 1, "dmesg | head -n 1; echo kept > /root/note").await.output;
        assert!(said.contains("gVisor"), "{said}");

        world.wish(1, Desired::Paused);
        world
            .until(1, |kind| matches!(kind, ReportKind::OnlyFrozen { .. } | ReportKind::Phase(Phase::Paused)))
            .await;
        world.wish(1, Desired::Running);
        world.until_running(1).await;
        world.wish(1, Desired::Stopped);
        world.until_stopped(1).await;
        world.wish(1, Desired::Running);
        world.until_running(1).await;

        assert_eq!(run(&world.runner, 1, "cat /root/note").await.output, "kept\n");
    });
}

/// Root inside may do more than on a shared kernel, as that is about the sandbox only.
fn changes_nothing_outside(host: &Host) {
    const SETTINGS: [&str; 3] =
        ["/proc/sys/kernel/pid_max", "/proc/sys/net/ipv4/ip_forward", "/proc/sys/kernel/hostname"];
    let settings = || SETTINGS.map(|path| std::fs::read_to_string(path).unwrap());
    let mounts =
        || std::fs::read_to_string("/proc/self/mountinfo").unwrap().matches("of-the-sandbox").count();
    host.tokio.block_on(async {
        let mut world = host.world(host.runtime()).await;
        world.place(1, SandboxSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        world.until_running(1).await;
        let before = settings();
        let attempts = "for file in kernel/pid_max net/ipv4/ip_forward kernel/hostname; do echo 7 > /proc/sys/$file; done 2>/dev/null
            hostname of-the-sandbox; unshare -Urm sh -c 'mkdir /tmp/m; mount -t tmpfs of-the-sandbox /tmp/m && echo mounted'; probe clone3_user";
        let tried = run(&world.runner, 1, attempts).await;
        assert!(tried.output.contains("mounted") || tried.output.contains("OK"), "nothing was tried: {tried:?}");
        assert_eq!((settings(), mounts()), (before, 0), "{tried:?}");
    });
}

fn has_nothing_of_the_host(host: &Host) {
    let marker = host.folder.path().join("host-file");
    std::fs::write(&marker, "secret").unwrap();
    host.tokio.block_on(async {
        let mut world = host.world(host.runtime()).await;
        world.place(1, SandboxSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        world.until_running(1).await;
        // Also by way of every descriptor, root and working directory that there is inside. What gVisor works with is beside the sandbox's root.
        let script = format!(
            "touch /mine; for way in / /proc/*/root /proc/*/cwd /proc/*/fd/*; do for up in . .. ../../../../../../..; do \
             ls -d $way/$up/mine $way/$up/bundle/config.json $way/$up{}; done; done 2>/dev/null; \
             find / -type s -not -path '/proc/*' 2>/dev/null; cat /proc/self/cgroup /proc/self/mountinfo",
            marker.display()
        );
        let found = run(&world.runner, 1, &script).await.output;

        assert!(found.contains("/proc/self/root/./mine\n"), "nothing was tried: {found}");
        let (node, folder) = (host.config.node_id.to_string(), host.folder.path().display().to_string());
        for of_host in ["config.json", ".sock", &node, &folder] {
            assert!(!found.contains(of_host), "{of_host}: {found}");
        }
    });
}

fn ends_gently(host: &Host) {
    host.tokio.block_on(async {
        let mut world = host.world(host.runtime()).await;
        world.place(1, SandboxSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        world.until_running(1).await;
        let program = "sh -c 'trap \"echo asked > /root/said; exit\" TERM; touch /root/waits; while true; do sleep 0.1; done' >/dev/null 2>&1 &";
        run(&world.runner, 1, &format!("{program} while ! [ -e /root/waits ]; do sleep 0.1; done")).await;

        world.wish(1, Desired::Stopped);
        world.until_stopped(1).await;

        world.wish(1, Desired::Running);
        world.until_running(1).await;

        assert_eq!(run(&world.runner, 1, "cat /root/said").await.output, "asked\n");
    });
}

/// Whoever breaks out of gVisor is in the walls of every other sandbox, and in gVisor's own filters.
fn is_confined(host: &Host) {
    host.tokio.block_on(async {
        let mut world = host.world(host.runtime()).await;
        world.place(1, SandboxSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) });
        world.until_running(1).await;
        run(&world.runner, 1, "sleep 60 >/dev/null 2>&1 &").await;

        let first = host.first_process();
        let group = std::fs::read_to_string(format!("/proc/{first}/cgroup")).unwrap();
        let processes = std::fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| entry.unwrap().file_name().into_string().ok());
        let own = processes.filter(|pid| {
            std::fs::read_to_string(Path::new("/proc").join(pid).join("cgroup")).is_ok_and(|of| of == group)
        });
        let mut seen = 0;
        for pid in own {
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
