//! Collects the state of every Raft group for a backup.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::ids::RegionName;
use atoll_cluster::routing::forward::MAX_FORWARD_BYTES;
use atoll_common::clock::now_ms;
use atoll_common::secrets::newest;
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::RegionState;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{StreamHeader, read_message, respond};
use atoll_ops::{Backup, OpError};
use futures_util::future::{BoxFuture, join_all};

use super::ClusterHandler;
use crate::region::unavailable;

/// Long enough to transfer a region with 100,000 sandboxes over a slow connection.
const REGION_TIMEOUT: Duration = Duration::from_secs(20);

impl ClusterHandler {
    pub(crate) async fn back_up(&self, partial: bool) -> Result<Backup, OpError> {
        let secret = self.secrets.current();
        self.cluster.linearize().await.map_err(unavailable)?;
        let cluster = self.cluster.read(ClusterState::clone);
        let names: Vec<RegionName> = cluster.active_regions().cloned().collect();
        let states = join_all(names.iter().map(|region| self.region_state(region))).await;
        let mut regions = BTreeMap::new();
        for (region, state) in names.into_iter().zip(states) {
            match state {
                Ok(state) => {
                    regions.insert(region, state);
                }
                Err(cause) if partial => tracing::warn!(%region, cause, "the backup omits a region"),
                Err(cause) => {
                    let message = format!("region {region} cannot be backed up now: {cause}");
                    return Err(OpError::Unavailable { message, retry_after_s: 5 });
                }
            }
        }
        let version = env!("CARGO_PKG_VERSION").to_owned();
        // Use the secret that this state is sealed with, even if it was rotated concurrently.
        let secret = newest(&secret, &cluster.new_secrets);
        Ok(Backup { taken_at_ms: now_ms(), version, secret, cluster, regions })
    }

    async fn region_state(&self, region: &RegionName) -> Result<RegionState, String> {
        if *region == self.home {
            self.region.linearize().await.map_err(|error| error.to_string())?;
            return Ok(self.region.read(RegionState::clone));
        }
        let state = self.forwarder.call_region(region, StreamHeader::Backup, &(), REGION_TIMEOUT).await?;
        state.ok_or_else(|| "none of its nodes responds".to_owned())
    }

    /// Sends the state of this node's region.
    pub fn serve_backup(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let () = read_message(&mut stream, MAX_FORWARD_BYTES).await?;
            self.region.linearize().await?;
            let state = self.region.read(RegionState::clone);
            Ok(respond(&mut stream, &state).await?)
        })
    }
}
