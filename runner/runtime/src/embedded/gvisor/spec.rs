//! The OCI runtime configuration of a sandbox on gVisor: its mounts, capabilities and limits.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};

use atoll_api::isolation::DOCKER_DATA;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde_json::{Value, json};

use super::builds::Build;
use super::{Program, cpu_features};
use crate::embedded::isolation::capabilities::{COMMON, WITH_DOCKER, oci_names};
use crate::embedded::sandbox::machine_files::{MEMORY_LIMIT_OVERRIDE, PROC_OVERRIDES, SYS_OVERRIDES};
use crate::embedded::sandbox::record::NetworkMode;
use crate::embedded::spawn::init::gvisor::{MACHINE_DIR, ROOTFS_DIR, SCRATCH, volume_dir};
use crate::embedded::spawn::init::{DAEMON_DIR, ETC_FILES, OPEN_FILES};
use crate::embedded::storage::volumes::nesting_depth;

/// Builds the configuration. `features` are the CPU features that the sandbox sees.
pub(super) fn build(program: &Program<'_>, build: &Build, root: &OwnedFd, features: &[String]) -> Value {
    let shared_memory = format!("size={}", program.shared_memory_bytes);
    let kernel = [
        mount("/proc", "proc", "proc", &[]),
        // A user namespace can mount its own procfs, as `bwrap` does, only if a writable one is fully visible.
        mount(atoll_api::daemon::GVISOR_PROC_DIR, "proc", "proc", &[]),
        mount("/sys", "sysfs", "sysfs", &["ro"]),
        // Java reads its memory limit here, and Docker creates cgroups. They exist only within gVisor.
        mount("/sys/fs/cgroup", "cgroup", "cgroup", &[]),
        mount("/dev", "tmpfs", "tmpfs", &[]),
        mount("/dev/shm", "tmpfs", "tmpfs", &["mode=1777", &shared_memory]),
    ];
    let override_file = |destination: &str, (name, path): (&str, &str)| {
        mount(&format!("/{destination}/{path}"), "bind", &format!("/{MACHINE_DIR}/{name}"), &["bind", "ro"])
    };
    let overrides = PROC_OVERRIDES
        .map(|file| override_file("proc", file))
        .into_iter()
        .chain(SYS_OVERRIDES.map(|file| override_file("sys", file)))
        .chain([override_file("sys", MEMORY_LIMIT_OVERRIDE)]);
    // These are already mounted in the root. Declare them to gVisor, or the sandbox could delete their mount
    // points.
    let rebind = |path: &str, access: &str| {
        mount(path, "bind", &source(program, path), &["bind", "nosuid", "nodev", access])
    };
    let files = ETC_FILES.map(|name| rebind(&format!("/etc/{name}"), "rw"));
    let volumes =
        program.volumes.iter().map(|volume| rebind(&volume.path, if volume.read_only { "ro" } else { "rw" }));
    let mounts = kernel.into_iter().chain(overrides).chain([rebind(&format!("/{DAEMON_DIR}"), "ro")]);
    let mut mounts: Vec<Value> = mounts.chain(files).chain(volumes).collect();
    let extra_args = program.arguments.iter().skip(1).cloned();
    let arguments: Vec<String> =
        std::iter::once(program.path.to_string_lossy().into_owned()).chain(extra_args).collect();
    let mut namespaces = ["pid", "mount", "ipc", "uts"].map(|kind| json!({ "type": kind })).to_vec();
    let capabilities = oci_names(if program.docker { WITH_DOCKER } else { COMMON });
    let mut annotations = BTreeMap::new();
    if !features.is_empty() {
        annotations.insert(cpu_features::ANNOTATION.to_owned(), features.join(","));
    }
    // Only the included build knows this annotation, which names the source of a mount.
    for volume in program.shared_volumes {
        annotations.insert(format!("dev.gvisor.volume:{}", source(program, &volume.path)), "true".to_owned());
    }
    if program.docker && build.is_included() {
        annotations.insert("dev.gvisor.layers-dir".to_owned(), DOCKER_DATA.to_owned());
    } else if program.docker {
        // On other builds, Docker's layers only work on gVisor's own file system. These hints make gVisor back it with
        // a file instead of memory.
        mounts.push(mount(DOCKER_DATA, "bind", SCRATCH, &["bind", "rw"]));
        for (name, value) in [("source", SCRATCH), ("type", "tmpfs"), ("share", "container")] {
            annotations.insert(format!("dev.gvisor.spec.mount.docker.{name}"), value.to_owned());
        }
    }
    if program.network == NetworkMode::Netstack {
        // Without this, `runsc` creates an empty network namespace.
        namespaces.push(json!({ "type": "network", "path": "/proc/self/ns/net" }));
    }
    json!({
        "ociVersion": "1.0.2",
        "hostname": program.hostname,
        "root": { "path": format!("/{ROOTFS_DIR}"), "readonly": false },
        "process": {
            "user": { "uid": 0, "gid": 0 },
            "args": arguments,
            "env": program.env,
            "cwd": program.work_dir.filter(|path| is_dir(root, path)).unwrap_or("/"),
            "noNewPrivileges": program.no_new_privileges,
            "capabilities": { "bounding": capabilities, "effective": capabilities, "permitted": capabilities },
            "rlimits": [
                { "type": "RLIMIT_NOFILE", "soft": OPEN_FILES.0, "hard": OPEN_FILES.1 },
                { "type": "RLIMIT_CORE", "soft": 0, "hard": 0 },
                { "type": "RLIMIT_NPROC", "soft": program.pids_max, "hard": program.pids_max },
            ],
        },
        "mounts": mounts,
        "annotations": annotations,
        "linux": { "namespaces": namespaces },
    })
}

/// Returns where `runsc` finds the mount that the sandbox has at `path`.
///
/// The path of a nested volume leads through files that other sandboxes can replace with symlinks, which `runsc` would
/// follow out of the sandbox's root. Without nesting, the copies are not used, because an older zygote makes none.
fn source(program: &Program<'_>, path: &str) -> String {
    let has_nested = program.volumes.iter().any(|volume| nesting_depth(volume, program.volumes) > 0);
    match program.volumes.iter().position(|volume| volume.path == path) {
        Some(index) if has_nested => format!("/{}", volume_dir(index)),
        _ => format!("/{ROOTFS_DIR}{path}"),
    }
}

fn mount(destination: &str, kind: &str, source: &str, options: &[&str]) -> Value {
    json!({ "destination": destination, "type": kind, "source": source, "options": options })
}

/// Returns whether `path` is a directory. Symlinks cannot escape `root`.
fn is_dir(root: &OwnedFd, path: &str) -> bool {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    openat2(root.as_fd(), path, flags, Mode::empty(), resolve).is_ok()
}
