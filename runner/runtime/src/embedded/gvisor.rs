//! Runs sandboxes on gVisor. `runsc` replaces the daemon as the sandbox's first process, with the same
//! namespaces, cgroups, network and disk, and serves the system calls of the daemon and its descendants.
//!
//! The rest of the runtime uses this module through [`super::kernels`], except for the features that only
//! gVisor has: [`super::saved_memory`] and [`super::standby`].

mod arguments;
mod builds;
pub(crate) mod control;
mod cpu_features;
mod discovery;
pub(crate) mod headroom;
pub(crate) mod release;
mod spec;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::VolumeMount;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::sandbox::live::Live;
pub use super::sandbox::record::NetworkMode;
use super::sandbox::record::{Record, StartMode};
use super::spawn::init::gvisor::{BINARIES_DIR, GvisorCommand};
use super::storage::mounts;
use crate::runtime::Finding;
use arguments::Polling;
use builds::{Build, Builds};
pub use discovery::{included_runsc, installed_runsc};

/// The container ID passed to `runsc`. Each instance runs a single container.
const CONTAINER_ID: &str = "sandbox";

/// The flag that passes descriptors to the daemon. Every supported release has it, which excludes those before 2023.
const PASS_FD: &str = "pass-fd";
const INSTALL_HINT: &str = "use the runsc that is included with Atoll, or a newer one; see \"Isolate sandboxes with gVisor\" in the manual";
const ALLOW_SUID: &str = "allow-suid";
/// Builds without this flag do not default to netstack. Some mistake a sandbox's network namespace for the host's on
/// recent kernels, and refuse to start.
const TCP_MIGRATION: &str = "allow-live-tcp-migration";
/// The process name of the gVisor kernel.
const KERNEL_PROCESS: &str = "runsc-sandbox";
const RUNSC: &str = "runsc";
/// Directory of the additional binaries that newer releases ship.
const SIDECAR_DIR: &str = "gvisor-bin";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GvisorConfig {
    /// The `runsc` for new sandboxes.
    pub runsc: PathBuf,
    /// Runs every sandbox on gVisor, regardless of the isolation that it requests.
    pub always: bool,
    /// The CPU features that sandboxes see. If empty, they see all features of the host.
    pub cpu_features: Vec<String>,
    /// The network stack for new sandboxes. `None` selects netstack, unless the build is too old.
    pub network: Option<NetworkMode>,
    /// The most instances that are booted ahead of time for new sandboxes.
    pub standby: usize,
}

/// The host's gVisor builds, which are inspected lazily.
#[derive(Debug)]
pub(crate) struct Gvisor {
    config: GvisorConfig,
    builds: Builds,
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
    /// The limit on each user's processes and threads.
    pub(crate) pids_max: u32,
    /// Includes buckets.
    pub(crate) volumes: &'a [VolumeMount],
    /// The volumes without the buckets. gVisor passes their locks and appends to the host.
    pub(crate) shared_volumes: &'a [VolumeMount],
    /// Grants root additional capabilities within gVisor, so that Docker can create bridges, mounts and cgroups.
    pub(crate) docker: bool,
    pub(crate) network: NetworkMode,
    /// Whether gVisor's threads will share one host CPU once it has booted.
    pub(crate) is_colocated: bool,
    /// The release ID of the build to run.
    pub(crate) release_id: &'a str,
}

impl Gvisor {
    pub(crate) fn new(config: GvisorConfig, state_dir: &Path) -> Gvisor {
        let builds = Builds::new(state_dir.join("gvisor"), config.runsc.clone(), discovery::all_installed());
        Gvisor { config, builds }
    }

    pub(crate) fn is_mandatory(&self) -> bool {
        self.config.always
    }

    /// Returns the release ID of the build for new sandboxes. Takes up to a second if the binaries have changed.
    pub(crate) fn preferred_release_id(&self) -> io::Result<String> {
        Ok(self.builds.preferred()?.release.id.clone())
    }

    fn build(&self, release_id: &str) -> io::Result<Arc<Build>> {
        self.builds.find(release_id)?.ok_or_else(|| io::Error::other(missing_build(release_id)))
    }

