//! Fences the node's sandboxes when its lease expires. The region fails sandboxes over after missed
//! heartbeats, so they must be frozen before then. The runner enforces this, because the node process may be
//! dead or stalled.
//!
//! ```text
//!  leased ──expiry──▶ frozen, starts rejected ──renewal──▶ the node resumes the sandboxes it still owns
//! ```

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt, stream};

use crate::runtime::{Found, FoundState, Incarnation, Runtime, RuntimeError};
use crate::uptime::uptime;

const LOOK_EVERY: Duration = Duration::from_millis(250);
const FROZEN_AT_ONCE: usize = 16;
/// A restore can take minutes, which must not block a lease renewal. Such a sandbox is frozen when its
/// restore finishes.
const FROZEN_WITHIN: Duration = Duration::from_millis(500);
/// Time for the node to renew its lease after a runner restart.
const FIRST_CALL_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Lease {
    runtime: Arc<dyn Runtime>,
    /// A file that exists while leases are in use, so that a restarted runner knows that the lease may have
    /// expired.
    note: Option<PathBuf>,
    /// Held while freezing, so that no sandbox is frozen after a renewal.
    freezing: tokio::sync::Mutex<()>,
    /// Whether any sandbox may have been frozen since the last lease.
    has_frozen: AtomicBool,
    term: Mutex<Term>,
    /// Sandboxes that keep running without a lease.
    spared: Mutex<BTreeSet<Incarnation>>,
}

#[derive(Clone, Copy)]
enum Term {
    Endless,
    /// Expires at this [`uptime`].
    Until(Duration),
    /// The lease has expired and fencing is complete.
    Over,
}

impl Lease {
    pub(super) fn new(runtime: Arc<dyn Runtime>, note: Option<PathBuf>) -> Lease {
        let term = match &note {
            Some(note) if note.exists() => Term::Until(uptime() + FIRST_CALL_WITHIN),
            _ => Term::Endless,
        };
        Lease {
            runtime,
            note,
            freezing: tokio::sync::Mutex::default(),
            has_frozen: AtomicBool::new(false),
            term: Mutex::new(term),
            spared: Mutex::default(),
        }
    }

    /// Replaces the lease. Returns whether any sandboxes were frozen since the previous one.
    pub(super) async fn set(
        &self,
        until_over: Option<Duration>,
        spared: BTreeSet<Incarnation>,
    ) -> Result<bool, RuntimeError> {
        let _alone = self.freezing.lock().await;
        *self.spared() = spared;
        let (before, next) =
            (self.term(), until_over.map_or(Term::Endless, |left| Term::Until(uptime() + left)));
        if matches!(before, Term::Endless) != matches!(next, Term::Endless) {
            self.write_note(until_over.is_some())?;
        }
        self.set_term(next);
        let has_frozen = self.has_frozen.swap(false, Ordering::AcqRel);
        if self.is_over() {
            self.freeze().await?;
        }
        Ok(has_frozen)
    }

    /// Fails with [`RuntimeError::Unleased`] unless the sandbox may run.
    pub(super) fn ensure(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        if !self.is_over() || incarnation.is_of_build() || self.spared().contains(&incarnation) {
            return Ok(());
        }
        Err(RuntimeError::Unleased)
    }

    fn is_over(&self) -> bool {
        match self.term() {
            Term::Endless => false,
            Term::Until(end) => uptime() >= end,
            Term::Over => true,
        }
    }

