//! Rejects new sandboxes when the host is low on memory or disk space, regardless of the capacity that the
//! node has advertised.

use std::io;
use std::path::Path;

use crate::HostMemory;
use crate::disk_space::RESERVE_BYTES;
use crate::runtime::RuntimeError;

/// Fails with a [`RuntimeError::Exhausted`] that names the exhausted resource. Takes a few microseconds.
pub(crate) fn check(state_dir: &Path, cgroup: &Path) -> Result<(), RuntimeError> {
    let memory = HostMemory::read().map(|memory| memory.within(cgroup));
    let disk = rustix::fs::statvfs(state_dir).ok().map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    admit(memory, disk)
}

/// Returns the free disk space in excess of the reserve.
pub(crate) fn usable_disk_bytes(state_dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(state_dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize).saturating_sub(RESERVE_BYTES))
}

/// Fails unless `bytes` can be written without using the reserve.
pub(crate) fn ensure_disk_for(state_dir: &Path, bytes: u64) -> io::Result<()> {
    match usable_disk_bytes(state_dir)? >= bytes {
        true => Ok(()),
        false => Err(io::Error::other(format!("the node's disk has no space for {} MiB", bytes >> 20))),
    }
}

/// `None` means that the amount is unknown, which passes the check.
fn admit(memory: Option<HostMemory>, disk_bytes: Option<u64>) -> Result<(), RuntimeError> {
    if let Some(memory) = memory.filter(HostMemory::is_exhausted) {
        return Err(exhausted("memory", memory.available));
    }
    if let Some(bytes) = disk_bytes.filter(|bytes| *bytes < RESERVE_BYTES) {
        return Err(exhausted("disk", bytes));
    }
    Ok(())
}

fn exhausted(resource: &str, bytes: u64) -> RuntimeError {
    RuntimeError::Exhausted(format!(
        "the node has only {} MiB of {resource} left: stop or delete sandboxes, or add a node",
        bytes >> 20
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_memory_or_disk_rejects_new_sandboxes() {
        const PLENTY: Option<u64> = Some(8 << 30);
        let host = |available| HostMemory { total: 16 << 30, available, ..HostMemory::default() };

        assert_eq!(admit(PLENTY.map(host), PLENTY), Ok(()));
        assert_eq!(admit(None, None), Ok(()));
        for (memory, disk, resource) in [(Some(1 << 20), PLENTY, "memory"), (PLENTY, Some(1 << 20), "disk")] {
            let error = admit(memory.map(host), disk).unwrap_err();
            assert!(matches!(error, RuntimeError::Exhausted(_)), "{error:?}");
            let message = error.to_string();
            assert!(message.contains(&format!("1 MiB of {resource}")), "{message}");
        }
    }
}
