//! The steps of operations that involve several regions. Only nodes send these, about the receiver's region.

use atoll_consensus::state::region::IdempotencyKey;

use crate::{SandboxReference, SandboxView};

regional_operations! {
    PeerOp in Peer {
        /// Saves a sandbox's disk, and returns the sandbox with that disk as the image in its spec.
        ExportFork { sandbox: SandboxReference } -> SandboxView,
        /// Fetches the image of an exported sandbox, and creates a fork from it.
        ImportFork { parent: Box<SandboxView>, name: Option<String>, request: Option<IdempotencyKey> } -> SandboxView,
    }
}
