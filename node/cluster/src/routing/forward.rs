//! Forwards operations to other regions. Any node of a region can execute them, so the first reachable node
//! is used. A read also goes to the next node if the first one fails or is slow.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{NodeId, RegionName, RequestId};
use atoll_api::trace::SPANS;
use atoll_common::traces;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamError, StreamHeader, read_message, write_message};
use atoll_ops::regional::RegionOp;
use atoll_ops::{OpError, OpResponse};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tracing::{Instrument, info_span, warn};

use crate::context::NodeContext;
use crate::routing::hedge::first_final;
use crate::routing::region_links::RegionLinks;

/// Maximum size of an operation or response. Fits a page of 200 sandboxes with all their labels.
pub const MAX_FORWARD_BYTES: usize = 16 * 1024 * 1024;
/// Maximum size of a backup response, which contains a region's entire state.
const MAX_BACKUP_BYTES: usize = 2 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a read waits for one node before it also asks the next.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
const NODES_PER_READ_MAX: usize = 5;

#[derive(Debug, Serialize, Deserialize)]
pub struct ForwardRequest {
    pub caller: Caller,
    #[serde(rename = "verb")]
    pub op: RegionOp,
}

pub type ForwardResponse = Result<OpResponse, OpError>;

pub struct Forwarder {
    pub region_links: Arc<RegionLinks>,
    pub(crate) link: Arc<dyn Link>,
}

impl Forwarder {
    pub fn new(node: &NodeContext) -> Forwarder {
        Forwarder { region_links: Arc::new(RegionLinks::new(node)), link: node.link.clone() }
    }

    pub fn forward<'a>(
        &'a self,
        region: &'a RegionName,
        caller: &'a Caller,
        request_id: &'a RequestId,
        op: RegionOp,
    ) -> BoxFuture<'a, ForwardResponse> {
        Box::pin(async move {
            let span = info_span!(target: SPANS, "forward", "otel.kind" = "client", "atoll.region" = %region);
            let request = ForwardRequest { caller: caller.clone(), op };
            let call = async {
                let header =
                    StreamHeader::Forward { request_id: request_id.clone(), trace: traces::current() };
                let timeout = Duration::from_millis(request.op.timeout_ms());
                if request.op.is_repeatable() {
                    return Ok(self.read_region(region, header, &request, timeout, is_final).await);
                }
                self.call_region(region, header, &request, timeout).await
            };
            let response: Option<ForwardResponse> =
                call.instrument(span).await.map_err(|error| OpError::unavailable(error, 1))?;
            response.unwrap_or_else(|| {
                Err(OpError::unavailable(format!("no node of region {region} can be reached"), 1))
            })
        })
    }

    /// Sends an operation to a specific node. Returns `None` if the node cannot be reached, or does not
    /// respond within `timeout`.
    pub fn call_node<'a>(
        &'a self,
        node_id: NodeId,
        caller: &'a Caller,
        request_id: &'a RequestId,
        op: RegionOp,
        timeout: Duration,
    ) -> BoxFuture<'a, Option<ForwardResponse>> {
        Box::pin(async move {
            let request = ForwardRequest { caller: caller.clone(), op };
            let header = StreamHeader::Forward { request_id: request_id.clone(), trace: traces::current() };
            self.ask(node_id, header, &request, timeout).await
        })
    }

    /// Sends a request to the first node of the region that accepts a stream. Returns `None` if none does.
    /// After an `Err`, the request may or may not have been executed.
    pub async fn call_region<Q: Serialize + Sync, A: serde::de::DeserializeOwned>(
        &self,
        region: &RegionName,
        header: StreamHeader,
        request: &Q,
        timeout: Duration,
    ) -> Result<Option<A>, String> {
        let max_bytes = if header == StreamHeader::Backup { MAX_BACKUP_BYTES } else { MAX_FORWARD_BYTES };
        for node_id in self.nodes_of(region) {
            let mut stream = match self.link.open(node_id, header.clone(), CONNECT_TIMEOUT).await {
                Ok(stream) => stream,
                Err(error) => {
                    warn!(%node_id, %region, %error, "node of another region not reached, trying the next");
                    continue;
                }
            };
            return match tokio::time::timeout(timeout, round_trip(&mut stream, request, max_bytes)).await {
                Ok(Ok(response)) => Ok(Some(response)),
                Ok(Err(error)) => {
                    Err(format!("the connection to node {node_id} of region {region} failed: {error}"))
                }
                Err(_) => Err(format!("node {node_id} of region {region} did not respond in time")),
            };
        }
        Ok(None)
    }

    /// Sends a request without side effects to one node of the region after another, until a response `is_final`.
    /// Otherwise returns the first response, or `None` if no node responds.
    pub async fn read_region<Q: Serialize + Sync, A: serde::de::DeserializeOwned>(
        &self,
        region: &RegionName,
        header: StreamHeader,
        request: &Q,
        timeout: Duration,
        is_final: fn(&A) -> bool,
    ) -> Option<A> {
        let mut requests = Vec::new();
        for node_id in self.nodes_of(region).into_iter().take(NODES_PER_READ_MAX) {
            requests.push(self.ask::<Q, A>(node_id, header.clone(), request, timeout));
        }
        first_final(requests, HEDGE_DELAY, is_final).await
    }

    /// Sends a request to one node. Returns `None` if the node cannot be reached, or does not respond in time.
    pub(super) async fn ask<Q: Serialize + Sync, A: serde::de::DeserializeOwned>(
        &self,
        node_id: NodeId,
        header: StreamHeader,
        request: &Q,
        timeout: Duration,
    ) -> Option<A> {
        let mut stream = self.link.open(node_id, header, CONNECT_TIMEOUT).await.ok()?;
        tokio::time::timeout(timeout, round_trip(&mut stream, request, MAX_FORWARD_BYTES)).await.ok()?.ok()
    }

    pub(super) fn nodes_of(&self, region: &RegionName) -> Vec<NodeId> {
        self.region_links.nodes_of(region)
    }
}

/// A node that is starting, stopping or partitioned is unavailable, while others may not be.
fn is_final(response: &ForwardResponse) -> bool {
    !matches!(response, Err(OpError::Unavailable { .. }))
}

async fn round_trip<Q: Serialize, A: serde::de::DeserializeOwned>(
    stream: &mut ByteStream,
    request: &Q,
    max_bytes: usize,
) -> Result<A, StreamError> {
    write_message(stream, request).await?;
    stream.shutdown().await?;
    read_message(stream, max_bytes).await
}

#[cfg(test)]
mod tests {
    use atoll_api::wire;
    use atoll_ops::regional::KeptOrder;

    use super::*;

    #[test]
    fn a_forwarded_request_keeps_its_released_encoding() {
        let released = "82a663616c6c657284af6f7267616e697a6174696f6e5f6964c41000000000000000000000000000000000a7\
             757365725f6964c41000000000000000000000000000000000a86b65795f6e616d65a66e6f626f6479ab7065\
             726d697373696f6e7390a47665726281a94b6570744f7264657281a66e756d62657207";
        let request = ForwardRequest { caller: Caller::anonymous(), op: KeptOrder { number: 7 }.into() };

        assert_eq!(hex::encode(wire::encode(&request).unwrap()), released);
        let decoded: ForwardRequest = wire::decode(&hex::decode(released).unwrap()).unwrap();
        assert_eq!((decoded.caller, decoded.op), (request.caller, request.op));
    }
}
