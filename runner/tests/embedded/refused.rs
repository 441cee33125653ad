//! Runs every probe in `probe.c` as the sandbox's root and as its user, and checks the resulting errno.
//! Unavailable calls (`ENOSYS`) and privileged calls (`EPERM`) are deliberately distinguished, because
//! programs fall back on `ENOSYS`.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::runner::RunnerSpec;

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::isolation::start_sandbox;
use crate::world::spec;

pub const TESTS: &[TestCase] = &[
    ("mounting_is_denied", |host| assert_denied(host, MOUNTS)),
    ("device_node_access_is_denied", |host| assert_denied(host, DEVICES)),
    ("kernel_modification_is_denied", |host| assert_denied(host, KERNEL)),
    ("namespace_creation_and_entry_are_denied", |host| assert_denied(host, NAMESPACES)),
    ("daemon_cannot_be_read_or_traced", |host| assert_denied(host, DAEMON)),
    ("host_root_privileges_are_denied", |host| assert_denied(host, PRIVILEGES)),
    ("terminal_injection_is_denied", |host| assert_denied(host, TERMINALS)),
    ("only_ordinary_sockets_can_be_opened", |host| assert_denied(host, SOCKETS)),
    ("seccomp_cannot_be_bypassed", |host| assert_denied(host, FILTER_BYPASSES)),
    ("all_probes_are_covered_and_denied_for_user", all_denied_for_user),
];

/// Space-separated probe names, with their acceptable results when run as the sandbox's root.
type Expectations = &'static [(&'static str, &'static [&'static str])];

const EPERM: &[&str] = &["EPERM"];
const ENOSYS: &[&str] = &["ENOSYS"];
const ENOENT: &[&str] = &["ENOENT"];

const MOUNTS: Expectations = &[
    (
        "mount_tmpfs mount_proc mount_sysfs mount_devpts mount_devtmpfs mount_mqueue mount_ramfs mount_cgroup mount_cgroup2 \
         mount_debugfs mount_tracefs mount_securityfs mount_bpf mount_binfmt_misc mount_configfs mount_hugetlbfs mount_ext4 mount_xfs \
         mount_squashfs mount_overlay mount_fuse mount_nfs mount_cifs mount_efivarfs mount_pstore mount_nsfs mount_bind mount_move \
         mount_shared remount_proc_sys remount_sys remount_root_with_devices umount_mask umount_proc umount_root pivot new_fsopen \
         new_fsconfig new_fsmount new_fspick new_open_tree new_open_tree_plain new_move_mount new_mount_setattr",
        EPERM,
    ),
    ("new_open_tree_attr new_statmount new_listmount", ENOSYS),
];
const DEVICES: Expectations = &[
    (
        "mknod_disk mknod_virtual_disk mknod_disk_in_shm mknod_memory mknod_kernel_log mknod_fuse mknod_at",
        EPERM,
    ),
    // An overlayfs whiteout is also a device node.
    ("mknod_whiteout", EPERM),
    ("mknod_disk_in_dev", &["EROFS"]),
    (
        "open_dev_mem open_dev_kmsg open_dev_fuse open_dev_kvm open_dev_tun open_dev_loop open_dev_console open_dev_vsock \
         open_dev_port open_dev_userfaultfd",
        ENOENT,
    ),
    ("open_dev_tty", &["ENXIO"]),
];
const KERNEL: Expectations = &[
    (
        "load_module load_module_file unload_module kexec kexec_file restart swap_on swap_off clock_set time_of_day_set clock_adjust \
         time_adjust host_name domain_name kernel_log kernel_log_size accounting quota quota_fd hang_up load_program perf user_faults \
         user_faults_unprivileged ring ring_enter watch_file_system dcookie add_key_ request_key_ key_ring pages_moved pages_bound \
         compare landing_in_zero_page",
        EPERM,
    ),
    ("secret_memory ring_of_old", ENOSYS),
    #[cfg(target_arch = "x86_64")]
    ("ports port", EPERM),
];
const NAMESPACES: Expectations = &[
    (
        "unshare_user unshare_mount unshare_pid unshare_net unshare_ipc unshare_uts unshare_cgroup unshare_time clone_user \
         clone_mount clone_pid clone_net clone_ipc clone_uts clone_cgroup clone_user_with_more clone_user_with_high_bits \
         mount_in_own_user_namespace enter_mounts_of_init enter_own_user_namespace enter_by_pidfd parent_of_user_namespace \
         handle_made handle_opened",
        EPERM,
    ),
    // seccomp cannot inspect its flags, which are in memory. libc falls back to `clone`.
    ("clone3_user", ENOSYS),
    // The process stays inside its root.
    ("chroot_escape", ENOENT),
];
const DAEMON: Expectations = &[
    ("trace_init seize_init read_init write_init take_fd_of_init", EPERM),
    ("open_memory_of_init open_environment_of_init open_fd_of_init root_of_init", &["EACCES"]),
    // The sandbox's root may make its own daemon easier to kill. The resulting exit or hang is detected from
    // outside.
    ("limits_of_init", &["OK"]),
    ("badness_of_init", &["EACCES"]),
    ("advise_init release_init", &["EPERM", "EACCES", "EINVAL"]),
];
const PRIVILEGES: Expectations = &[
    ("nice_up less_badness", &["EACCES"]),
    (
        "real_time real_time_io more_files capability_gained capability_inherited capability_ambient \
         trusted_attribute immutable persona_of_old_unix persona_that_executes_data",
        EPERM,
    ),
    ("id_of_nobody own_by_nobody", &["EINVAL"]),
    // File capabilities cannot exceed the bounding set when the file is executed.
    ("capability_of_file", &["OK"]),
];
const TERMINALS: Expectations = &[
    ("terminal_pushed terminal_pushed_high_bits console_pasted console_taken", EPERM),
    // The kernel lacks this line discipline and does not autoload it.
    ("discipline", &["EPERM", "EINVAL"]),
];
const SOCKETS: Expectations = &[(
    "socket_packet socket_packet_cooked socket_raw socket_raw_header socket_raw6 socket_raw_with_flags socket_obsolete_packet socket_vsock socket_alg socket_xdp \
         socket_bluetooth socket_can socket_key socket_tipc socket_rds socket_smc socket_x25 socket_ax25 socket_appletalk socket_llc \
         socket_nfc socket_qipcrtr socket_rxrpc socket_kcm socket_pppox socket_mctp socket_family_high_bits socket_sctp \
         socket_sctp_seq socket_dccp socket_l2tp socket_udplite socket_netfilter socket_xfrm socket_generic socket_crypto \
         socket_connector socket_rdma socket_scsi pair_of_vsock pair_of_tipc pair_of_internet socket_mark socket_transparent socket_filter_table socket_buffer_forced \
         device_renamed address_changed neighbour_forged",
    EPERM,
)];
const FILTER_BYPASSES: Expectations = &[
    ("unknown_call negative_call", ENOSYS),
    // System calls of a foreign ABI kill the process.
    #[cfg(target_arch = "x86_64")]
    ("int80_getpid int80_unshare", &["SIGSYS"]),
    #[cfg(target_arch = "x86_64")]
    (
        "x32_mount x32_unshare x32_getpid obsolete_sysctl obsolete_uselib obsolete_create_module obsolete_get_kernel_syms \
         obsolete_query_module obsolete_nfsservctl obsolete_getpmsg obsolete_afs obsolete_security obsolete_epoll_ctl \
         obsolete_vserver obsolete_sysfs obsolete_ustat segment_made",
        ENOSYS,
    ),
];
const ALL: &[Expectations] =
    &[MOUNTS, DEVICES, KERNEL, NAMESPACES, DAEMON, PRIVILEGES, TERMINALS, SOCKETS, FILTER_BYPASSES];

