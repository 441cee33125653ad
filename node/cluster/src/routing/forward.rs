//! Forwards operations to other regions. Any node there can carry them out, so the first that can be reached is used.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{NodeId, RegionName, RequestId};
use atoll_api::trace::SPANS;
use atoll_common::traces;
use atoll_consensus::group::ClusterGroup;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamError, StreamHeader, read_message, write_message};
use atoll_ops::sandboxes::SandboxOp;
use atoll_ops::{OP_DEADLINE_MS, OpError, OpResponse};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tracing::{Instrument, info_span, warn};

/// Maximum size of one verb or answer. A page of 200 sandboxes with all their labels fits.
pub const FORWARD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A region's whole state, for a backup.
const BACKUP_BYTES_MAX: usize = 2 << 30;
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub struct ForwardRequest {
    pub caller: Caller,
    #[serde(rename = "verb")]
    pub op: SandboxOp,
}

pub type ForwardAnswer = Result<OpResponse, OpError>;

pub struct Forwarder {
    pub cluster: ClusterGroup,
    pub link: Arc<dyn Link>,
}

impl Forwarder {
    pub fn forward<'a>(
        &'a self,
        region: &'a RegionName,
        caller: &'a Caller,
        request_id: &'a RequestId,
        op: SandboxOp,
    ) -> BoxFuture<'a, ForwardAnswer> {
        Box::pin(async move {
            let span = info_span!(target: SPANS, "forward", "otel.kind" = "client", "atoll.region" = %region);
            let request = ForwardRequest { caller: caller.clone(), op };
            let asking = async {
                let header =
                    StreamHeader::Forward { request_id: request_id.clone(), trace: traces::current() };
                self.ask_region(region, header, &request, Duration::from_millis(OP_DEADLINE_MS)).await
            };
            let answered: Option<ForwardAnswer> = asking
                .instrument(span)
                .await
                .map_err(|error| OpError::Unavailable { message: error, retry_after_s: 1 })?;
            answered.unwrap_or_else(|| {
                Err(OpError::Unavailable {
                    message: format!("no node of region {region} can be reached"),
                    retry_after_s: 1,
                })
            })
        })
    }

    /// Asks one particular node; `None` if it did not answer.
    pub fn ask_node<'a>(
        &'a self,
        node_id: NodeId,
        caller: &'a Caller,
        request_id: &'a RequestId,
        op: SandboxOp,
    ) -> BoxFuture<'a, Option<ForwardAnswer>> {
        Box::pin(async move {
            let request = ForwardRequest { caller: caller.clone(), op };
            let header = StreamHeader::Forward { request_id: request_id.clone(), trace: traces::current() };
            let mut stream = self.link.open(node_id, header, CONNECT_DEADLINE).await.ok()?;
            tokio::time::timeout(CONNECT_DEADLINE, ask(&mut stream, &request, FORWARD_BYTES_MAX))
                .await
                .ok()?
                .ok()
        })
    }

    /// Tries the nodes of a region in turn until one accepts the stream; `None` if none did. After an `Err` it is
    /// unknown whether the request was carried out.
    pub async fn ask_region<Q: Serialize + Sync, A: serde::de::DeserializeOwned>(
        &self,
        region: &RegionName,
        header: StreamHeader,
        request: &Q,
        deadline: Duration,
    ) -> Result<Option<A>, String> {
        let bytes_max = if header == StreamHeader::Backup { BACKUP_BYTES_MAX } else { FORWARD_BYTES_MAX };
        for node_id in self.nodes_of(region) {
            let mut stream = match self.link.open(node_id, header.clone(), CONNECT_DEADLINE).await {
                Ok(stream) => stream,
                Err(error) => {
                    warn!(%node_id, %region, %error, "node of another region not reached, trying the next");
                    continue;
                }
            };
            return match tokio::time::timeout(deadline, ask(&mut stream, request, bytes_max)).await {
                Ok(Ok(answer)) => Ok(Some(answer)),
                Ok(Err(error)) => Err(format!("node {node_id} of region {region} broke off: {error}")),
                Err(_) => Err(format!("node {node_id} of region {region} did not answer in time")),
            };
        }
        Ok(None)
    }

    fn nodes_of(&self, region: &RegionName) -> Vec<NodeId> {
        self.cluster.read(|state| {
            state
                .nodes
                .iter()
                .filter(|(_, node)| node.region == *region)
                .map(|(node_id, _)| *node_id)
                .collect()
        })
    }
}

async fn ask<Q: Serialize, A: serde::de::DeserializeOwned>(
    stream: &mut ByteStream,
    request: &Q,
    bytes_max: usize,
) -> Result<A, StreamError> {
    write_message(stream, request).await?;
    stream.shutdown().await?;
    read_message(stream, bytes_max).await
}
