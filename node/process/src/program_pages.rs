//! Keeps the program's code and constants in memory.
//!
//! The kernel evicts idle pages of an executable like any other cached file. Reading one back from a congested disk
//! blocks the thread for seconds, so the node misses Raft heartbeats and loses its leases. The node is not allowed to
//! lock this much memory, but it runs the same files as the runner, and the two share their page cache.

use std::ops::Range;
use std::{fs, io, ptr};

/// Locks the read-only parts of the executable and its libraries until this process exits. Requires `CAP_IPC_LOCK`.
pub fn lock() {
    let locked = fs::read_to_string("/proc/self/maps")
        .and_then(|maps| maps.lines().filter_map(read_only_file_range).try_for_each(lock_range));
    if let Err(error) = locked {
        tracing::info!(%error, "cannot lock the program in memory; grant CAP_IPC_LOCK to protect it from a slow disk");
    }
}

/// Parses a line of `/proc/PID/maps`. Returns `None` unless it describes a read-only mapping of a file.
fn read_only_file_range(line: &str) -> Option<Range<usize>> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let &[addresses, permissions, _offset, _device, inode, ..] = &fields[..] else { return None };
    if !permissions.starts_with("r-") || inode == "0" {
        return None;
    }
    let (start, end) = addresses.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

#[expect(unsafe_code, reason = "rustix's wrapper is unsafe too")]
fn lock_range(range: Range<usize>) -> io::Result<()> {
    // SAFETY: The call does not change the memory's contents, and fails if the range is not mapped.
    match unsafe { libc::mlock(ptr::without_provenance(range.start), range.len()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_read_only_mappings_of_files_are_locked() {
        let maps = "\
            1000-2000 r--p 00000000 fe:00 17    /usr/bin/atoll (deleted)\n\
            2000-5000 r-xp 00001000 fe:00 17    /usr/bin/atoll (deleted)\n\
            5000-6000 ---p 00004000 fe:00 17    /usr/bin/atoll (deleted)\n\
            6000-7000 rw-p 00005000 fe:00 17    /usr/bin/atoll (deleted)\n\
            7000-8000 r--p 00000000 00:00 0\n\
            8000-9000 r-xp 00000000 00:00 0     [vdso]";

        let ranges = Vec::from_iter(maps.lines().filter_map(read_only_file_range));

        assert_eq!(ranges, [0x1000..0x2000, 0x2000..0x5000]);
    }
}