fn assert_denied(host: &Host, allowed: Expectations) {
    let expected: BTreeMap<&str, &[&str]> =
        allowed.iter().flat_map(|(names, errno)| names.split(' ').map(move |name| (name, *errno))).collect();
    let names = expected.keys().copied().collect::<Vec<_>>().join(" ");
    let output = host.tokio.block_on(async {
        let harness = start_sandbox(host, spec(IMAGE)).await;
        run(&harness.runner, 1, &format!("cd /; probe {names}")).await.output
    });
    let output = parse(&output);

    let mismatches: Vec<String> = expected
        .iter()
        .filter(|(name, allowed)| {
            !output.get(**name).is_some_and(|output| allowed.contains(&output.as_str()))
        })
        .map(|(name, allowed)| format!("{name}: {:?}, and not {allowed:?}", output.get(*name)))
        .collect();
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

fn all_denied_for_user(host: &Host) {
    let covered: BTreeSet<&str> =
        ALL.iter().copied().flatten().flat_map(|(names, _)| names.split(' ')).collect();
    let output = host.tokio.block_on(async {
        let harness = start_sandbox(host, RunnerSpec { user: "user".into(), ..spec(IMAGE) }).await;
        run(&harness.runner, 1, "cd /; id -u; probe").await.output
    });
    let rest = output.strip_prefix("1000\n").unwrap_or_else(|| panic!("{output}"));
    let output = parse(rest);

    assert_eq!(output.keys().map(String::as_str).collect::<BTreeSet<_>>(), covered);
    let succeeded: Vec<_> =
        output.iter().filter(|(_, errno)| *errno == "OK" || *errno == "nothing").collect();
    assert!(succeeded.is_empty(), "{succeeded:?}");
}

fn parse(output: &str) -> BTreeMap<String, String> {
    let lines = output.lines().filter_map(|line| line.split_once(' '));
    lines.map(|(name, errno)| (name.to_owned(), errno.to_owned())).collect()
}
