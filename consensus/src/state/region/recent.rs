//! Which sandboxes have changed last, so that whoever follows a region need not look at all of them after each command. Every replica has its own
//! memory of that; it is never stored, and not part of what replicas agree on.

use std::collections::VecDeque;
use std::sync::Arc;

use atoll_api::ids::SandboxId;

use super::RegionState;

/// Whoever is further behind looks at all sandboxes.
const REMEMBERED_MAX: usize = 4_096;

#[derive(Debug, Clone, Default)]
pub(super) struct Recent {
    seen: Seen,
    last: VecDeque<SandboxId>,
}

/// How far somebody has followed the changes.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// Another one when the replica has got its state as a whole, with changes that nobody has counted.
    life: Arc<()>,
    count: u64,
}

impl PartialEq for Recent {
    fn eq(&self, _: &Recent) -> bool {
        true
    }
}

impl Eq for Recent {}

impl Recent {
    pub(super) fn note(&mut self, sandbox_id: SandboxId) {
        self.seen.count += 1;
        self.last.push_back(sandbox_id);
        if self.last.len() > REMEMBERED_MAX {
            self.last.pop_front();
        }
    }
}

impl RegionState {
    pub fn seen(&self) -> Seen {
        self.index.recent.seen.clone()
    }

    /// The sandboxes whose records are new, changed or gone, some of them more than once. `None`: it may be any.
    pub fn changed_since(&self, seen: &Seen) -> Option<impl Iterator<Item = SandboxId>> {
        let Recent { seen: now, last } = &self.index.recent;
        let missed = usize::try_from(now.count.checked_sub(seen.count)?).ok()?;
        let skipped = last.len().checked_sub(missed).filter(|_| Arc::ptr_eq(&now.life, &seen.life))?;
        Some(last.iter().skip(skipped).copied())
    }
}
