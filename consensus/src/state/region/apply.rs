//! Validates each command against the region's state and applies it. `apply` is deterministic, never panics,
//! and tolerates duplicate commands. It makes no policy decisions: it rejects an invalid proposal, and the
//! proposer chooses again.

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase, Placement, SandboxSpec};

use super::index::NodeUsage;
use super::sandbox::lifecycle::PhaseReport;
use super::scheduling::queue::InitialPlacement;
use super::storage::capture::CaptureReport;
use super::{
    Disk, Move, NewSandbox, PreviewTokenRecord, RegionCommand, RegionOutcome, RegionRejection, RegionState,
    SandboxRecord, SshTokenRecord,
};
use crate::state::outbox::OutboxRejection;

pub(super) type ApplyResult = Result<(), RegionRejection>;

impl RegionState {
    pub fn apply(&mut self, command: RegionCommand) -> RegionOutcome {
        use RegionCommand::*;
        let result = match command {
            BootstrapRegion { ordinal, metered_since_ms, itemized_since_ms, enables_timelines } => self
                .bootstrap_region(ordinal, metered_since_ms, itemized_since_ms)
                .map(|()| self.timelines.is_enabled |= enables_timelines),
            Migrate { now_ms } => {
                self.migrate(now_ms);
                Ok(())
            }
            OfferNode {
                node_id,
                total,
                sandboxes_max,
                now_ms,
                fence,
                isolation,
                min_isolation,
                vm,
                architecture,
            } => self
                .offer_node(node_id, total, sandboxes_max, now_ms, fence, isolation)
                .map(|()| self.set_architecture(node_id, architecture))
                .map(|()| self.set_offers_vm(node_id, vm))
                .map(|()| self.set_min_isolation(node_id, min_isolation)),
            SetNodeHealth { node_id, health, now_ms } => self.set_node_health(node_id, health, now_ms),
            SetRemovalLock { node_id, lock, is_held } => self.set_removal_lock(node_id, lock, is_held),
            GiveUpNode { node_id } => self.give_up_node(node_id),
            ArchiveLost { sandbox_id, now_ms } => self.archive_lost(sandbox_id, now_ms),
            CompleteArchive { sandbox_id, now_ms } => self.complete_archive(sandbox_id, now_ms),
            WithdrawNode { node_id } => self.withdraw_node(node_id),
            CreateSandbox { sandbox_id, sandbox, now_ms } => {
                self.create_sandbox(sandbox_id, None, *sandbox, InitialPlacement::OnNode, now_ms)
            }
            PlaceSandbox { sandbox_id, placement, now_ms } => {
                self.place_sandbox(sandbox_id, placement, now_ms)
            }
            FailOver { sandbox_id, placement, now_ms } => self.fail_over(sandbox_id, placement, now_ms),
            ReportSuperseded { sandbox_id, placement, outcome, now_ms } => {
                self.report_superseded(sandbox_id, placement, outcome, now_ms)
            }
            SetDesired { sandbox_id, desired, now_ms, reason } => {
                self.set_desired(sandbox_id, desired, now_ms, None, reason)
            }
            Terminate { sandbox_id, desired, reason, message, expected_version, now_ms } => self
                .check_desired_version(sandbox_id, expected_version, desired)
                .and_then(|()| self.set_desired(sandbox_id, desired, now_ms, Some(reason), message)),
            ReportPhase { sandbox_id, placement, desired_version, phase, now_ms, reason, is_saved } => self
                .report_phase(
                    sandbox_id,
                    placement,
                    desired_version,
                    PhaseReport { phase, reason, is_saved, cause: None },
                    now_ms,
                ),
            ReportFailure { sandbox_id, placement, desired_version, reason, cause, now_ms } => {
                let phase = Phase::Failed { reason };
                let report = PhaseReport { phase, reason: None, is_saved: None, cause: Some(cause) };
                self.report_phase(sandbox_id, placement, desired_version, report, now_ms)
            }
            ReportColdStart { sandbox_id, placement, desired_version, reason, cause, now_ms } => {
                self.report_cold_start(sandbox_id, placement, desired_version, reason, cause, now_ms)
            }
            SetEgress { sandbox_id, egress, expected, now_ms } => {
                self.set_egress(sandbox_id, egress, expected.as_deref(), now_ms)
            }
            SetEgressPolicy { sandbox_id, policy, expected, now_ms } => {
                self.set_egress_policy(sandbox_id, policy, expected.as_deref(), now_ms)
            }
            SetSecrets { sandbox_id, secrets, expected, now_ms } => {
                self.set_secrets(sandbox_id, secrets, expected.as_ref(), now_ms)
            }
            ReportDiskPressure { sandbox_id, placement, is_frozen } => {
                self.report_disk_pressure(sandbox_id, placement, is_frozen)
            }
            ReportSuspended { sandbox_id, placement, desired_version, memory, now_ms } => {
                self.report_suspended(sandbox_id, placement, desired_version, memory, now_ms)
            }
            Evict { sandbox_id, placement, desired_version, image } => {
                self.evict(sandbox_id, placement, desired_version, &image)
            }
            ResumeOn { sandbox_id, placement, now_ms } => self.resume_on(sandbox_id, placement, now_ms),
            ReportAhead { sandbox_id, placement, is_ahead } => {
                self.report_ahead(sandbox_id, placement, is_ahead)
            }
            ReportUnresponsive { sandbox_id, placement, desired_version, is_unresponsive } => {
                self.report_unresponsive(sandbox_id, placement, desired_version, is_unresponsive)
            }
            ReportIncidents { sandbox_id, placement, incidents } => {
                self.report_incidents(sandbox_id, placement, incidents)
            }
            ReportFault { sandbox_id, placement, reason } => self.report_fault(sandbox_id, placement, reason),
            ReportDeleted { sandbox_id, placement, now_ms } => {
                self.report_deleted(sandbox_id, placement, now_ms)
            }
            SetService { sandbox_id, name, spec, now_ms } => self.set_service(sandbox_id, name, spec, now_ms),
            SetLabels { sandbox_id, labels, now_ms } => self.set_labels(sandbox_id, labels, now_ms),
            UpdateLabels { sandbox_id, update, now_ms } => self.update_labels(sandbox_id, &update, now_ms),
            SetPublic { sandbox_id, public, now_ms } => {
                self.set_setting(sandbox_id, now_ms, |record| record.access.public = public)
            }
            SetPublicPort { sandbox_id, port, public, now_ms } => {
                self.set_public_port(sandbox_id, port, public, now_ms)
            }
            SetIntervals { sandbox_id, intervals, expected, now_ms } => {
                self.set_intervals(sandbox_id, intervals, expected, now_ms)
            }
            RotateSigningKey { sandbox_id, version, now_ms } => {
                self.rotate_signing_key(sandbox_id, version, now_ms)
            }
            IssueSshToken { token_hash, sandbox_id, expires_at_ms, now_ms, issuer, is_concurrent } => {
                let token = SshTokenRecord {
                    sandbox_id,
                    expires_at_ms,
                    created_at_ms: now_ms,
                    issuer,
                    is_concurrent,
                };
                self.issue_ssh_token(token_hash, token)
            }
            RevokeSshTokens { sandbox_id, token_hash } => self.revoke_ssh_tokens(sandbox_id, token_hash),
            IssuePreviewToken { token_hash, sandbox_id, port, expires_at_ms, issuer } => {
                let token = PreviewTokenRecord { sandbox_id, port, expires_at_ms, issuer };
                self.issue_preview_token(token_hash, token)
            }
            EndAccess { issuers, now_ms } => {
                self.end_access(&issuers, now_ms);
                Ok(())
            }
            RevokePreviewTokens { sandbox_id, now_ms } => self.revoke_preview_tokens(sandbox_id, now_ms),
            RevokePreviewToken { sandbox_id, port, token_hash } => {
                self.revoke_preview_token(sandbox_id, port, token_hash)
            }
            ForkSandbox { parent, sandbox_id, sandbox, now_ms, memory, source } => {
                self.fork_sandbox(parent, sandbox_id, *sandbox, memory, source, now_ms)
            }
            ForkMany { batch, now_ms } => self.fork_many(&batch, now_ms),
            SetReservedNames { id, reserved, now_ms } => self.set_reserved_names(id, reserved, now_ms),
            History { sandbox_id, command, now_ms } => self.apply_history(sandbox_id, command, now_ms),
            CreateUnbuilt { sandbox_id, snapshot_id, sandbox, now_ms } => {
                self.create_unbuilt(sandbox_id, snapshot_id, *sandbox, InitialPlacement::OnNode, now_ms)
            }
            QueueSandbox { sandbox_id, snapshot_id, minutes, waiting_max, sandbox, now_ms } => {
                self.queue_sandbox(sandbox_id, snapshot_id, minutes, waiting_max, *sandbox, now_ms)
            }
            TimeOutSandbox { sandbox_id, now_ms } => self.time_out_sandbox(sandbox_id, now_ms),
            ReportBuild { sandbox_id, snapshot_id, outcome, now_ms } => {
                self.report_build(sandbox_id, snapshot_id, outcome, now_ms)
            }
            SnapshotSandbox { sandbox_id, id, name, now_ms, memory } => {
                self.snapshot_sandbox(sandbox_id, id, name, memory, now_ms)
            }
            ReportCapture { sandbox_id, placement, kind, outcome, refused, now_ms, memory } => {
                let report = CaptureReport { outcome, refused, memory };
                self.report_capture(sandbox_id, placement, kind, report, now_ms)
            }
            ReportRestorePoints { disks, now_ms } => {
                self.report_restore_points(disks, now_ms);
                Ok(())
            }
            UnarchiveSandbox { sandbox_id, placement, now_ms } => {
                self.restore_sandbox(sandbox_id, placement, now_ms)
            }
            ReplacePreviewTokens { tokens } => {
                self.replace_preview_tokens(tokens);
                Ok(())
            }
            Barrier => Ok(()),
            ExpireTokens { now_ms } => self.expire_tokens(now_ms),
            CreateWarm { sandbox_id, pool_id, sandbox, now_ms } => {
                self.create_sandbox(sandbox_id, Some(pool_id), *sandbox, InitialPlacement::OnNode, now_ms)
            }
            ClaimWarm { sandbox_id, claim_id, sandbox, now_ms } => {
                self.claim_warm(sandbox_id, claim_id, *sandbox, now_ms)
            }
            RetireWarm { sandbox_id, now_ms } => self.retire_warm(sandbox_id, now_ms),
            ResizeSandbox { sandbox_id, resources, now_ms } => self.resize(sandbox_id, resources, now_ms),
            ReportResized { sandbox_id, placement, resources, failure, now_ms } => {
                self.report_resized(sandbox_id, placement, resources, failure, now_ms)
            }
            SetTimeout { sandbox_id, change, now_ms } => self.set_timeout(sandbox_id, change, now_ms),
            EnforceDeadline { sandbox_id, now_ms } => self.enforce_deadline(sandbox_id, now_ms),
            SetDestroyAt { sandbox_id, destroy_at_ms, now_ms } => {
                self.set_destroy_at(sandbox_id, destroy_at_ms, now_ms)
            }
            MoveSandbox { sandbox_id, from, placement, checkpoint, now_ms, memory } => self.move_sandbox(
                Move { sandbox_id, from, placement, checkpoint: *checkpoint, memory, paused_version: None },
                now_ms,
            ),
            MoveGroup { moves, now_ms } => self.move_together(moves, now_ms),
            NoteBucketCopy { sandbox_id, placement, update } => {
                self.record_bucket_copy(sandbox_id, placement, update)
            }
            ChangeQuota { organization_id, change, pinned } => {
                self.change_quota(organization_id, change, pinned);
                Ok(())
            }
            RequireRuleSets { organization_id, revision } => {
                let required = self.rule_set_revisions.entry(organization_id).or_default();
                *required = revision.max(*required);
                Ok(())
            }
            SetDefaultQuota(default) => {
                self.set_default_quota(default);
                Ok(())
            }
            Outbox(command) => self.outbox.apply(command).map_err(|rejection| match rejection {
                OutboxRejection::Unknown => RegionRejection::MessageUnknown,
                OutboxRejection::QueueFull => RegionRejection::WebhookQueueFull,
            }),
        };
        self.emit_events();
        match result {
            Ok(()) => RegionOutcome::Applied,
            Err(rejection) => RegionOutcome::Rejected(rejection),
        }
    }

