//! An in-memory disk for crash simulation. Unsynced writes are lost on power failure.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::{Change, Disk, MemoryBytes, Pair, SnapshotFile, SnapshotSink};

/// Clones share the same disk. A power loss invalidates all existing handles; [`MemoryDisk::reopen`] returns
/// a new one.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<DiskState>>,
    power_losses: u64,
}

#[derive(Clone, Default)]
struct DiskState {
    power_losses: u64,
    /// See [`MemoryDisk::lose_power_after`].
    durable_writes_left: Option<usize>,
    visible: Spaces,
    durable: Spaces,
    unsynced: Vec<(String, Vec<Change>)>,
    snapshots: BTreeMap<String, (String, Arc<Vec<u8>>)>,
}

type Spaces = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

impl DiskState {
    fn lose_power(&mut self, surviving: usize) {
        self.power_losses += 1;
        self.durable_writes_left = None;
        for (space, changes) in std::mem::take(&mut self.unsynced).into_iter().take(surviving) {
            apply_changes(&mut self.durable, &space, changes);
        }
        self.visible = self.durable.clone();
    }

    fn count_durable_write(&mut self) {
        self.durable_writes_left = self.durable_writes_left.map(|left| left.saturating_sub(1));
        if self.durable_writes_left == Some(0) {
            self.lose_power(0);
        }
    }
}

impl MemoryDisk {
    /// Simulates a power loss that only the first `surviving` unsynced writes survive.
    pub fn lose_power(&self, surviving: usize) {
        self.state.lock().lose_power(surviving);
    }

    /// Schedules a power loss for the moment at which `durable_writes` more syncs or snapshots have completed.
    pub fn lose_power_after(&self, durable_writes: usize) {
        self.state.lock().durable_writes_left = Some(durable_writes);
    }

    /// Returns whether this handle is still valid.
    pub fn has_power(&self) -> bool {
        self.state().is_ok()
    }

    /// Returns an independent disk with the same contents, like a snapshot of the machine.
    pub fn duplicate(&self) -> MemoryDisk {
        let state = self.state.lock().clone();
        MemoryDisk { power_losses: state.power_losses, state: Arc::new(Mutex::new(state)) }
    }

    pub fn reopen(&self) -> MemoryDisk {
        let power_losses = self.state.lock().power_losses;
        MemoryDisk { state: Arc::clone(&self.state), power_losses }
    }

    pub fn unsynced_writes(&self) -> usize {
        self.state.lock().unsynced.len()
    }

    /// Erases all data, as if the machine had been replaced.
    pub fn wipe(&self) {
        let mut state = self.state.lock();
        *state = DiskState { power_losses: state.power_losses + 1, ..DiskState::default() };
    }

    fn state(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.state.lock();
        if state.power_losses != self.power_losses {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "the disk has lost its power"));
        }
        Ok(state)
    }
}

impl Disk for MemoryDisk {
    fn spaces(&self) -> io::Result<Vec<String>> {
        Ok(self.state()?.visible.keys().cloned().collect())
    }

    fn get(&self, space: &str, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.state()?.visible.get(space).and_then(|pairs| pairs.get(key)).cloned())
    }

    fn scan(&self, space: &str, range: Range<Vec<u8>>, bytes_max: usize) -> io::Result<Vec<Pair>> {
        let state = self.state()?;
        let mut pairs = Vec::new();
        let mut bytes = 0;
        for (key, value) in
            state.visible.get(space).into_iter().flat_map(|pairs| pairs.range(bounded(&range)))
        {
            bytes += value.len();
            pairs.push((key.clone(), value.clone()));
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(pairs)
    }

    fn last(&self, space: &str, range: Range<Vec<u8>>) -> io::Result<Option<Pair>> {
        let state = self.state()?;
        let last = state.visible.get(space).and_then(|pairs| pairs.range(bounded(&range)).next_back());
        Ok(last.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn write(&self, space: &str, changes: Vec<Change>) -> io::Result<()> {
        let mut state = self.state()?;
        apply_changes(&mut state.visible, space, changes.clone());
        state.unsynced.push((space.to_owned(), changes));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state()?;
        let unsynced = std::mem::take(&mut state.unsynced);
        for (space, changes) in unsynced {
            apply_changes(&mut state.durable, &space, changes);
        }
        state.count_durable_write();
        Ok(())
    }

    fn snapshot(&self, space: &str) -> io::Result<Option<SnapshotFile>> {
        Ok(self
            .state()?
            .snapshots
            .get(space)
            .map(|(_, bytes)| SnapshotFile::new(MemoryBytes(Arc::clone(bytes)))))
    }

    fn save_snapshot(&self, space: &str, name: &str, bytes: &[u8]) -> io::Result<SnapshotFile> {
        let bytes = Arc::new(bytes.to_vec());
        let mut state = self.state()?;
        let current = state.snapshots.entry(space.to_owned()).or_default();
        if name >= current.0.as_str() {
            *current = (name.to_owned(), Arc::clone(&bytes));
        }
        state.count_durable_write();
        Ok(SnapshotFile::new(MemoryBytes(bytes)))
    }

    fn receive_snapshot(&self, _space: &str) -> io::Result<Box<dyn SnapshotSink>> {
        Ok(Box::new(MemorySink(Vec::new())))
    }
}

/// Turns an inverted range into an empty one, because `BTreeMap::range` would panic.
fn bounded(range: &Range<Vec<u8>>) -> Range<Vec<u8>> {
    range.start.clone()..range.end.clone().max(range.start.clone())
}

fn apply_changes(spaces: &mut Spaces, space: &str, changes: Vec<Change>) {
    let pairs = spaces.entry(space.to_owned()).or_default();
    for change in changes {
        match change {
            Change::Put { key, value } => {
                pairs.insert(key, value);
            }
            Change::RemoveRange(range) => pairs.retain(|key, _| !range.contains(key)),
        }
    }
}

struct MemorySink(Vec<u8>);

impl SnapshotSink for MemorySink {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotFile> {
        Ok(SnapshotFile::new(MemoryBytes(Arc::new(self.0))))
    }
}
