//! One sandbox on this host, running or not.

pub(crate) mod checkpoints;
pub(crate) mod cpu_dir;
mod cpu_stat;
pub(crate) mod disk_use;
pub(crate) mod etc_files;
pub(crate) mod kernel;
pub(crate) mod live;
pub(crate) mod machine_files;
pub(crate) mod meminfo;
pub(crate) mod node_files;
pub(crate) mod record;
pub(crate) mod size;
pub(crate) mod stderr_log;
pub(crate) mod timings;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Once};

use atoll_api::ids::OrganizationId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedMutexGuard, watch};

use self::checkpoints::DiskActivity;
use self::disk_use::DiskUse;
use self::live::{FreezeGuard, Live};
use self::record::{BinaryVersions, Durability, LastExit, Record};
use crate::runtime::RuntimeError;

pub(crate) struct Sandbox {
    pub(crate) dir: PathBuf,
    /// Serializes operations on the sandbox.
    pub(crate) operation_lock: Arc<tokio::sync::Mutex<()>>,
    /// Used only for volumes. Read-locked while a sandbox that mounts the volume starts or stops, and
    /// write-locked while its files must not change.
    pub(crate) quiesce_lock: Arc<tokio::sync::RwLock<()>>,
    /// Used only for volumes, and taken before `quiesce_lock`. Read-locked while a sandbox that mounts the volume starts,
    /// and write-locked while a sandbox that holds file locks on it is saved or restored.
    pub(crate) start_lock: Arc<tokio::sync::RwLock<()>>,
    volume_freeze: Mutex<Option<VolumeFreeze>>,
    /// See [`timings::StartTimings`].
    pub(crate) create_us: u64,
    state: Mutex<State>,
    /// Says how the record is saved. The lock serializes the saves, so that readers of `state` do not wait for the disk.
    durability: Mutex<Durability>,
    first_sync: Once,
    /// Notified on every change to the record.
    changed: watch::Sender<()>,
    disk_activity: Mutex<DiskActivity>,
    disk_use: Mutex<DiskUse>,
}

/// Keeps all users of a paused volume frozen until dropped.
pub(crate) struct VolumeFreeze {
    pub(crate) _users: Vec<FreezeGuard>,
    pub(crate) _guard: tokio::sync::OwnedRwLockWriteGuard<()>,
}

struct State {
    record: Record,
    live: Option<Arc<Live>>,
    /// Whether the current run is being killed in order to remove the sandbox.
    is_removing: bool,
}

impl Sandbox {
    /// Returns a sandbox that has never been started.
    pub(crate) fn new(dir: PathBuf, record: Record, create_us: u64) -> Sandbox {
        let durability = Mutex::new(Durability::Deferred);
        Sandbox { create_us, durability, ..Sandbox::existing(dir, record, None) }
    }

    /// Returns a sandbox that a previous process created.
    pub(crate) fn existing(dir: PathBuf, record: Record, live: Option<Live>) -> Sandbox {
        let state = Mutex::new(State { record, live: live.map(Arc::new), is_removing: false });
        Sandbox {
            dir,
            operation_lock: Arc::default(),
            quiesce_lock: Arc::default(),
            start_lock: Arc::default(),
            volume_freeze: Mutex::default(),
            create_us: 0,
            state,
            durability: Mutex::new(Durability::Synced),
            first_sync: Once::new(),
            changed: watch::channel(()).0,
            disk_activity: Mutex::default(),
            disk_use: Mutex::default(),
        }
    }

    /// Acquires the operation lock, and runs `operation` to its end even if the caller is cancelled.
    ///
    /// The lock is acquired before the task is spawned. Otherwise a cancelled operation could take effect after a later
    /// one, such as a start after a removal.
    pub(crate) async fn run_operation<T, F>(
        self: Arc<Sandbox>,
        name: &str,
        operation: impl FnOnce(Arc<Sandbox>, OwnedMutexGuard<()>) -> F,
    ) -> Result<T, RuntimeError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RuntimeError>> + Send + 'static,
    {
        let guard = self.operation_lock.clone().lock_owned().await;
        let finished = tokio::spawn(operation(self, guard)).await;
        finished.unwrap_or_else(|error| Err(RuntimeError::Host(format!("{name} was interrupted: {error}"))))
    }

