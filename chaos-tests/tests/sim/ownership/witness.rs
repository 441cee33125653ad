//! A global observer of all sandbox instances, which records invariant violations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_api::ids::{Generation, NodeId, SandboxId};
use tokio::time::Instant;

/// Identifies one instance of a sandbox.
pub type Life = (Generation, NodeId);

#[derive(Clone)]
pub struct Witness {
    began: Instant,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    live: BTreeMap<SandboxId, BTreeSet<Life>>,
    /// The highest work counter in an acknowledged checkpoint of each sandbox.
    saved: BTreeMap<SandboxId, u64>,
    violations: Vec<String>,
}

impl Witness {
    pub fn new() -> Witness {
        Witness { began: Instant::now(), seen: Arc::default() }
    }

    pub fn runs(&self, sandbox_id: SandboxId, life: Life) {
        let mut seen = self.seen();
        let live = seen.live.entry(sandbox_id).or_default();
        live.insert(life);
        if live.len() > 1 {
            let what = format!("two live instances of {sandbox_id}: {live:?}");
            seen.violations.push(self.at(&what));
        }
    }

    pub fn stands_still(&self, sandbox_id: SandboxId, life: Life) {
        if let Some(live) = self.seen().live.get_mut(&sandbox_id) {
            live.remove(&life);
        }
    }

    pub fn saved(&self, sandbox_id: SandboxId, work: u64) {
        let mut seen = self.seen();
        let newest = seen.saved.entry(sandbox_id).or_default();
        *newest = work.max(*newest);
    }

    /// Checks that a new instance starts with all checkpointed work.
    pub fn made_with(&self, sandbox_id: SandboxId, life: Life, work: u64) {
        let mut seen = self.seen();
        let saved = seen.saved.get(&sandbox_id).copied().unwrap_or_default();
        if work < saved {
            let what = format!("{sandbox_id} started {life:?} at work counter {work}, but {saved} was checkpointed");
            seen.violations.push(self.at(&what));
        }
    }

    pub fn complain(&self, what: &str) {
        let what = self.at(what);
        self.seen().violations.push(what);
    }

    pub fn live(&self, sandbox_id: SandboxId) -> Vec<Life> {
        self.seen().live.get(&sandbox_id).into_iter().flatten().copied().collect()
    }

    pub fn violations(&self) -> Vec<String> {
        self.seen().violations.clone()
    }

    fn at(&self, what: &str) -> String {
        format!("at {:.2} s: {what}", self.began.elapsed().as_secs_f64())
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
