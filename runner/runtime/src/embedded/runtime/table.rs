//! The table of this host's sandboxes.
//!
//! A host may have thousands of stopped and paused sandboxes, so background tasks cover only the *active* ones. Every
//! operation activates its sandbox, which stays active until it has no processes and its disk is unmounted.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::watch;

use crate::embedded::sandbox::Sandbox;
use crate::runtime::Incarnation;

pub(super) type SandboxList<T = Sandbox> = Arc<[(Incarnation, Arc<T>)]>;

pub(super) struct SandboxTable<T = Sandbox> {
    entries: HashMap<Incarnation, Arc<T>>,
    /// The active sandboxes, and whether each was used in the current round.
    active: HashMap<Incarnation, bool>,
    /// Background tasks request this several times per second.
    active_list: Option<SandboxList<T>>,
    activated: watch::Sender<()>,
}

impl<T> Default for SandboxTable<T> {
    fn default() -> SandboxTable<T> {
        let (entries, active) = (HashMap::new(), HashMap::new());
        SandboxTable { entries, active, active_list: None, activated: watch::Sender::default() }
    }
}

impl<T> SandboxTable<T> {
    /// Adds the sandbox, unless the table has it already.
    pub(super) fn insert(&mut self, incarnation: Incarnation, sandbox: Arc<T>) {
        self.entries.entry(incarnation).or_insert(sandbox);
        self.activate(incarnation);
    }

    pub(super) fn remove(&mut self, incarnation: Incarnation) {
        self.entries.remove(&incarnation);
        self.active.remove(&incarnation);
        self.active_list = None;
    }

    /// Returns the sandbox for an operation.
    pub(super) fn activate(&mut self, incarnation: Incarnation) -> Option<Arc<T>> {
        let sandbox = self.entries.get(&incarnation)?.clone();
        if self.active.insert(incarnation, true).is_none() {
            self.active_list = None;
            self.activated.send_replace(());
        }
        Some(sandbox)
    }

    /// Ends a round. Deactivates the `idle` sandboxes, except those that an operation has used during the round.
    pub(super) fn end_round(&mut self, idle: &[Incarnation]) {
        for incarnation in idle {
            if self.active.get(incarnation) == Some(&false) {
                self.active.remove(incarnation);
                self.active_list = None;
            }
        }
        self.active.values_mut().for_each(|was_used| *was_used = false);
    }

    pub(super) fn all(&self) -> SandboxList<T> {
        self.entries.iter().map(|(incarnation, sandbox)| (*incarnation, sandbox.clone())).collect()
    }

    pub(super) fn active(&mut self) -> SandboxList<T> {
        let entries = self.active.keys().map(|incarnation| (*incarnation, self.entries[incarnation].clone()));
        self.active_list.get_or_insert_with(|| entries.collect()).clone()
    }

    /// Returns a receiver that is notified when a sandbox becomes active.
    pub(super) fn activations(&self) -> watch::Receiver<()> {
        self.activated.subscribe()
    }
}

impl<T> Deref for SandboxTable<T> {
    type Target = HashMap<Incarnation, Arc<T>>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};

    use super::*;

    #[test]
    fn an_idle_sandbox_is_active_until_a_whole_round_passes_without_an_operation() {
        let incarnation = Incarnation {
            sandbox_id: SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]),
            generation: Generation::FIRST,
        };
        let mut table = SandboxTable::default();
        let is_active_after = |table: &mut SandboxTable<()>, idle: &[Incarnation]| {
            table.end_round(idle);
            !table.active().is_empty()
        };
        table.insert(incarnation, Arc::new(()));
        assert!(is_active_after(&mut table, &[incarnation]));
        assert!(is_active_after(&mut table, &[]));
        assert!(!is_active_after(&mut table, &[incarnation]));
        assert_eq!(table.all().len(), 1);

        let activations = table.activations();
        assert!(table.activate(incarnation).is_some());
        assert!(activations.has_changed().unwrap());
        assert!(is_active_after(&mut table, &[incarnation]));

        table.remove(incarnation);
        assert!(table.activate(incarnation).is_none() && table.active().is_empty());
    }
}
