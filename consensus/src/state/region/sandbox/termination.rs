//! Records why each sandbox terminated, and retains the reason after the sandbox is deleted.

use std::collections::{BTreeMap, VecDeque};

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::{FailureCause, Termination, TerminationReason};
use serde::{Deserialize, Serialize};

use crate::state::region::{RegionState, SandboxRecord, migrate};

/// How long a deleted sandbox's termination stays readable.
const RETENTION_MS: u64 = 24 * 60 * 60 * 1_000;
/// Maximum retained terminations per organization. The oldest are evicted first.
const RETAINED_MAX: usize = 10_000;

/// The terminations of each organization's deleted sandboxes, in order of deletion.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminationLog(BTreeMap<OrganizationId, VecDeque<Entry>>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    id: SandboxId,
    termination: Termination,
    until_ms: u64,
}

impl TerminationLog {
    /// Returns the termination of a deleted sandbox.
    pub fn get(&self, organization_id: OrganizationId, sandbox_id: SandboxId) -> Option<Termination> {
        let entry = self.0.get(&organization_id)?.iter().rfind(|entry| entry.id == sandbox_id)?;
        Some(entry.termination)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn push(
        &mut self,
        organization_id: OrganizationId,
        id: SandboxId,
        termination: Termination,
        now_ms: u64,
    ) {
        let entries = self.0.entry(organization_id).or_default();
        if entries.len() >= RETAINED_MAX {
            entries.pop_front();
        }
        entries.push_back(Entry { id, termination, until_ms: now_ms.saturating_add(RETENTION_MS) });
    }

    /// Runs whenever other records expire, so that the log needs no Raft entries of its own.
    pub(super) fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, entries| {
            let expired = entries.iter().take_while(|entry| entry.until_ms <= now_ms).count();
            entries.drain(..expired);
            !entries.is_empty()
        });
    }
}

impl RegionState {
    /// Retains the termination of a sandbox that was just marked deleted.
    pub(super) fn retain_termination(&mut self, sandbox_id: SandboxId) {
        if let Some(record) = self.sandboxes.get(&sandbox_id)
            && let Some(termination) = record.termination
            && record.is_user_sandbox()
        {
            self.terminations.push(record.organization_id, sandbox_id, termination, record.updated_at_ms);
        }
    }
}

impl SandboxRecord {
    /// Returns whether the node is down, and was lost while the sandbox still had processes.
    pub fn was_lost_while_running(&self) -> bool {
        self.phase == Phase::Lost && self.terminated_by(TerminationReason::NodeLost)
    }

    /// Returns why the sandbox has failed, or `None` if it has not.
    pub fn failure_cause(&self) -> Option<FailureCause> {
        let Phase::Failed { reason } = &self.phase else { return None };
        Some(self.reported_cause.unwrap_or_else(|| migrate::cause_of_message(reason)))
    }

    fn terminated_by(&self, reason: TerminationReason) -> bool {
        self.termination.is_some_and(|termination| termination.reason == reason)
    }

    /// Returns the reason for a stop or delete whose command states none.
    pub(super) fn implied_reason(&self, desired: Desired, now_ms: u64) -> TerminationReason {
        match desired {
            Desired::Deleted if self.destroy_at_ms.is_some_and(|at_ms| at_ms <= now_ms) => {
                TerminationReason::Ttl
            }
            Desired::Deleted => TerminationReason::Deleted,
            _ => TerminationReason::Stopped,
        }
    }

    /// Records a stop or delete. Cleaning up after a failure does not hide the failure.
    pub(crate) fn record_termination(&mut self, reason: TerminationReason, at_ms: u64) {
        let has_failed = matches!(self.phase, Phase::Failed { .. }) || self.was_lost_while_running();
        // A restart explains why the node was lost.
        if !has_failed || self.termination.is_none() || reason == TerminationReason::NodeRestarted {
            self.termination = Some(Termination { reason, at_ms });
        }
    }

    /// Records the termination, if any, that a change of phase implies.
    pub(crate) fn record_phase_change(&mut self, before: &Phase) {
        use TerminationReason::*;
        if !matches!(self.phase, Phase::Failed { .. }) {
            self.reported_cause = None;
        }
        if *before == self.phase || self.desired == Desired::Deleted {
            return;
        }
        let reason = match (before, &self.phase) {
            _ if self.failure_cause() == Some(FailureCause::OutOfMemory) => Some(Oom),
            (_, Phase::Failed { .. }) => Some(Failed),
            (Phase::Stopped | Phase::Archiving, Phase::Lost) => return,
            (_, Phase::Lost) if self.replicated_memory().is_some() => return,
            (_, Phase::Lost) => Some(NodeLost),
            (Phase::Running, Phase::Pending) if self.storage.memory.is_none() => Some(Drained),
            // The node has returned, and either completes the stop or still has the processes.
            (Phase::Lost, Phase::Running | Phase::Paused | Phase::Stopping | Phase::Stopped)
                if self.terminated_by(NodeLost) =>
            {
                (self.desired == Desired::Stopped).then_some(Stopped)
            }
            _ => return,
        };
        self.termination = reason.map(|reason| Termination { reason, at_ms: self.updated_at_ms });
    }
}

#[cfg(test)]
mod tests {
    use TerminationReason::*;
    use atoll_api::termination::OUT_OF_MEMORY;

    use super::*;
    use crate::state::region::tests::world::{NOW_MS, World, sandbox_id};
    use crate::state::region::{NodeHealth, RegionCommand, RegionRejection};

    fn running() -> World {
        World::with_nodes(1).running(1, 1)
    }