    /// Updates fields that are not part of the desired state.
    pub(super) fn set_setting(
        &mut self,
        sandbox_id: SandboxId,
        now_ms: u64,
        change: impl FnOnce(&mut SandboxRecord),
    ) -> ApplyResult {
        self.live_record(sandbox_id)?;
        self.update_record(sandbox_id, |record| {
            change(record);
            record.touch(now_ms);
        });
        Ok(())
    }

    /// Returns the record unless it is missing or marked deleted.
    pub(super) fn live_record(&self, sandbox_id: SandboxId) -> Result<&SandboxRecord, RegionRejection> {
        match self.sandboxes.get(&sandbox_id) {
            None => Err(RegionRejection::NotFound),
            Some(record) if record.desired == Desired::Deleted => Err(RegionRejection::Deleting),
            Some(record) => Ok(record),
        }
    }

    /// Like `live_record`, but fails if `placement` is not the record's own, because only the owner may report.
    pub(super) fn reported_record(
        &self,
        sandbox_id: SandboxId,
        placement: Placement,
    ) -> Result<&SandboxRecord, RegionRejection> {
        let record = self.sandboxes.get(&sandbox_id).ok_or(RegionRejection::NotFound)?;
        if record.placement != placement || record.waiting.is_some() {
            return Err(RegionRejection::StaleGeneration { current: record.placement.generation });
        }
        self.live_record(sandbox_id)
    }

