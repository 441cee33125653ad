//! A pool of pre-created disks. Creating and mounting a disk takes longer than the rest of a sandbox create.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::disk::Disks;

/// Lets the create that triggered a refill finish first. They would compete for CPU and the kernel's mount
/// lock.
pub(crate) const REFILL_DELAY: Duration = Duration::from_millis(25);

const REFILL_PAUSE: Duration = Duration::from_millis(5);
const REFILL_RETRY: Duration = Duration::from_secs(30);

/// A pool of empty sandbox directories with mounted disks.
pub(crate) struct DiskPool {
    dir: PathBuf,
    disks: Arc<Disks>,
    target: usize,
    ready: Mutex<VecDeque<SpareDisk>>,
    /// The most recently requested size, which refills use. 0 before the first request.
    gib: AtomicU32,
    next: AtomicU64,
    refill: Notify,
}

struct SpareDisk {
    dir: PathBuf,
    gib: u32,
}

impl DiskPool {
    /// Opens the pool, deleting any disks that a previous process left in `dir`.
    pub(crate) fn open(dir: PathBuf, disks: Arc<Disks>, target: usize) -> io::Result<DiskPool> {
        fs::create_dir_all(&dir)?;
        for entry in fs::read_dir(&dir)? {
            disks.destroy(&entry?.path())?;
        }
        Ok(DiskPool {
            dir,
            disks,
            target,
            ready: Mutex::default(),
            gib: AtomicU32::new(0),
            next: AtomicU64::new(0),
            refill: Notify::new(),
        })
    }

    /// Creates the sandbox directory `to`, which must not exist, with an empty disk of the given size.
    /// Blocking.
    pub(crate) fn claim(&self, gib: u32, to: &Path) -> io::Result<()> {
        self.gib.store(gib, Ordering::Relaxed);
        let matching = {
            let mut ready = self.ready.lock();
            let index = ready.iter().position(|spare| spare.gib == gib);
            index.and_then(|index| ready.remove(index))
        };
        self.refill.notify_one();
        let dir = match matching {
            Some(spare) => spare.dir,
            None => self.create(gib)?,
        };
        // The mounted disk moves with the directory.
        fs::rename(dir, to)
    }

    /// Refills the pool until `shutdown` is cancelled. A disk that is being created is always finished.
    pub(crate) async fn keep_full(self: Arc<Self>, shutdown: CancellationToken) {
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.refill.notified() => tokio::time::sleep(REFILL_DELAY).await,
            }
            while let Some(gib) = self.next_refill_size().filter(|_| !shutdown.is_cancelled()) {
                let disk_pool = self.clone();
                let created = tokio::task::spawn_blocking(move || disk_pool.create(gib)).await;
                match created.unwrap_or_else(|error| Err(io::Error::other(error))) {
                    Ok(dir) => self.ready.lock().push_back(SpareDisk { dir, gib }),
                    Err(error) => {
                        tracing::warn!(%error, "cannot create a disk ahead of time");
                        let _ = tokio::time::timeout(REFILL_RETRY, shutdown.cancelled()).await;
                    }
                }
                tokio::time::sleep(REFILL_PAUSE).await;
            }
        }
    }

    /// Destroys the disks that are ready. Blocks.
    pub(crate) fn drain(&self) -> io::Result<()> {
        let ready: Vec<SpareDisk> = self.ready.lock().drain(..).collect();
        ready.iter().try_for_each(|spare| self.disks.destroy(&spare.dir))
    }

    /// Returns the size to create next, or `None` if enough disks are ready. Evicts a disk of another size if
    /// the pool is at capacity.
    fn next_refill_size(&self) -> Option<u32> {
        let gib = self.gib.load(Ordering::Relaxed);
        let surplus = {
            let mut ready = self.ready.lock();
            if gib == 0 || ready.iter().filter(|spare| spare.gib == gib).count() >= self.target {
                return None;
            }
            let other = ready.iter().position(|spare| spare.gib != gib);
            match ready.len() >= self.target {
                true => other.and_then(|index| ready.remove(index)),
                false => None,
            }
        };
        if let Some(spare) = surplus
            && let Err(error) = self.disks.destroy(&spare.dir)
        {
            tracing::warn!(%error, "cannot remove a spare disk");
        }
        Some(gib)
    }

    fn create(&self, gib: u32) -> io::Result<PathBuf> {
        let dir = self.dir.join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
        match self.disks.create(&dir, gib) {
            Ok(()) => Ok(dir),
            Err(error) => {
                let _ = self.disks.destroy(&dir);
                Err(error)
            }
        }
    }
}
