//! Fences the node's sandboxes when its lease expires. The region fails sandboxes over after missed
//! heartbeats, so they must be frozen before then. The runner enforces this, because the node process may be
//! dead or stalled.
//!
//! ```text
//!  leased ──expiry──▶ frozen, starts rejected ──renewal──▶ the node resumes the sandboxes it still owns
//! ```

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::{Found, FoundState, Incarnation, Runtime, RuntimeError};
use crate::uptime::{sleep_until_uptime, uptime};

const RETRY_DELAY: Duration = Duration::from_millis(250);
const FREEZE_CONCURRENCY: usize = 16;
/// A restore can take minutes, which must not block a lease renewal. Such a sandbox is frozen when its
/// restore finishes.
const FREEZE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for the node to renew its lease after a runner restart.
const STARTUP_GRACE: Duration = Duration::from_secs(2);

pub(super) struct Lease {
    runtime: Arc<dyn Runtime>,
    /// A file that exists while leases are in use, so that a restarted runner knows that the lease may have
    /// expired.
    marker: Option<PathBuf>,
    /// Held while freezing, so that no sandbox is frozen after a renewal.
    freeze_lock: tokio::sync::Mutex<()>,
    /// Whether any sandbox may have been frozen since the last lease.
    has_frozen: AtomicBool,
    state: Mutex<LeaseState>,
    /// Notified when the lease may expire before [`Lease::watch`] wakes.
    shortened: Notify,
    /// Sandboxes that keep running without a lease.
    exempt: Mutex<BTreeSet<Incarnation>>,
}

#[derive(Clone, Copy)]
enum LeaseState {
    Unlimited,
    /// Expires at this [`uptime`].
    Until(Duration),
    /// The lease has expired and fencing is complete.
    Fenced,
}

impl Lease {
    pub(super) fn new(runtime: Arc<dyn Runtime>, marker: Option<PathBuf>) -> Lease {
        let state = match &marker {
            Some(marker) if marker.exists() => LeaseState::Until(uptime() + STARTUP_GRACE),
            _ => LeaseState::Unlimited,
        };
        Lease {
            runtime,
            marker,
            freeze_lock: tokio::sync::Mutex::default(),
            has_frozen: AtomicBool::new(false),
            state: Mutex::new(state),
            shortened: Notify::new(),
            exempt: Mutex::default(),
        }
    }

    /// Replaces the lease. Returns whether any sandboxes were frozen since the previous one.
    pub(super) async fn set(
        &self,
        ttl: Option<Duration>,
        exempt: BTreeSet<Incarnation>,
    ) -> Result<bool, RuntimeError> {
        // Time spent waiting for the lock must not extend the lease.
        let next = ttl.map_or(LeaseState::Unlimited, |ttl| LeaseState::Until(uptime() + ttl));
        let _guard = self.freeze_lock.lock().await;
        *self.exempt.lock() = exempt;
        let before = self.state();
        if matches!(before, LeaseState::Unlimited) != matches!(next, LeaseState::Unlimited) {
            self.update_marker(ttl.is_some())?;
        }
        self.set_state(next);
        if !matches!((before, next), (LeaseState::Until(old), LeaseState::Until(new)) if old <= new) {
            self.shortened.notify_one();
        }
        let has_frozen = self.has_frozen.swap(false, Ordering::AcqRel);
        if self.is_expired() {
            self.freeze().await?;
        }
        Ok(has_frozen)
    }

    /// Fails with [`RuntimeError::Unleased`] unless the sandbox may run.
    pub(super) fn ensure(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        if !self.is_expired() || incarnation.is_build() || self.exempt.lock().contains(&incarnation) {
            return Ok(());
        }
        Err(RuntimeError::Unleased)
    }

    fn is_expired(&self) -> bool {
        match self.state() {
            LeaseState::Unlimited => false,
            LeaseState::Until(end) => uptime() >= end,
            LeaseState::Fenced => true,
        }
    }

