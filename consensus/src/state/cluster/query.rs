//! Queries and invariants of the cluster's state.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, RegionName, RegionOrdinal};
use atoll_api::tokens::TokenHash;

use super::{ApiKeyRecord, ClusterState, RegionRecord};

impl ClusterState {
    /// `None` when the key is unknown, deleted or expired.
    pub fn api_key(&self, key_hash: TokenHash, now_ms: u64) -> Option<&ApiKeyRecord> {
        let is_valid =
            |key: &&ApiKeyRecord| key.expires_at_ms.is_none_or(|expires_at_ms| now_ms < expires_at_ms);
        self.api_keys.get(&key_hash).filter(is_valid)
    }

    /// Looks up a region by the ordinal embedded in an ID or token.
    pub fn region_by_ordinal(&self, ordinal: RegionOrdinal) -> Option<(&RegionName, &RegionRecord)> {
        self.regions.iter().find(|(_, region)| region.ordinal == ordinal)
    }

    pub fn node_ids_of_region<'a>(&'a self, region: &'a RegionName) -> impl Iterator<Item = NodeId> + 'a {
        self.nodes.iter().filter(move |(_, node)| node.region == *region).map(|(node_id, _)| *node_id)
    }

    /// Returns the node's name, or its ID if it is not a member.
    pub fn node_name(&self, node_id: NodeId) -> String {
        self.nodes.get(&node_id).map_or_else(|| node_id.to_string(), |node| node.name.clone())
    }

    /// Returns the newest command version that may be proposed: the lowest version of any node, capped by the
    /// upgrade hold.
    pub fn command_version(&self) -> u32 {
        let lowest = self.nodes.values().map(|node| node.command_version).min().unwrap_or(0);
        self.held_version.map_or(lowest, |held| held.min(lowest))
    }

    /// Panics if an invariant is violated. Used in tests and to check imported snapshots.
    pub fn check_invariants(&self) {
        let mut names = BTreeSet::new();
        for (node_id, node) in &self.nodes {
            assert!(self.regions.contains_key(&node.region), "{node_id} is in an unknown region");
            assert!(!self.removed_nodes.contains_key(node_id), "{node_id} is both a member and removed");
            assert!(names.insert(&node.name), "{node_id} has the duplicate name {:?}", node.name);
        }
        let mut ordinals = BTreeSet::new();
        for (name, region) in &self.regions {
            assert!(ordinals.insert(region.ordinal), "{name} has the duplicate ordinal {:?}", region.ordinal);
            let bootstrap_node = region.bootstrap_node;
            let is_known =
                self.nodes.contains_key(&bootstrap_node) || self.removed_nodes.contains_key(&bootstrap_node);
            assert!(is_known, "{name} was bootstrapped by unknown node {bootstrap_node}");
        }
        self.check_warm_pools();
        for (key_hash, key) in &self.api_keys {
            let organization_id = key.organization_id;
            assert!(self.organizations.contains_key(&organization_id), "{key_hash:?} has no organization");
        }
        for (organization_id, own) in &self.own_snapshots {
            assert!(
                self.organizations.contains_key(organization_id),
                "unknown organization {organization_id} has snapshots"
            );
            assert!(!own.is_empty(), "{organization_id} has an empty snapshot list");
            assert_eq!(
                *own,
                super::OwnSnapshots::from((**own).clone()),
                "{organization_id} has stale indexes"
            );
            for (name, snapshot) in own.iter() {
                assert_eq!(
                    snapshot.organization_id,
                    Some(*organization_id),
                    "{name} is stored under the wrong organization"
                );
            }
        }
        for (name, snapshot) in self.all_snapshots() {
            assert!(
                !snapshot.state.is_in_progress() || snapshot.worker.is_some(),
                "{name} is in progress but has no worker"
            );
        }
        for (registry_id, registry) in &self.registries {
            let organization_id = registry.organization_id;
            assert!(self.organizations.contains_key(&organization_id), "{registry_id} has no organization");
        }
        for organization_id in self.deleted_organizations.keys() {
            assert!(!self.organizations.contains_key(organization_id), "{organization_id} was deleted");
        }
        self.check_members();
        self.check_webhooks();
        let mut names = BTreeSet::new();
        for (secret_id, secret) in &self.secrets {
            let organization_id = secret.organization_id;
            assert!(self.organizations.contains_key(&organization_id), "{secret_id} has no organization");
            assert!(names.insert((organization_id, &secret.name)), "{secret_id} has a duplicate name");
        }
        let mut names = BTreeSet::new();
        for (bucket_id, bucket) in &self.buckets {
            let organization_id = bucket.organization_id;
            assert!(self.organizations.contains_key(&organization_id), "{bucket_id} has no organization");
            assert!(names.insert((organization_id, &bucket.name)), "{bucket_id} has a duplicate name");
        }
    }
}
