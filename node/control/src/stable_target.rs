//! Chooses the region for requests to the cluster-wide name, which DNS sends to any node. All nodes choose the same
//! region, so an organization's volumes stay together and a retry finds its idempotency key.

use atoll_api::access::Caller;
use atoll_api::ids::RegionName;
use atoll_consensus::state::cluster::ClusterState;
use atoll_ops::Op;
use atoll_ops::catalogue::CatalogueOp;
use atoll_ops::cluster::ClusterOp;
use atoll_ops::regional::{Create, RegionOp, SandboxOp, VolumeOp};

use crate::plane::ControlPlane;

impl ControlPlane {
    /// Returns the operation's target if nothing in the request determines it.
    pub(crate) fn open_target<'a>(
        &self,
        caller: &Caller,
        op: &'a mut Op,
    ) -> Option<&'a mut Option<RegionName>> {
        let target = match op {
            Op::Region(RegionOp::Sandbox(SandboxOp::Create(Create(create)))) => {
                // Buckets belong to no region.
                let has_volume = create
                    .volumes
                    .iter()
                    .any(|mount| self.bucket_handler.find(caller, &mount.volume).is_none());
                if has_volume || create.linked_to.is_some() || create.node_id.is_some() {
                    return None;
                }
                &mut create.target
            }
            Op::Region(RegionOp::Volume(VolumeOp::CreateVolume(create))) => &mut create.target,
            Op::Cluster(ClusterOp::CreateWarmPool(create)) => &mut create.target,
            Op::Catalogue(CatalogueOp::WarmSnapshot(warm)) => &mut warm.region,
            _ => return None,
        };
        target.is_none().then_some(target)
    }

    /// Returns the oldest region, unless it is unavailable or the organization has a default region.
    pub(crate) fn stable_region(&self, caller: &Caller) -> Option<RegionName> {
        let region = self.cluster.read(|state| match has_default_region(state, caller) {
            true => None,
            false => oldest_open_region(state),
        })?;
        (!self.forwarder.region_links.is_unavailable(&region)).then_some(region)
    }
}

fn has_default_region(state: &ClusterState, caller: &Caller) -> bool {
    let organization = state.organizations.get(&caller.organization_id);
    organization.and_then(|own| own.default_region.as_ref()).is_some_and(|region| state.has_nodes_in(region))
}

/// Returns the oldest region that is not cordoned.
fn oldest_open_region(state: &ClusterState) -> Option<RegionName> {
    let is_open = |name: &RegionName| state.nodes.values().any(|node| node.region == *name && !node.cordoned);
    let open = state.regions.iter().filter(|(name, _)| is_open(name));
    open.min_by_key(|(_, region)| (region.created_at_ms, region.ordinal)).map(|(name, _)| name.clone())
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{NodeId, RegionOrdinal};
    use atoll_api::sandbox::Resources;
    use atoll_consensus::state::cluster::{NodeAddresses, NodeCapacity, NodeCas, NodeRecord, RegionRecord};

    use super::*;

    /// Each region has one node, whose ID is the region's ordinal.
    fn cluster() -> ClusterState {
        let mut state = ClusterState::default();
        for (name, ordinal, created_at_ms) in [("us", 1_u16, 10), ("eu", 2, 10), ("ap", 0, 20)] {
            let (region, node_id) = (name.parse::<RegionName>().unwrap(), NodeId(ordinal.into()));
            let ordinal = RegionOrdinal::new(ordinal).unwrap();
            let record = RegionRecord { ordinal, bootstrap_node: node_id, created_at_ms };
            state.regions.insert(region.clone(), record);
            let node = NodeRecord {
                name: name.into(),
                region,
                zone: None,
                addresses: NodeAddresses {
                    mesh: String::new(),
                    public_mesh: None,
                    http: String::new(),
                    https: None,
                    ssh: String::new(),
                },
                capacity: NodeCapacity {
                    total: Resources { cpu: 1, memory_gib: 1, disk_gib: 1 },
                    sandboxes_max: 1,
                },
                command_version: atoll_consensus::version::COMMAND_VERSION,
                joined_at_ms: created_at_ms,
                cordoned: false,
                cas: NodeCas::default(),
                is_joining: false,
            };
            state.nodes.insert(node_id, node);
        }
        state
    }

    #[test]
    fn a_new_region_does_not_become_the_default() {
        assert_eq!(oldest_open_region(&cluster()).unwrap().as_str(), "us");
    }

    #[test]
    fn a_cordoned_region_is_not_the_default() {
        let mut state = cluster();

        state.nodes.get_mut(&NodeId(1)).unwrap().cordoned = true;

        assert_eq!(oldest_open_region(&state).unwrap().as_str(), "eu");
    }
}