    /// Changes a record and keeps the index up to date. Required for every field that is indexed.
    pub(super) fn update_record(&mut self, sandbox_id: SandboxId, change: impl FnOnce(&mut SandboxRecord)) {
        self.track_change(sandbox_id);
        let Some(mut record) = self.sandboxes.remove(&sandbox_id) else { return };
        let (organization_id, before) = (record.organization_id, NodeUsage::for_record(&record));
        let used = self.metered_usage(organization_id);
        self.index.drop_sandbox(sandbox_id, &record);
        let phase = record.phase.clone();
        let was_running = record.desired == Desired::Running;
        let node_id = record.placement.node_id;
        let observed = self.timelines.observe(&record);
        change(&mut record);
        record.expire_eviction();
        record.expire_suspension();
        self.track_node_isolation(&mut record, node_id, &phase);
        if !was_running && record.desired == Desired::Running {
            record.restart_timeout();
        }
        record.record_phase_change(&phase);
        self.timelines.record_change(sandbox_id, observed, &record);
        if NodeUsage::for_record(&record) != before {
            self.accrue_usage(organization_id, used, record.updated_at_ms);
            self.accrue_item(sandbox_id, &record, before);
        }
        self.index.add_sandbox(sandbox_id, &record);
        self.sandboxes.insert(sandbox_id, record);
    }
}

