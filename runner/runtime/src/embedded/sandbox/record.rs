//! The persistent record of each sandbox, from which a later runner process adopts it.
//!
//! ```text
//! <state>/sandboxes/<id>-g<generation>/record.json    replaced atomically, by rename
//!                                     /disk.img /fs/  the sandbox's disk
//!                                     /memory/ /memory-copy-<n>/    see saved_memory
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use atoll_api::ids::Generation;
use atoll_api::runner::RunnerSpec;
use serde::{Deserialize, Serialize};

use super::kernel::Kernel;
use crate::boot_id::BootId;
use crate::image::Image;
use crate::mount_dir::MountDir;
use crate::runtime::Incarnation;

const FILE: &str = "record.json";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) spec: RunnerSpec,
    pub(crate) image: Image,
    /// The images of `spec.volume_versions`, in that order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) volume_images: Vec<Image>,
    pub(crate) mount_dir: StoredMountDir,
    pub(crate) run: Option<Run>,
    /// How the last run ended.
    pub(crate) last_exit: Option<LastExit>,
    /// The binaries of the current or most recent run, if it used gVisor.
    #[serde(default)]
    pub(crate) programs: Option<BinaryVersions>,
    /// See [`crate::embedded::saved_memory`].
    #[serde(default)]
    pub(crate) is_suspended: bool,
}

/// The binaries and settings that are required to restore a sandbox's memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BinaryVersions {
    /// The release ID of the gVisor build, which is a digest of its binaries.
    pub(crate) gvisor: String,
    /// Name of the daemon's directory.
    pub(crate) daemon: String,
    /// Whether the daemon can accept a new secret at run time, which a fork with memory requires. Older
    /// daemons cannot.
    #[serde(default)]
    pub(crate) can_fork: bool,
    /// Saved memory that does not name a stack uses the host's.
    #[serde(default)]
    pub(crate) network: NetworkMode,
}

/// The network stack that serves a sandbox's sockets. gVisor cannot change it when it restores memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkMode {
    #[default]
    Host,
    /// gVisor's own stack.
    Netstack,
}

/// The node's directory with the daemon's configuration and hello socket, as validated by [`MountDir`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredMountDir {
    /// Contains no symlinks.
    pub(crate) path: PathBuf,
    pub(crate) owner: u32,
}

impl StoredMountDir {
    pub(crate) fn from_dir(dir: &MountDir) -> io::Result<StoredMountDir> {
        let path = fs::read_link(format!("/proc/self/fd/{}", dir.dir().as_raw_fd()))?;
        Ok(StoredMountDir { path, owner: dir.owner_uid() })
    }
}

/// A run that has started and is not known to have exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) slot: u16,
    pub(crate) pid: i32,
    /// In clock ticks after boot. With the pid, it identifies one process of a boot.
    pub(crate) started_at: u64,
    /// `None` if it is unknown.
    #[serde(default)]
    pub(crate) boot_id: Option<BootId>,
    #[serde(default, rename = "own_kernel")]
    pub(crate) kernel: Kernel,
    /// Whether the kernel has its own network stack, so that ports are reached through the daemon's relay.
    #[serde(default)]
    pub(crate) own_network_stack: bool,
    /// Whether gVisor has paused the guest. See [`crate::embedded::saved_memory`].
    #[serde(default, rename = "holds_programs")]
    pub(crate) is_guest_paused: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastExit {
    pub(crate) code: Option<i64>,
    pub(crate) out_of_memory: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) kernel_panic: bool,
}

/// How a sandbox's processes are started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// Start a new daemon.
    Fresh,
    /// Restore the processes from saved memory, whose directory replaces the daemon's configuration.
    Restore,
}

/// Whether a save waits for the host's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    Synced,
    /// A host crash before [`Record::sync`] may leave the record empty, which loses the sandbox's disk. This is only
    /// for a sandbox that has never run, whose disk can be created again.
    Deferred,
}

impl Record {
    /// Returns every image whose layers the sandbox mounts.
    pub(crate) fn images(&self) -> impl Iterator<Item = &Image> {
        self.volume_images.iter().chain([&self.image])
    }

    /// Returns the binaries that the next run must use, or `None` if it starts new processes.
    pub(crate) fn saved_programs(&self, mode: StartMode) -> Option<&BinaryVersions> {
        self.programs.as_ref().filter(|_| mode == StartMode::Restore)
    }

    pub(crate) fn set_guest_paused(&mut self, paused: bool) {
        if let Some(run) = &mut self.run {
            run.is_guest_paused = paused;
        }
    }

    pub(crate) fn load(dir: &Path) -> io::Result<Record> {
        let bytes = fs::read(dir.join(FILE))?;
        serde_json::from_slice(&bytes).map_err(io::Error::other)
    }

    pub(crate) fn save(&self, dir: &Path, durability: Durability) -> io::Result<()> {
        let partial = dir.join("record.json.partial");
        let mut file = File::create(&partial)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        if durability == Durability::Synced {
            file.sync_all()?;
        }
        fs::rename(partial, dir.join(FILE))?;
        if durability == Durability::Synced {
            sync_path(dir);
        }
        Ok(())
    }

    /// Syncs a record that was saved with [`Durability::Deferred`], and the name of its directory.
    pub(crate) fn sync(dir: &Path) {
        [&dir.join(FILE), dir, &dir.join("..")].into_iter().for_each(sync_path);
    }
}

/// Errors are only logged, because the update has already taken effect.
fn sync_path(path: &Path) {
    // The sandbox may have been removed.
    if let Err(error) = File::open(path).and_then(|file| file.sync_all())
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot sync a sandbox's record; a host crash may revert it");
    }
}

pub(crate) fn dir_name(incarnation: Incarnation) -> String {
    format!("{}-g{}", incarnation.sandbox_id, incarnation.generation)
}

pub(crate) fn parse_dir_name(name: &str) -> Option<Incarnation> {
    let (sandbox_id, generation) = name.rsplit_once("-g")?;
    Some(Incarnation {
        sandbox_id: sandbox_id.parse().ok()?,
        generation: Generation(generation.parse().ok()?),
    })
}

/// Returns a process's start time in clock ticks since boot. Fails with `NotFound` if it has exited, even if
/// it is still a zombie.
pub(crate) fn process_started_at(pid: i32) -> io::Result<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The process name may contain parentheses and spaces.
    let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
    if matches!(fields.first(), None | Some(&"Z") | Some(&"X")) {
        return Err(io::ErrorKind::NotFound.into());
    }
    fields.get(19).and_then(|ticks| ticks.parse().ok()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_without_a_recorded_network_mode_uses_the_host_stack() {
        let stored = r#"{"gvisor":"a","daemon":"b","can_fork":true}"#;
        let earlier: BinaryVersions = serde_json::from_str(stored).unwrap();
        assert_eq!(earlier.network, NetworkMode::Host);

        let newer =
            serde_json::to_string(&BinaryVersions { network: NetworkMode::Netstack, ..earlier }).unwrap();
        assert_eq!(newer, stored.replace('}', r#","network":"netstack"}"#));
    }
}
