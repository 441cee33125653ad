//! Converts the cluster state of a backup into that of a new single-node cluster.

use atoll_api::ids::NodeId;

use super::{ClusterRejection, ClusterState, NodeRecord};

impl ClusterState {
    /// Makes this node the only member and removes all other regions, whose IDs would otherwise resolve to
    /// regions without nodes.
    pub fn restored_on(
        mut self,
        node_id: NodeId,
        node: NodeRecord,
        now_ms: u64,
    ) -> Result<ClusterState, ClusterRejection> {
        let home = node.region.clone();
        let region = self.regions.get_mut(&home).ok_or(ClusterRejection::RegionUnknown(home.clone()))?;
        region.bootstrap_node = node_id;
        // No node remains that could be rolled back.
        self.held_version = None;
        let others = self.regions.iter().filter(|(name, _)| **name != home);
        self.unrestored_regions.extend(others.map(|(name, region)| (name.clone(), region.ordinal)));
        self.regions.retain(|name, _| *name == home);
        self.warm_pools.retain(|_, pool| pool.region == home);
        // These may have been used or revoked since the backup.
        self.join_tokens.clear();
        self.invitations.clear();
        self.api_keys.retain(|_, key| key.issuer_key.is_none());
        self.node_settings.clear();
        if let Some(record) = &mut self.backups {
            record.schedule.is_paused = true;
        }
        self.removed_nodes.extend(self.nodes.keys().map(|removed| (*removed, now_ms)));
        self.nodes = [(node_id, node)].into();
        Ok(self)
    }
}
