//! Lists the inodes that have changed on a running sandbox's disk, so that a save does not examine the others.
//!
//! A fanotify mark on the disk's file system reports every change, except a write through a mapping or a splice. Such
//! a write needs a file that is open for writing, so the journal also compares the ctime of those files.
//! It misses only the new mtime that ext4 gives a directory when a rename in it fails.
//!
//! The journal only avoids work: if it has lost events, or began after a checkpoint, it has no list for it.

mod writer;

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Weak};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use self::writer::Writer;
use super::layers::file_clock_ns;
use super::mounts::kernel_version;
use crate::embedded::sys;

const EVENTS: u64 = libc::FAN_MODIFY
    | libc::FAN_ATTRIB
    | libc::FAN_OPEN
    | libc::FAN_CLOSE_WRITE
    | libc::FAN_CREATE
    | libc::FAN_DELETE
    | libc::FAN_MOVE
    | libc::FAN_MOVE_SELF
    | libc::FAN_ONDIR;
/// Earlier kernels report a write through an overlay only to the overlay.
const KERNEL_MIN: (u32, u32) = (6, 5);
/// Beyond this many changed inodes, a scan of the disk costs little more than the save itself.
const INODES_MAX: usize = 100_000;
/// The kernel merges repeated events during this delay, and queues up to 16,384.
const READ_DELAY: Duration = Duration::from_millis(20);
/// Each disk needs its own group, because disks are copies of one image and so have the same file system ID.
const GROUPS_LIMIT_PATH: &str = "/proc/sys/fs/fanotify/max_user_groups";
const GROUPS_LIMIT: u32 = 16_384;

static IS_SUPPORTED: LazyLock<bool> = LazyLock::new(|| {
    let limit = fs::read_to_string(GROUPS_LIMIT_PATH).ok().and_then(|text| text.trim().parse::<u32>().ok());
    if limit.is_some_and(|limit| limit < GROUPS_LIMIT)
        && let Err(error) = fs::write(GROUPS_LIMIT_PATH, GROUPS_LIMIT.to_string())
    {
        tracing::warn!(%error, limit, "cannot raise fs.fanotify.max_user_groups; saves of further sandboxes are slower");
    }
    kernel_version(&rustix::system::uname().release().to_string_lossy()) >= Some(KERNEL_MIN)
});

/// A point in a journal. Later changes have a higher position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position(u64);

/// The journal of one mounted ext4 disk. Calls block.
#[derive(Debug)]
pub(crate) struct ChangeJournal {
    mount_point: PathBuf,
    state: Arc<Mutex<State>>,
    _reader: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct State {
    group: Arc<Group>,
    /// This process opens files only to read them.
    own_pid: u32,
    /// The runner's own files, which are not saved.
    ignored: HashSet<u64>,
    /// The position of the latest change.
    position: Position,
    /// The changes up to this position are lost or forgotten.
    lost_at: Position,
    dir_moved_at: Position,
    synced_at: Option<Position>,
    /// The latest change of each inode.
    changed: HashMap<u64, Position>,
    /// Files that may have been opened or closed for writing since the last poll.
    unprobed: HashSet<u64>,
    writers: HashMap<u64, Writer>,
    /// Whether `unprobed` and `writers` include every file that is open for writing.
    knows_writers: bool,
    /// The checkpoints that have every change up to a position, by mark.
    checkpoints: HashMap<u64, Position>,
}

/// Closing a fanotify group takes many milliseconds, so another thread does it.
#[derive(Debug)]
struct Group(Option<File>);

impl Drop for Group {
    fn drop(&mut self) {
        let file = self.0.take();
        let _ = thread::Builder::new().name("close-journal".into()).spawn(move || drop(file));
    }
}

impl ChangeJournal {
    /// Must be called within a Tokio runtime. Programs on the disk must not open files for writing with `O_NONBLOCK`;
    /// see [`sys::is_open_for_writing`].
    pub(crate) fn start(mount_point: &Path) -> io::Result<ChangeJournal> {
        if !*IS_SUPPORTED {
            return Err(io::Error::other("the change journal needs Linux 6.5"));
        }
        let file = sys::watch_file_system(&File::open(mount_point)?, EVENTS)?;
        #[expect(deprecated)]
        let readable = AsyncFd::with_interest(file.try_clone()?, Interest::READABLE)?;
        let own_files = fs::read_dir(mount_point.join("etc"))?.map(|entry| Ok(entry?.ino()));
        let state = Arc::new(Mutex::new(State {
            group: Arc::new(Group(Some(file))),
            own_pid: std::process::id(),
            ignored: own_files.collect::<io::Result<_>>()?,
            position: Position::default(),
            lost_at: Position::default(),
            dir_moved_at: Position::default(),
            synced_at: None,
            changed: HashMap::new(),
            unprobed: HashSet::new(),
            writers: HashMap::new(),
            knows_writers: false,
            checkpoints: HashMap::new(),
        }));
        let group = state.lock().group.clone();
        let reader = Handle::current().spawn(read_continuously((readable, group), Arc::downgrade(&state)));
        Ok(ChangeJournal {
            mount_point: mount_point.to_owned(),
            state,
            _reader: AbortOnDropHandle::new(reader),
        })
    }

