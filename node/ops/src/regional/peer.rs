//! The steps of operations that involve several regions. Only nodes send these, about the receiver's region.

use atoll_consensus::state::region::IdempotencyKey;

use crate::{SandboxReference, SandboxView};

regional_operations! {
    PeerOp in Peer {
        /// Replaces the reservation `id`, or releases it if `names` is empty.
        ReserveNames { id: uuid::Uuid, names: Vec<String> } -> (),
        /// Returns one sandbox that has any of the names, or none. Fails with a conflict if a name is only reserved.
        FindNames { names: Vec<String> } -> Vec<SandboxView>,
        /// Saves a sandbox's disk, and returns the sandbox with that disk as the image in its spec.
        ExportFork { sandbox: SandboxReference } -> SandboxView,
        /// Fetches the image of an exported sandbox, and creates a fork from it.
        ImportFork { parent: Box<SandboxView>, name: Option<String>, request: Option<IdempotencyKey> } -> SandboxView,
    }
}
