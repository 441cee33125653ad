//! One sandbox on this host, running or not.

pub(crate) mod live;
pub(crate) mod machine_files;
pub(crate) mod node_files;
pub(crate) mod record;
pub(crate) mod start;
pub(crate) mod stderr_log;
pub(crate) mod timings;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use self::live::{Held, Live};
use self::record::{LastExit, Programs, Record};
use super::storage::checkpoints::Quiet;

pub(crate) struct Sandbox {
    pub(crate) dir: PathBuf,
    /// Serializes operations on the sandbox.
    pub(crate) operation_lock: Arc<tokio::sync::Mutex<()>>,
    /// Used only for volumes. Read-locked while a sandbox that mounts the volume starts or stops, and
    /// write-locked while its files must not change.
    pub(crate) steady: Arc<tokio::sync::RwLock<()>>,
    holding: Mutex<Option<Holding>>,
    /// See [`timings::StartTimings`].
    pub(crate) made_in_us: u64,
    state: Mutex<State>,
    /// Notified on every change to the record.
    changed: watch::Sender<()>,
    quiet: Mutex<Quiet>,
}

/// Keeps all users of a paused volume frozen until dropped.
pub(crate) struct Holding {
    pub(crate) _users: Vec<Held>,
    pub(crate) _steady: tokio::sync::OwnedRwLockWriteGuard<()>,
}

struct State {
    record: Record,
    live: Option<Arc<Live>>,
}

impl Sandbox {
    /// Returns a sandbox that has never been started.
    pub(crate) fn made(dir: PathBuf, record: Record, made_in_us: u64) -> Sandbox {
        Sandbox { made_in_us, ..Sandbox::found(dir, record, None) }
    }

    /// Returns a sandbox that a previous process created.
    pub(crate) fn found(dir: PathBuf, record: Record, live: Option<Live>) -> Sandbox {
        let state = Mutex::new(State { record, live: live.map(Arc::new) });
        Sandbox {
            dir,
            operation_lock: Arc::default(),
            steady: Arc::default(),
            holding: Mutex::default(),
            made_in_us: 0,
            state,
            changed: watch::channel(()).0,
            quiet: Mutex::default(),
        }
    }

    /// Cancels any memory save or restore in progress, then acquires the operation lock.
    pub(crate) async fn lock_to_end(&self) -> tokio::sync::MutexGuard<'_, ()> {
        if let Some(live) = self.live() {
            live.is_unwanted.cancel();
        }
        self.operation_lock.lock().await
    }

    pub(crate) fn record(&self) -> Record {
        self.state().record.clone()
    }

    pub(crate) fn live(&self) -> Option<Arc<Live>> {
        self.state().live.clone()
    }

    pub(crate) fn last_exit(&self) -> Option<LastExit> {
        self.state().record.last_exit
    }

    /// Changes the record, on disk first and then in memory.
    pub(crate) fn note(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut state = self.state();
        let mut record = state.record.clone();
        change(&mut record);
        record.save(&self.dir)?;
        state.record = record;
        self.changed.send_replace(());
        Ok(())
    }

    /// Subscribes to changes of the record.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Records that the sandbox has started.
    pub(crate) fn has_begun(&self, live: Arc<Live>, programs: Option<Programs>) -> io::Result<()> {
        self.note(|record| {
            record.run = Some(live.run);
            record.last_exit = None;
            record.programs = programs;
        })?;
        self.state().live = Some(live);
        Ok(())
    }

    /// Records that a run has exited. Does nothing if a later run has already started.
    pub(crate) fn has_ended(&self, ended: &Arc<Live>, exit: LastExit) -> io::Result<()> {
        let mut state = self.state();
        if !state.live.as_ref().is_some_and(|live| Arc::ptr_eq(live, ended)) {
            return Ok(());
        }
        state.live = None;
        state.record.run = None;
        state.record.last_exit = Some(exit);
        self.changed.send_replace(());
        state.record.save(&self.dir)
    }

    pub(crate) fn holding(&self) -> MutexGuard<'_, Option<Holding>> {
        self.holding.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn quiet(&self) -> MutexGuard<'_, Quiet> {
        self.quiet.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
