//! Captures the stderr of a sandbox's first process, to be logged if that process fails.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};

const CAPACITY_BYTES: u64 = 64 * 1024;
const TAIL_BYTES: usize = 2 * 1024;

/// A fixed-size memfd, so that a sandbox cannot fill the host's disk through stderr.
#[derive(Debug)]
pub(crate) struct StderrLog(pub(crate) OwnedFd);

impl StderrLog {
    pub(crate) fn new() -> io::Result<StderrLog> {
        let stderr_log = memfd_create("atoll-daemon.log", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        ftruncate(&stderr_log, CAPACITY_BYTES)?;
        fcntl_add_seals(&stderr_log, SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL)?;
        Ok(StderrLog(stderr_log))
    }

    /// Returns the tail of the log. Any process in the sandbox may have written it.
    pub(crate) fn read(&self) -> io::Result<String> {
        let mut bytes = vec![0; CAPACITY_BYTES as usize];
        File::from(self.0.try_clone()?).read_exact_at(&mut bytes, 0)?;
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        Ok(String::from_utf8_lossy(&bytes[end.saturating_sub(TAIL_BYTES)..end]).trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_returns_the_tail() {
        let stderr_log = StderrLog::new().unwrap();
        assert_eq!(stderr_log.read().unwrap(), "");
        let file = File::from(stderr_log.0.try_clone().unwrap());
        file.write_all_at(b"starting\nno such file\n", 0).unwrap();
        assert_eq!(stderr_log.read().unwrap(), "starting\nno such file");
        file.write_all_at(&[b'x'; CAPACITY_BYTES as usize], 0).unwrap();
        assert_eq!(stderr_log.read().unwrap().len(), TAIL_BYTES);
    }
}