    /// Returns a position that includes every change before this call, and the inodes that may have changed since the
    /// checkpoint `mark`, if they are known.
    pub(crate) fn changes_since(&self, mark: Option<u64>) -> (Position, Option<HashSet<u64>>) {
        let mut state = self.state.lock();
        state.poll(&self.mount_point);
        let inodes = mark.and_then(|mark| state.checkpoints.get(&mark)).map(|since| {
            state.changed.iter().filter(|(_, at)| *at > since).map(|(inode, _)| *inode).collect()
        });
        (state.position, inodes)
    }

    /// Returns a number that grows with every change. It may miss writes through a mapping until the next checkpoint.
    pub(crate) fn stamp(&self) -> u64 {
        let mut state = self.state.lock();
        state.poll(&self.mount_point);
        state.position.0
    }

    /// Records that the checkpoint `mark` has every change up to `position`. `inodes` lists all of its files.
    pub(crate) fn record_checkpoint(&self, mark: u64, position: Position, inodes: impl Iterator<Item = u64>) {
        let mut state = self.state.lock();
        state.read_events();
        // A read of a running sandbox can miss the contents of a directory that is moved.
        if state.lost_at.max(state.dir_moved_at) > position {
            return;
        }
        if !std::mem::replace(&mut state.knows_writers, true) {
            state.unprobed.extend(inodes);
        }
        let known = state.checkpoints.entry(mark).or_default();
        *known = position.max(*known);
        let oldest = state.checkpoints.values().min().copied().unwrap_or(position);
        state.changed.retain(|_, at| *at > oldest);
        state.lost_at = oldest;
    }

    /// Forgets all checkpoints except these.
    pub(crate) fn retain_checkpoints(&self, marks: &[Option<u64>]) {
        self.state.lock().checkpoints.retain(|mark, _| marks.contains(&Some(*mark)));
    }

    /// Calls `sync`, unless nothing has changed since it last succeeded.
    pub(crate) fn sync_if_changed(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state.lock();
        state.poll(&self.mount_point);
        let position = state.knows_writers.then_some(state.position);
        if position.is_none() || position != state.synced_at {
            drop(state);
            sync()?;
            self.state.lock().synced_at = position;
        }
        Ok(())
    }
}

/// Keeps the kernel's queue from overflowing. The group is dropped after its duplicate descriptor.
async fn read_continuously(group: (AsyncFd<File>, Arc<Group>), state: Weak<Mutex<State>>) {
    while let Ok(mut ready) = group.0.readable().await {
        ready.clear_ready();
        let Some(state) = state.upgrade() else { return };
        let _ = tokio::task::spawn_blocking(move || state.lock().read_events()).await;
        tokio::time::sleep(READ_DELAY).await;
    }
}

impl State {
    fn poll(&mut self, mount_point: &Path) {
        self.read_events();
        if let Err(error) = self.examine_writers(mount_point) {
            tracing::debug!(%error, "cannot examine the open files of a disk; the next save scans it");
            self.lose_track();
        }
        // A file that was found closed has queued an event for that.
        self.read_events();
    }

