//! The cluster-wide settings, and the settings that each node reports. The state machine does not interpret them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterRejection, ClusterState};

/// The settings that override the configuration files of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsRecord {
    /// The number of changes so far.
    pub revision: u64,
    /// The values by dotted key, such as `login.issuer`.
    pub values: BTreeMap<String, String>,
    /// The secret values, sealed with the cluster secret.
    pub sealed_secrets: Option<Vec<u8>>,
}

impl SettingsRecord {
    /// Returns whether no setting has ever been stored.
    pub fn is_unused(&self) -> bool {
        self.revision == 0
    }
}

/// A node's values of the settings that should match between nodes. It contains no secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsReport {
    pub values: BTreeMap<String, String>,
    /// The keys whose values take effect at the node's next start.
    pub awaiting_restart: BTreeSet<String>,
}

impl ClusterState {
    pub(super) fn put_settings(&mut self, settings: SettingsRecord, secret_rotations: usize) -> ApplyResult {
        if self.settings == settings {
            return Ok(());
        }
        let is_next = self.settings.revision.checked_add(1) == Some(settings.revision);
        if !is_next || secret_rotations != self.new_secrets.len() {
            return Err(ClusterRejection::StaleSetting);
        }
        self.settings = settings;
        Ok(())
    }
}