    pub(super) async fn watch(&self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if !matches!(self.term(), Term::Until(_)) || !self.is_over() {
                continue;
            }
            let _alone = self.freezing.lock().await;
            if !self.is_over() {
                continue;
            }
            tracing::warn!("the node has no lease: its sandboxes are frozen until it has one again");
            if let Err(error) = self.freeze().await {
                tracing::error!(%error, "cannot freeze every sandbox yet");
            }
        }
    }

    async fn freeze(&self) -> Result<(), RuntimeError> {
        self.has_frozen.store(true, Ordering::Release);
        let found = self.runtime.list().await?;
        let is_to_freeze =
            |found: &Found| found.state == FoundState::Running && self.ensure(found.incarnation).is_err();
        let freezes = found.into_iter().filter(is_to_freeze).map(async |found| {
            let frozen = tokio::time::timeout(FROZEN_WITHIN, self.runtime.pause(found.incarnation)).await;
            frozen.unwrap_or_else(|_| Err(RuntimeError::TimedOut("a sandbox is busy".into())))
        });
        let frozen: Vec<_> = stream::iter(freezes).buffer_unordered(FROZEN_AT_ONCE).collect().await;
        let failed = frozen.into_iter().filter_map(Result::err);
        // A sandbox that has already exited needs no freezing.
        let mut failed =
            failed.filter(|error| !matches!(error, RuntimeError::NotFound | RuntimeError::NotRunning));
        match failed.next() {
            Some(error) => Err(error),
            None => {
                self.set_term(Term::Over);
                Ok(())
            }
        }
    }

    fn write_note(&self, is_leased: bool) -> Result<(), RuntimeError> {
        let Some(note) = &self.note else { return Ok(()) };
        let written = match is_leased {
            true => std::fs::write(note, ""),
            false => std::fs::remove_file(note),
        };
        written.map_err(|error| RuntimeError::Host(format!("cannot record the lease: {error}")))
    }

    fn spared(&self) -> MutexGuard<'_, BTreeSet<Incarnation>> {
        self.spared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn term(&self) -> Term {
        *self.term.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_term(&self, term: Term) {
        *self.term.lock().unwrap_or_else(PoisonError::into_inner) = term;
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
    use atoll_api::sandbox::{Resources, SandboxSpec};

    use super::*;
    use crate::fake::{FakeCall, FakeDaemon, FakeRuntime, Fault};
    use crate::image::Image;
    use crate::mount_dir::MountDir;

    #[tokio::test]
    async fn a_runner_that_starts_anew_waits_for_its_node_only_if_there_were_leases() {
        let dir = tempfile::tempdir().unwrap();
        let (runtime, note) = (Arc::new(FakeRuntime::new()), Some(dir.path().join("leased")));
        let lease = Lease::new(runtime.clone(), note.clone());
        assert!(matches!(lease.term(), Term::Endless));

        lease.set(Some(Duration::from_secs(60)), BTreeSet::new()).await.unwrap();
        assert!(matches!(Lease::new(runtime.clone(), note.clone()).term(), Term::Until(_)));

        lease.set(None, BTreeSet::new()).await.unwrap();
        assert!(matches!(Lease::new(runtime, note).term(), Term::Endless));
    }

    #[tokio::test]
    async fn what_could_not_be_frozen_is_tried_again() {
        let runtime = Arc::new(FakeRuntime::new());
        let lease = Lease::new(runtime.clone(), None);
        runtime.set_fault(FakeCall::List, Some(Fault::Error(RuntimeError::Host("busy".into()))));

        assert!(lease.set(Some(Duration::ZERO), BTreeSet::new()).await.is_err());
        assert!(lease.is_over() && matches!(lease.term(), Term::Until(_)), "the watcher must retry");
        runtime.set_fault(FakeCall::List, None);
        lease.set(Some(Duration::ZERO), BTreeSet::new()).await.unwrap();

        assert!(matches!(lease.term(), Term::Over));
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
        assert!(!runtime.is_paused(Incarnation { sandbox_id, generation: Generation(1) }));
    }

    #[tokio::test]
    async fn the_next_lease_does_not_wait_for_a_sandbox_that_cannot_be_frozen_now() {
        let runtime = Arc::new(FakeRuntime::new());
        run(&runtime).await;
        let (lease, minute) = (Lease::new(runtime.clone(), None), Some(Duration::from_secs(60)));
        runtime.set_fault(FakeCall::Pause, Some(Fault::Hang));

        assert!(lease.set(Some(Duration::ZERO), BTreeSet::new()).await.is_err());

        assert!(lease.set(minute, BTreeSet::new()).await.unwrap(), "others may have been frozen");
        assert!(!lease.set(minute, BTreeSet::new()).await.unwrap());
    }

    async fn run(runtime: &FakeRuntime) {
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
        let incarnation = Incarnation { sandbox_id, generation: Generation(1) };
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("run")).unwrap();
        let config = r#"{"sandboxId": "s", "secret": "s", "user": "u", "env": {}}"#;
        std::fs::write(dir.path().join("run/config.json"), config).unwrap();
        let spec = SandboxSpec {
            snapshot: "s".into(),
            image: "i".into(),
            user: "u".into(),
            env: Default::default(),
            entrypoint: Vec::new(),
            resources: Resources { cpu: 1, memory_gib: 1, disk_gib: 1 },
            egress: Default::default(),
            allow_sudo: true,
            link: None,
            volumes: Default::default(),
            secrets: Default::default(),
            buckets: Default::default(),
            isolation: Default::default(),
            docker: false,
        };
        let mount_dir = MountDir::open(dir.path()).unwrap();
        runtime.set_daemon(FakeDaemon::Silent);
        runtime.create(incarnation, &spec, &Image::named("i"), &mount_dir).await.unwrap();
        runtime.start(incarnation).await.unwrap();
    }
}
