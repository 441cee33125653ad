//! How long the node's sandboxes may run. The region may give them to other nodes when it has not heard from this one for a while, so the
//! node must have stopped them before; and as its process may be dead or held up by then, the runner keeps the time.
//!
//! ```text
//!  leased ──over──▶ frozen, and nothing starts ──next lease──▶ the node resumes what is still its own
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
/// One that is just waking may take minutes, and the next lease must not wait for that. It is frozen when it is awake.
const FROZEN_WITHIN: Duration = Duration::from_millis(500);
/// For the node to call a runner that has just started.
const FIRST_CALL_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Lease {
    runtime: Arc<dyn Runtime>,
    /// Exists while there are leases, so that a runner that starts anew knows that its node may have lost its own.
    note: Option<PathBuf>,
    /// Held while sandboxes are being frozen, so that none is after the next lease.
    freezing: tokio::sync::Mutex<()>,
    /// Whether any sandbox may have been frozen since the last lease.
    has_frozen: AtomicBool,
    term: Mutex<Term>,
    /// They run on without a lease.
    spared: Mutex<BTreeSet<Incarnation>>,
}

#[derive(Clone, Copy)]
enum Term {
    Endless,
    /// On the clock of [`uptime`].
    Until(Duration),
    /// And everything is frozen.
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

    /// Returns whether sandboxes have been frozen since the last lease.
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

    /// Whether the sandbox may run now.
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
        // Those that have ended meanwhile do not run either.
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
        assert!(lease.is_over() && matches!(lease.term(), Term::Until(_)), "the watch looks again");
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
