//! The lifecycle of regions. A region's Raft group exists only on its nodes, so it is lost with the last of them.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, RegionName, RegionOrdinal};

use super::{ApplyResult, ClusterRejection, ClusterState, RegionRecord};

impl ClusterState {
    pub fn has_nodes_in(&self, region: &RegionName) -> bool {
        self.node_ids_of_region(region).next().is_some()
    }

    /// Returns the regions that have nodes. Cluster-wide operations skip all other regions.
    pub fn active_regions(&self) -> impl Iterator<Item = &RegionName> {
        self.regions.keys().filter(|region| self.has_nodes_in(region))
    }

    /// Creates a region with an unused ordinal, replacing any region of the same name.
    pub(super) fn create_region(
        &mut self,
        name: &RegionName,
        bootstrap_node: NodeId,
        now_ms: u64,
    ) -> ApplyResult {
        let ordinal = self.unrestored_regions.remove(name).or_else(|| self.free_ordinal());
        let ordinal = ordinal.ok_or(ClusterRejection::TooManyRegions(RegionOrdinal::COUNT))?;
        let record = RegionRecord { ordinal, bootstrap_node, created_at_ms: now_ms };
        let replaced = self.regions.insert(name.clone(), record);
        self.retired_ordinals.extend(replaced.map(|region| region.ordinal));
        Ok(())
    }

    /// Recreates a region without nodes under its earlier ordinal. It keeps its warm pools, and its age, which
    /// determines the default region.
    pub(super) fn restore_region(
        &mut self,
        name: &RegionName,
        ordinal: RegionOrdinal,
        bootstrap_node: NodeId,
        now_ms: u64,
    ) -> ApplyResult {
        if self
            .regions
            .get(name)
            .is_some_and(|it| (it.ordinal, it.bootstrap_node) == (ordinal, bootstrap_node))
        {
            return Ok(());
        }
        if self.has_nodes_in(name) {
            return Err(ClusterRejection::RegionHasNodes(name.clone()));
        }
        let used = self.regions.iter().map(|(other, region)| (other, &region.ordinal));
        let conflict =
            used.chain(&self.unrestored_regions).find(|(other, taken)| *other != name && **taken == ordinal);
        if let Some((other, _)) = conflict {
            return Err(ClusterRejection::RegionOrdinalTaken(other.clone()));
        }
        let earlier = self.regions.get(name).filter(|region| region.ordinal == ordinal);
        let created_at_ms = earlier.map_or(now_ms, |region| region.created_at_ms);
        self.unrestored_regions.insert(name.clone(), ordinal);
        self.create_region(name, bootstrap_node, created_at_ms)?;
        self.retired_ordinals.remove(&ordinal);
        Ok(())
    }

    fn free_ordinal(&self) -> Option<RegionOrdinal> {
        let used = self.regions.values().map(|region| region.ordinal);
        let taken: BTreeSet<RegionOrdinal> = used.chain(self.unrestored_regions.values().copied()).collect();
        (0..RegionOrdinal::COUNT)
            .filter_map(RegionOrdinal::new)
            .filter(|ordinal| !taken.contains(ordinal))
            .min_by_key(|ordinal| self.retired_ordinals.contains(ordinal))
    }

    pub(super) fn remove_region(&mut self, name: &RegionName) -> ApplyResult {
        if self.has_nodes_in(name) {
            return Err(ClusterRejection::RegionHasNodes(name.clone()));
        }
        self.retired_ordinals.extend(self.regions.remove(name).map(|region| region.ordinal));
        self.warm_pools.retain(|_, pool| pool.region != *name);
        Ok(())
    }

    pub(super) fn reset_region(&mut self, node_id: NodeId, now_ms: u64) -> ApplyResult {
        let node = self.nodes.get(&node_id).ok_or(ClusterRejection::NodeUnknown)?;
        let name = node.region.clone();
        if self.regions.get(&name).is_some_and(|region| region.bootstrap_node == node_id) {
            return Ok(());
        }
        if !node.is_joining || self.node_ids_of_region(&name).any(|other| other != node_id) {
            return Err(ClusterRejection::RegionHasNodes(name));
        }
        self.create_region(&name, node_id, now_ms)
    }
}
