//! The entry point of the control plane: applies the deadline and hands each operation to its handler or region.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RegionOrdinal, RequestId};
use atoll_api::trace::SPANS;
use atoll_cluster::routing::forward::Forwarder;
use atoll_consensus::group::ClusterGroup;
use atoll_ops::regional::RegionOp;
use atoll_ops::*;
use futures_util::future::join_all;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, info_span};

use crate::catalogue::CatalogueHandler;
use crate::cluster::ClusterHandler;
use crate::organizations::members::MemberHandler;
use crate::region::RegionHandler;
use crate::volumes::buckets::BucketHandler;
use crate::webhooks::endpoints::WebhookHandler;

pub struct ControlPlane {
    pub home: RegionName,
    pub names_per_region: bool,
    pub cluster: ClusterGroup,
    pub cluster_handler: ClusterHandler,
    pub catalogue_handler: CatalogueHandler,
    pub member_handler: MemberHandler,
    pub webhook_handler: WebhookHandler,
    pub bucket_handler: BucketHandler,
    pub region_handler: RegionHandler,
    pub forwarder: Arc<Forwarder>,
    pub tasks: TaskTracker,
}

#[async_trait]
impl Control for ControlPlane {
    async fn perform(&self, caller: &Caller, request_id: &RequestId, op: Op) -> Result<OpResponse, OpError> {
        let span = info_span!(target: SPANS, "verb", "otel.name" = op.name());
        with_op_timeout(async {
            match op {
                Op::Region(op) => self.route(caller, request_id, op).await,
                Op::Catalogue(op) => self.catalogue_handler.perform(caller, op).await,
                Op::Cluster(op) => self.cluster_handler.perform(caller, op).await,
                Op::Member(op) => self.member_handler.perform(caller, op).await,
                Op::Webhook(op) => self.webhooks(caller, request_id, op).await,
            }
        })
        .instrument(span)
        .await
    }
}

async fn with_op_timeout(
    operation: impl Future<Output = Result<OpResponse, OpError>>,
) -> Result<OpResponse, OpError> {
    let deadline = Duration::from_millis(OP_TIMEOUT_MS);
    let timed_out = |_| Err(OpError::TimedOut(format!("no response within {} s", deadline.as_secs())));
    tokio::time::timeout(deadline, operation).await.unwrap_or_else(timed_out)
}

impl ControlPlane {
    /// Executes an operation forwarded from another region. Never forwards it again.
    pub async fn perform_forwarded(&self, caller: &Caller, op: RegionOp) -> Result<OpResponse, OpError> {
        // Outbox operations authorize the caller again, whose key or organization may be new.
        if matches!(op, RegionOp::Outbox(_)) {
            self.cluster.catch_up().await;
        }
        with_op_timeout(self.region_handler.perform(caller, op)).await
    }

    pub(crate) async fn perform_in(
        &self,
        region: &RegionName,
        caller: &Caller,
        request_id: &RequestId,
        op: RegionOp,
    ) -> Result<OpResponse, OpError> {
        if *region == self.home {
            self.region_handler.perform(caller, op).await
        } else {
            self.forwarder.forward(region, caller, request_id, op).await
        }
    }

    /// Executes an operation on a named sandbox. A name does not identify its region, so this tries the local
    /// region and then all others concurrently.
    pub(crate) async fn perform_by_name(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: RegionOp,
    ) -> Result<OpResponse, OpError> {
        let local_error = match self.region_handler.perform(caller, op.clone()).await {
            Err(error @ OpError::NotFound(_)) => error,
            response => return response,
        };
        let others = self.other_regions();
        let requests =
            others.iter().map(|region| self.forwarder.forward(region, caller, request_id, op.clone()));
        let mut unreachable = None;
        for response in join_all(requests).await {
            match response {
                Err(OpError::NotFound(_)) => {}
                Err(error @ OpError::Unavailable { .. }) => unreachable = Some(error),
                response => return response,
            }
        }
        // Report "not found" only if every region responded.
        Err(unreachable.unwrap_or(local_error))
    }

    pub(crate) fn other_regions(&self) -> Vec<RegionName> {
        self.cluster
            .read(|state| state.active_regions().filter(|region| **region != self.home).cloned().collect())
    }

    pub(crate) fn region_by_ordinal(&self, ordinal: RegionOrdinal) -> Option<RegionName> {
        self.cluster.read(|state| state.region_by_ordinal(ordinal).map(|(name, _)| name.clone()))
    }
}

pub fn not_found(reference: &dyn std::fmt::Display) -> OpError {
    OpError::NotFound(format!("Sandbox {reference} not found"))
}
