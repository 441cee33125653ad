//! Drops the page cache of idle sandboxes' own files.
//!
//! Memory that processes free returns to the host immediately, also on gVisor. The cache of image layers must
//! stay, because it is charged to the first reader but shared with other sandboxes. This module therefore
//! evicts the files on the sandbox's disk one by one, instead of reclaiming the whole cgroup.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{Advice, CWD, Dir, FileType, Mode, OFlags, fadvise, openat, syncfs};

use crate::embedded::sandbox::Sandbox;
use crate::embedded::storage::disk::fs_dir;
use crate::runtime::Incarnation;

/// Minimum memory growth that justifies walking a sandbox's files.
const GROWTH_BYTES_MIN: u64 = 16 << 20;
/// A sandbox is idle if it uses less than 1/100 of a CPU. gVisor's timer alone uses a tenth of that.
const IDLE_CPU_DIVISOR: u32 = 100;
const DEPTH_MAX: usize = 64;
/// Time budget per sandbox. The remaining files are left to the kernel's own reclaim.
const WALK_TIMEOUT: Duration = Duration::from_secs(10);
/// Opens a file without following symlinks, blocking or modifying it.
const OPEN_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::NOFOLLOW)
    .union(OFlags::NONBLOCK)
    .union(OFlags::NOATIME)
    .union(OFlags::NOCTTY)
    .union(OFlags::CLOEXEC);

#[derive(Default)]
pub(crate) struct PageCacheReclaimer(HashMap<Incarnation, Usage>);

#[derive(Default, Clone, Copy)]
struct Usage {
    /// The time of the last sample, and the cumulative CPU time at that point.
    cpu: Option<(Instant, Duration)>,
    /// Lowest memory usage since the cache was last dropped.
    min_bytes: u64,
}

impl PageCacheReclaimer {
    /// Drops the page cache of sandboxes that have been idle since the last call. Blocking.
    pub(crate) fn reclaim(&mut self, sandboxes: &[(Incarnation, Arc<Sandbox>)]) {
        let before = std::mem::take(&mut self.0);
        for (incarnation, sandbox) in sandboxes {
            let usage = before.get(incarnation).copied().unwrap_or_default();
            match reclaim_if_idle(sandbox, usage) {
                Ok(usage) => self.0.extend(usage.map(|usage| (*incarnation, usage))),
                // The sandbox may have just exited.
                Err(error) => {
                    tracing::debug!(sandbox_id = %incarnation.sandbox_id, %error, "cannot drop the sandbox's page cache")
                }
            }
        }
    }
}

fn reclaim_if_idle(sandbox: &Sandbox, usage: Usage) -> io::Result<Option<Usage>> {
    let Some(live) = sandbox.live() else { return Ok(None) };
    let bytes = live.cgroup.memory_bytes()?;
    if bytes < usage.min_bytes + GROWTH_BYTES_MIN {
        return Ok(Some(Usage { cpu: None, min_bytes: usage.min_bytes.min(bytes) }));
    }
    let used = live.cgroup.cpu_time()?;
    let is_idle =
        usage.cpu.is_some_and(|(at, before)| used.abs_diff(before) < at.elapsed() / IDLE_CPU_DIVISOR);
    if !is_idle {
        return Ok(Some(Usage { cpu: Some((Instant::now(), used)), ..usage }));
    }
    drop_cache(&fs_dir(&sandbox.dir).join("upper"), || live.stop_requested.is_cancelled())?;
    Ok(Some(Usage { cpu: None, min_bytes: live.cgroup.memory_bytes()? }))
}

/// Evicts the files under `dir` from the page cache, except for mapped pages.
fn drop_cache(dir: &Path, is_cancelled: impl Fn() -> bool) -> io::Result<()> {
    let dir = openat(CWD, dir, OPEN_FLAGS | OFlags::DIRECTORY, Mode::empty())?;
    // Dirty pages cannot be evicted, so flush them first.
    syncfs(&dir)?;
    let start = Instant::now();
    walk(dir.as_fd(), 0, &|| start.elapsed() < WALK_TIMEOUT && !is_cancelled());
    Ok(())
}

/// Evicts files recursively. Errors are ignored, because the tree may change concurrently.
fn walk(dir: BorrowedFd<'_>, depth: usize, should_continue: &dyn Fn() -> bool) {
    let entries = Dir::read_from(dir).into_iter().flatten().map_while(Result::ok);
    for entry in entries.take_while(|_| should_continue()) {
        let name = entry.file_name();
        match entry.file_type() {
            FileType::RegularFile => {
                let file = openat(dir, name, OPEN_FLAGS, Mode::empty());
                let _ = file.and_then(|file| fadvise(&file, 0, None, Advice::DontNeed));
            }
            FileType::Directory if depth < DEPTH_MAX && name != c"." && name != c".." => {
                if let Ok(subdir) = openat(dir, name, OPEN_FLAGS | OFlags::DIRECTORY, Mode::empty()) {
                    walk(subdir.as_fd(), depth + 1, should_continue);
                }
            }
            _ => {}
        }
    }
}