impl SandboxRecord {
    /// Returns whether the sandbox is deleted as soon as it stops.
    pub fn is_ephemeral(&self) -> bool {
        self.intervals.auto_delete_minutes == 0
    }

    /// Returns whether the record matches this create request.
    pub(super) fn matches_request(&self, sandbox: &NewSandbox) -> bool {
        self.organization_id == sandbox.organization_id
            && self.name == sandbox.name
            && immutable_fields_match(&self.spec, &sandbox.spec)
            && self.access.preview_token_hash == sandbox.preview_token_hash
    }

    /// Returns whether the sandbox failed because its parent's disk was not copied or its image was not
    /// built.
    pub(super) fn will_have_no_disk(&self) -> bool {
        self.storage.disk == Disk::Awaited && matches!(self.phase, Phase::Failed { .. })
    }

    pub(super) fn no_disk_rejection(&self) -> RegionRejection {
        match self.origin.build {
            Some(_) => RegionRejection::NotBuilt,
            None => RegionRejection::NoDisk,
        }
    }

    /// Updates the modification time, keeping it monotonic despite clock skew between proposers.
    pub(super) fn touch(&mut self, now_ms: u64) {
        self.updated_at_ms = self.updated_at_ms.max(now_ms);
        self.untouched_since_ms = None;
    }

    /// Updates the modification time after a node loss or move, without resetting the idle timers.
    pub(super) fn touch_displaced(&mut self, now_ms: u64) {
        let since_ms = self.last_user_change_ms();
        self.touch(now_ms);
        self.untouched_since_ms = Some(since_ms);
    }

    /// Updates the modification time. The idle timers are not reset if the sandbox is recovering from a node
    /// loss or move.
    pub(super) fn touch_recovering(&mut self, now_ms: u64) {
        match self.untouched_since_ms {
            Some(_) => self.touch_displaced(now_ms),
            None => self.touch(now_ms),
        }
    }

    /// Returns the time of the last change that was not caused by a node loss or move. Idle timers start no
    /// earlier than this.
    pub fn last_user_change_ms(&self) -> u64 {
        self.untouched_since_ms.unwrap_or(self.updated_at_ms)
    }
}

/// Compares two specs, ignoring the fields that can change after creation, and the versions that it pins.
fn immutable_fields_match(one: &SandboxSpec, other: &SandboxSpec) -> bool {
    let SandboxSpec { egress, resources, secrets, volume_versions, .. } = one.clone();
    one.all_mounts().eq(other.all_mounts())
        && *one == SandboxSpec { egress, resources, secrets, volume_versions, ..other.clone() }
}
