//! Reports the state of each assignment to the node, and repeats it until the record agrees.

use std::time::Instant;

use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::MEMORY_LOST;

use super::slot::{Container, Failure, FailureKind, Slot};
use super::{Action, REPORT_RETRY_INTERVAL, Reconciler};
use crate::assignment::{Assignment, Origin, Report, ReportKind};

/// The last report about a sandbox.
#[derive(Debug)]
pub(super) struct LastReport {
    pub(super) report: Report,
    pub(super) at: Option<Instant>,
}

impl LastReport {
    /// Treats the recorded state as already reported, so that a restarted node does not report it again.
    pub(super) fn from_record(assignment: &Assignment) -> LastReport {
        LastReport {
            report: Report {
                sandbox_id: assignment.sandbox_id,
                generation: assignment.generation,
                desired_version: assignment.desired_version,
                kind: ReportKind::Phase(assignment.phase.clone()),
                failure_cause: None,
            },
            at: None,
        }
    }
}

impl Reconciler {
    pub(super) fn report(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let Some(assignments) = &self.assignments else { return };
        for assignment in self.dirty_set.dirty.iter().filter_map(|sandbox_id| assignments.get(sandbox_id)) {
            let kind = match assignment.desired {
                Desired::Deleted if self.generations(assignment.sandbox_id).next().is_none() => {
                    ReportKind::Deleted
                }
                // The record already says that it is being deleted.
                Desired::Deleted => continue,
                Desired::Running | Desired::Stopped | Desired::Paused | Desired::Archived => {
                    let slot = self.slots.get(&assignment.incarnation());
                    match slot.and_then(|slot| slot.failed_at(assignment.desired_version)) {
                        Some(Failure { kind: FailureKind::Interruption, reason, .. }) => {
                            ReportKind::Interrupted { reason: reason.clone() }
                        }
                        _ => {
                            let phase = self.phase_of(assignment);
                            // The reason is recorded together with the phase, so it does not need to be sent
                            // again.
                            let slot = slot.filter(|_| phase != assignment.phase);
                            let cold_start_reason = slot.and_then(|slot| slot.cold_start_reason.clone());
                            match (
                                phase,
                                cold_start_reason,
                                slot.and_then(|slot| slot.memory_kept_reason.clone()),
                            ) {
                                (Phase::Running, Some((cause, reason)), _) => {
                                    ReportKind::ColdStarted { reason, cause }
                                }
                                (Phase::Paused, _, Some(reason)) => ReportKind::OnlyFrozen { reason },
                                (phase, ..) => ReportKind::Phase(phase),
                            }
                        }
                    }
                }
            };
            let recorded = kind == ReportKind::Phase(assignment.phase.clone());
            let slot = self.slots.get(&assignment.incarnation());
            let failure = slot.and_then(|slot| slot.failed_at(assignment.desired_version));
            let report = Report {
                sandbox_id: assignment.sandbox_id,
                generation: assignment.generation,
                desired_version: assignment.desired_version,
                kind,
                failure_cause: failure.and_then(|failure| failure.cause),
            };
            let last =
                self.last_reports.get_mut(&assignment.sandbox_id).expect("inserted with the assignment");
            // After a claim, the record is already correct. Skipping the report saves a second write.
            if recorded && last.report.kind == report.kind && assignment.origin == Origin::Claimed {
                *last = LastReport { report, at: None };
                continue;
            }
            let repeat = !recorded && last.at.is_none_or(|at| now >= at + REPORT_RETRY_INTERVAL);
            if last.report != report || repeat {
                *last = LastReport { report: report.clone(), at: (!recorded).then_some(now) };
                let awaits_checkpoint = !recorded
                    && report.kind == ReportKind::Phase(Phase::Stopped)
                    && assignment.checkpoint.is_some()
                    && slot.is_some_and(|slot| slot.container == Container::Stopped);
                let kind = if awaits_checkpoint { ReportKind::StoppedUnsaved } else { report.kind };
                actions.push(Action::Send(Report { kind, ..report }));
            } else if recorded {
                last.at = None;
            }
        }
    }

    pub(super) fn phase_of(&self, assignment: &Assignment) -> Phase {
        let slot = self.slots.get(&assignment.incarnation());
        let container = slot.map_or(Container::Absent, |slot| slot.container);
        let failure = slot.and_then(|slot| slot.failed_at(assignment.desired_version));
        match failure {
            Some(Failure { kind: FailureKind::Fault, reason, .. }) => {
                return Phase::Failed { reason: reason.clone() };
            }
            Some(Failure { kind: FailureKind::Interruption, .. }) => return Phase::Stopped,
            None => {}
        }
        let busy = slot.is_some_and(Slot::is_transitioning);
        let was_frozen = matches!(assignment.phase, Phase::Pausing | Phase::Paused | Phase::Resuming);
        match (assignment.desired, container) {
            // The sandbox kept running while this process was down, so do not report it as starting during
            // adoption.
            (Desired::Running, Container::Unverified) if assignment.phase == Phase::Running => Phase::Running,
            (Desired::Running, Container::Serving) if !busy => Phase::Running,
            // Frozen by a fence rather than on request. It resumes immediately.
            (Desired::Running, Container::Frozen) if assignment.phase == Phase::Running => Phase::Running,
            (Desired::Running, Container::Frozen | Container::MaybeFrozen | Container::MaybeQuiesced) => {
                Phase::Resuming
            }
            (Desired::Running, Container::Unverified) if was_frozen => Phase::Resuming,
            (Desired::Running, _) => Phase::Starting,
            (Desired::Paused, Container::Frozen) if !busy => Phase::Paused,
            (Desired::Paused, Container::Absent) if assignment.is_evicted && assignment.memory.is_some() => {
                Phase::Paused
            }
            // It is arriving from another node. Any report would release its memory image.
            (Desired::Paused, Container::Absent) if assignment.memory.is_some() => assignment.phase.clone(),
            (Desired::Paused, Container::Absent | Container::Stopped) => {
                Phase::Failed { reason: MEMORY_LOST.to_owned() }
            }
            (Desired::Paused, _) => Phase::Pausing,
            (Desired::Stopped, Container::Absent | Container::Stopped) if !busy => Phase::Stopped,
            (Desired::Stopped, _)
                if assignment.phase == Phase::Stopped && slot.is_some_and(Slot::needs_disk_for_capture) =>
            {
                Phase::Stopped
            }
            (Desired::Archived, Container::Absent) if !busy && assignment.capture.is_none() => {
                Phase::Archived
            }
            (Desired::Archived, _) => Phase::Archiving,
            (Desired::Stopped | Desired::Deleted, _) => Phase::Stopping,
        }
    }
}
