//! Operations on egress policies and egress logs.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::egress::{EgressLog, EgressPolicy, Rule};
use atoll_api::ids::RequestId;
use atoll_api::sandbox::Egress;
use atoll_cluster::membership::peers::Peers;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::region::{RegionCommand, SandboxRecord};
use atoll_ops::regional::{EgressOp, Get, ReadEgressLog, SetEgressPolicy};
use atoll_ops::{OpError, OpResponse, SandboxView, TypedOp};
use atoll_reconciler::RunnerHandle;

use crate::organizations::secrets::{NO_PROXY, ensure_authority_seed, validate_proxy};
use crate::plane::ControlPlane;
use crate::records::Records;
use crate::region::unavailable;

/// Time limit for the owner to return a log. The owner may wait for its region's leader and for its runner.
const LOG_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the CA seed if the rules need it.
pub(crate) async fn prepare_policy(
    cluster: &ClusterGroup,
    secrets: &Secrets,
    rules: &[Rule],
) -> Result<(), OpError> {
    match rules.iter().any(Rule::needs_interception) {
        true => ensure_authority_seed(cluster, secrets).await,
        false => Ok(()),
    }
}

impl Records {
    /// Checks that the rule sets that `rules` include exist, and records their revision in the region. The owner learns
    /// that revision before the rules, so it cannot enforce an older version of a set.
    pub(crate) async fn confirm_rule_sets(&self, caller: &Caller, rules: &[Rule]) -> Result<(), OpError> {
        if rules.iter().all(|rule| rule.included().is_none()) {
            return Ok(());
        }
        let organization_id = caller.organization_id;
        let required = self.group.read(|state| state.rule_sets_revision(organization_id));
        self.cluster.linearize().await.map_err(unavailable)?;
        let revision = self.cluster.read(|state| {
            let mut names = rules.iter().filter_map(Rule::included);
            match names.find(|name| state.rule_set(organization_id, name).is_none()) {
                Some(name) => Err(OpError::BadRequest(format!(
                    "there is no egress rule set {name}; see `atoll rule-set list`"
                ))),
                None => Ok(state.rule_sets_revision(organization_id)),
            }
        })?;
        match revision.cmp(&required) {
            Ordering::Equal => Ok(()),
            Ordering::Greater => self.propose(RegionCommand::RequireRuleSets { organization_id, revision }).await,
            Ordering::Less => Err(OpError::Conflict(
                "a restore or recovery has lost a change to the egress rule sets; an owner must check them and save one again".into(),
            )),
        }
    }
}

pub(crate) fn unsupported_runtime() -> OpError {
    OpError::BadRequest(format!("cannot enforce egress policies: {NO_PROXY}"))
}

/// Checks that the sandbox can have the policy, and returns its stored form.
pub(crate) fn validate_policy(
    peers: &Peers,
    record: &SandboxRecord,
    policy: EgressPolicy,
) -> Result<Option<Box<EgressPolicy>>, OpError> {
    let egress = Egress { policy: policy.non_empty(), ..record.spec.egress.clone() };
    validate_proxy(&egress, false)?;
    if egress.has_policy() && record.has_node() && !peers.features(record.placement.node_id).egress_control {
        return Err(unsupported_runtime());
    }
    Ok(egress.policy)
}

impl ControlPlane {
    /// Reads the log from the sandbox's owner.
    pub(crate) async fn egress_log(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        read: ReadEgressLog,
    ) -> Result<OpResponse, OpError> {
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
        self.records.confirm_rule_sets(caller, &set.policy.rules).await?;
        let policy = validate_policy(&self.peers, &record, set.policy)?;
        self.records
            .propose(RegionCommand::SetEgressPolicy { sandbox_id, policy, expected: None, now_ms: now_ms() })
            .await?;
        self.records.find(caller, &sandbox_id.into())
    }

    async fn local_egress_log(&self, caller: &Caller, read: ReadEgressLog) -> Result<EgressLog, OpError> {
        let view = self.records.find_for_update(caller, &read.sandbox).await?;
        self.runner.egress_log(view.sandbox_id, read.after_us).await.map_err(log_unavailable)
    }
}

fn log_unavailable(reason: impl std::fmt::Display) -> OpError {
    OpError::unavailable(format!("cannot read the egress log: {reason}"), 1)
}
