//! Operations that change a setting in a sandbox's record. They do not wait for the sandbox's owner.

mod partial_update;

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_api::access::Caller;
use atoll_api::architecture::ARCHITECTURE;
use atoll_api::isolation::{DOCKER, ISOLATION};
use atoll_api::labels::{LABELS_MAX, LabelSettings, keep_pinned};
use atoll_api::sandbox::SandboxSpec;
use atoll_cluster::membership::peers::Peers;
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::{RegionCommand, SandboxRecord};
use atoll_ops::regional::{self as ops, SetSecrets, SetTimeout, SettingsOp};
use atoll_ops::*;

use super::resources::expiry_after;
use crate::organizations::secrets::{NO_PROXY, resolve_secrets, validate_proxy};
use crate::records::Records;

/// Changes the settings of sandboxes.
pub(crate) struct SettingsHandler {
    records: Arc<Records>,
    peers: Arc<Peers>,
}

impl SettingsHandler {
    pub(crate) fn new(records: Arc<Records>, peers: Arc<Peers>) -> SettingsHandler {
        SettingsHandler { records, peers }
    }

    pub(crate) async fn perform(&self, caller: &Caller, op: SettingsOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            SettingsOp::SetTimeout(set) => ops::SetTimeout::reply(self.set_timeout(caller, set).await?),
            SettingsOp::SetTtl(ops::SetTtl { sandbox, minutes }) => {
                ops::SetTtl::reply(self.set_ttl(caller, sandbox, minutes).await?)
            }
            SettingsOp::UpdateEgressPolicy(op) => {
                ops::UpdateEgressPolicy::reply(self.update_egress_policy(caller, op).await?)
            }
            SettingsOp::SetEgress(set) => ops::SetEgress::reply(self.set_egress(caller, set).await?),
            SettingsOp::SetSecrets(set) => ops::SetSecrets::reply(self.set_secrets(caller, set).await?),
            SettingsOp::SetLabels(set) => ops::SetLabels::reply(self.set_labels(caller, set).await?),
            SettingsOp::UpdateLabels(op) => ops::UpdateLabels::reply(self.update_labels(caller, op).await?),
            SettingsOp::SetPublic(set) => ops::SetPublic::reply(self.set_public(caller, set).await?),
            SettingsOp::SetPublicPort(set) => {
                ops::SetPublicPort::reply(self.set_public_port(caller, set).await?)
            }
            SettingsOp::SetIntervals(set) => ops::SetIntervals::reply(self.set_intervals(caller, set).await?),
        })
    }

    async fn set_labels(&self, caller: &Caller, set: ops::SetLabels) -> Result<SandboxView, OpError> {
        let ops::SetLabels { sandbox, labels } = set;
        let view = self.records.find_for_update(caller, &sandbox).await?;
        let record = &view.record;
        check_relabeling(record, &keep_pinned(labels.clone(), &record.labels, &record.pinned_labels))?;
        let sandbox_id = view.sandbox_id;
        self.records.propose(RegionCommand::SetLabels { sandbox_id, labels, now_ms: now_ms() }).await?;
        self.records.find(caller, &sandbox_id.into())
    }

    async fn set_public(&self, caller: &Caller, set: ops::SetPublic) -> Result<SandboxView, OpError> {
        let ops::SetPublic { sandbox, public } = set;
        let command = |sandbox_id, _: &_| RegionCommand::SetPublic { sandbox_id, public, now_ms: now_ms() };
        self.records.update_record(caller, sandbox, command).await
    }

    async fn set_public_port(
        &self,
        caller: &Caller,
        set: ops::SetPublicPort,
    ) -> Result<SandboxView, OpError> {
        let ops::SetPublicPort { sandbox, port, public } = set;
        let command =
            |sandbox_id, _: &_| RegionCommand::SetPublicPort { sandbox_id, port, public, now_ms: now_ms() };
        self.records.update_record(caller, sandbox, command).await
    }

    async fn set_timeout(&self, caller: &Caller, set: SetTimeout) -> Result<SandboxView, OpError> {
        let SetTimeout { sandbox, change } = set;
        let view = self.records.find_for_update(caller, &sandbox).await?;
        let sandbox_id = view.sandbox_id;
        self.records.propose(RegionCommand::SetTimeout { sandbox_id, change, now_ms: now_ms() }).await?;
        // The leader may already have enforced a short timeout.
        Ok(self
            .records
            .find(caller, &sandbox_id.into())
            .unwrap_or_else(|_| self.records.deleted(caller, view)))
    }

    async fn set_ttl(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
        minutes: u32,
    ) -> Result<SandboxView, OpError> {
        let destroy_at_ms = (minutes > 0).then(|| expiry_after(minutes));
        self.records
            .update_record(caller, sandbox, |sandbox_id, _| RegionCommand::SetDestroyAt {
                sandbox_id,
                destroy_at_ms,
                now_ms: now_ms(),
            })
            .await
    }

    async fn set_secrets(&self, caller: &Caller, set: SetSecrets) -> Result<SandboxView, OpError> {
        let SetSecrets { sandbox, secrets, header_rules: _, expected } = set;
        // A name may have been deleted or reused through another node.
        self.records.cluster.catch_up().await;
        let secrets = resolve_secrets(&self.records.cluster, caller, &secrets).await?;
        if !secrets.is_empty() {
            let view = self.records.find_latest(caller, &sandbox).await?;
            let node_id = view.record.placement.node_id;
            validate_proxy(&view.record.spec.egress, true)?;
            if view.record.has_node() && !self.peers.features(node_id).egress_control {
                return Err(OpError::BadRequest(format!("this sandbox cannot have secrets: {NO_PROXY}")));
            }
        }
        let command =
            |sandbox_id, _: &_| RegionCommand::SetSecrets { sandbox_id, secrets, expected, now_ms: now_ms() };
        self.records.update_record(caller, sandbox, command).await
    }
}

/// Validates all labels that a sandbox would have after a change. Default labels may already exceed the limit.
fn check_relabeling(record: &SandboxRecord, labels: &BTreeMap<String, String>) -> Result<(), OpError> {
    if labels.len() > LABELS_MAX.max(record.labels.len()) {
        return Err(OpError::BadRequest(format!(
            "a sandbox can have {LABELS_MAX} labels, including its settings; remove some first"
        )));
    }
    check_labels(&record.spec, labels)
}

/// Validates new labels for a sandbox that already has its spec.
pub(super) fn check_labels(spec: &SandboxSpec, labels: &BTreeMap<String, String>) -> Result<(), OpError> {
    let requested = LabelSettings::parse(labels).map_err(OpError::BadRequest)?;
    let changed = [
        (DOCKER, requested.docker == Some(!spec.docker)),
        (ISOLATION, requested.isolation.is_some_and(|isolation| isolation != spec.isolation)),
        (ARCHITECTURE, requested.architecture.is_some() && requested.architecture != spec.architecture),
    ];
    match changed.into_iter().find(|(_, is_changed)| *is_changed) {
        Some((label, _)) => {
            Err(OpError::BadRequest(format!("{label} can be set only when a sandbox is created")))
        }
        None => Ok(()),
    }
}
