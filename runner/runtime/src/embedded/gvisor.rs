//! Runs sandboxes on gVisor. `runsc` replaces the daemon as the sandbox's first process, with the same
//! namespaces, cgroups, network and disk, and serves the system calls of the daemon and its descendants.
//!
//! The rest of the runtime uses this module through [`super::kernel`].

mod control;
pub(crate) mod init;
pub(crate) mod memory;
mod release;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use atoll_api::sandbox::VolumeMount;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::isolation::capabilities::{DOCKERS_NAMES, KEPT_NAMES};
use super::kernel::StartMode;
use super::sandbox::live::Live;
use super::sandbox::machine_files::{IN_PROC, IN_SYS};
use super::spawn::init::{CONFIG_FD, DAEMON_DIR, ETC_FILES, HELLO_FD, OPEN_FILES};
use super::storage::mounts;
use crate::runtime::Finding;
pub(crate) use release::Release;
use release::Releases;

/// Directories that the init creates in the root file system of `runsc`.
const SANDBOX: &str = "root";
const PROGRAMS: &str = "gvisor";
const BUNDLE: &str = "bundle";
const MACHINE: &str = "machine";
const STATE: &str = "run";
/// Scratch space on the sandbox's disk. It is excluded from checkpoints and emptied on each start.
const SCRATCH: &str = "/machine/scratch";
/// The container ID passed to `runsc`. Each instance runs a single container.
const CONTAINER: &str = "sandbox";
const TRUSTED: [&str; 8] = ["proc", "dev", "tmp", SANDBOX, PROGRAMS, BUNDLE, MACHINE, STATE];

/// The flag that passes descriptors to the daemon, available since 2023. Older releases pass them as stdin
/// and stdout.
const PASS_FD: &str = "pass-fd";
/// A flag that every supported release has. Debian 12 ships one of the oldest.
const OLDEST_FLAG: &str = "overlay2";
const INSTALL: &str = "install a newer release: https://gvisor.dev/docs/user_guide/install";
const ALLOW_SUID: &str = "allow-suid";
/// The process name of the gVisor kernel.
const KERNEL_PROCESS: &str = "runsc-sandbox";
/// Directory of the additional binaries that newer releases ship.
const COMPANIONS: &str = "gvisor-bin";
const COMPANIONS_POLICY: &str = "sidecar-usage-policy";

/// Uses the host kernel's stack in the sandbox's network namespace, so addresses, rules, limits and port
/// access work as for any other sandbox.
const HOSTS_NETWORK: [(&str, &str); 1] = [("network", "host")];
/// Uses gVisor's netstack on the namespace's devices. Raw sockets are safe, because the host firewall treats
/// all sandbox packets as untrusted.
const OWN_NETWORK: [(&str, &str); 3] =
    [("network", "sandbox"), ("net-raw", "true"), ("allow-packet-socket-write", "true")];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GvisorConfig {
    pub runsc: PathBuf,
    /// Runs every sandbox on gVisor, regardless of the isolation that it requests.
    pub always: bool,
}

/// The host's `runsc` and its capabilities, which are detected lazily.
#[derive(Debug)]
pub(crate) struct Gvisor {
    config: GvisorConfig,
    flags: OnceLock<BTreeSet<String>>,
    releases: Releases,
}

/// The `runsc` command that a sandbox's init process executes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct GvisorCommand {
    pub(crate) program: String,
    pub(crate) arguments: Vec<String>,
    /// The OCI runtime configuration, as JSON.
    pub(crate) spec: String,
    /// The daemon reads its configuration from stdin and sends its hello to stdout.
    #[serde(default)]
    pub(crate) by_standard_streams: bool,
}

/// Parameters for starting the daemon.
pub(crate) struct Program<'a> {
    pub(crate) hostname: &'a str,
    pub(crate) path: &'a Path,
    /// Includes `argv[0]`.
    pub(crate) arguments: &'a [String],
    pub(crate) env: &'a [String],
    /// Resolved inside the sandbox's root.
    pub(crate) work_dir: Option<&'a str>,
    pub(crate) no_new_privileges: bool,
    pub(crate) shared_memory_bytes: u64,
    pub(crate) volumes: &'a [VolumeMount],
    /// Grants root additional capabilities within gVisor and uses its netstack, so that Docker can create
    /// bridges, mounts and cgroups.
    pub(crate) docker: bool,
}

impl Gvisor {
    pub(crate) fn new(config: GvisorConfig) -> Gvisor {
        Gvisor { config, flags: OnceLock::new(), releases: Releases::default() }
    }

    pub(crate) fn is_for_all(&self) -> bool {
        self.config.always
    }

    fn flags(&self) -> Result<&BTreeSet<String>, String> {
        if let Some(known) = self.flags.get() {
            return Ok(known);
        }
        let found = flags_of(&self.config.runsc)?;
        Ok(self.flags.get_or_init(|| found))
    }

