//! Checkpoints a volume and the sandboxes that can write to it at one moment, so that a failover does not keep a job's
//! "done" marker on one disk without its output on another.
//!
//! Each disk has its own operation. The operations begin together, and their results are reported together. A sandbox
//! with another operation in progress, such as a start or a capture, is left out until the next time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use atoll_api::ids::SandboxId;
use atoll_runtime::Incarnation;

use super::{Container, Goal, Kind, Reconciler};
use crate::assignment::{Assignment, Report, ReportKind};

/// The joint checkpoints in progress.
#[derive(Debug, Default)]
pub(super) struct JointCheckpoints(Vec<JointCheckpoint>);

#[derive(Debug)]
struct JointCheckpoint {
    /// The disk whose checkpoint was due.
    initiator: Incarnation,
    members: BTreeSet<Incarnation>,
    pending: BTreeSet<Incarnation>,
    reports: Vec<Report>,
}

impl JointCheckpoints {
    pub(super) fn begin(&mut self, initiator: Incarnation, members: &[Incarnation]) {
        if members.len() > 1 {
            let members: BTreeSet<Incarnation> = members.iter().copied().collect();
            self.0.push(JointCheckpoint {
                initiator,
                pending: members.clone(),
                members,
                reports: Vec::new(),
            });
        }
    }

    fn includes(&self, incarnation: &Incarnation) -> bool {
        self.0.iter().any(|joint| joint.members.contains(incarnation))
    }

    /// Records the end of a checkpoint, and returns the reports to send now.
    pub(super) fn finish(&mut self, incarnation: Incarnation, mut report: Option<Report>) -> Vec<Report> {
        let Some(index) = self.0.iter().position(|joint| joint.pending.contains(&incarnation)) else {
            return Vec::from_iter(report);
        };
        let joint = &mut self.0[index];
        joint.pending.remove(&incarnation);
        joint.reports.extend(report.take_if(|report| matches!(report.kind, ReportKind::Checkpointed { .. })));
        let mut ready = Vec::from_iter(report);
        if joint.pending.is_empty() {
            let JointCheckpoint { initiator, reports, .. } = self.0.swap_remove(index);
            ready.extend(reports.first().map(|first| first.desired_version).map(|desired_version| Report {
                sandbox_id: initiator.sandbox_id,
                generation: initiator.generation,
                desired_version,
                kind: ReportKind::CheckpointedJointly(reports),
                failure_cause: None,
            }));
        }
        ready
    }
}

impl Reconciler {
    /// Returns the disks to checkpoint together with this one, which comes first. Returns `None` while one of them is
    /// part of an earlier checkpoint.
    pub(super) fn checkpoint_members(
        &self,
        initiator: Incarnation,
        now: Instant,
    ) -> Option<Vec<Incarnation>> {
        let slot = self.slots.get(&initiator)?;
        // A stopped sandbox does not fail over until its volumes are saved too.
        let is_alone = !slot.checkpointing.is_joint()
            || slot.container == Container::Stopped
            || self.assignment_of(initiator)?.spec.kind.is_plain_sandbox();
        let group = if is_alone { Vec::new() } else { self.connected_by_volumes(initiator.sandbox_id) };
        let is_being_read = |member: &Incarnation| {
            let slot = self.slots.get(member).filter(|slot| slot.container == Container::Serving);
            self.joint_checkpoints.includes(member)
                || slot.and_then(|slot| slot.operation.as_ref()).is_some_and(|it| it.kind == Kind::Checkpoint)
        };
        if group.iter().chain([&initiator]).any(is_being_read) {
            return None;
        }
        let can_join = |member: &Incarnation| {
            self.slots.get(member).is_some_and(|slot| {
                (slot.container, self.goal(*member, slot)) == (Container::Serving, Goal::Serving)
                    && slot.operation.is_none()
                    && self.next_kind(*member, slot, None).is_none()
                    && !slot.checkpointing.is_backing_off(now)
            })
        };
        let others = group.into_iter().filter(|member| *member != initiator).filter(can_join);
        Some(std::iter::once(initiator).chain(others).collect())
    }

    /// Returns the volumes and sandboxes that writable mounts connect to this one.
    fn connected_by_volumes(&self, start: SandboxId) -> Vec<Incarnation> {
        let Some(assignments) = &self.assignments else { return Vec::new() };
        let is_joint =
            |assignment: &Assignment| assignment.checkpoint.as_ref().is_some_and(|policy| policy.is_joint);
        let mut neighbours: BTreeMap<SandboxId, Vec<SandboxId>> = BTreeMap::new();
        for writer in assignments.values().filter(|assignment| is_joint(assignment)) {
            for mount in writer.spec.kind.mounts().iter().filter(|mount| !mount.read_only) {
                neighbours.entry(writer.sandbox_id).or_default().push(mount.volume);
                neighbours.entry(mount.volume).or_default().push(writer.sandbox_id);
            }
        }
        let (mut found, mut pending) = (BTreeSet::new(), vec![start]);
        while let Some(sandbox_id) = pending.pop() {
            found.insert(sandbox_id);
            pending.extend(neighbours.remove(&sandbox_id).into_iter().flatten());
        }
        let members = found.iter().filter_map(|sandbox_id| assignments.get(sandbox_id));
        members.filter(|member| is_joint(member)).map(|member| member.incarnation()).collect()
    }
}
