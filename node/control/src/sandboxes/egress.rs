//! Operations on egress policies and egress logs.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::egress::{EgressLog, EgressPolicy};
use atoll_api::ids::RequestId;
use atoll_api::sandbox::Egress;
use atoll_cluster::membership::peers::Peers;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::Feature;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::region::RegionCommand;
use atoll_ops::regional::{EgressOp, Get, ReadEgressLog, SetEgressPolicy};
use atoll_ops::{OpError, OpResponse, SandboxView, TypedOp};
use atoll_reconciler::RunnerHandle;

use crate::organizations::secrets::{NO_PROXY, ensure_authority_seed, validate_proxy};
use crate::plane::ControlPlane;
use crate::records::Records;

/// Time limit for the owner to return a log. The owner may wait for its region's leader and for its runner.
const LOG_TIMEOUT: Duration = Duration::from_secs(20);

/// Checks that every node can enforce the policy, and creates the CA seed if the policy needs it. Call this before
/// forwarding a policy, which an older node would ignore.
pub(crate) async fn prepare_policy(
    cluster: &ClusterGroup,
    secrets: &Secrets,
    policy: &EgressPolicy,
) -> Result<(), OpError> {
    cluster.require(Feature::EgressPolicies, "does not support egress policies")?;
    match policy.needs_proxy() {
        true => ensure_authority_seed(cluster, secrets).await,
        false => Ok(()),
    }
}

pub(crate) fn unsupported_runtime() -> OpError {
    OpError::BadRequest(format!("cannot enforce egress policies: {NO_PROXY}"))
}

impl ControlPlane {
    /// Reads the log from the sandbox's owner.
    pub(crate) async fn egress_log(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        read: ReadEgressLog,
    ) -> Result<OpResponse, OpError> {
        self.cluster.require(Feature::EgressPolicies, "has no egress log")?;
        let get = Get { sandbox: read.sandbox.clone() }.into();
        let view = Get::read(self.perform_for(read.sandbox, caller, request_id, get).await?)?;
        self.cluster.catch_up().await;
        let of_organization = self.cluster.read(|state| state.egress_policy(caller.organization_id));
        let enabled = of_organization.is_ok_and(|policy| policy.log)
            || view.record.spec.egress.policy.as_ref().is_some_and(|policy| policy.log);
        let read = ReadEgressLog { sandbox: view.sandbox_id.into(), after_us: read.after_us };
        let log = match view.record.placement.node_id {
            _ if !view.record.has_node() => EgressLog::default(),
            owner if owner == self.me => self.egress_handler.local_egress_log(caller, read).await?,
            owner => {
                let response =
                    self.forwarder.call_node(owner, caller, request_id, read.into(), LOG_TIMEOUT).await;
                ReadEgressLog::read(
                    response.ok_or_else(|| log_unavailable("the sandbox's node is unreachable"))??,
                )?
            }
        };
        Ok(ReadEgressLog::reply(EgressLog { enabled, ..log }))
    }
}

/// Sets the egress policies of sandboxes, and reads the egress logs of those on this node.
pub(crate) struct EgressHandler {
    records: Arc<Records>,
    peers: Arc<Peers>,
    runner: RunnerHandle,
}

impl EgressHandler {
    pub(crate) fn new(records: Arc<Records>, peers: Arc<Peers>, runner: RunnerHandle) -> EgressHandler {
        EgressHandler { records, peers, runner }
    }

    pub(crate) async fn perform(&self, caller: &Caller, op: EgressOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            EgressOp::SetEgressPolicy(set) => {
                SetEgressPolicy::reply(self.set_egress_policy(caller, set).await?)
            }
            EgressOp::ReadEgressLog(read) => ReadEgressLog::reply(self.local_egress_log(caller, read).await?),
        })
    }

    async fn set_egress_policy(&self, caller: &Caller, set: SetEgressPolicy) -> Result<SandboxView, OpError> {
        let SandboxView { sandbox_id, record, .. } = self.records.find_latest(caller, &set.sandbox).await?;
        let egress = Egress { policy: set.policy.non_empty(), ..record.spec.egress.clone() };
        validate_proxy(&self.records.cluster, &egress, false)?;
        if egress.has_policy() && record.has_node() && self.peers.cannot_link(record.placement.node_id) {
            return Err(unsupported_runtime());
        }
        self.records
            .propose(RegionCommand::SetEgressPolicy { sandbox_id, policy: egress.policy, now_ms: now_ms() })
            .await?;
        self.records.find(caller, &sandbox_id.into())
    }

    async fn local_egress_log(&self, caller: &Caller, read: ReadEgressLog) -> Result<EgressLog, OpError> {
        let view = self.records.find_for_update(caller, &read.sandbox).await?;
        self.runner.egress_log(view.sandbox_id, read.after_us).await.map_err(log_unavailable)
    }
}

fn log_unavailable(reason: impl std::fmt::Display) -> OpError {
    OpError::Unavailable { message: format!("cannot read the egress log: {reason}"), retry_after_s: 1 }
}
