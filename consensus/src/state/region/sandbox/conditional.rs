//! Sandbox settings that support compare-and-swap updates.

use atoll_api::egress::EgressPolicy;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Egress};
use atoll_api::secrets::AttachedSecrets;

use crate::state::region::apply::ApplyResult;
use crate::state::region::{Intervals, RegionRejection, RegionState};

impl RegionState {
    pub(crate) fn set_egress(
        &mut self,
        sandbox_id: SandboxId,
        mut egress: Egress,
        expected: Option<&Egress>,
        now_ms: u64,
    ) -> ApplyResult {
        let current = &self.live_record(sandbox_id)?.spec.egress;
        require_unmodified(network_rules(current), expected.map(network_rules), network_rules(&egress))?;
        self.set_setting(sandbox_id, now_ms, |record| {
            egress.policy = record.spec.egress.policy.take();
            record.spec.egress = egress;
        })
    }

    pub(crate) fn set_egress_policy(
        &mut self,
        sandbox_id: SandboxId,
        policy: Option<Box<EgressPolicy>>,
        expected: Option<&EgressPolicy>,
        now_ms: u64,
    ) -> ApplyResult {
        let empty = EgressPolicy::default();
        let current = self.live_record(sandbox_id)?.spec.egress.policy.as_deref().unwrap_or(&empty);
        require_unmodified(current, expected, policy.as_deref().unwrap_or(&empty))?;
        self.set_setting(sandbox_id, now_ms, |record| record.spec.egress.policy = policy)
    }

    pub(crate) fn set_secrets(
        &mut self,
        sandbox_id: SandboxId,
        secrets: AttachedSecrets,
        expected: Option<&AttachedSecrets>,
        now_ms: u64,
    ) -> ApplyResult {
        require_unmodified(&self.live_record(sandbox_id)?.spec.secrets, expected, &secrets)?;
        self.set_setting(sandbox_id, now_ms, |record| record.spec.secrets = secrets)
    }

    pub(crate) fn set_intervals(
        &mut self,
        sandbox_id: SandboxId,
        intervals: Intervals,
        expected: Option<Intervals>,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        if record.spec.link.is_some() && intervals.auto_delete_minutes != 0 {
            return Err(RegionRejection::LinkedNotEphemeral);
        }
        // The timeout has its own command, so it is neither compared nor changed.
        let current = record.intervals;
        let keep_timeout = |intervals: Intervals| Intervals { timeout: current.timeout, ..intervals };
        let intervals = keep_timeout(intervals);
        require_unmodified(current, expected.map(keep_timeout), intervals)?;
        self.set_setting(sandbox_id, now_ms, |record| record.intervals = intervals)
    }

    /// Also accepts a sandbox whose only change since `expected` was to `desired`, which keeps the command idempotent.
    pub(crate) fn check_desired_version(
        &self,
        sandbox_id: SandboxId,
        expected: Option<u64>,
        desired: Desired,
    ) -> ApplyResult {
        let Some(expected) = expected else { return Ok(()) };
        let record = self.live_record(sandbox_id)?;
        let is_duplicate = record.desired == desired && record.desired_version == expected.saturating_add(1);
        if record.desired_version == expected || is_duplicate {
            Ok(())
        } else {
            Err(RegionRejection::StaleSetting)
        }
    }
}

/// Omits the fields that are only displayed, and the egress policy, which has its own command.
fn network_rules(egress: &Egress) -> (bool, &[String], &[String], Option<&str>) {
    (egress.block_all, egress.cidrs.as_slice(), egress.domains.as_slice(), egress.proxy.as_deref())
}

/// Also accepts a setting that already has the new value, which keeps the command idempotent.
fn require_unmodified<T: PartialEq>(current: T, expected: Option<T>, new: T) -> ApplyResult {
    match expected {
        Some(expected) if current != expected && current != new => Err(RegionRejection::StaleSetting),
        _ => Ok(()),
    }
}
