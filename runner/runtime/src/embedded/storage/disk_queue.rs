//! Keeps sandboxes from filling the request queue of the host's disk.
//!
//! Each loop device can have 160 MiB in flight, so a few busy sandboxes occupy every slot of that queue. Raft then waits
//! for a slot for tens of seconds, because I/O priorities apply only to requests that already have one. While the disk
//! is congested, the loop devices with a backlog therefore get a short queue. Their writes wait in the page cache.

mod congestion;
mod loop_queue;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use self::congestion::{Congestion, DiskStats};
pub(super) use self::loop_queue::LoopQueue;
use super::disk;

pub(crate) const QUEUE_INTERVAL: Duration = Duration::from_secs(1);
/// A change waits for the device's requests in flight, so this many devices are changed at once.
const CONCURRENCY: usize = 128;

#[derive(Default)]
pub(crate) struct QueueLimiter {
    congestion: Congestion,
    /// A loop device keeps its settings when it is detached, so it stays here even if its sandbox is gone.
    shortened: BTreeSet<LoopQueue>,
    /// Whether the queues that an earlier runner process shortened have been found.
    has_adopted: bool,
    has_warned: bool,
}

impl QueueLimiter {
    /// Measures the disk that holds `state_dir`, and adjusts the queues of the disks in `dirs`. Blocking.
    pub(crate) fn run(&mut self, state_dir: &Path, dirs: impl ExactSizeIterator<Item = PathBuf>) {
        // A file system such as btrfs has no device of its own. Its disks use buffered I/O, which the kernel paces.
        let Ok(stats) = DiskStats::of_path(state_dir) else { return };
        // Rounds pause while there are no sandboxes, so the last one restores all queues.
        let is_congested = self.congestion.update(stats) && dirs.len() > 0;
        self.adjust(is_congested, dirs.filter_map(|dir| disk::device(&dir).ok()?).map(LoopQueue::new));
    }

    fn adjust(&mut self, is_congested: bool, queues: impl Iterator<Item = LoopQueue>) {
        let must_adopt = !std::mem::replace(&mut self.has_adopted, true);
        let queues: Vec<_> = if is_congested || must_adopt { queues.collect() } else { Vec::new() };
        if must_adopt {
            self.shortened.extend(queues.iter().filter(|queue| queue.is_short()));
        }
        let result = if is_congested {
            let backlogged = Vec::from_iter(queues.into_iter().filter(|queue| queue.has_backlog()));
            if self.shortened.is_empty() && !backlogged.is_empty() && !self.has_warned {
                tracing::info!(
                    "the disk is congested; shortening the queues of the sandboxes that use it most"
                );
            }
            self.shortened.extend(&backlogged);
            change_all(&backlogged, LoopQueue::shorten)
        } else {
            change_all(&Vec::from_iter(std::mem::take(&mut self.shortened)), LoopQueue::restore)
        };
        if let Err(error) = result
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(%error, "cannot change the queue of a sandbox's disk; check that /sys is writable");
        }
    }
}

/// Tries every queue, and returns the last error.
fn change_all(queues: &[LoopQueue], change: fn(LoopQueue) -> io::Result<()>) -> io::Result<()> {
    let mut result = Ok(());
    for batch in queues.chunks(CONCURRENCY) {
        thread::scope(|scope| {
            let spawn = |&queue| thread::Builder::new().spawn_scoped(scope, move || change(queue));
            for spawned in Vec::from_iter(batch.iter().map(spawn)) {
                if let Err(error) = spawned.and_then(|thread| thread.join().unwrap_or(Ok(()))) {
                    result = Err(error);
                }
            }
        });
    }
    result
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::io::Write;
    use std::process::Command;
    use std::time::Instant;

    use super::*;
    use crate::embedded::storage::disk::{Disks, fs_dir};

    /// Creates a disk, and returns its queue.
    fn create(disks: &Disks, dir: &Path) -> LoopQueue {
        disks.create(dir, 1).unwrap();
        LoopQueue::new(disk::device(dir).unwrap().unwrap())
    }

    fn fsfreeze(option: &str, dir: &Path) {
        assert!(Command::new("fsfreeze").arg(option).arg(fs_dir(dir)).status().unwrap().success());
    }

    #[test]
    #[ignore = "needs root"]
    fn only_backlogged_queues_are_shortened_until_the_congestion_ends() {
        let dir = tempfile::tempdir().unwrap();
        let (disks, host) = (Disks::open(dir.path().join("templates")).unwrap(), dir.path().join("host"));
        create(&disks, &host);
        let (busy_dir, idle_dir) = (fs_dir(&host).join("busy"), fs_dir(&host).join("idle"));
        let inner = Disks::open(fs_dir(&host).join("templates")).unwrap();
        let (busy, idle) = (create(&inner, &busy_dir), create(&inner, &idle_dir));
        let (path, data) = (fs_dir(&busy_dir).join("data"), vec![7; 32 << 20]);
        let mut file = File::create(&path).unwrap();
        file.write_all(&data).unwrap();
        let mut limiter = QueueLimiter::default();

        fsfreeze("--freeze", &host);
        thread::scope(|scope| {
            let deadline = Instant::now() + Duration::from_secs(20);
            let wait_until = |condition: &dyn Fn() -> bool| {
                while !condition() && Instant::now() < deadline {
                    thread::sleep(Duration::from_millis(10));
                }
            };
            scope.spawn(|| file.sync_all().unwrap());
            wait_until(&|| busy.has_backlog());
            scope.spawn(|| limiter.adjust(true, [busy, idle].into_iter()));
            // The change waits for the backlog, and gives no sign that it has begun.
            thread::sleep(Duration::from_secs(1));
            fsfreeze("--unfreeze", &host);
        });
        let while_congested = (busy.is_short(), idle.is_short());
        limiter.adjust(false, [busy, idle].into_iter());

        let (afterwards, is_intact) = (busy.is_short(), fs::read(&path).unwrap() == data);
        drop(file);
        for dir in [busy_dir, idle_dir, host] {
            disks.destroy(&dir).unwrap();
        }
        assert_eq!((while_congested, afterwards, is_intact), ((true, false), false, true));
    }

    #[test]
    #[ignore = "needs root"]
    fn queues_that_an_earlier_runner_shortened_are_restored() {
        let dir = tempfile::tempdir().unwrap();
        let (disks, disk) = (Disks::open(dir.path().join("templates")).unwrap(), dir.path().join("disk"));
        let queue = create(&disks, &disk);
        let original = queue.settings();
        queue.shorten().unwrap();
        let shortened = queue.settings();

        QueueLimiter::default().adjust(false, [queue].into_iter());

        let restored = queue.settings();
        disks.destroy(&disk).unwrap();
        assert_eq!((shortened, restored), ((4, 256), original));
    }
}
