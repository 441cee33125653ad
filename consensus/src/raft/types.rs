//! The types that openraft replicates. All groups use the same batches of encoded commands.

use serde::{Deserialize, Serialize};

use super::runtime::ConsensusRuntime;
use crate::disk::SnapshotFile;
use crate::sessions::{Bytes, ProposalId};

openraft::declare_raft_types!(
    /// One configuration for all groups: only the state machine differs.
    pub TypeConfig:
        D = Batch,
        R = Outcomes,
        NodeId = u64,
        Node = openraft::EmptyNode,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = SnapshotFile,
        AsyncRuntime = ConsensusRuntime,
);

pub type LogId = openraft::LogId<u64>;
pub type Vote = openraft::Vote<u64>;
pub type LeaderId = openraft::LeaderId<u64>;
pub type Entry = openraft::Entry<TypeConfig>;
pub type StorageError = openraft::StorageError<u64>;
pub type StoredMembership = openraft::StoredMembership<u64, openraft::EmptyNode>;
pub type SnapshotMeta = openraft::SnapshotMeta<u64, openraft::EmptyNode>;
pub type Snapshot = openraft::Snapshot<TypeConfig>;

/// A log entry. Batching lets many commands share one fsync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    pub proposals: Vec<Proposal>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// Version of the envelope, not of the command. A replica stops if it sees an unknown version.
    pub version: u32,
    pub id: ProposalId,
    /// The command, encoded with [`atoll_api::wire`].
    pub command: Bytes,
}

impl Proposal {
    pub const VERSION: u32 = 1;
}

/// The outcome of each proposal in a batch, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes(pub Vec<Bytes>);
