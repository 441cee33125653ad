//! Warns about a memory size that no node has. Overcommit admits such a sandbox, but it is usually a wrong unit.

use atoll_api::ids::RegionName;
use atoll_ops::catalogue::CatalogueOp;
use atoll_ops::cluster::ClusterOp;
use atoll_ops::regional::{DiskOp, RegionOp, SandboxOp};
use atoll_ops::{Op, OpResponse, SandboxView};

use super::auth::Requester;

const MIB_PER_GIB: u64 = 1024;

/// Returns whether the operation gives a memory size to a sandbox, or to future sandboxes.
pub(super) fn is_set_by(op: &Op) -> bool {
    match op {
        Op::Region(RegionOp::Sandbox(SandboxOp::Resize(resize))) => resize.memory_gib.is_some(),
        _ => matches!(
            op,
            Op::Region(
                RegionOp::Sandbox(SandboxOp::Create(_))
                    | RegionOp::Disk(DiskOp::Fork(_) | DiskOp::ForkMany(_) | DiskOp::Snapshot(_))
            ) | Op::Catalogue(CatalogueOp::CreateSnapshot(_))
                | Op::Cluster(ClusterOp::CreateWarmPool(_))
        ),
    }
}

/// Returns the memory in GiB, and the region if it is fixed. Unlike a request, a response includes inherited sizes.
fn requested_size(response: &OpResponse) -> Option<(u32, Option<&RegionName>)> {
    fn of_sandbox(view: &SandboxView) -> (u32, Option<&RegionName>) {
        (view.record.spec.resources.memory_gib, Some(&view.region))
    }
    match response {
        OpResponse::Sandbox(view) => Some(of_sandbox(view)),
        OpResponse::Forks(forks) => forks.iter().flatten().next().map(of_sandbox),
        OpResponse::Snapshot(named) => Some((named.1.default_resources.memory_gib, named.1.regions.first())),
        OpResponse::WarmPool(pool) => Some((pool.resources.memory_gib, Some(&pool.record.region))),
        _ => None,
    }
}

pub(super) async fn check(requester: &Requester, response: &OpResponse) {
    // There is no smaller size than 1 GiB, and most creates have it.
    let Some((gib, region)) = requested_size(response).filter(|(gib, _)| *gib > 1) else { return };
    let largest_mib = requester.state.control.largest_node_memory_mib(region).await;
    let Some(largest_mib) = largest_mib.filter(|mib| *mib < u64::from(gib) * MIB_PER_GIB) else { return };
    let place = region.map_or_else(|| "the cluster".to_owned(), |region| format!("region {region}"));
    // Rounded down, so that it never equals the requested size.
    let tenths = largest_mib * 10 / MIB_PER_GIB;
    requester.warn(format!(
        "{gib} GiB of memory is more than the largest node in {place} has ({}.{} GiB), so a sandbox of this size \
         can exhaust its node; check the unit, or request less memory",
        tenths / 10,
        tenths % 10
    ));
}