    pub(crate) fn passes_descriptors(&self) -> bool {
        self.flags().is_ok_and(|flags| flags.contains(PASS_FD))
    }

    /// Returns the directory and file name of `runsc`.
    fn place(&self) -> io::Result<(PathBuf, String)> {
        let runsc = self.config.runsc.canonicalize()?;
        match (runsc.parent(), runsc.file_name().and_then(|name| name.to_str())) {
            (Some(dir), Some(name)) => Ok((dir.to_owned(), name.to_owned())),
            _ => Err(io::Error::other(format!("{} is not a valid binary path", runsc.display()))),
        }
    }

    fn program_name(&self) -> io::Result<String> {
        Ok(self.place()?.1)
    }

    /// Identifies the installed release. Takes a few hundred milliseconds if the binaries have changed.
    pub(crate) fn release(&self) -> io::Result<Release> {
        let (dir, name) = self.place()?;
        self.releases.of(&dir.join(name), &dir.join(COMPANIONS))
    }

    /// Returns the command that runs `program` on gVisor, and a read-only mount of the directory that
    /// contains `runsc`.
    pub(crate) fn command_for(
        &self,
        program: &Program<'_>,
        root: &OwnedFd,
        mode: StartMode,
    ) -> io::Result<(GvisorCommand, OwnedFd)> {
        let flags = self.flags().map_err(io::Error::other)?;
        if program.docker && !flags.contains(PASS_FD) {
            return Err(io::Error::other(format!("this gVisor is too old for Docker: {INSTALL}")));
        }
        let (dir, name) = self.place()?;
        let has_companions = dir.join(COMPANIONS).is_dir();
        let network = if program.docker { &OWN_NETWORK[..] } else { &HOSTS_NETWORK };
        let arguments = arguments(&name, flags, network, has_companions, mode);
        let spec = spec(program, root).to_string();
        let (program, by_standard_streams) = (format!("/{PROGRAMS}/{name}"), !flags.contains(PASS_FD));
        Ok((GvisorCommand { program, arguments, spec, by_standard_streams }, mounts::read_only(&dir)?))
    }

    pub(crate) fn check(&self) -> Option<Finding> {
        if let Err(reason) = self.flags() {
            let text = format!("no sandbox can have a kernel of its own (gVisor): {reason}");
            return Some(if self.config.always { Finding::Fault(text) } else { Finding::Limitation(text) });
        }
        if !self.flags().is_ok_and(|flags| flags.contains(ALLOW_SUID)) {
            return Some(Finding::Limitation(format!(
                "this release of gVisor is old: sudo does not work on it, it is slow, and paused sandboxes keep their memory; {INSTALL}"
            )));
        }
        let keeps = self.release().is_ok_and(|release| release.brings_back);
        let text = "this release of gVisor cannot bring back memory from disk, so paused sandboxes keep theirs: install one of August 2026 or later";
        (!keeps).then(|| Finding::Limitation(text.into()))
    }
}

