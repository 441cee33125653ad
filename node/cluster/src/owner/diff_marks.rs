//! Tracks the restore points that were taken only for a diff or a reply, so that they do not evict a sandbox's automatic
//! checkpoints. The marks are in memory: after a restart, one such restore point may enter the history or miss it.

use std::collections::BTreeSet;

use atoll_api::ids::SandboxId;
use parking_lot::Mutex;

#[derive(Default)]
pub struct DiffMarks {
    /// The sandboxes whose next restore point is for a diff.
    requested: Mutex<BTreeSet<SandboxId>>,
    /// The sandboxes whose restore point was left out of the history.
    withheld: Mutex<BTreeSet<SandboxId>>,
    /// The sandboxes whose next restore point is for a reply.
    pub(super) for_reply: Mutex<BTreeSet<SandboxId>>,
    /// The sandboxes whose withheld restore point enters the history when that is due.
    pub(super) deferred: Mutex<BTreeSet<SandboxId>>,
}

impl DiffMarks {
    pub(super) fn request(&self, sandbox_id: SandboxId) {
        self.requested.lock().insert(sandbox_id);
    }

    pub(super) fn take_request(&self, sandbox_id: SandboxId) -> bool {
        self.requested.lock().remove(&sandbox_id)
    }

    pub(super) fn withhold(&self, sandbox_id: SandboxId) {
        self.withheld.lock().insert(sandbox_id);
    }

    pub(super) fn take_withheld(&self, sandbox_id: SandboxId) -> bool {
        self.withheld.lock().remove(&sandbox_id)
    }

    /// Forgets the sandboxes that are gone.
    pub(super) fn prune(&self, is_gone: impl Fn(SandboxId) -> bool) {
        for marks in [&self.requested, &self.withheld, &self.for_reply, &self.deferred] {
            marks.lock().retain(|sandbox_id| !is_gone(*sandbox_id));
        }
    }
}
