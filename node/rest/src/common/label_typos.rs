//! Rejects near misses of security labels, and warns about other labels that have no effect.

use std::collections::BTreeMap;

use atoll_api::labels::{Typo, find_typo};
use atoll_ops::regional::{Create, DiskOp, Get, RegionOp, SandboxOp, SettingsOp, VolumeOp};
use atoll_ops::{Op, SandboxReference};

use super::auth::Requester;
use super::errors::ApiError;

/// Keeps other warnings within the response's limit.
const WARNINGS_MAX: usize = 3;

/// Returns the labels that an operation sets, and the sandbox whose stored labels the client may have copied.
fn labels_of(op: &Op) -> Option<(&BTreeMap<String, String>, Option<&SandboxReference>)> {
    let Op::Region(op) = op else { return None };
    match op {
        RegionOp::Sandbox(SandboxOp::Create(Create(create))) => Some((&create.labels, None)),
        RegionOp::Volume(VolumeOp::CreateVolume(create)) => Some((&create.labels, None)),
        RegionOp::Settings(SettingsOp::SetLabels(set)) => Some((&set.labels, Some(&set.sandbox))),
        RegionOp::Settings(SettingsOp::UpdateLabels(op)) => Some((&op.update.set, Some(&op.sandbox))),
        RegionOp::Disk(DiskOp::ForkMany(batch)) => Some((&batch.labels, None)),
        _ => None,
    }
}

pub(super) async fn check(requester: &Requester, op: &Op) -> Result<(), ApiError> {
    let Some((labels, sandbox)) = labels_of(op) else { return Ok(()) };
    let typos: Vec<_> =
        labels.iter().filter_map(|(key, value)| Some((key, value, find_typo(key, value)?))).collect();
    // Clients change one label by writing all of them back, including typos that an earlier release accepted.
    let stored = match sandbox.filter(|_| typos.iter().any(|(_, _, typo)| matches!(typo, Typo::Unsafe(_)))) {
        Some(sandbox) => requester.perform(Get { sandbox: sandbox.clone() }).await?.record.labels,
        None => BTreeMap::new(),
    };
    let mut warnings = Vec::new();
    for (key, value, typo) in typos {
        match typo {
            Typo::Unsafe(message) if stored.get(key) != Some(value) => {
                return Err(ApiError::Invalid(message));
            }
            Typo::Unsafe(message) => warnings.insert(0, message),
            Typo::Harmless(message) => warnings.push(message),
        }
    }
    warnings.into_iter().take(WARNINGS_MAX).for_each(|message| requester.warn(message));
    Ok(())
}
