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

use super::disk::fs_dir;
use crate::embedded::sandbox::Sandbox;
use crate::runtime::Incarnation;

/// Less is not worth a look at all its files.
const GROWN_BYTES_MIN: u64 = 16 << 20;
/// A sandbox is idle that takes less than this part of one CPU. gVisor's own clock takes a tenth of that.
const IDLE_SHARE: u32 = 100;
const DEPTH_MAX: usize = 64;
/// For one sandbox. What is not reached by then is left to the kernel.
const WALK_WITHIN: Duration = Duration::from_secs(10);
/// Nothing that is opened is followed, waited for, or written to.
const UNTOUCHED: OFlags = OFlags::RDONLY
    .union(OFlags::NOFOLLOW)
    .union(OFlags::NONBLOCK)
    .union(OFlags::NOATIME)
    .union(OFlags::NOCTTY)
    .union(OFlags::CLOEXEC);

#[derive(Default)]
pub(crate) struct PageCacheReclaimer(HashMap<Incarnation, Seen>);

#[derive(Default, Clone, Copy)]
struct Seen {
    /// When it was looked at last, and the CPU time that it had used by then.
    cpu: Option<(Instant, Duration)>,
    /// The least that it has had since its cache was last dropped.
    least_bytes: u64,
}

impl PageCacheReclaimer {
    /// Drops the cache of those that were idle since the last look. Blocks.
    pub(crate) fn look(&mut self, sandboxes: &[(Incarnation, Arc<Sandbox>)]) {
        let before = std::mem::take(&mut self.0);
        for (incarnation, sandbox) in sandboxes {
            let seen = before.get(incarnation).copied().unwrap_or_default();
            match look_at(sandbox, seen) {
                Ok(seen) => self.0.extend(seen.map(|seen| (*incarnation, seen))),
                // It may just have ended.
                Err(error) => {
                    tracing::debug!(sandbox_id = %incarnation.sandbox_id, %error, "its cache stays")
                }
            }
        }
    }
}

fn look_at(sandbox: &Sandbox, seen: Seen) -> io::Result<Option<Seen>> {
    let Some(live) = sandbox.live() else { return Ok(None) };
    let bytes = live.cgroup.memory_bytes()?;
    if bytes < seen.least_bytes + GROWN_BYTES_MIN {
        return Ok(Some(Seen { cpu: None, least_bytes: seen.least_bytes.min(bytes) }));
    }
    let used = live.cgroup.cpu_time()?;
    let is_idle = seen.cpu.is_some_and(|(at, before)| used.abs_diff(before) < at.elapsed() / IDLE_SHARE);
    if !is_idle {
        return Ok(Some(Seen { cpu: Some((Instant::now(), used)), ..seen }));
    }
    drop_cache(&fs_dir(&sandbox.dir).join("upper"), || live.is_unwanted.is_cancelled())?;
    Ok(Some(Seen { cpu: None, least_bytes: live.cgroup.memory_bytes()? }))
}

/// Pages that programs have mapped stay.
fn drop_cache(folder: &Path, is_unwanted: impl Fn() -> bool) -> io::Result<()> {
    let folder = openat(CWD, folder, UNTOUCHED | OFlags::DIRECTORY, Mode::empty())?;
    // So do those that are not written yet.
    syncfs(&folder)?;
    let began = Instant::now();
    walk(folder.as_fd(), 0, &|| began.elapsed() < WALK_WITHIN && !is_unwanted());
    Ok(())
}

/// Programs may change anything meanwhile, so whatever fails is passed over.
fn walk(folder: BorrowedFd<'_>, depth: usize, goes_on: &dyn Fn() -> bool) {
    let entries = Dir::read_from(folder).into_iter().flatten().map_while(Result::ok);
    for entry in entries.take_while(|_| goes_on()) {
        let name = entry.file_name();
        match entry.file_type() {
            FileType::RegularFile => {
                let file = openat(folder, name, UNTOUCHED, Mode::empty());
                let _ = file.and_then(|file| fadvise(&file, 0, None, Advice::DontNeed));
            }
            FileType::Directory if depth < DEPTH_MAX && name != c"." && name != c".." => {
                if let Ok(below) = openat(folder, name, UNTOUCHED | OFlags::DIRECTORY, Mode::empty()) {
                    walk(below.as_fd(), depth + 1, goes_on);
                }
            }
            _ => {}
        }
    }
}
