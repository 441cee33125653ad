//! A sandbox's lifecycle: creation, placement, desired state, reported phases and deletion.

use atoll_api::ids::{Generation, SandboxId, WarmPoolId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_api::termination::{FailureCause, TerminationReason};

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::{Expiring, NodeUsage};
use crate::state::region::scheduling::queue::InitialPlacement;
use crate::state::region::{
    Access, CapturePurpose, Disk, Failover, NewSandbox, NodeHealth, Origin, RegionRejection, RegionState,
    Resize, SandboxRecord, Storage, Successor, Warm,
};

/// How long after creation a deleted sandbox keeps a tombstone. Longer than any proposer retries
/// `CreateSandbox` (the public API gives up after 40 s).
pub const RETRY_WINDOW_MS: u64 = 120_000;

/// Maximum public ports per sandbox.
pub const PUBLIC_PORTS_MAX: usize = 64;

/// The contents of an owner's [`crate::state::region::RegionCommand::ReportPhase`].
pub(crate) struct PhaseReport {
    pub(crate) phase: Phase,
    pub(crate) reason: Option<String>,
    pub(crate) is_saved: Option<bool>,
    pub(crate) cause: Option<FailureCause>,
}

impl RegionState {
    pub(crate) fn create_sandbox(
        &mut self,
        sandbox_id: SandboxId,
        pool_id: Option<WarmPoolId>,
        mut sandbox: NewSandbox,
        initial: InitialPlacement,
        now_ms: u64,
    ) -> ApplyResult {
        if self.ordinal != Some(sandbox_id.region()) {
            return Err(RegionRejection::WrongRegion);
        }
        if let Some(record) = self.sandboxes.get(&sandbox_id) {
            let is_duplicate = record.origin.warm.map(|warm| warm.pool_id) == pool_id
                && record.origin.parent.is_none()
                && record.origin.build.is_none()
                && record.matches_request(&sandbox);
            return if is_duplicate { Ok(()) } else { Err(RegionRejection::IdTaken) };
        }
        if self.tombstones.contains_key(&sandbox_id) {
            return Err(RegionRejection::Deleting);
        }
        // Check this before capacity, because retrying on another node would not help.
        self.check_request(&sandbox)?;
        if pool_id.is_none() && self.by_name(sandbox.organization_id, &sandbox.name).is_some() {
            return Err(RegionRejection::NameTaken(sandbox.name));
        }
        self.check_link(&sandbox, pool_id)?;
        self.check_volumes(&sandbox, pool_id)?;
        self.pin_volume_versions(&mut sandbox)?;
        let share = NodeUsage::of(sandbox.spec.resources, Desired::Running);
        self.check_sandbox_size(sandbox.organization_id, sandbox.spec.resources)?;
        match pool_id {
            None => self.check_quota(sandbox.organization_id, share)?,
            Some(_) => self.check_warm_quota(sandbox.organization_id, share)?,
        }
        let (generation, waiting) = match initial {
            InitialPlacement::OnNode => {
                self.check_capacity(sandbox.node_id, share)?;
                (Generation::FIRST, None)
            }
            InitialPlacement::InQueue { minutes, waiting_max } => {
                (Generation(0), Some(self.queue_entry(&sandbox, minutes, waiting_max, now_ms)?))
            }
        };

        let NewSandbox {
            organization_id,
            name,
            spec,
            labels,
            pinned_labels,
            public,
            intervals,
            preview_token_hash,
            node_id,
            destroy_at_ms,
            request,
            memory,
        } = sandbox;
        if pool_id.is_none() {
            self.names.entry(organization_id).or_default().insert(name.clone(), sandbox_id);
        }
        let mut record = SandboxRecord {
            organization_id,
            name,
            spec,
            labels,
            pinned_labels,
            desired: Desired::Running,
            desired_version: 1,
            phase: Phase::Pending,
            stop_reason: None,
            termination: None,
            reported_cause: None,
            unresponsive_at: None,
            node_isolation: Default::default(),
            placement: Placement { node_id, generation },
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            untouched_since_ms: None,
            destroy_at_ms,
            intervals,
            access: Access::new(public, preview_token_hash),
            storage: Storage { memory, ..Storage::default() },
            origin: Origin {
                warm: pool_id.map(|pool_id| Warm { pool_id, claim_id: None }),
                request,
                ..Origin::default()
            },
            resize: Resize::default(),
            waiting,
        };
        self.track_node_isolation(&mut record, node_id, &Phase::Pending);
        self.accrue_usage(organization_id, self.metered_usage(organization_id), now_ms);
        // Drop the usage record of any earlier sandbox with this ID.
        self.remove_item(sandbox_id);
        self.track_creation(sandbox_id, &record);
        self.index.add_sandbox(sandbox_id, &record);
        self.sandboxes.insert(sandbox_id, record);
        Ok(())
    }

    pub(crate) fn set_public_port(
        &mut self,
        sandbox_id: SandboxId,
        port: u16,
        public: bool,
        now_ms: u64,
    ) -> ApplyResult {
        let ports = &self.live_record(sandbox_id)?.access.public_ports;
        if public && ports.len() >= PUBLIC_PORTS_MAX && !ports.contains(&port) {
            return Err(RegionRejection::TooManyPorts(PUBLIC_PORTS_MAX));
        }
        self.set_setting(sandbox_id, now_ms, |record| {
            match public {
                true => record.access.public_ports.insert(port),
                false => record.access.public_ports.remove(&port),
            };
        })
    }

    pub(crate) fn check_request(&self, sandbox: &NewSandbox) -> ApplyResult {
        let earlier =
            sandbox.request.and_then(|request| self.created_by(sandbox.organization_id, request.key));
        earlier.map_or(Ok(()), |sandbox_id| Err(RegionRejection::Repeated(sandbox_id)))
    }

    pub(crate) fn place_sandbox(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let current = record.placement.generation;
        if record.placement == placement {
            return Ok(());
        }
        if placement.generation.0.checked_sub(1) != Some(current.0) {
            return Err(RegionRejection::StaleGeneration { current });
        }
        if record.desired == Desired::Archived {
            return Err(RegionRejection::Archived);
        }
        if record.will_have_no_disk() {
            return Err(record.no_disk_rejection());
        }
        if record.spec.link.is_some() {
            return Err(RegionRejection::NotLinkable);
        }
        self.check_affinity(sandbox_id, record, placement.node_id)?;
        let owner = self.nodes.get(&record.placement.node_id);
        let owner_is_down = owner.is_none_or(|node| node.health == NodeHealth::Down);
        if !owner_is_down && record.phase != Phase::Pending {
            return Err(RegionRejection::OwnerAlive);
        }
        let share = NodeUsage::of(record.spec.resources, record.desired);
        // If the sandbox stays on its node, do not count its reservation twice.
        let is_same_node = record.placement.node_id == placement.node_id && record.has_node();
        let own = if is_same_node { NodeUsage::for_record(record) } else { NodeUsage::default() };
        self.check_capacity_excluding(placement.node_id, share, own)?;
        let last = record.storage.last_restore_point.as_ref().filter(|_| record.phase != Phase::Pending);
        let last = last.map(|saved| self.failover_restore_point(record.placement.node_id, saved));

        self.update_record(sandbox_id, |record| {
            // The bucket's copy may be older than the memory.
            if last
                .as_ref()
                .is_some_and(|last| record.restore_point().is_some_and(|it| it.image != last.image))
                && record.storage.suspension.take().is_some_and(|suspension| suspension.memory.is_some())
            {
                record.record_termination(TerminationReason::NodeLost, now_ms);
            }
            record.pass_to(Successor::Failover { to: placement });
            if let Some(saved) = last {
                record.storage.disk = Disk::Saved(saved.clone());
                record.storage.last_restore_point = Some(saved);
            }
            if let Some(saved) = record.restore_point().filter(|_| record.phase != Phase::Pending) {
                record.storage.failover = Some(Failover::from_saved_disk(saved, now_ms));
            }
            record.phase = Phase::Pending;
            record.touch_recovering(now_ms);
        });
        self.delete_linked(sandbox_id, now_ms);
        Ok(())
    }

    pub(crate) fn set_desired(
        &mut self,
        sandbox_id: SandboxId,
        desired: Desired,
        now_ms: u64,
        reason: Option<TerminationReason>,
        message: Option<String>,
    ) -> ApplyResult {
        let record = self.sandboxes.get(&sandbox_id).ok_or(RegionRejection::NotFound)?;
        let reason = reason.unwrap_or_else(|| record.implied_reason(desired, now_ms));
        let desired = match desired {
            Desired::Stopped if record.is_ephemeral() => Desired::Deleted,
            other => other,
        };
        if record.desired == Desired::Deleted && desired != Desired::Deleted {
            return Err(RegionRejection::Deleting);
        }
        if record.desired == desired && !has_diverged(desired, &record.phase) {
            return Ok(());
        }
        if desired == Desired::Deleted {
            self.check_unused(sandbox_id, record)?;
            self.mark_deleted(sandbox_id, reason, now_ms);
            return Ok(());
        }
        if record.warm_pool().is_some() {
            return Err(RegionRejection::Unclaimed);
        }
        if record.waiting.is_some() {
            return Err(RegionRejection::StillWaiting);
        }
        if record.desired == Desired::Archived {
            let archived = record.is_archived();
            return Err(if archived { RegionRejection::Archived } else { RegionRejection::InTransition });
        }
        if record.will_have_no_disk() {
            return Err(record.no_disk_rejection());
        }
        match desired {
            Desired::Running => {
                let own = NodeUsage::for_record(record);
                let additional = NodeUsage::of(record.spec.resources, desired).saturating_sub(own);
                self.check_quota(record.organization_id, additional)?;
                // A failover checks the capacity of the next node.
                if !(record.is_suspended() && record.phase == Phase::Lost) {
                    self.check_resume_capacity(record)?;
                }
            }
            Desired::Paused => check_pause(record)?,
            Desired::Archived => check_archive(record)?,
            Desired::Stopped | Desired::Deleted => {}
        }
        let transitional_phase = transitional_phase(desired, &record.phase);
        self.update_record(sandbox_id, |record| {
            // A paused sandbox that has just moved may not have imported its memory yet.
            if (record.desired, desired) != (Desired::Paused, Desired::Running) {
                record.storage.memory = None;
            }
            record.desired = desired;
            record.desired_version = record.desired_version.saturating_add(1);
            record.replace_missing_disk(now_ms);
            record.stop_reason = message;
            if desired == Desired::Stopped {
                record.record_termination(reason, now_ms);
            }
            if !matches!(record.phase, Phase::Pending | Phase::Lost) {
                record.phase = transitional_phase;
            }
            if desired == Desired::Archived {
                record.storage.archive_failure = None;
                record.request_capture(CapturePurpose::Archive);
            }
            record.touch(now_ms);
        });
        if desired != Desired::Running {
            self.delete_linked(sandbox_id, now_ms);
        }
        Ok(())
    }

    pub(crate) fn report_fault(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        reason: String,
    ) -> ApplyResult {
        self.reported_record(sandbox_id, placement)?;
        self.update_record(sandbox_id, |record| record.stop_reason = Some(reason));
        Ok(())
    }

    pub(crate) fn report_disk_pressure(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        is_frozen: bool,
    ) -> ApplyResult {
        self.reported_record(sandbox_id, placement)?;
        self.update_record(sandbox_id, |record| record.storage.frozen_at = is_frozen.then_some(placement));
        Ok(())
    }

    pub(crate) fn report_unresponsive(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        is_unresponsive: bool,
    ) -> ApplyResult {
        self.reported_record(sandbox_id, placement)?;
        let run = is_unresponsive.then_some((placement, desired_version));
        self.update_record(sandbox_id, |record| record.unresponsive_at = run);
        Ok(())
    }

    pub(crate) fn report_phase(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        PhaseReport { phase, reason, is_saved, cause }: PhaseReport,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.reported_record(sandbox_id, placement)?;
        if record.desired_version != desired_version {
            return Err(RegionRejection::StaleReport);
        }
        if record.is_archived() && phase == Phase::Archived {
            return Ok(());
        }
        let is_archive_due = record.desired == Desired::Archived && !record.is_archive_awaited();
        match phase {
            Phase::Pending | Phase::Lost => return Err(RegionRejection::NotReportable),
            // The sandbox has no owner, or no disk yet.
            _ if record.is_archived() || record.is_disk_awaited() => {
                return Err(RegionRejection::NotReportable);
            }
            Phase::Archived if !is_archive_due => return Err(RegionRejection::NotReportable),
            Phase::Archiving if record.desired != Desired::Archived => {
                return Err(RegionRejection::NotReportable);
            }
            Phase::Starting
            | Phase::Running
            | Phase::Stopping
            | Phase::Stopped
            | Phase::Pausing
            | Phase::Paused
            | Phase::Resuming
            | Phase::Archiving
            | Phase::Archived
            | Phase::Failed { .. } => {}
        }
        let is_deleted = phase == Phase::Stopped && record.is_ephemeral();
        let has_exited = matches!(phase, Phase::Stopped | Phase::Failed { .. });
        let is_transition = record.phase != phase;
        // A delayed or repeated report of the stop must not undo the report of its restore point.
        if let Some(is_saved) = is_saved.filter(|is_saved| *is_saved || is_transition) {
            self.update_record(sandbox_id, |record| {
                record.storage.is_unsaved = !is_saved;
                record.storage.ahead_at.take_if(|_| is_saved);
                record.storage.restore_point_failure = None;
            });
        }
        if is_transition {
            self.update_record(sandbox_id, |record| {
                record.phase = phase;
                record.reported_cause = cause;
                record.storage.is_unsaved &= record.phase != Phase::Running;
                record.stop_reason = reason.or(record.stop_reason.take());
                if !matches!(record.phase, Phase::Starting | Phase::Resuming) {
                    record.storage.memory = None;
                }
                match (&record.phase, record.desired) {
                    (Phase::Starting | Phase::Resuming | Phase::Running, Desired::Running)
                    | (Phase::Stopped, Desired::Stopped)
                    | (Phase::Paused, Desired::Paused) => record.touch_recovering(now_ms),
                    _ => record.touch(now_ms),
                }
            });
        }
        if has_exited {
            self.delete_linked(sandbox_id, now_ms);
        }
        if is_deleted {
            self.mark_deleted(sandbox_id, TerminationReason::Stopped, now_ms);
        }
        Ok(())
    }

    pub(crate) fn report_cold_start(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        reason: String,
        cause: TerminationReason,
        now_ms: u64,
    ) -> ApplyResult {
        let is_repeated = self.reported_record(sandbox_id, placement)?.phase == Phase::Running;
        let report = PhaseReport { phase: Phase::Running, reason: Some(reason), is_saved: None, cause: None };
        self.report_phase(sandbox_id, placement, desired_version, report, now_ms)?;
        if !is_repeated {
            self.update_record(sandbox_id, |record| record.record_termination(cause, now_ms));
        }
        Ok(())
    }

    pub(crate) fn report_deleted(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: Option<u64>,
    ) -> ApplyResult {
        let Some(record) = self.sandboxes.get(&sandbox_id) else { return Ok(()) };
        if record.placement != placement {
            return Err(RegionRejection::StaleGeneration { current: record.placement.generation });
        }
        if record.desired != Desired::Deleted {
            return Err(RegionRejection::StaleReport);
        }
        self.remove_record(sandbox_id);
        self.track_removal(sandbox_id, now_ms.unwrap_or_default());
        Ok(())
    }

    /// Marks a sandbox as deleted so that its owner removes it. Without an owner, the record is removed
    /// immediately.
    pub(crate) fn mark_deleted(&mut self, sandbox_id: SandboxId, reason: TerminationReason, now_ms: u64) {
        self.delete_linked(sandbox_id, now_ms);
        self.fail_captures(sandbox_id, "the sandbox was deleted", now_ms);
        self.close_timeline(sandbox_id, reason, now_ms);
        self.free_name(sandbox_id);
        self.drop_tokens_of(sandbox_id);
        self.update_record(sandbox_id, |record| {
            record.desired = Desired::Deleted;
            record.record_termination(reason, now_ms);
            record.desired_version = record.desired_version.saturating_add(1);
            record.storage.captures.clear();
            record.touch(now_ms);
        });
        self.close_item(sandbox_id);
        self.retain_termination(sandbox_id);
        if self.sandboxes.get(&sandbox_id).is_some_and(|record| !record.has_node()) {
            self.remove_record(sandbox_id);
        }
    }

    pub(super) fn free_name(&mut self, sandbox_id: SandboxId) {
        let Some(record) = self.sandboxes.get(&sandbox_id) else { return };
        let Some(names) = self.names.get_mut(&record.organization_id) else { return };
        if names.get(&record.name) == Some(&sandbox_id) {
            names.remove(&record.name);
        }
        if names.is_empty() {
            self.names.remove(&record.organization_id);
        }
    }

    /// Removes the record of a sandbox that was marked deleted.
    pub(crate) fn remove_record(&mut self, sandbox_id: SandboxId) {
        self.track_change(sandbox_id);
        let Some(record) = self.sandboxes.remove(&sandbox_id) else { return };
        self.track_removal(sandbox_id, record.updated_at_ms);
        self.index.drop_sandbox(sandbox_id, &record);
        // No tombstone is needed once the retry window for the create has passed.
        let expires_at_ms = record.created_at_ms.saturating_add(RETRY_WINDOW_MS);
        if record.updated_at_ms < expires_at_ms {
            self.tombstones.insert(sandbox_id, expires_at_ms);
            self.index.expiries.insert((expires_at_ms, Expiring::Tombstone(sandbox_id)));
        }
    }
}

/// Returns whether the desired state failed or no longer holds. Requesting it again then starts a new
/// attempt.
fn has_diverged(desired: Desired, phase: &Phase) -> bool {
    match desired {
        Desired::Running => matches!(
            phase,
            Phase::Stopping | Phase::Stopped | Phase::Pausing | Phase::Paused | Phase::Failed { .. }
        ),
        Desired::Stopped => matches!(
            phase,
            Phase::Starting
                | Phase::Running
                | Phase::Pausing
                | Phase::Paused
                | Phase::Resuming
                | Phase::Failed { .. }
        ),
        Desired::Paused => matches!(phase, Phase::Running),
        Desired::Archived | Desired::Deleted => false,
    }
}

/// Returns the intermediate phase that shows that the request was accepted.
fn transitional_phase(desired: Desired, phase: &Phase) -> Phase {
    match desired {
        Desired::Running if matches!(phase, Phase::Pausing | Phase::Paused) => Phase::Resuming,
        Desired::Running => Phase::Starting,
        Desired::Paused => Phase::Pausing,
        Desired::Archived => Phase::Archiving,
        Desired::Stopped | Desired::Deleted => Phase::Stopping,
    }
}

fn check_pause(record: &SandboxRecord) -> ApplyResult {
    match record.phase {
        Phase::Running => Ok(()),
        Phase::Pending
        | Phase::Starting
        | Phase::Stopping
        | Phase::Pausing
        | Phase::Resuming
        | Phase::Archiving => Err(RegionRejection::InTransition),
        Phase::Stopped | Phase::Paused | Phase::Failed { .. } | Phase::Lost | Phase::Archived => {
            Err(RegionRejection::NotRunning)
        }
    }
}

fn check_archive(record: &SandboxRecord) -> ApplyResult {
    if record.is_ephemeral() {
        return Err(RegionRejection::Ephemeral);
    }
    if record.resize.previous.is_some() {
        return Err(RegionRejection::InTransition);
    }
    match (record.desired, &record.phase) {
        (Desired::Stopped, Phase::Stopped) => Ok(()),
        (_, Phase::Stopping) | (Desired::Stopped, Phase::Pending) => Err(RegionRejection::InTransition),
        _ => Err(RegionRejection::NotStopped),
    }
}
