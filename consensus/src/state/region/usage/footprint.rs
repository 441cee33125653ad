//! Limits how much replicated state one organization can create in a region.
//!
//! Archived sandboxes use no quota, but every node keeps their records in memory. Proposers check the limit, so the log
//! applies in the same way on every release, and concurrent requests may exceed it slightly.

use std::collections::BTreeMap;

use atoll_api::egress::EgressPolicy;
use atoll_api::sandbox::{Egress, SandboxSpec};
use atoll_api::services::ServiceSpec;

use crate::state::region::{HistoryCommand, RegionCommand, RegionState, SandboxRecord};

/// The approximate memory that a string takes in addition to its text.
const STRING_OVERHEAD_BYTES: usize = 32;
/// The approximate memory of one checkpoint in a history, without its list of layers.
const HISTORY_ENTRY_BYTES: usize = 512;

/// The number of sandbox and volume records, and the size of their user-supplied fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Footprint {
    pub records: usize,
    pub bytes: usize,
}

impl Footprint {
    /// The limit for one organization in one region.
    pub const LIMIT: Footprint = Footprint { records: 200_000, bytes: 256 << 20 };
}

impl RegionState {
    /// Whether the command would grow an organization's footprint beyond the limit. Shrinking it is always allowed.
    pub fn exceeds_footprint(&self, command: &RegionCommand, limit: Footprint) -> bool {
        use RegionCommand::*;
        let growth = match command {
            CreateSandbox { sandbox, .. }
            | CreateUnbuilt { sandbox, .. }
            | QueueSandbox { sandbox, .. }
            | ForkSandbox { sandbox, .. }
            | ClaimWarm { sandbox, .. } => {
                Some((sandbox.organization_id, 1, record_bytes(&sandbox.spec, &sandbox.labels)))
            }
            ForkMany { batch, .. } => {
                let (template, count) = (&batch.template, batch.forks.len());
                Some((
                    template.organization_id,
                    count,
                    count * record_bytes(&template.spec, &template.labels),
                ))
            }
            // The new checkpoint evicts the oldest.
            History { sandbox_id, command: HistoryCommand::Keep { .. }, .. }
                if self.sandboxes.get(sandbox_id).is_some_and(|record| record.is_history_full()) =>
            {
                None
            }
            History {
                sandbox_id,
                command:
                    HistoryCommand::Create { .. } | HistoryCommand::Add { .. } | HistoryCommand::Keep { .. },
                ..
            } => {
                self.sandboxes.get(sandbox_id).map(|record| (record.organization_id, 0, HISTORY_ENTRY_BYTES))
            }
            SetLabels { sandbox_id, labels, .. } => self.sandboxes.get(sandbox_id).map(|record| {
                (record.organization_id, 0, map_bytes(labels).saturating_sub(map_bytes(&record.labels)))
            }),
            UpdateLabels { sandbox_id, update, .. } => self.sandboxes.get(sandbox_id).map(|record| {
                let after = map_bytes(&update.apply_to(&record.labels));
                (record.organization_id, 0, after.saturating_sub(map_bytes(&record.labels)))
            }),
            SetEgress { sandbox_id, egress, .. } => self.sandboxes.get(sandbox_id).map(|record| {
                (
                    record.organization_id,
                    0,
                    egress_bytes(egress).saturating_sub(egress_bytes(&record.spec.egress)),
                )
            }),
            SetEgressPolicy { sandbox_id, policy, .. } => self.sandboxes.get(sandbox_id).map(|record| {
                let before = policy_bytes(record.spec.egress.policy.as_deref());
                (record.organization_id, 0, policy_bytes(policy.as_deref()).saturating_sub(before))
            }),
            SetSecrets { sandbox_id, secrets, .. } => self.sandboxes.get(sandbox_id).map(|record| {
                (
                    record.organization_id,
                    0,
                    text_bytes(secrets.texts()).saturating_sub(text_bytes(record.spec.secrets.texts())),
                )
            }),
            SetService { sandbox_id, name, spec: Some(spec), .. } => {
                self.sandboxes.get(sandbox_id).map(|record| {
                    let before = record.spec.services.specs.get_key_value(name).map_or(0, service_bytes);
                    (record.organization_id, 0, service_bytes((name, spec)).saturating_sub(before))
                })
            }
            _ => None,
        };
        let Some((organization_id, records, bytes)) = growth else { return false };
        let used = self.index.footprints.get(&organization_id).copied().unwrap_or_default();
        records > 0 && used.records + records > limit.records || bytes > 0 && used.bytes + bytes > limit.bytes
    }
}

pub(crate) fn stored_bytes(record: &SandboxRecord) -> usize {
    let entries = record.storage.history.entries.iter();
    let history: usize =
        entries.map(|entry| HISTORY_ENTRY_BYTES + size_of_val(entry.layers.as_slice())).sum();
    record_bytes(&record.spec, &record.labels) + history
}

fn record_bytes(spec: &SandboxSpec, labels: &BTreeMap<String, String>) -> usize {
    let paths = spec.all_mounts().flat_map(|mount| [&mount.path, &mount.sub_path]);
    let others = spec.entrypoint.iter().chain(spec.secrets.texts()).chain(paths);
    let services: usize = spec.services.specs.iter().map(service_bytes).sum();
    services + map_bytes(labels) + map_bytes(&spec.env) + egress_bytes(&spec.egress) + text_bytes(others)
}

fn egress_bytes(egress: &Egress) -> usize {
    let optional = [&egress.cidrs_as_given, &egress.domains_as_given, &egress.proxy];
    text_bytes(egress.cidrs.iter().chain(&egress.domains).chain(optional.into_iter().flatten()))
        + policy_bytes(egress.policy.as_deref())
}

fn policy_bytes(policy: Option<&EgressPolicy>) -> usize {
    // A parsed rule holds each path segment in its own string.
    let bytes = |rule: String| rule.len() + rule.split([' ', '/']).count() * STRING_OVERHEAD_BYTES;
    policy.iter().flat_map(|policy| &policy.rules).map(|rule| bytes(rule.to_string())).sum()
}

fn service_bytes((name, spec): (&String, &ServiceSpec)) -> usize {
    size_of::<ServiceSpec>() + text_bytes(spec.texts().chain([name]))
}

fn map_bytes(map: &BTreeMap<String, String>) -> usize {
    text_bytes(map.keys().chain(map.values()))
}

fn text_bytes<'a>(texts: impl Iterator<Item = &'a String>) -> usize {
    texts.map(|text| text.len() + STRING_OVERHEAD_BYTES).sum()
}
