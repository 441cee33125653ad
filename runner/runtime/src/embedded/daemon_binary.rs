//! Installs the daemon's binary in the state directory, from where sandboxes mount it.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::image::Digest;
use crate::mount_dir::MountDir;

const NAME: &str = "atoll-daemon";

/// A sandbox's permissions on its copy of the binary, which the host's root owns.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DaemonAccess {
    /// gVisor reads a program to execute it.
    Readable,
    /// When a process executes a file that it cannot read, Linux assigns its memory to the user namespace of
    /// the file's owner. CAP_SYS_PTRACE in the sandbox then grants no access to the daemon.
    ExecuteOnly,
}

/// Returns the directory that contains the daemon with this digest.
pub(crate) fn dir(state_dir: &Path, digest: &str, access: DaemonAccess) -> PathBuf {
    let readable = state_dir.join("daemon").join(digest);
    match access {
        DaemonAccess::Readable => readable,
        DaemonAccess::ExecuteOnly => readable.with_extension("exec"),
    }
}

/// Installs this build's daemon if needed, and returns its digest. Other builds' daemons are kept, because
/// suspended sandboxes need them to resume.
pub(crate) fn install(state_dir: &Path, binary: &[u8]) -> io::Result<String> {
    let digest = Digest::of(binary).hex();
    for (access, mode) in [(DaemonAccess::Readable, 0o755), (DaemonAccess::ExecuteOnly, 0o711)] {
        let dir = dir(state_dir, &digest, access);
        let path = dir.join(NAME);
        if fs::metadata(&path).is_ok_and(|metadata| metadata.len() == binary.len() as u64) {
            continue;
        }
        fs::create_dir_all(&dir)?;
        fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
        let partial = dir.join(format!("partial.{:016x}", rand::random::<u64>()));
        fs::write(&partial, binary)?;
        fs::set_permissions(&partial, Permissions::from_mode(mode))?;
        fs::rename(partial, path)?;
    }
    Ok(digest)
}

/// Returns whether the daemon with this digest is installed, after installing it from `offered` if necessary.
pub(crate) fn ensure_installed(state_dir: &Path, digest: &str, offered: Option<File>) -> io::Result<bool> {
    let path = dir(state_dir, digest, DaemonAccess::Readable).join(NAME);
    let installed_bytes = fs::metadata(&path).ok().map(|metadata| metadata.len());
    if let Some(offered) = offered
        && installed_bytes != Some(offered.metadata()?.len())
    {
        let mut binary = Vec::new();
        offered.take(MountDir::DAEMON_BYTES_MAX).read_to_end(&mut binary)?;
        if Digest::of(&binary).hex() == digest {
            install(state_dir, &binary)?;
            // Unlike this build's daemon, it is not installed again after a host crash.
            File::open(&path)?.sync_all()?;
        }
    }
    Ok(path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offered_daemon_is_installed_only_if_it_has_the_digest() {
        let state = tempfile::tempdir().unwrap();
        let digest = Digest::of(b"older").hex();
        let offer = |content: &str| {
            let path = state.path().join("offered");
            fs::write(&path, content).unwrap();
            ensure_installed(state.path(), &digest, File::open(path).ok()).unwrap()
        };

        assert!(!offer("other"));
        assert!(offer("older"));
        assert!(ensure_installed(state.path(), &digest, None).unwrap());
    }
}