    /// Chooses the network stack for a sandbox that starts new processes on this build.
    pub(crate) fn network_mode(&self, release_id: &str, spec: &RunnerSpec) -> io::Result<NetworkMode> {
        // Docker needs bridges.
        Ok(if spec.docker {
            NetworkMode::Netstack
        } else {
            self.default_network(&self.build(release_id)?.flags)
        })
    }

    fn default_network(&self, flags: &BTreeSet<String>) -> NetworkMode {
        let supported = if flags.contains(TCP_MIGRATION) { NetworkMode::Netstack } else { NetworkMode::Host };
        self.config.network.unwrap_or(supported)
    }

    /// Returns why this node cannot restore the memory of a sandbox that ran on this build, or `None` if it can.
    pub(crate) fn restore_blocker(&self, release_id: &str) -> io::Result<Option<String>> {
        Ok(match self.builds.find(release_id)? {
            Some(build) if build.release.supports_restore => None,
            Some(_) => Some("this release of gVisor cannot restore memory from disk".to_owned()),
            None => Some(missing_build(release_id)),
        })
    }

    /// Keeps the builds that running and suspended sandboxes need, and limits the number of other builds.
    pub(crate) fn retain_builds(&self, records: &[Record]) -> io::Result<()> {
        let release_id = |record: &Record| Some(record.programs.as_ref()?.gvisor.clone());
        let in_use = records.iter().filter(|record| record.run.is_some() || record.is_suspended);
        self.builds.collect(&in_use.filter_map(release_id).collect())
    }

    /// Copies a build if it is installed and has no copy yet.
    pub(crate) fn keep_build(&self, release_id: &str) -> io::Result<()> {
        self.builds.keep(release_id)
    }

    /// Returns the command that runs `program` on gVisor, and a read-only mount of the directory that
    /// contains `runsc`.
    pub(crate) fn command_for(
        &self,
        program: &Program<'_>,
        root: &OwnedFd,
        mode: StartMode,
    ) -> io::Result<(GvisorCommand, OwnedFd)> {
        let build = self.build(program.release_id)?;
        let has_sidecars = build.dir.join(SIDECAR_DIR).is_dir();
        let polling = if program.is_colocated { Polling::Disabled } else { Polling::Adaptive };
        let arguments =
            arguments::build(&build.flags, program.network, program.docker, has_sidecars, polling, mode);
        let spec = spec::build(program, &build, root, &self.config.cpu_features).to_string();
        let program = format!("/{BINARIES_DIR}/{RUNSC}");
        Ok((GvisorCommand { program, arguments, spec }, mounts::executable(&build.dir)?))
    }

    pub(crate) fn check(&self) -> Option<Finding> {
        let flags = match supported_flags(&self.config.runsc) {
            Ok(flags) => flags,
            Err(reason) => {
                let text = format!("gVisor is unavailable: {reason}");
                return Some(if self.config.always {
                    Finding::Fault(text)
                } else {
                    Finding::Limitation(text)
                });
            }
        };
        if let Err(reason) = cpu_features::check(&self.config.runsc, &self.config.cpu_features) {
            return Some(Finding::Fault(format!("runtime.gvisor_cpu_features: {reason}")));
        }
        if !flags.contains(ALLOW_SUID) {
            return Some(Finding::Limitation(format!(
                "this release of gVisor is old: sudo does not work on it, it is slow, and paused sandboxes keep their memory; {INSTALL_HINT}"
            )));
        }
        if self.config.network.is_none() && self.default_network(&flags) == NetworkMode::Host {
            return Some(Finding::Limitation(format!(
                "this release of gVisor is old, so sandboxes use the host's network stack; {INSTALL_HINT}"
            )));
        }
        let can_restore = self.builds.preferred_release().is_ok_and(|release| release.supports_restore);
        let text =
            "this release of gVisor cannot restore memory from disk, so paused sandboxes stay in memory";
        (!can_restore).then(|| Finding::Limitation(format!("{text}; {INSTALL_HINT}")))
    }
}

fn missing_build(release_id: &str) -> String {
    format!("this node does not have the gVisor build {release_id:.12}, on which the processes were started")
}

