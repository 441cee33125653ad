//! Remembers the newest image of each sandbox's disk, which may be newer than its recorded checkpoint.
//!
//! This state is only a cache. After a restart, the next image builds on the recorded checkpoint, or contains
//! the whole disk.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_images::store::InUseGuard;
use atoll_runtime::{Incarnation, Layer};

use crate::assignment::CheckpointTaken;

#[derive(Clone, Default)]
pub(super) struct Chains(Arc<Mutex<HashMap<Incarnation, Chain>>>);

#[derive(Default)]
struct Chain {
    /// The layers of the sandbox's image.
    base: Vec<Layer>,
    /// The layers that replace `base` in images of the disk.
    compacted: Vec<Layer>,
    /// The guard keeps the image in the store even if no record references it.
    head: Option<(CheckpointTaken, Option<InUseGuard>)>,
}

impl Chains {
    pub(super) fn head(&self, incarnation: Incarnation) -> Option<CheckpointTaken> {
        self.lock().get(&incarnation)?.head.as_ref().map(|(head, _)| head.clone())
    }

    /// Does nothing if the sandbox was removed since [`Chains::set_compacted`].
    pub(super) fn set_head(
        &self,
        incarnation: Incarnation,
        head: CheckpointTaken,
        guard: Option<InUseGuard>,
    ) {
        if let Some(chain) = self.lock().get_mut(&incarnation) {
            chain.head = Some((head, guard));
        }
    }

    /// Returns the compacted form of `base` that this sandbox uses, or else one that another sandbox uses.
    pub(super) fn compacted(&self, incarnation: Incarnation, base: &[Layer]) -> Option<Vec<Layer>> {
        let chains = self.lock();
        let mut candidates = chains.get(&incarnation).into_iter().chain(chains.values());
        candidates.find(|chain| chain.base == base).map(|chain| chain.compacted.clone())
    }

    pub(super) fn set_compacted(&self, incarnation: Incarnation, base: Vec<Layer>, compacted: Vec<Layer>) {
        let mut chains = self.lock();
        let chain = chains.entry(incarnation).or_default();
        (chain.base, chain.compacted) = (base, compacted);
    }

    pub(super) fn remove(&self, incarnation: Incarnation) {
        self.lock().remove(&incarnation);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Incarnation, Chain>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
