//! Partial updates of a sandbox's network rules, intervals and labels. Each update is retried if a concurrent change
//! invalidates its Raft command.

use atoll_api::access::Caller;
use atoll_api::egress::EgressUpdate;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Egress;
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::{
    Intervals, RegionCommand, RegionOutcome, RegionRejection, SandboxRecord,
};
use atoll_ops::regional::{SetEgress, SetIntervals, UpdateEgressPolicy, UpdateLabels};
use atoll_ops::{IntervalChange, OpError, SandboxReference, SandboxView};

use super::{SettingsHandler, check_relabeling};
use crate::organizations::secrets::validate_proxy;
use crate::region::{bad_request, map_rejection, unavailable};
use crate::sandboxes::egress::validate_policy;

/// An attempt fails only if another update succeeds, so this many simultaneous updates all succeed.
const ATTEMPTS_MAX: usize = 32;

impl SettingsHandler {
    pub(super) async fn set_egress(&self, caller: &Caller, set: SetEgress) -> Result<SandboxView, OpError> {
        let SetEgress { sandbox, block_all, networks, domains, proxy, expected } = set;
        let (networks, domains, proxy) = (networks.as_deref(), domains.as_deref(), proxy.as_deref());
        let change = EgressUpdate { block_all, networks, domains, proxy };
        // A retry cannot satisfy the caller's own precondition.
        let attempts = if expected.is_some() { 1 } else { ATTEMPTS_MAX };
        self.compare_and_swap(caller, sandbox, attempts, |sandbox_id, record| {
            let current = &record.spec.egress;
            let egress = change.apply_to(current).map_err(bad_request)?;
            validate_proxy(&egress, !record.spec.secrets.is_empty())?;
            let expected =
                expected.clone().unwrap_or_else(|| Box::new(Egress { policy: None, ..current.clone() }));
            Ok(RegionCommand::SetEgress { sandbox_id, egress, expected: Some(expected), now_ms: now_ms() })
        })
        .await
    }

    pub(super) async fn update_egress_policy(
        &self,
        caller: &Caller,
        op: UpdateEgressPolicy,
    ) -> Result<SandboxView, OpError> {
        let UpdateEgressPolicy { sandbox, update } = op;
        self.records.confirm_rule_sets(caller, &update.rules.new_rules()).await?;
        self.compare_and_swap(caller, sandbox, ATTEMPTS_MAX, |sandbox_id, record| {
            let current = record.spec.egress.policy.clone().unwrap_or_default();
            let policy = update.apply_to(&current).map_err(bad_request)?;
            let policy = validate_policy(&self.peers, record, policy)?;
            Ok(RegionCommand::SetEgressPolicy {
                sandbox_id,
                policy,
                expected: Some(current),
                now_ms: now_ms(),
            })
        })
        .await
    }

    pub(super) async fn set_intervals(
        &self,
        caller: &Caller,
        set: SetIntervals,
    ) -> Result<SandboxView, OpError> {
        let SetIntervals { sandbox, change } = set;
        self.compare_and_swap(caller, sandbox, ATTEMPTS_MAX, |sandbox_id, record| {
            let (intervals, expected) = (changed_intervals(record, change)?, Some(record.intervals));
            Ok(RegionCommand::SetIntervals { sandbox_id, intervals, expected, now_ms: now_ms() })
        })
        .await
    }

    pub(super) async fn update_labels(
        &self,
        caller: &Caller,
        op: UpdateLabels,
    ) -> Result<SandboxView, OpError> {
        let UpdateLabels { sandbox, update } = op;
        self.compare_and_swap(caller, sandbox, ATTEMPTS_MAX, |sandbox_id, record| {
            check_relabeling(record, &update.apply_to(&record.labels))?;
            Ok(RegionCommand::UpdateLabels { sandbox_id, update: update.clone(), now_ms: now_ms() })
        })
        .await
    }

    /// Builds a command from the latest record and proposes it, up to `attempts` times while it is rejected as stale.
    async fn compare_and_swap(
        &self,
        caller: &Caller,
        mut sandbox: SandboxReference,
        attempts: usize,
        build_command: impl Fn(SandboxId, &SandboxRecord) -> Result<RegionCommand, OpError>,
    ) -> Result<SandboxView, OpError> {
        for _ in 0..attempts {
            let view = self.records.find_latest(caller, &sandbox).await?;
            // The name may be reused between attempts.
            sandbox = view.sandbox_id.into();
            let command = build_command(view.sandbox_id, &view.record)?;
            self.records.check_footprint(&command)?;
            match self.records.group.propose(command).await.map_err(unavailable)? {
                RegionOutcome::Applied => return self.records.find(caller, &sandbox),
                RegionOutcome::Rejected(RegionRejection::StaleSetting) => {}
                RegionOutcome::Rejected(rejection) => return Err(map_rejection(rejection)),
            }
        }
        Err(map_rejection(RegionRejection::StaleSetting))
    }
}

fn changed_intervals(record: &SandboxRecord, change: IntervalChange) -> Result<Intervals, OpError> {
    // Setting one interval of a deletion policy ends the policy, so that a shorter auto-stop deletes nothing.
    let separate = Intervals { deletes_when_idle: Some(false), ..record.intervals };
    Ok(match change {
        IntervalChange::Stop(minutes) => Intervals { auto_stop_minutes: minutes, ..separate },
        IntervalChange::Pause(minutes) => Intervals { auto_pause_minutes: minutes, ..separate },
        IntervalChange::Delete(minutes) => Intervals { auto_delete_minutes: minutes, ..separate },
        IntervalChange::Archive(minutes) => Intervals { auto_archive_minutes: minutes, ..record.intervals },
        IntervalChange::Idle(change) => record.intervals_after(change).ok_or_else(|| {
            bad_request("the sandbox has no idle policy; give both a timeout and an action")
        })?,
    })
}
