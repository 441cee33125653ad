//! Combines the replica surveys of the cluster's images and of each region's disks.

use std::time::Duration;

use atoll_api::ids::RegionName;
use atoll_api_rest::ReplicationStatus;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{StreamHeader, read_message, respond};
use atoll_ops::OpError;
use atoll_ops::cluster::CheckReplication;
use atoll_store::replication::Replication;
use futures_util::future::{BoxFuture, join_all};

use super::ClusterHandler;
use crate::region::unavailable;

const REGION_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_REQUEST_BYTES: usize = 1024;
const MAX_LISTED_OBJECTS: usize = 1_000;

impl ClusterHandler {
    pub(super) async fn check_replication(
        &self,
        check: CheckReplication,
    ) -> Result<ReplicationStatus, OpError> {
        let regions = self.cluster.read(|state| match check.leaving {
            Some(node_id) => state.nodes.get(&node_id).map(|node| vec![node.region.clone()]),
            None => Some(state.active_regions().cloned().collect()),
        });
        let regions = regions.ok_or_else(|| OpError::NotFound("no such node in the cluster".into()))?;
        let disks = join_all(regions.iter().map(|region| self.check_region(region, &check)));
        let (images, disks) = tokio::join!(survey(&self.image_replication, &check), disks);
        let mut total = images?;
        for (region, status) in regions.iter().zip(disks) {
            let Some(status) = status else {
                total.unreachable_regions.push(region.to_string());
                continue;
            };
            total.under_replicated += status.under_replicated;
            total.unavailable += status.unavailable;
            total.objects.extend(status.objects);
            total.at_risk += status.at_risk;
            total.disks_at_risk.extend(status.disks_at_risk);
        }
        Ok(truncated(total))
    }

    async fn check_region(&self, region: &RegionName, check: &CheckReplication) -> Option<ReplicationStatus> {
        if *region == self.home {
            return survey(&self.disk_replication, check).await.ok();
        }
        self.forwarder.call_region(region, StreamHeader::Replication, check, REGION_TIMEOUT).await.ok()??
    }

    /// Surveys this node's region for a node of another region.
    pub fn serve_replication(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let check = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
            Ok(respond(&mut stream, &self.check_region(&self.home, &check).await).await?)
        })
    }
}

async fn survey(replication: &Replication, check: &CheckReplication) -> Result<ReplicationStatus, OpError> {
    if let Some(node_id) = check.leaving.filter(|_| check.evacuate) {
        replication.evacuate(node_id);
    }
    let objects = replication.report(check.leaving).await.map_err(unavailable)?;
    let disks_at_risk = replication.disks_at_risk(check.leaving);
    Ok(truncated(ReplicationStatus {
        under_replicated: objects.len(),
        unavailable: objects.iter().filter(|object| object.nodes.is_empty()).count(),
        objects,
        unreachable_regions: Vec::new(),
        at_risk: disks_at_risk.len(),
        disks_at_risk,
        warnings: Vec::new(),
    }))
}

fn truncated(mut status: ReplicationStatus) -> ReplicationStatus {
    status.objects.sort_by_key(|object| object.nodes.len());
    status.objects.truncate(MAX_LISTED_OBJECTS);
    status.disks_at_risk.sort_by_key(|disk| disk.checkpoint_created_at.map(|time| time.0));
    status.disks_at_risk.truncate(MAX_LISTED_OBJECTS);
    status
}