    pub(super) async fn watch(&self) {
        loop {
            tokio::select! {
                () = self.shortened.notified() => continue,
                () = self.wait_for_expiry() => {}
            }
            if !matches!(self.state(), LeaseState::Until(_)) || !self.is_expired() {
                continue;
            }
            let guard = self.freeze_lock.lock().await;
            if !self.is_expired() || matches!(self.state(), LeaseState::Fenced) {
                continue;
            }
            tracing::warn!("the node has no lease: its sandboxes are frozen until it has one again");
            if let Err(error) = self.freeze().await {
                tracing::error!(%error, "cannot freeze every sandbox yet");
                drop(guard);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Waits for the end of the current lease, which may be renewed meanwhile.
    async fn wait_for_expiry(&self) {
        let LeaseState::Until(end) = self.state() else { return std::future::pending().await };
        // Without a free file descriptor, fall back to polling.
        if sleep_until_uptime(end).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn freeze(&self) -> Result<(), RuntimeError> {
        self.has_frozen.store(true, Ordering::Release);
        let found = self.runtime.list().await?;
        let should_freeze =
            |found: &Found| found.state == FoundState::Running && self.ensure(found.incarnation).is_err();
        let freezes = found.into_iter().filter(should_freeze).map(async |found| {
            let frozen = tokio::time::timeout(FREEZE_TIMEOUT, self.runtime.pause(found.incarnation)).await;
            frozen.unwrap_or_else(|_| Err(RuntimeError::TimedOut("a sandbox is busy".into())))
        });
        let frozen: Vec<_> = stream::iter(freezes).buffer_unordered(FREEZE_CONCURRENCY).collect().await;
        let failed = frozen.into_iter().filter_map(Result::err);
        // A sandbox that has already exited needs no freezing.
        let mut failed =
            failed.filter(|error| !matches!(error, RuntimeError::NotFound | RuntimeError::NotRunning));
        match failed.next() {
            Some(error) => Err(error),
            None => {
                self.set_state(LeaseState::Fenced);
                Ok(())
            }
        }
    }

    fn update_marker(&self, is_leased: bool) -> Result<(), RuntimeError> {
        let Some(marker) = &self.marker else { return Ok(()) };
        let written = match is_leased {
            true => std::fs::write(marker, ""),
            false => std::fs::remove_file(marker),
        };
        written.map_err(|error| RuntimeError::Host(format!("cannot record the lease: {error}")))
    }

    fn state(&self) -> LeaseState {
        *self.state.lock()
    }

    fn set_state(&self, state: LeaseState) {
        *self.state.lock() = state;
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
    use atoll_api::runner::RunnerSpec;
    use atoll_api::sandbox::{Resources, SandboxSpec};

    use super::*;
    use crate::fake::{FakeCall, FakeDaemon, FakeRuntime, Fault};
    use crate::image::Image;
    use crate::mount_dir::MountDir;

    #[tokio::test]
    async fn restart_requires_renewal_only_if_previously_leased() {
        let dir = tempfile::tempdir().unwrap();
        let (runtime, marker) = (Arc::new(FakeRuntime::new()), Some(dir.path().join("leased")));
        let lease = Lease::new(runtime.clone(), marker.clone());
        assert!(matches!(lease.state(), LeaseState::Unlimited));

        lease.set(Some(Duration::from_secs(60)), BTreeSet::new()).await.unwrap();
        assert!(matches!(Lease::new(runtime.clone(), marker.clone()).state(), LeaseState::Until(_)));

        lease.set(None, BTreeSet::new()).await.unwrap();
        assert!(matches!(Lease::new(runtime, marker).state(), LeaseState::Unlimited));
    }

    #[tokio::test]
    async fn failed_freeze_is_retried() {
        let runtime = Arc::new(FakeRuntime::new());
        let lease = Lease::new(runtime.clone(), None);
        runtime.set_fault(FakeCall::List, Some(Fault::Error(RuntimeError::Host("busy".into()))));

        assert!(lease.set(Some(Duration::ZERO), BTreeSet::new()).await.is_err());
        assert!(
            lease.is_expired() && matches!(lease.state(), LeaseState::Until(_)),
            "the watcher must retry"
        );
        runtime.set_fault(FakeCall::List, None);
        lease.set(Some(Duration::ZERO), BTreeSet::new()).await.unwrap();

        assert!(matches!(lease.state(), LeaseState::Fenced));
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
        assert!(!runtime.is_paused(Incarnation { sandbox_id, generation: Generation(1) }));
    }

    #[tokio::test]
    async fn renewal_is_not_blocked_by_a_hung_freeze() {
        let runtime = Arc::new(FakeRuntime::new());
        start_sandbox(&runtime).await;
        let (lease, minute) = (Lease::new(runtime.clone(), None), Some(Duration::from_secs(60)));
        runtime.set_fault(FakeCall::Pause, Some(Fault::Hang));

        assert!(lease.set(Some(Duration::ZERO), BTreeSet::new()).await.is_err());

        assert!(lease.set(minute, BTreeSet::new()).await.unwrap(), "others may have been frozen");
        assert!(!lease.set(minute, BTreeSet::new()).await.unwrap());
    }

    #[tokio::test]
    async fn watcher_fences_when_a_shortened_lease_expires() {
        let (lease, step) = (Lease::new(Arc::new(FakeRuntime::new()), None), Duration::from_millis(10));
        let fenced = async {
            for ttl in [Duration::from_secs(3600), 5 * step] {
                tokio::time::sleep(step).await;
                lease.set(Some(ttl), BTreeSet::new()).await.unwrap();
            }
            while !matches!(lease.state(), LeaseState::Fenced) {
                tokio::time::sleep(step).await;
            }
        };

        tokio::select! {
            () = lease.watch() => unreachable!("the watcher never returns"),
            fenced = tokio::time::timeout(Duration::from_secs(30), fenced) => fenced.unwrap(),
        }
    }

    async fn start_sandbox(runtime: &FakeRuntime) {
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
        let incarnation = Incarnation { sandbox_id, generation: Generation(1) };
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("run")).unwrap();
        let config = r#"{"sandboxId": "s", "secret": "s", "user": "u", "env": {}}"#;
        std::fs::write(dir.path().join("run/config.json"), config).unwrap();
        let spec =
            RunnerSpec::from(SandboxSpec::new("i", "u", Resources { cpu: 1, memory_gib: 1, disk_gib: 1 }));
        let mount_dir = MountDir::open(dir.path()).unwrap();
        runtime.set_daemon(FakeDaemon::Silent);
        runtime.create(incarnation, &spec, &Image::named("i"), &[], &mount_dir).await.unwrap();
        runtime.start(incarnation).await.unwrap();
    }
}