    fn reason(world: &World) -> Option<TerminationReason> {
        world.record(1).termination.map(|termination| termination.reason)
    }

    fn reason_after_removal(mut world: World) -> TerminationReason {
        let SandboxRecord { organization_id, placement, .. } = *world.record(1);
        world.accept(world.set_desired(1, Desired::Deleted));
        world.accept(RegionCommand::ReportDeleted { sandbox_id: sandbox_id(1), placement, now_ms: None });
        world.state.terminations.get(organization_id, sandbox_id(1)).unwrap().reason
    }

    #[test]
    fn a_stop_keeps_its_reason_until_the_sandbox_is_deleted() {
        assert_eq!(reason(&World::with_nodes(1).stopped(1, 1)), Some(Stopped));
        let mut world = running();
        assert_eq!(reason(&world), None);

        let (sandbox_id, desired) = (sandbox_id(1), Desired::Stopped);
        world.accept(RegionCommand::Terminate {
            sandbox_id,
            desired,
            reason: Idle,
            message: None,
            expected_version: None,
            now_ms: NOW_MS,
        });
        world.accept(world.report(1, Phase::Stopped));
        world.accept(world.set_desired(1, Desired::Stopped));
        let world = world.health(1, NodeHealth::Down);

        assert_eq!(reason(&world), Some(Idle));
        assert_eq!(reason_after_removal(world), Deleted);
    }

    #[test]
    fn a_conditional_stop_does_not_undo_a_later_start() {
        let mut world = running();
        let stop = RegionCommand::Terminate {
            sandbox_id: sandbox_id(1),
            desired: Desired::Stopped,
            reason: NodeLost,
            message: None,
            expected_version: Some(world.record(1).desired_version),
            now_ms: NOW_MS,
        };
        world.accept(stop.clone());
        world.accept(stop.clone());
        assert_eq!((world.record(1).desired, reason(&world)), (Desired::Stopped, Some(NodeLost)));

        world.accept(world.report(1, Phase::Stopped));
        world.accept(world.set_desired(1, Desired::Running));

        world.reject(stop, RegionRejection::StaleSetting);
    }

    #[test]
    fn a_deletion_counts_as_ttl_only_once_it_is_due() {
        for (at_ms, expected) in [(NOW_MS + 1, Ttl), (NOW_MS + 2, Deleted)] {
            let (mut world, sandbox_id) = (running(), sandbox_id(1));
            world.accept(RegionCommand::SetDestroyAt {
                sandbox_id,
                destroy_at_ms: Some(at_ms),
                now_ms: NOW_MS,
            });
            assert_eq!(reason_after_removal(world), expected);
        }
    }

    #[test]
    fn deleting_a_failed_sandbox_keeps_the_failure() {
        for (message, expected) in [(OUT_OF_MEMORY, Oom), ("exit code 1", Failed)] {
            let mut world = running();
            world.accept(world.report(1, Phase::Failed { reason: message.into() }));
            assert_eq!(reason_after_removal(world), expected);
        }
        assert_eq!(reason_after_removal(running().health(1, NodeHealth::Down)), NodeLost);
    }

    #[test]
    fn a_reported_cause_overrides_the_message_until_the_next_start() {
        for (message, cause, expected) in [
            ("reworded", FailureCause::OutOfMemory, Oom),
            ("reworded", FailureCause::DiskGone, Failed),
            (OUT_OF_MEMORY, FailureCause::Other, Failed),
        ] {
            let mut world = running();
            let SandboxRecord { placement, desired_version, .. } = *world.record(1);
            let (sandbox_id, now_ms) = (sandbox_id(1), NOW_MS);
            world.accept(RegionCommand::ReportFailure {
                sandbox_id,
                placement,
                desired_version,
                reason: message.into(),
                cause,
                now_ms,
            });
            assert_eq!((reason(&world), world.record(1).failure_cause()), (Some(expected), Some(cause)));

            world.accept(world.set_desired(1, Desired::Running));
            world.accept(world.report(1, Phase::Running));
            assert_eq!(world.record(1).reported_cause, None);
        }
    }

    #[test]
    fn node_loss_is_withdrawn_when_the_node_returns() {
        for (desired, phase, expected) in
            [(Desired::Running, Phase::Running, None), (Desired::Stopped, Phase::Stopped, Some(Stopped))]
        {
            let mut world = running().health(1, NodeHealth::Down);
            world.accept(world.set_desired(1, desired));
            assert!(world.record(1).was_lost_while_running());

            let mut world = world.health(1, NodeHealth::Ready);
            world.accept(world.report(1, phase));
            assert_eq!(reason(&world), expected);
        }
    }

    #[test]
    fn the_log_is_bounded_per_organization_and_expires() {
        let [busy, quiet] = [1, 2].map(|n| OrganizationId(uuid::Uuid::from_u128(n)));
        let (mut log, termination) = (TerminationLog::default(), Termination { reason: Ttl, at_ms: 0 });
        log.push(quiet, sandbox_id(1), termination, 0);
        log.push(busy, sandbox_id(2), termination, 0);
        (0..RETAINED_MAX).for_each(|_| log.push(busy, sandbox_id(3), termination, 0));
        log.expire(RETENTION_MS - 1);

        assert_eq!(log.get(quiet, sandbox_id(1)), Some(termination));
        assert_eq!(log.get(busy, sandbox_id(1)), None, "it belongs to another organization");
        assert_eq!(log.get(busy, sandbox_id(2)), None, "it was evicted");
        log.expire(RETENTION_MS);
        assert!(log.is_empty());
    }
}