/// Returns the flags that this `runsc` supports. Errors include an installation hint.
fn supported_flags(runsc: &Path) -> Result<BTreeSet<String>, String> {
    let flags = listed_flags(runsc)?;
    match flags.contains(PASS_FD) {
        true => Ok(flags),
        false => Err(format!("{} is too old; {INSTALL_HINT}", runsc.display())),
    }
}

fn listed_flags(runsc: &Path) -> Result<BTreeSet<String>, String> {
    let run_runsc = |args: &[&str]| {
        let run = Command::new(runsc).args(args).stdin(Stdio::null()).env_clear().output();
        let output =
            run.map_err(|error| format!("cannot run {}: {error}; {INSTALL_HINT}", runsc.display()))?;
        Ok::<_, String>(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let flags = |text: String| {
        let names = text.lines().filter_map(|line| line.trim_start().strip_prefix('-'));
        names.filter_map(|line| line.split_whitespace().next().map(str::to_owned)).collect::<BTreeSet<_>>()
    };
    Ok(flags(run_runsc(&["help", "run"])? + &run_runsc(&["flags"])?))
}

/// Sends SIGTERM to the gVisor kernel, which forwards it to the daemon. The sandbox's first process, `runsc`,
/// would exit immediately instead, so it is signalled only if the kernel process is not found.
pub(crate) fn terminate(live: &Live) {
    match find_kernel_process(live.run.pid) {
        Some((_, kernel)) => drop(pidfd_send_signal(kernel, Signal::TERM)),
        None => live.signal(Signal::TERM),
    }
}

/// Returns the devices of the host files on which a sandbox holds locks. Its guest must be paused.
pub(crate) fn locked_devices(live: &Live) -> io::Result<BTreeSet<u64>> {
    let (pid, _) = find_kernel_process(live.run.pid).ok_or_else(|| io::Error::other("gVisor has exited"))?;
    let process = PathBuf::from(format!("/proc/{pid}"));
    let mut devices = BTreeSet::new();
    for entry in std::fs::read_dir(process.join("fdinfo"))? {
        let entry = entry?;
        match std::fs::read(entry.path()) {
            Ok(info) if info.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"lock:")) => {
                devices.insert(std::fs::metadata(process.join("fd").join(entry.file_name()))?.dev());
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(devices)
}

/// Returns the PID and a pidfd of the gVisor kernel process that is a child of `init_pid`.
fn find_kernel_process(init_pid: i32) -> Option<(i32, OwnedFd)> {
    let is_kernel = |pid: &i32| {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        let parent = read("status").lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
        parent == Some(init_pid) && read("cmdline").starts_with(KERNEL_PROCESS)
    };
    let pids =
        std::fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let found = pids.into_iter().find(is_kernel)?;
    let opened = pidfd_open(Pid::from_raw(found)?, PidfdFlags::empty()).ok()?;
    // Check again in case the PID was reused.
    is_kernel(&found).then_some((found, opened))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates or replaces `dir/runsc` with a script that lists these flags. The last one is also its version.
    pub(super) fn fake_runsc(dir: &Path, flags: &str) -> PathBuf {
        let runsc = dir.join(RUNSC);
        // Write from a subprocess to avoid ETXTBSY, which occurs if a concurrent fork inherits our write
        // descriptor.
        let write = r#"mkdir -p "${1%/*}" && printf %s "$2" > "$1" && chmod 755 "$1""#;
        let version = flags.rsplit(' ').next().unwrap();
        let script = format!(
            "#!/bin/sh\n[ \"$1\" != --version ] || exec echo runsc version {version}\nprintf ' -%s\\n' {flags}\n"
        );
        assert!(
            Command::new("sh").args(["-c", write, "sh"]).arg(&runsc).arg(script).status().unwrap().success()
        );
        runsc
    }

    #[test]
    fn old_releases_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let finding = |flags: &str| {
            let runsc = fake_runsc(root.path(), flags);
            let config =
                GvisorConfig { runsc, always: false, cpu_features: Vec::new(), network: None, standby: 0 };
            format!("{:?}", Gvisor::new(config, root.path()).check())
        };
        assert!(finding("pass-fd").contains("sudo does not work"));
        assert!(finding("pass-fd allow-suid").contains("the host's network stack"));
        assert!(finding("overlay2").contains("is too old"));
    }
}
