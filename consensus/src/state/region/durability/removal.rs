//! Whether a node can be removed without loss, and the lock that keeps that true until it is removed.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::FailureCause;
use serde::{Deserialize, Serialize};

use super::Loss;
use crate::state::region::{RegionCommand, RegionState, SandboxRecord};

/// One attempt to remove a node. While the node has a lock, no sandbox is placed or started on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalLock {
    pub id: u64,
    /// When the leader releases the lock of an attempt that was interrupted.
    pub expires_at_ms: u64,
}

/// What a sandbox or volume would lose if its node were removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RemovalRisk {
    #[error("its files have no other replica")]
    Files,
    #[error("its latest changes have no other replica")]
    Changes,
    #[error("it is running or paused, and would lose its processes")]
    Processes,
    /// Nothing is lost if the owner confirms that the disk has not changed since its restore point.
    #[error("its latest changes may have no other replica")]
    Unconfirmed,
}

impl RegionState {
    pub fn removal_risks(&self, node_id: NodeId) -> Vec<(SandboxId, RemovalRisk)> {
        let (nodes, is_up) = (BTreeSet::from([node_id]), self.is_up(&node_id));
        let mut risks = Vec::new();
        for (sandbox_id, record, loss) in self.losses(&nodes) {
            let risk = match loss {
                Loss::Nothing => continue,
                Loss::Everything => RemovalRisk::Files,
                // The changes have already disappeared with the disk.
                Loss::RecentChanges { .. } if record.failure_cause() == Some(FailureCause::DiskGone) => {
                    continue;
                }
                Loss::RecentChanges { .. } if is_up && may_have_processes(record) => RemovalRisk::Processes,
                Loss::RecentChanges { .. } if is_up => RemovalRisk::Unconfirmed,
                Loss::RecentChanges { .. } | Loss::RestorePoint { .. } => RemovalRisk::Changes,
            };
            risks.push((sandbox_id, risk));
        }
        risks
    }

    /// Returns commands that release the locks that have expired, and those of nodes that have been removed.
    pub fn obsolete_removal_locks(&self, removed: &BTreeSet<NodeId>, now_ms: u64) -> Vec<RegionCommand> {
        let mut commands = Vec::new();
        for (&node_id, node) in &self.nodes {
            for &lock in &node.removal_locks {
                if removed.contains(&node_id) || lock.expires_at_ms <= now_ms {
                    commands.push(RegionCommand::SetRemovalLock { node_id, lock, is_held: false });
                }
            }
        }
        commands
    }
}

fn may_have_processes(record: &SandboxRecord) -> bool {
    let has_exited = match record.phase {
        Phase::Failed { .. } => true,
        Phase::Stopped | Phase::Archiving => !matches!(record.desired, Desired::Running | Desired::Paused),
        _ => false,
    };
    !record.is_volume() && !has_exited
}
