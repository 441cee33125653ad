//! Collects the state of every Raft group for a backup.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_cluster::routing::forward::MAX_FORWARD_BYTES;
use atoll_common::clock::now_ms;
use atoll_common::secrets::newest;
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::RegionState;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{StreamHeader, read_message, respond};
use atoll_ops::{Backup, OpError};
use futures_util::future::BoxFuture;

use super::ClusterHandler;
use crate::region::unavailable;

/// Long enough to transfer a region with 100,000 sandboxes over a slow connection.
const REGION_TIMEOUT: Duration = Duration::from_secs(20);

impl ClusterHandler {
    pub(crate) async fn back_up(&self) -> Result<Backup, OpError> {
        let secret = self.secrets.current();
        self.cluster.linearize().await.map_err(unavailable)?;
        self.region.linearize().await.map_err(unavailable)?;
        let cluster = self.cluster.read(ClusterState::clone);
        let mut regions = BTreeMap::from([(self.home.clone(), self.region.read(RegionState::clone))]);
        for region in cluster.regions.keys().filter(|region| **region != self.home) {
            let result = self.forwarder.call_region(region, StreamHeader::Backup, &(), REGION_TIMEOUT).await;
            let missing = |cause: String| OpError::Unavailable {
                message: format!("region {region} cannot be backed up now: {cause}"),
                retry_after_s: 5,
            };
            let state =
                result.map_err(missing)?.ok_or_else(|| missing("none of its nodes responds".to_owned()))?;
            regions.insert(region.clone(), state);
        }
        let version = env!("CARGO_PKG_VERSION").to_owned();
        // Use the secret that this state is sealed with, even if it was rotated concurrently.
        let secret = newest(&secret, &cluster.new_secrets);
        Ok(Backup { taken_at_ms: now_ms(), version, secret, cluster, regions })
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
