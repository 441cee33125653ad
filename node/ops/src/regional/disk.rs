//! Operations on a sandbox's disk: snapshots, forks, checkpoints and archives.

use atoll_consensus::state::region::CreateRequest;

use crate::{SandboxReference, SandboxView};

regional_operations! {
    DiskOp in Disk {
        /// Adds the sandbox's disk to the catalogue as a snapshot. Includes its memory if requested and
        /// available.
        Snapshot { sandbox: SandboxReference, name: String, memory: Option<bool> } -> SandboxView,
        /// Creates a sandbox with a copy of this one's disk. Copying memory is required (`Some(true)`),
        /// disabled (`Some(false)`) or best effort (`None`). Returns when the fork is running or has failed,
        /// or after 30 s.
        Fork {
            sandbox: SandboxReference,
            name: Option<String>,
            request: Option<CreateRequest>,
            memory: Option<bool>,
        } -> SandboxView,
        /// The sandboxes that were forked from this one.
        Forks { sandbox: SandboxReference } -> Vec<SandboxView>,
        /// The sandbox that this one was forked from, that one's parent, and so on.
        Ancestors { sandbox: SandboxReference } -> Vec<SandboxView>,
        /// Takes a checkpoint unless the last one is current. Returns once it is replicated, or after a
        /// timeout.
        Save { sandbox: SandboxReference } -> SandboxView,
        /// The sandbox must be stopped. `Start` restores it.
        Archive { sandbox: SandboxReference } -> SandboxView,
    }
}

impl DiskOp {
    /// The sandbox that the operation applies to.
    pub fn sandbox(&self) -> &SandboxReference {
        match self {
            DiskOp::Snapshot(Snapshot { sandbox, .. })
            | DiskOp::Fork(Fork { sandbox, .. })
            | DiskOp::Forks(Forks { sandbox })
            | DiskOp::Ancestors(Ancestors { sandbox })
            | DiskOp::Save(Save { sandbox })
            | DiskOp::Archive(Archive { sandbox }) => sandbox,
        }
    }
}
