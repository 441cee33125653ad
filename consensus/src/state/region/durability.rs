//! The durability rule: when an operation reports that it has saved data, that data survives the loss of any one
//! node, and every later operation can find it.
//!
//! Every decision that the rule depends on is here, as a pure function of the region's state:
//!
//! | Question | Module | Asked by |
//! |---|---|---|
//! | What must be replicated before an operation succeeds? | `saving` | Stop, pause, checkpoint, snapshot and archive |
//! | Which state is a disk restored from? | `restoring` | Failover, rollback, backups and replica repair |
//! | What would the loss of a node lose? | `loss` | `leave`, `remove-node`, `recover`, backups and `cluster status` |
//! | Do a sandbox's processes continue? | `processes` | Moves, starts, forks and rollbacks |
//! | Can a node be removed without loss? | `removal` | Every removal that is not forced |

mod loss;
mod processes;
mod removal;
mod restoring;
mod saving;

use atoll_api::durability::Durability;
use atoll_api::ids::NodeId;

pub use loss::{BackupGap, Loss};
pub use removal::{RemovalLock, RemovalRisk};
pub use saving::{LiveNodes, PendingSave, Protection, RestorePointState, SaveNeed, SaveProgress};

use super::{NodeHealth, RegionState, SandboxRecord, SavedDisk};

impl SandboxRecord {
    /// Returns the durability settings from the labels. New labels are validated before they are proposed;
    /// invalid ones from an earlier release yield the defaults.
    pub fn durability(&self) -> Durability {
        Durability::from_labels(&self.labels).unwrap_or_default()
    }
}

impl RegionState {
    /// Returns whether a live node other than the owner has the restore point. The bucket does not count.
    pub fn has_other_replica(&self, owner: NodeId, saved: &SavedDisk) -> bool {
        saved.holders.iter().any(|node_id| *node_id != owner && self.is_up(node_id))
    }

    pub(super) fn is_up(&self, node_id: &NodeId) -> bool {
        self.nodes.get(node_id).is_some_and(|node| node.health != NodeHealth::Down)
    }

    /// Returns whether an operator has removed the node, so that it can never return.
    pub(super) fn is_given_up(&self, node_id: &NodeId) -> bool {
        self.nodes.get(node_id).is_some_and(|node| node.is_given_up)
    }
}
