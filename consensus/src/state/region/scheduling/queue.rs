//! Sandboxes that are queued because no node had capacity. The leader places them as capacity becomes free.
//!
//! ```text
//!  QueueSandbox ─▶ queued: no node, generation 0 ─┬ PlaceSandbox ───▶ Pending, like a new sandbox
//!                                                 └ TimeOutSandbox ─▶ deleted; readable for a day
//! ```

use atoll_api::ids::{OrganizationId, SandboxId, SnapshotId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::TerminationReason;
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::Expiring;
use crate::state::region::{NewSandbox, NodeUsage, RegionRejection, RegionState, SandboxRecord};

/// Maximum queued sandboxes per organization, if the command sets no limit.
pub const WAITING_MAX: usize = 100;
/// Maximum timed-out records per organization. The oldest are evicted first.
pub const TIMED_OUT_MAX: usize = 2 * WAITING_MAX;
/// How long clients can read the record of a timed-out sandbox.
pub const TIMED_OUT_RETENTION_MS: u64 = 24 * 3_600 * 1_000;

const MS_PER_MINUTE: u64 = 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// Sequence number in the queue. Lower numbers are served first.
    pub number: u64,
    /// The queue timeout requested by the user.
    pub minutes: u32,
    pub until_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timed_out_at_ms: Option<u64>,
}

/// Whether a new sandbox is placed immediately or queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InitialPlacement {
    OnNode,
    InQueue { minutes: u32, waiting_max: u64 },
}

impl SandboxRecord {
    /// Returns `false` for archived and queued sandboxes.
    pub fn has_node(&self) -> bool {
        !self.is_archived() && self.waiting.is_none()
    }
}

impl RegionState {
    /// Returns the queued sandboxes in FIFO order.
    pub fn queue(&self) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let sandbox_ids = self.index.queue.values();
        sandbox_ids.filter_map(|sandbox_id| Some((*sandbox_id, self.sandboxes.get(sandbox_id)?)))
    }

    /// Returns the organizations that have queued sandboxes.
    pub fn queued_organizations(&self) -> impl Iterator<Item = OrganizationId> {
        self.index.waiting.keys().copied()
    }

    pub fn queue_depth(&self, organization_id: OrganizationId) -> u64 {
        self.index.waiting.get(&organization_id).map_or(0, |waiting| waiting.sandboxes)
    }

    /// Returns the resources that all queued sandboxes request.
    pub fn queued_demand(&self) -> NodeUsage {
        self.index.waiting.values().copied().fold(NodeUsage::default(), NodeUsage::plus)
    }

    /// Returns the queued sandboxes whose deadline has passed, earliest first.
    pub fn past_queue_deadline(&self, now_ms: u64) -> impl Iterator<Item = SandboxId> {
        let due = self.index.queue_deadlines.iter().take_while(move |(until_ms, _)| *until_ms <= now_ms);
        due.map(|(_, sandbox_id)| *sandbox_id)
    }

    /// Returns the final record of a sandbox that timed out in the queue.
    pub fn timed_out(
        &self,
        organization_id: OrganizationId,
        sandbox_id: SandboxId,
    ) -> Option<&SandboxRecord> {
        self.timed_out.get(&organization_id)?.get(&sandbox_id)
    }

    pub(crate) fn queue_sandbox(
        &mut self,
        sandbox_id: SandboxId,
        snapshot_id: Option<SnapshotId>,
        minutes: u32,
        waiting_max: Option<u64>,
        sandbox: NewSandbox,
        now_ms: u64,
    ) -> ApplyResult {
        let initial =
            InitialPlacement::InQueue { minutes, waiting_max: waiting_max.unwrap_or(WAITING_MAX as u64) };
        match snapshot_id {
            None => self.create_sandbox(sandbox_id, None, sandbox, initial, now_ms),
            Some(snapshot_id) => self.create_unbuilt(sandbox_id, snapshot_id, sandbox, initial, now_ms),
        }
    }

    /// Checks that the sandbox can be queued and returns its queue entry.
    pub(crate) fn queue_entry(
        &self,
        sandbox: &NewSandbox,
        minutes: u32,
        waiting_max: u64,
        now_ms: u64,
    ) -> Result<Waiting, RegionRejection> {
        if sandbox.spec.link.is_some() {
            return Err(RegionRejection::NotLinkable);
        }
        if self.queue_depth(sandbox.organization_id) >= waiting_max {
            return Err(RegionRejection::TooManyWaiting(waiting_max));
        }
        let last = self.index.queue.last_key_value().map(|(number, _)| *number);
        Ok(Waiting {
            number: last.map_or(0, |last| last.saturating_add(1)),
            minutes,
            until_ms: now_ms.saturating_add(u64::from(minutes) * MS_PER_MINUTE),
            timed_out_at_ms: None,
        })
    }

    pub(crate) fn time_out_sandbox(&mut self, sandbox_id: SandboxId, now_ms: u64) -> ApplyResult {
        if self.timed_out.values().any(|records| records.contains_key(&sandbox_id)) {
            return Ok(());
        }
        let record = self.live_record(sandbox_id)?;
        // The sandbox may have just been placed.
        let Some(waiting) = record.waiting else { return Err(RegionRejection::StaleReport) };
        let mut last = record.clone();
        last.record_termination(TerminationReason::QueueTimeout, now_ms);
        last.desired = Desired::Deleted;
        last.phase = Phase::Stopped;
        last.waiting = Some(Waiting { timed_out_at_ms: Some(now_ms), ..waiting });
        last.touch(now_ms);
        // The environment is no longer needed and may be large.
        last.spec.env.clear();
        self.mark_deleted(sandbox_id, TerminationReason::QueueTimeout, now_ms);
        self.insert_timed_out(sandbox_id, last);
        Ok(())
    }

    fn insert_timed_out(&mut self, sandbox_id: SandboxId, record: SandboxRecord) {
        let organization_id = record.organization_id;
        self.index.expiries.extend(expiry_of(sandbox_id, &record));
        let records = self.timed_out.entry(organization_id).or_default();
        records.insert(sandbox_id, record);
        if records.len() > TIMED_OUT_MAX
            && let Some((_, oldest)) = records.iter().map(|(id, record)| (record.updated_at_ms, *id)).min()
        {
            self.remove_timed_out(organization_id, oldest);
        }
    }

    pub(crate) fn remove_timed_out(&mut self, organization_id: OrganizationId, sandbox_id: SandboxId) {
        let Some(records) = self.timed_out.get_mut(&organization_id) else { return };
        if let Some(expiry) = records.remove(&sandbox_id).and_then(|record| expiry_of(sandbox_id, &record)) {
            self.index.expiries.remove(&expiry);
        }
        if records.is_empty() {
            self.timed_out.remove(&organization_id);
        }
    }
}

/// Returns the expiry entry for a timed-out record.
pub(crate) fn expiry_of(sandbox_id: SandboxId, record: &SandboxRecord) -> Option<(u64, Expiring)> {
    let expires_at_ms = record.waiting?.timed_out_at_ms?.saturating_add(TIMED_OUT_RETENTION_MS);
    Some((expires_at_ms, Expiring::TimedOut(record.organization_id, sandbox_id)))
}
