//! Keeps saved processes from resuming with a file lock that another sandbox may have taken in the meantime.
//!
//! A sandbox's locks on a volume end when gVisor exits, and gVisor takes them again when it restores the memory. That is
//! safe only if no other sandbox has used the volume in between. The save therefore writes a random token to both the
//! memory and the volume, every start erases the volume's token, and a restore needs the two to match.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::VolumeMount;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard};

use super::{dir, open_file};
use crate::embedded::gvisor;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::embedded::storage::disk::fs_dir;
use crate::embedded::storage::volumes::lock_token_path;
use crate::runtime::{RuntimeError, host};

/// The extension of the tokens in a memory image. Each is named after the index of its mount.
pub(super) const EXTENSION: &str = "locks";
type Token = [u8; 16];

/// Permission to start a sandbox with its volumes. It must be held until the sandbox has taken its locks again.
pub(crate) struct StartGuard {
    _shared: Vec<OwnedRwLockReadGuard<()>>,
    _exclusive: Vec<OwnedRwLockWriteGuard<()>>,
}

fn saved_token_path(memory: &Path, mount: usize) -> PathBuf {
    memory.join(format!("{mount}.{EXTENSION}"))
}

/// Returns whether the processes in a sandbox's saved memory hold a lock on a volume.
pub(super) fn are_saved(sandbox: &Sandbox) -> bool {
    let (record, memory) = (sandbox.record(), dir(&sandbox.dir));
    record.is_suspended
        && (0..record.spec.kind.mounts().len()).any(|mount| saved_token_path(&memory, mount).exists())
}

/// Returns the mounts on which a sandbox holds locks, with their indices. Its guest must be paused.
fn held(sandbox: &Sandbox, live: &Live, volumes: &[Arc<Sandbox>]) -> io::Result<Vec<(usize, VolumeMount)>> {
    let mut held = Vec::new();
    if !volumes.is_empty() {
        let devices = gvisor::locked_devices(live)?;
        for (index, mount) in sandbox.record().spec.kind.mounts().iter().enumerate() {
            if devices.contains(&fs::metadata(fs_dir(&volumes[index].dir))?.dev()) {
                held.push((index, mount.clone()));
            }
        }
    }
    Ok(held)
}

fn describe(mount: &VolumeMount) -> String {
    format!("a process holds a file lock on the volume {}", mount.name)
}

/// Fails if a paused guest holds a lock. A pause must not release the lock, and a copy must not duplicate it.
pub(crate) fn ensure_none(sandbox: &Sandbox, live: &Live, volumes: &[Arc<Sandbox>]) -> io::Result<()> {
    held(sandbox, live, volumes)?.first().map_or(Ok(()), |(_, mount)| Err(io::Error::other(describe(mount))))
}

/// Writes the tokens for the locks of a paused guest. Fails if another sandbox could take one of the locks.
pub(crate) fn reserve(
    sandbox: &Sandbox,
    live: &Live,
    volumes: &[Arc<Sandbox>],
    has_other_user: impl Fn(SandboxId) -> bool,
) -> io::Result<()> {
    let token: Token = rand::random();
    for (index, mount) in held(sandbox, live, volumes)? {
        let no_starts = volumes[index].start_lock.try_write();
        if no_starts.is_err() || has_other_user(mount.volume) {
            return Err(io::Error::other(format!("{}, which another sandbox uses too", describe(&mount))));
        }
        File::create_new(saved_token_path(&dir(&sandbox.dir), index))?.write_all(&token)?;
        let mut file = File::create(lock_token_path(&volumes[index].dir))?;
        file.write_all(&token)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Waits until no other start can come between a sandbox's saved locks and its restore.
pub(crate) async fn wait_to_start(sandbox: &Sandbox, volumes: &[Arc<Sandbox>]) -> StartGuard {
    let mut volumes: Vec<&Arc<Sandbox>> = volumes.iter().collect();
    volumes.sort_by_key(|volume| &volume.dir);
    volumes.dedup_by_key(|volume| &volume.dir);
    let (mut shared, mut exclusive) = (Vec::new(), Vec::new());
    for volume in volumes {
        match are_saved(sandbox) {
            true => exclusive.push(volume.start_lock.clone().write_owned().await),
            false => shared.push(volume.start_lock.clone().read_owned().await),
        }
    }
    StartGuard { _shared: shared, _exclusive: exclusive }
}

/// Erases the tokens of a sandbox's volumes, whose disks must be mounted. Fails if the sandbox's saved memory has a
/// token that its volume has lost.
pub(crate) fn claim(sandbox: &Sandbox, volumes: &[Arc<Sandbox>]) -> Result<(), RuntimeError> {
    if volumes.is_empty() {
        return Ok(());
    }
    let (record, memory) = (sandbox.record(), dir(&sandbox.dir));
    let read = |path: &Path| read_token(path).map_err(host("check the locks on a volume"));
    for (index, (mount, volume)) in record.spec.kind.mounts().iter().zip(volumes).enumerate() {
        let saved = if record.is_suspended { read(&saved_token_path(&memory, index))? } else { None };
        if saved.is_some() && saved != read(&lock_token_path(&volume.dir))? {
            return Err(RuntimeError::MemoryLost(format!(
                "a process held a file lock on the volume {}, which another sandbox has mounted since",
                mount.name
            )));
        }
    }
    for path in volumes.iter().map(|volume| lock_token_path(&volume.dir)) {
        if read(&path)?.is_some() {
            // Deleting the file would uncover the token in the volume's lower layers.
            File::create(path).and_then(|file| file.sync_all()).map_err(host("end the locks on a volume"))?;
        }
    }
    Ok(())
}

fn read_token(path: &Path) -> io::Result<Option<Token>> {
    let mut token = Token::default();
    match open_file(path).and_then(|mut file| file.read_exact(&mut token)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => {
            Ok(None)
        }
        read => read.map(|()| Some(token)),
    }
}
