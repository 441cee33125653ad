//! Chooses the region for requests to the cluster-wide name, which DNS sends to any node. All nodes choose the same
//! region, so an organization's volumes stay together and a retry finds its idempotency key.

use atoll_api::access::Caller;
use atoll_api::ids::RegionName;
use atoll_consensus::state::cluster::{ClusterState, RegionRecord};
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

    /// Returns the oldest region, unless it is unreachable or the organization has a default region.
    pub(crate) fn stable_region(&self, caller: &Caller) -> Option<RegionName> {
        let region = self.cluster.read(|state| match has_default_region(state, caller) {
            true => None,
            false => oldest(state.regions.iter().filter(|(name, _)| state.has_nodes_in(name))),
        })?;
        (!self.forwarder.region_links.unreachable().contains(&region)).then_some(region)
    }
}

fn has_default_region(state: &ClusterState, caller: &Caller) -> bool {
    let organization = state.organizations.get(&caller.organization_id);
    organization.and_then(|own| own.default_region.as_ref()).is_some_and(|region| state.has_nodes_in(region))
}

fn oldest<'a>(regions: impl Iterator<Item = (&'a RegionName, &'a RegionRecord)>) -> Option<RegionName> {
    regions.min_by_key(|(_, region)| (region.created_at_ms, region.ordinal)).map(|(name, _)| name.clone())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_api::ids::{NodeId, RegionOrdinal};

    use super::*;

    #[test]
    fn a_new_region_does_not_become_the_default() {
        let region = |name: &str, ordinal, created_at_ms| {
            let ordinal = RegionOrdinal::new(ordinal).unwrap();
            (
                name.parse::<RegionName>().unwrap(),
                RegionRecord { ordinal, bootstrap_node: NodeId(1), created_at_ms },
            )
        };
        let regions = BTreeMap::from([region("us", 1, 10), region("eu", 2, 10), region("ap", 0, 20)]);

        assert_eq!(oldest(regions.iter()).unwrap().as_str(), "us");
    }
}