    fn examine_writers(&mut self, mount_point: &Path) -> io::Result<()> {
        if self.unprobed.is_empty() && self.writers.is_empty() {
            return Ok(());
        }
        let root = File::open(mount_point)?;
        let metadata = |inode: u64| -> io::Result<Option<Metadata>> {
            sys::open_ext4_inode(&root, inode, libc::O_PATH)?.map(|file| file.metadata()).transpose()
        };
        for (count, inode) in std::mem::take(&mut self.unprobed).into_iter().enumerate() {
            // Each probe queues an event.
            if count % 1024 == 1023 {
                self.read_events();
            }
            // Opening anything but a regular file could affect the programs that use it.
            let file = match metadata(inode)?.is_some_and(|metadata| metadata.is_file()) {
                true => sys::open_ext4_inode(&root, inode, libc::O_RDONLY | libc::O_NONBLOCK)?,
                false => None,
            };
            if file.map(sys::is_open_for_writing).transpose()? == Some(true) {
                self.writers.entry(inode).or_default();
            } else {
                self.writers.remove(&inode);
            }
        }
        let now_ns = file_clock_ns();
        for (inode, mut writer) in std::mem::take(&mut self.writers) {
            let Some(has_changed) = writer.poll(&root, inode, now_ns)? else { continue };
            if has_changed {
                self.record_change(inode);
            }
            self.writers.insert(inode, writer);
        }
        Ok(())
    }

    /// Reads the events that are queued now. A sandbox that keeps adding more cannot prolong this.
    fn read_events(&mut self) {
        let group = self.group.clone();
        let Some(mut file) = group.0.as_ref() else { return };
        let mut buffer = [0; 16 << 10];
        for _ in 0..128 {
            let mut events = match file.read(&mut buffer) {
                Ok(length) => &buffer[..length],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => return self.lose_track(),
            };
            while !events.is_empty() {
                let Some(event) = Event::parse(&mut events) else {
                    self.lose_track();
                    break;
                };
                self.apply(event);
            }
        }
    }

    fn apply(&mut self, Event { mask, pid, inode }: Event) {
        let is_dir = mask & libc::FAN_ONDIR != 0;
        let is_change = mask & !(libc::FAN_OPEN | libc::FAN_ONDIR) != 0;
        if self.ignored.contains(&inode) || !is_change && (is_dir || pid == self.own_pid) {
            return;
        }
        if !is_dir && mask & (libc::FAN_OPEN | libc::FAN_CLOSE_WRITE) != 0 {
            self.unprobed.insert(inode);
        }
        if is_change {
            self.writers.entry(inode).and_modify(Writer::close);
            self.record_change(inode);
        }
        if is_dir && mask & libc::FAN_MOVE_SELF != 0 {
            self.dir_moved_at = self.position;
        }
    }

    fn record_change(&mut self, inode: u64) {
        self.position.0 += 1;
        self.changed.insert(inode, self.position);
        if self.changed.len() > INODES_MAX {
            self.lose_track();
        }
    }

    fn lose_track(&mut self) {
        self.position.0 += 1;
        self.lost_at = self.position;
        self.knows_writers = false;
        self.changed = HashMap::new();
        self.checkpoints.clear();
        self.writers.values_mut().for_each(Writer::close);
    }
}

/// An event about an inode. An event about a directory entry names the directory.
struct Event {
    mask: u64,
    pid: u32,
    inode: u64,
}

impl Event {
    /// Consumes a `fanotify_event_metadata`, and the `fanotify_event_info_fid` with an ext4 handle that follows it.
    /// Returns `None` for an overflow of the queue, which has no handle.
    fn parse(events: &mut &[u8]) -> Option<Event> {
        let length = u32::from_ne_bytes(*events.first_chunk()?);
        let event = events.split_off(..length as usize)?;
        let word = |offset: usize| Some(u32::from_ne_bytes(*event.get(offset..)?.first_chunk()?));
        let mask = u64::from_ne_bytes(*event.get(8..)?.first_chunk()?);
        let (pid, handle_type, inode) = (word(20)?, word(40)?, word(44)?);
        (handle_type == sys::FILEID_INO32_GEN).then_some(Event { mask, pid, inode: inode.into() })
    }
}

#[cfg(test)]
impl ChangeJournal {
    pub(crate) fn is_supported() -> bool {
        *IS_SUPPORTED
    }

    /// Lets a test act as a sandbox's program.
    pub(crate) fn with_own_opens(self) -> ChangeJournal {
        self.state.lock().own_pid = 0;
        self
    }

    /// Fills the kernel's queue with events about files outside the overlay.
    pub(crate) fn overflow(&self) {
        let (_unread, dir) = (self.state.lock(), tempfile::tempdir_in(&self.mount_point).unwrap());
        let limit = fs::read_to_string("/proc/sys/fs/fanotify/max_queued_events").unwrap();
        for number in 0..limit.trim().parse::<u32>().unwrap() {
            File::create(dir.path().join(number.to_string())).unwrap();
        }
    }
}
