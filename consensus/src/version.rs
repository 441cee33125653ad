//! Which releases can form a cluster, and the gate for this release's commands.
//!
//! Each node announces the newest command version that it understands. Nodes work with the previous release only, so
//! there is one gate. The next release deletes its uses, and raises both constants.

use crate::group::ClusterGroup;
use crate::state::cluster::ClusterState;

/// The newest command version that this build understands.
pub const COMMAND_VERSION: u32 = 23;
/// The command version of [`PREVIOUS_RELEASE`]. Any command of this version may be proposed without a check.
pub const MIN_COMMAND_VERSION: u32 = 22;
pub const PREVIOUS_RELEASE: &str = "0.5.0";

/// Why a cluster is below [`MIN_COMMAND_VERSION`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Outdated {
    #[error(
        "these nodes last ran a release before {PREVIOUS_RELEASE}: {}. Upgrade and start them, or remove those that \
         are lost with `atoll cluster remove-node --force`",
        .0.join(", ")
    )]
    Nodes(Vec<String>),
    #[error(
        "an upgrade hold keeps the cluster at a release before {PREVIOUS_RELEASE}; run `atoll cluster upgrade-finish`"
    )]
    Hold,
}

impl ClusterState {
    /// Returns whether this release's new commands and fields may be used: every node runs it, and no hold is active.
    pub fn is_upgraded(&self) -> bool {
        self.command_version() >= COMMAND_VERSION
    }

    /// Returns why this build must not act in the cluster yet. Older replicas would misread its commands and diverge.
    pub fn outdated(&self) -> Option<Outdated> {
        let nodes = self.nodes.values().filter(|node| node.command_version < MIN_COMMAND_VERSION);
        let names: Vec<String> = nodes.map(|node| node.name.clone()).collect();
        if !names.is_empty() {
            return Some(Outdated::Nodes(names));
        }
        self.held_version.filter(|held| *held < MIN_COMMAND_VERSION).map(|_| Outdated::Hold)
    }
}

impl ClusterGroup {
    /// [`ClusterState::is_upgraded`] on the local replica.
    pub fn is_upgraded(&self) -> bool {
        self.read(ClusterState::is_upgraded)
    }

    /// Waits until the local replica has members, and has reached the command version.
    pub async fn wait_for_version(&self, version: u32) {
        let mut changes = self.changes();
        while self.read(ClusterState::command_version) < version {
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
