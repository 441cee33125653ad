//! Finds changes by listing directories repeatedly. On gVisor, inotify does not report what other sandboxes do on a
//! volume.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use super::ChangeKind;

/// Bounds the memory of one watch. Beyond it, polling fails with [`io::ErrorKind::QuotaExceeded`].
pub const ENTRIES_MAX: usize = 100_000;
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The interval is at least this multiple of a poll's duration, which bounds the CPU use of a large watch.
const IDLE_FACTOR: u32 = 10;

#[derive(Debug, PartialEq, Eq)]
pub struct Difference {
    pub kind: ChangeKind,
    pub path: PathBuf,
    pub is_dir: bool,
}

struct Entry {
    is_dir: bool,
    mode: u32,
    /// The inode, the size and the modification time.
    content: (u64, u64, i64, i64),
}

type Listing = BTreeMap<OsString, Entry>;

#[derive(Default)]
pub struct Poller {
    dirs: BTreeMap<PathBuf, Listing>,
    entries: usize,
    /// The paths that inotify has reported as created or removed since the last poll, with that kind.
    reported: HashSet<(ChangeKind, PathBuf)>,
    /// `None` while there is nothing to poll.
    due_at: Option<Instant>,
}

impl Poller {
    /// Starts polling a directory, without its subdirectories. Blocking.
    pub fn add(&mut self, dir: &Path) -> io::Result<()> {
        // The first poll drops a directory that has been removed.
        let listing = list(dir).unwrap_or_default();
        self.entries += listing.len();
        self.entries -= self.dirs.insert(dir.to_owned(), listing).map_or(0, |replaced| replaced.len());
        self.due_at.get_or_insert_with(|| Instant::now() + INTERVAL_MIN);
        self.check_size()
    }

    /// Keeps the next poll from repeating a creation or removal. Writes are repeated, because another sandbox may
    /// have written too.
    pub fn note_reported(&mut self, kind: ChangeKind, path: &Path) {
        let kind = match kind {
            ChangeKind::Create => ChangeKind::Create,
            ChangeKind::Remove | ChangeKind::Rename => ChangeKind::Remove,
            ChangeKind::Write | ChangeKind::Chmod => return,
        };
        if self.reported.len() < ENTRIES_MAX && path.parent().is_some_and(|dir| self.dirs.contains_key(dir)) {
            self.reported.insert((kind, path.to_owned()));
        }
    }

    pub fn is_due(&self) -> bool {
        self.due_at.is_some_and(|due_at| due_at <= Instant::now())
    }

    /// Waits until the next poll is due. Cancel-safe.
    pub async fn due(&self) {
        match self.due_at {
            Some(due_at) => tokio::time::sleep_until(due_at).await,
            None => std::future::pending().await,
        }
    }

    /// Returns the differences since the last poll. Blocking.
    pub fn poll(&mut self) -> io::Result<Vec<Difference>> {
        let started = Instant::now();
        let (mut differences, mut entries) = (Vec::new(), 0);
        self.dirs.retain(|dir, listing| {
            match list(dir) {
                Ok(current) => {
                    compare(dir, listing, &current, &mut differences);
                    *listing = current;
                }
                // The parent's listing shows the removal.
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
                {
                    return false;
                }
                // The next poll tries again.
                Err(_) => {}
            }
            entries += listing.len();
            true
        });
        self.entries = entries;
        let reported = std::mem::take(&mut self.reported);
        differences.retain(|found| !reported.contains(&(found.kind, found.path.clone())));
        let interval = INTERVAL_MIN.max(started.elapsed() * IDLE_FACTOR);
        self.due_at = (!self.dirs.is_empty()).then(|| Instant::now() + interval);
        self.check_size().map(|()| differences)
    }

    fn check_size(&mut self) -> io::Result<()> {
        if self.entries <= ENTRIES_MAX {
            return Ok(());
        }
        *self = Poller::default();
        Err(io::ErrorKind::QuotaExceeded.into())
    }
}

/// Lists at most one entry more than [`ENTRIES_MAX`].
fn list(dir: &Path) -> io::Result<Listing> {
    let mut listing = Listing::new();
    for entry in std::fs::read_dir(dir)?.take(ENTRIES_MAX + 1) {
        let entry = entry?;
        let found = match entry.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found?,
        };
        let content = (found.ino(), found.size(), found.mtime(), found.mtime_nsec());
        listing.insert(entry.file_name(), Entry { is_dir: found.is_dir(), mode: found.mode(), content });
    }
    Ok(listing)
}

fn compare(dir: &Path, before: &Listing, after: &Listing, differences: &mut Vec<Difference>) {
    let mut report = |kind, name: &OsString, entry: &Entry| {
        differences.push(Difference { kind, path: dir.join(name), is_dir: entry.is_dir });
    };
    for (name, old) in before {
        if after.get(name).is_none_or(|new| new.is_dir != old.is_dir) {
            report(ChangeKind::Remove, name, old);
        }
    }
    for (name, new) in after {
        match before.get(name).filter(|old| old.is_dir == new.is_dir) {
            None => report(ChangeKind::Create, name, new),
            Some(old) if !new.is_dir && old.content != new.content => report(ChangeKind::Write, name, new),
            Some(old) if old.mode != new.mode => report(ChangeKind::Chmod, name, new),
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn poll(poller: &mut Poller) -> Vec<String> {
        let describe = |found: Difference| {
            format!("{} {}", found.kind.name(), found.path.file_name().unwrap().to_string_lossy())
        };
        poller.poll().unwrap().into_iter().map(describe).collect()
    }

    #[test]
    fn each_change_is_found_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["mode", "removed", "replaced", "unchanged", "written"] {
            fs::write(path(name), "").unwrap();
        }
        let mut poller = Poller::default();
        poller.add(dir.path()).unwrap();

        fs::write(path("created"), "").unwrap();
        fs::set_permissions(path("mode"), fs::Permissions::from_mode(0o700)).unwrap();
        fs::remove_file(path("removed")).unwrap();
        fs::remove_file(path("replaced")).unwrap();
        fs::create_dir(path("replaced")).unwrap();
        fs::write(path("written"), "text").unwrap();

        assert_eq!(
            poll(&mut poller),
            [
                "remove removed",
                "remove replaced",
                "create created",
                "chmod mode",
                "create replaced",
                "write written"
            ]
        );
        assert!(poll(&mut poller).is_empty());
    }

    #[test]
    fn a_creation_that_inotify_reported_is_not_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let mut poller = Poller::default();
        poller.add(dir.path()).unwrap();

        for name in ["own", "other"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        poller.note_reported(ChangeKind::Create, &dir.path().join("own"));

        assert_eq!(poll(&mut poller), ["create other"]);
    }

    #[test]
    fn polling_ends_with_the_last_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut poller = Poller::default();
        poller.add(dir.path()).unwrap();
        assert!(poller.due_at.is_some());

        dir.close().unwrap();

        assert!(poll(&mut poller).is_empty());
        assert!(poller.due_at.is_none());
    }
}