    /// Cancels any memory save or restore in progress, then acquires the operation lock.
    pub(crate) async fn lock_for_stop(&self) -> tokio::sync::MutexGuard<'_, ()> {
        if let Some(live) = self.live() {
            live.stop_requested.cancel();
        }
        self.operation_lock.lock().await
    }

    pub(crate) fn record(&self) -> Record {
        self.state.lock().record.clone()
    }

    pub(crate) fn organization(&self) -> Option<OrganizationId> {
        self.state.lock().record.spec.organization()
    }

    pub(crate) fn live(&self) -> Option<Arc<Live>> {
        self.state.lock().live.clone()
    }

    pub(crate) fn last_exit(&self) -> Option<LastExit> {
        self.state.lock().record.last_exit
    }

    /// Changes the record, on disk first and then in memory. Blocking.
    pub(crate) fn update_record(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let durability = self.durability.lock();
        let mut record = self.record();
        change(&mut record);
        record.save(&self.dir, *durability)?;
        self.state.lock().record = record;
        self.changed.send_replace(());
        Ok(())
    }

    /// Subscribes to changes of the record.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Waits until the current run's exit has been recorded. The run's slot may still be in use.
    pub(crate) async fn wait_until_not_running(&self) {
        let mut changes = self.subscribe();
        while self.live().is_some() {
            changes.changed().await.expect("the sandbox owns the sender");
        }
    }

    /// Records that the sandbox has started. The first start does not wait for the disk; see [`Record::sync`].
    pub(crate) fn record_start(&self, live: Arc<Live>, programs: Option<BinaryVersions>) -> io::Result<()> {
        self.update_record(|record| {
            record.run = Some(live.run);
            record.last_exit = None;
            record.programs = programs;
        })?;
        *self.durability.lock() = Durability::Synced;
        self.state.lock().live = Some(live);
        Ok(())
    }

    /// Calls [`Record::sync`], unless an earlier call has. Blocking.
    pub(crate) fn sync_first_record(&self) {
        self.first_sync.call_once(|| Record::sync(&self.dir));
    }

    /// Keeps the current run's exit from being written to a record that is about to be deleted. If the removal
    /// is interrupted, the next runner finds that the process is gone.
    pub(crate) fn begin_removal(&self) {
        let mut state = self.state.lock();
        state.is_removing = state.live.is_some();
    }

    /// Records that a run has exited. Does nothing if a later run has already started.
    pub(crate) fn record_exit(&self, exited: &Arc<Live>, exit: LastExit) -> io::Result<()> {
        let durability = self.durability.lock();
        let mut state = self.state.lock();
        if !state.live.as_ref().is_some_and(|live| Arc::ptr_eq(live, exited)) {
            return Ok(());
        }
        let record = Record { run: None, last_exit: Some(exit), ..state.record.clone() };
        let saved = match state.is_removing {
            true => Ok(()),
            false => MutexGuard::unlocked(&mut state, || record.save(&self.dir, *durability)),
        };
        *state = State { record, live: None, is_removing: false };
        self.changed.send_replace(());
        saved
    }

    pub(crate) fn volume_freeze(&self) -> MutexGuard<'_, Option<VolumeFreeze>> {
        self.volume_freeze.lock()
    }

    pub(crate) fn disk_activity(&self) -> MutexGuard<'_, DiskActivity> {
        self.disk_activity.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use atoll_api::sandbox::{Resources, SandboxSpec};

    use super::record::StoredMountDir;
    use super::*;
    use crate::embedded::storage::test_mount::{TestMount, format};
    use crate::image::Image;

    /// Reads the record from a copy of the block device, which lacks everything that is only in the page cache.
    fn load_after_power_loss(device: &Path) -> io::Result<Record> {
        let copy = device.with_extension("copy");
        assert!(Command::new("cp").arg(device).arg(&copy).status().unwrap().success());
        Record::load(&TestMount::new(&copy, &["-o", "loop"]).path().join("sandbox"))
    }

    #[test]
    #[ignore = "needs root"]
    fn record_survives_a_power_loss_once_it_is_synced_and_after_each_update() {
        let temp = tempfile::tempdir().unwrap();
        let device = temp.path().join("host");
        format(&device, "ext4", 32 << 20);
        // Nothing reaches the device without a sync.
        let host = TestMount::new(&device, &["-o", "loop,noauto_da_alloc,noinit_itable,commit=600"]);
        let dir = host.path().join("sandbox");
        std::fs::create_dir(&dir).unwrap();
        let record = Record {
            spec: SandboxSpec::new("image", "root", Resources { cpu: 1, memory_gib: 1, disk_gib: 1 }).into(),
            image: Image::named("image"),
            volume_images: Vec::new(),
            mount_dir: StoredMountDir { path: "/mount".into(), owner: 0 },
            run: None,
            last_exit: None,
            programs: None,
            is_suspended: false,
        };

        record.save(&dir, Durability::Deferred).unwrap();
        Record::sync(&dir);
        assert!(!load_after_power_loss(&device).unwrap().is_suspended);

        Sandbox::existing(dir, record, None).update_record(|record| record.is_suspended = true).unwrap();
        assert!(load_after_power_loss(&device).unwrap().is_suspended);
    }
}