/// Returns the flags that this `runsc` supports. Errors include an installation hint.
fn flags_of(runsc: &Path) -> Result<BTreeSet<String>, String> {
    let asked = |words: &[&str]| {
        let run = Command::new(runsc).args(words).stdin(Stdio::null()).env_clear().output();
        let output = run.map_err(|error| format!("cannot run {}: {error}; {INSTALL}", runsc.display()))?;
        Ok::<_, String>(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let flags = |text: String| {
        let names = text.lines().filter_map(|line| line.trim_start().strip_prefix('-'));
        names.filter_map(|line| line.split_whitespace().next().map(str::to_owned)).collect::<BTreeSet<_>>()
    };
    let flags = flags(asked(&["help", "run"])? + &asked(&["flags"])?);
    match flags.contains(OLDEST_FLAG) {
        true => Ok(flags),
        false => Err(format!("{} is too old; {INSTALL}", runsc.display())),
    }
}

fn arguments(
    name: &str,
    known: &BTreeSet<String>,
    network: &[(&str, &str)],
    has_companions: bool,
    mode: StartMode,
) -> Vec<String> {
    let mut arguments = vec![name.to_owned()];
    let mut set = |flag: &str, value: &str| {
        if known.contains(flag) {
            arguments.push(format!("--{flag}={value}"));
        }
    };
    set("root", &format!("/{STATE}"));
    network.iter().for_each(|(flag, value)| set(flag, value));
    // The runtime has already created the cgroups.
    set("ignore-cgroups", "true");
    // Write through to the sandbox's disk, so that checkpoints see all changes.
    set("overlay2", "none");
    set("file-access", "shared");
    set("file-access-mounts", "shared");
    // Required for sudo.
    set(ALLOW_SUID, "true");
    set("host-settings", "ignore");
    // As on Linux, processes in the sandbox cannot kill PID 1, the daemon.
    set("signal-unkillable-policy", "linux");
    // Resources and environment may change between save and restore. The `memory` module checks what must
    // match.
    set("restore-spec-validation", "ignore");
    if !has_companions {
        set(COMPANIONS_POLICY, "LEGACY_DEPRECATED_SLOW_EMBEDDED_FALLBACK");
    }
    let bundle = format!("--bundle=/{BUNDLE}");
    match mode {
        StartMode::Fresh => {
            arguments.extend(["run".to_owned(), bundle]);
            if known.contains(PASS_FD) {
                arguments.extend([CONFIG_FD, HELLO_FD].map(|fd| format!("--{PASS_FD}={fd}:{fd}")));
            }
        }
        StartMode::Restore => {
            arguments.extend([
                "restore".to_owned(),
                bundle,
                format!("--image-path=/proc/self/fd/{CONFIG_FD}"),
            ]);
        }
    }
    arguments.push(CONTAINER.to_owned());
    arguments
}

/// Builds the OCI runtime configuration.
fn spec(program: &Program<'_>, root: &OwnedFd) -> Value {
    let shared_memory = format!("size={}", program.shared_memory_bytes);
    let kernel = [
        mount("/proc", "proc", "proc", &[]),
        mount("/sys", "sysfs", "sysfs", &["ro"]),
        mount("/dev", "tmpfs", "tmpfs", &[]),
        mount("/dev/shm", "tmpfs", "tmpfs", &["mode=1777", &shared_memory]),
    ];
    let cover = |place: &str, (name, path): (&str, &str)| {
        mount(&format!("/{place}/{path}"), "bind", &format!("/{MACHINE}/{name}"), &["bind", "ro"])
    };
    let covers = IN_PROC.map(|of| cover("proc", of)).into_iter().chain(IN_SYS.map(|of| cover("sys", of)));
    // These are already mounted in the root. Declare them to gVisor, or the sandbox could delete their mount
    // points.
    let own = |path: &str, access: &str| {
        mount(path, "bind", &format!("/{SANDBOX}{path}"), &["bind", "nosuid", "nodev", access])
    };
    let files = ETC_FILES.map(|name| own(&format!("/etc/{name}"), "rw"));
    let volumes =
        program.volumes.iter().map(|volume| own(&volume.path, if volume.read_only { "ro" } else { "rw" }));
    let mounts = kernel.into_iter().chain(covers).chain([own(&format!("/{DAEMON_DIR}"), "ro")]);
    let mut mounts: Vec<Value> = mounts.chain(files).chain(volumes).collect();
    let given = program.arguments.iter().skip(1).cloned();
    let arguments: Vec<String> =
        std::iter::once(program.path.to_string_lossy().into_owned()).chain(given).collect();
    let mut namespaces = ["pid", "mount", "ipc", "uts"].map(|kind| json!({ "type": kind })).to_vec();
    let mut capabilities = KEPT_NAMES.to_vec();
    let mut annotations = BTreeMap::new();
    if program.docker {
        mounts.push(mount("/sys/fs/cgroup", "cgroup", "cgroup", &[]));
        // Docker's layers only work on gVisor's own file system. These hints make gVisor back it with a file
        // instead of memory.
        mounts.push(mount(atoll_api::isolation::DOCKER_DATA, "bind", SCRATCH, &["bind", "rw"]));
        for (name, value) in [("source", SCRATCH), ("type", "tmpfs"), ("share", "container")] {
            annotations.insert(format!("dev.gvisor.spec.mount.docker.{name}"), value);
        }
        // Without this, `runsc` creates an empty network namespace.
        namespaces.push(json!({ "type": "network", "path": "/proc/self/ns/net" }));
        capabilities.extend(DOCKERS_NAMES);
    }
    json!({
        "ociVersion": "1.0.2",
        "hostname": program.hostname,
        "root": { "path": format!("/{SANDBOX}"), "readonly": false },
        "process": {
            "user": { "uid": 0, "gid": 0 },
            "args": arguments,
            "env": program.env,
            "cwd": program.work_dir.filter(|path| is_folder(root, path)).unwrap_or("/"),
            "noNewPrivileges": program.no_new_privileges,
            "capabilities": { "bounding": capabilities, "effective": capabilities, "permitted": capabilities },
            "rlimits": [
                { "type": "RLIMIT_NOFILE", "soft": OPEN_FILES.0, "hard": OPEN_FILES.1 },
                { "type": "RLIMIT_CORE", "soft": 0, "hard": 0 },
            ],
        },
        "mounts": mounts,
        "annotations": annotations,
        "linux": { "namespaces": namespaces },
    })
}

fn mount(place: &str, kind: &str, source: &str, options: &[&str]) -> Value {
    json!({ "destination": place, "type": kind, "source": source, "options": options })
}

/// Returns whether `path` is a directory. Symlinks cannot escape `root`.
fn is_folder(root: &OwnedFd, path: &str) -> bool {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    openat2(root.as_fd(), path, flags, Mode::empty(), resolve).is_ok()
}

/// Sends SIGTERM to the gVisor kernel, which forwards it to the daemon. The sandbox's first process, `runsc`,
/// would exit immediately instead, so it is signalled only if the kernel process is not found.
pub(crate) fn terminate(live: &Live) {
    match kernel_below(live.run.pid) {
        Some(kernel) => drop(pidfd_send_signal(kernel, Signal::TERM)),
        None => live.signal(Signal::TERM),
    }
}

/// Returns a pidfd for the gVisor kernel process that is a child of `init_pid`.
fn kernel_below(first: i32) -> Option<OwnedFd> {
    let is_kernel = |pid: &i32| {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        let parent = read("status").lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
        parent == Some(first) && read("cmdline").starts_with(KERNEL_PROCESS)
    };
    let pids =
        std::fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let found = pids.into_iter().find(is_kernel)?;
    let opened = pidfd_open(Pid::from_raw(found)?, PidfdFlags::empty()).ok()?;
    // Check again in case the PID was reused.
    is_kernel(&found).then_some(opened)
}

/// Finds `runsc` in the search path, preferring a release from 2023 or later. Falls back to the first match,
/// whose limitations `atoll doctor` reports.
pub fn installed_runsc() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    best_runsc(std::env::split_paths(&path).chain(["/usr/local/bin".into(), "/usr/bin".into()]))
}

fn best_runsc(places: impl Iterator<Item = PathBuf>) -> Option<PathBuf> {
    let places = places.filter(|place| place.is_absolute()).map(|place| place.join("runsc"));
    let runs = |path: &PathBuf| {
        std::fs::metadata(path).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    };
    let mut found: Vec<PathBuf> = places.filter(runs).collect();
    let mut seen = BTreeSet::new();
    found.retain(|path| seen.insert(path.canonicalize().ok()));
    let usable = found
        .iter()
        .filter(|_| found.len() > 1)
        .find(|runsc| flags_of(runsc).is_ok_and(|flags| flags.contains(PASS_FD)));
    usable.or(found.first()).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_release_is_preferred_and_an_older_one_is_said_to_be_so() {
        let root = tempfile::tempdir().unwrap();
        let release = |name: &str, flags: &str| {
            let runsc = root.path().join(name).join("runsc");
            // Write from a subprocess to avoid ETXTBSY, which occurs if a concurrent fork inherits our write
            // descriptor.
            let write = r#"mkdir "${1%/*}" && printf '#!/bin/sh\nprintf " -%%s\\n" %s\n' "$2" > "$1" && chmod 755 "$1""#;
            assert!(
                Command::new("sh")
                    .args(["-c", write, "sh"])
                    .arg(&runsc)
                    .arg(flags)
                    .status()
                    .unwrap()
                    .success()
            );
            runsc
        };
        let (ancient, old, new) =
            (release("a", "root"), release("b", "overlay2"), release("c", "overlay2 pass-fd"));
        let best = |names: &[&str]| best_runsc(names.iter().map(|name| root.path().join(name)));
        assert_eq!(
            (best(&["b", "c"]), best(&["none", "b"]), best(&["none"])),
            (Some(new), Some(old.clone()), None)
        );

        let said = |runsc| format!("{:?}", Gvisor::new(GvisorConfig { runsc, always: false }).check());
        assert!(said(old).contains("sudo does not work"));
        assert!(said(ancient).contains("no sandbox can have a kernel of its own"));
    }

    #[test]
    fn only_options_are_given_that_this_release_knows() {
        let known = ["root", "network", "overlay2", PASS_FD, COMPANIONS_POLICY].map(str::to_owned).into();

        let alone = arguments("runsc", &known, &HOSTS_NETWORK, false, StartMode::Fresh);
        assert_eq!(alone[..4], ["runsc", "--root=/run", "--network=host", "--overlay2=none"]);
        assert!(alone[4].starts_with("--sidecar-usage-policy="), "{alone:?}");
        assert_eq!(alone[5..], ["run", "--bundle=/bundle", "--pass-fd=3:3", "--pass-fd=4:4", "sandbox"]);

        assert_eq!(arguments("runsc", &known, &HOSTS_NETWORK, true, StartMode::Fresh).len(), alone.len() - 1);
        let back = arguments("runsc", &known, &HOSTS_NETWORK, true, StartMode::Restore);
        assert_eq!(back[4..], ["restore", "--bundle=/bundle", "--image-path=/proc/self/fd/3", "sandbox"]);
    }
}
