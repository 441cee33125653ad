//! Tests the reconciler core by feeding it events and checking its actions.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::RegionOrdinal;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Resources, SandboxSpec};
use atoll_api::termination::MEMORY_LOST;
use atoll_runtime::CommittedImage;

use super::*;
use crate::assignment::{Origin, ReportKind};

mod bursts;
mod capturing;
mod checkpointing;
mod claiming;
mod egress;
mod fencing;
mod image_fetch;
mod pausing;
mod reboots;
mod resizing;

struct Harness {
    core: Reconciler,
    now: Instant,
    assignments: BTreeMap<SandboxId, Assignment>,
    /// The dial table, built from the core's reachability changes.
    dial_targets: BTreeMap<SandboxId, Reachability>,
    actions: Vec<Action>,
}

fn sandbox(number: u8) -> SandboxId {
    SandboxId::new(RegionOrdinal::new(0).unwrap(), [number; 14])
}

fn incarnation(number: u8, generation: u64) -> Incarnation {
    Incarnation { sandbox_id: sandbox(number), generation: Generation(generation) }
}

fn spec() -> Arc<RunnerSpec> {
    Arc::new(RunnerSpec::from(SandboxSpec::new("i", "u", Resources { cpu: 1, memory_gib: 1, disk_gib: 1 })))
}

fn found(number: u8, generation: u64, state: FoundState) -> Found {
    Found { incarnation: incarnation(number, generation), state }
}

const EXITED: FoundState = FoundState::Stopped { exit_code: Some(1) };

fn failed(reason: &str) -> Phase {
    Phase::Failed { reason: reason.to_owned() }
}

impl Harness {
    fn new() -> Harness {
        Harness::with_existing(Vec::new())
    }

    fn with_existing(found: Vec<Found>) -> Harness {
        let now = Instant::now();
        Harness {
            core: Reconciler::new(4, found, now),
            now,
            assignments: BTreeMap::new(),
            dial_targets: BTreeMap::new(),
            actions: Vec::new(),
        }
    }

    fn handle(&mut self, event: Event) -> &mut Harness {
        let actions = self.core.handle(event, self.now);
        self.actions.extend(actions);
        for (sandbox_id, reachable) in self.core.reachability_changes() {
            self.dial_targets.remove(&sandbox_id);
            self.dial_targets.extend(reachable.map(|reachable| (sandbox_id, reachable)));
        }
        assert!(
            self.dial_targets.values().cloned().eq(self.core.reachable()),
            "every reachability change is published"
        );
        self.assert_dirty_set_is_complete();
        self
    }

    /// Asserts that reconciling all sandboxes yields nothing beyond reconciling the dirty set.
    fn assert_dirty_set_is_complete(&mut self) {
        let (counts, wake) = (self.core.counts(), self.core.next_wake(self.now));
        let dirty_set = self.core.dirty_set.clone();
        self.core.dirty_set.mark_all();
        assert_eq!((counts, wake), (self.core.counts(), self.core.next_wake(self.now)));
        self.core.dirty_set.dirty.retain(|sandbox_id| !dirty_set.dirty.contains(sandbox_id));
        let mut actions = Vec::new();
        if !self.core.fenced {
            self.core.act(self.now, &mut actions);
        }
        assert_eq!(actions, []);
        self.core.dirty_set = dirty_set;
    }

    fn sync(&mut self) -> &mut Harness {
        self.handle(Event::Assignments(
            Vec::from_iter(self.assignments.values().cloned().map(Arc::new)).into(),
        ))
    }

    fn assign(&mut self, number: u8, generation: u64, desired: Desired, phase: Phase) -> &mut Harness {
        let desired_version = self.assignments.get(&sandbox(number)).map_or(1, |a| a.desired_version);
        let assignment = Assignment {
            sandbox_id: sandbox(number),
            generation: Generation(generation),
            spec: spec(),
            desired,
            desired_version,
            phase,
            created_at_version: 1,
            capture: None,
            checkpoint: None,
            resizing: false,
            memory: None,
            is_evicted: false,
            is_fence_exempt: false,
            origin: Origin::Requested,
        };
        self.assignments.insert(sandbox(number), assignment);
        self.sync()
    }

    fn place(&mut self, number: u8) -> &mut Harness {
        self.assign(number, 1, Desired::Running, Phase::Pending)
    }

    fn set_desired(&mut self, number: u8, desired: Desired) -> &mut Harness {
        let assignment = self.assignments.get_mut(&sandbox(number)).unwrap();
        assignment.desired = desired;
        assignment.desired_version += 1;
        self.sync()
    }

    fn record_phase(&mut self, number: u8, phase: Phase) -> &mut Harness {
        self.assignments.get_mut(&sandbox(number)).unwrap().phase = phase;
        self.sync()
    }

    fn unassign(&mut self, number: u8) -> &mut Harness {
        self.assignments.remove(&sandbox(number));
        self.sync()
    }

    fn advance(&mut self, by: Duration) -> &mut Harness {
        self.now += by;
        self.handle(Event::Tick)
    }

    /// Completes the incarnation's in-flight operation.
    fn complete(&mut self, incarnation: Incarnation, result: Result<(), OperationError>) -> &mut Harness {
        let running = self.core.operations.iter().find(|(_, target)| **target == incarnation);
        let operation_id = *running.unwrap_or_else(|| panic!("nothing runs for {incarnation:?}")).0;
        self.handle(Event::Completed { operation_id, result })
    }

    fn ok(&mut self, number: u8) -> &mut Harness {
        self.complete(incarnation(number, 1), Ok(()))
    }

    fn fails(&mut self, number: u8, error: OperationError) -> &mut Harness {
        self.complete(incarnation(number, 1), Err(error))
    }

    fn running(&mut self, number: u8) -> &mut Harness {
        self.place(number).ok(number).ok(number).record_phase(number, Phase::Running);
        self.actions.clear();
        self
    }

    fn exits(&mut self, number: u8, exit: Exit) -> &mut Harness {
        let incarnation = incarnation(number, 1);
        let since = self.core.slots[&incarnation].verified_by.unwrap();
        self.handle(Event::Ended { watch: Watch { incarnation, since }, ended: Ended::Exited(exit) })
    }

    /// Returns the names of the operations started or cancelled since the last call.
    fn operations(&mut self) -> Vec<String> {
        let mut names = Vec::new();
        self.actions.retain(|action| {
            match action {
                Action::Begin { incarnation, operation, .. } => {
                    let name = format!("{operation:?}");
                    let name = name.split(['(', ' ']).next().unwrap().to_owned();
                    names.push(format!("{name} g{}", incarnation.generation));
                }
                Action::Cancel { .. } => names.push("Cancel".into()),
                Action::Watch(_) => {}
                Action::List => {}
                Action::Send(_) => return true,
            }
            false
        });
        names
    }

    fn reports(&mut self) -> Vec<ReportKind> {
        let mut kinds = Vec::new();
        self.actions.retain(|action| match action {
            Action::Send(report) => {
                kinds.push(report.kind.clone());
                false
            }
            _ => true,
        });
        kinds
    }
}

#[test]
fn placed_sandbox_is_created_started_and_reported() {
    let mut harness = Harness::new();

    harness.place(1);
    assert_eq!(harness.operations(), ["Create g1"]);
    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Starting)]);
    harness.ok(1);
    assert_eq!(harness.operations(), ["Start g1"]);
    harness.ok(1);

    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Running)]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn no_operations_before_first_assignments() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running), found(2, 1, EXITED)]);

    harness.advance(ORPHAN_GRACE * 10);

    assert_eq!(harness.operations(), Vec::<String>::new());
}

#[test]
fn orphan_is_removed_after_grace_period() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    harness.sync();
    assert_eq!(harness.operations(), Vec::<String>::new());

    harness.advance(ORPHAN_GRACE);

    assert_eq!(harness.operations(), ["Remove g1"]);
}

#[test]
fn unassigned_sandbox_is_removed_immediately() {
    let mut harness = Harness::new();
    harness.running(1);

    harness.unassign(1);

    assert_eq!(harness.operations(), ["Remove g1"]);
}

#[test]
fn old_generation_is_removed_before_new_is_created() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);

    harness.assign(1, 2, Desired::Running, Phase::Pending);
    assert_eq!(harness.operations(), ["Remove g1"]);
    harness.ok(1);

    assert_eq!(harness.operations(), ["Create g2"]);
}

#[test]
fn generation_newer_than_replica_is_untouched() {
    let mut harness = Harness::with_existing(vec![found(1, 3, FoundState::Running)]);

    harness.assign(1, 2, Desired::Running, Phase::Running).advance(ORPHAN_GRACE * 2);

    assert_eq!(harness.operations(), Vec::<String>::new());
}

#[test]
fn running_container_is_adopted_without_report() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);

    harness.assign(1, 1, Desired::Running, Phase::Running);
    assert_eq!(harness.operations(), ["Adopt g1"]);
    assert!(harness.core.reachable().all(|reachable| !reachable.serving));
    harness.ok(1);

    assert_eq!(harness.reports(), []);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn unresponsive_container_is_stopped_and_fails() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    harness.assign(1, 1, Desired::Running, Phase::Running);

    for _ in 0..ATTEMPTS_MAX {
        harness.fails(1, OperationError::Transient("mute".into())).advance(BACKOFF_MAX);
    }

    assert_eq!(harness.operations(), ["Adopt g1", "Adopt g1", "Adopt g1", "Stop g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("mute"))));
}

#[test]
fn start_waits_for_a_shortage_to_end() {
    let mut harness = Harness::new();
    harness.place(1).ok(1);

    for _ in 0..3 * ATTEMPTS_MAX {
        harness.fails(1, OperationError::Shortage("no slot".into())).advance(BACKOFF_MAX).ok(1);
    }
    harness.ok(1);

    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(Phase::Running)));
}

#[test]
fn lasting_shortage_fails_the_start_with_its_reason() {
    let mut harness = Harness::new();
    harness.place(1).ok(1);

    harness.fails(1, OperationError::Shortage("no slot".into())).advance(SHORTAGE_TIMEOUT).ok(1);
    for _ in 0..ATTEMPTS_MAX {
        harness.fails(1, OperationError::Shortage("no slot".into())).advance(BACKOFF_MIN * 8).ok(1);
    }

    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("no slot"))));
}

#[test]
fn starved_container_is_adopted_however_long_that_takes() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    harness.assign(1, 1, Desired::Running, Phase::Running);

    for _ in 0..2 * ATTEMPTS_MAX {
        harness.fails(1, OperationError::DaemonStarved).advance(BACKOFF_MAX);
    }
    harness.ok(1);

    assert_eq!(harness.reports(), []);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn container_found_exited_is_reported_failed() {
    let mut harness = Harness::with_existing(vec![found(1, 1, EXITED)]);

    harness.assign(1, 1, Desired::Running, Phase::Running);

    assert_eq!(harness.operations(), Vec::<String>::new());
    assert_eq!(
        harness.reports(),
        [ReportKind::Phase(failed("the sandbox exited unexpectedly (exit code 1)"))]
    );
}

#[test]
fn launch_continues_after_node_restart() {
    for phase in [Phase::Pending, Phase::Starting, Phase::Stopped] {
        let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Stopped { exit_code: None })]);

        harness.assign(1, 1, Desired::Running, phase).ok(1);

        assert_eq!(harness.operations(), ["SetEgress g1", "Start g1"]);
    }
}

#[test]
fn lost_container_fails_and_is_recreated_only_on_request() {
    let mut harness = Harness::new();
    harness.assign(1, 1, Desired::Running, Phase::Running);
    assert_eq!(harness.operations(), Vec::<String>::new());
    assert_eq!(harness.reports(), [ReportKind::Phase(failed(DISK_GONE))]);

    harness.set_desired(1, Desired::Running);

    assert_eq!(harness.operations(), ["Create g1"]);
}

#[test]
fn failures_are_reported_with_their_causes() {
    let cause_after = |fault: fn(&mut Harness)| {
        let mut harness = Harness::new();
        fault(&mut harness);
        harness.actions.iter().rev().find_map(|action| match action {
            Action::Send(report) => Some(report.failure_cause),
            _ => None,
        })?
    };

    let causes = [
        cause_after(|harness| {
            _ = harness
                .running(1)
                .exits(1, Exit { code: Some(137), out_of_memory: true, kernel_panic: false })
        }),
        cause_after(|harness| _ = harness.place(1).fails(1, OperationError::OutOfMemory("early".into()))),
        cause_after(|harness| _ = harness.assign(1, 1, Desired::Running, Phase::Running)),
        cause_after(|harness| {
            _ = harness
                .running(1)
                .exits(1, Exit { code: Some(137), out_of_memory: false, kernel_panic: false })
        }),
    ];

    use FailureCause::{DiskGone, Other, OutOfMemory};
    assert_eq!(causes, [OutOfMemory, OutOfMemory, DiskGone, Other].map(Some));
}

#[test]
fn unexpected_exit_is_reported_without_restart() {
    for (exit, reason) in [
        (
            Exit { code: Some(2), out_of_memory: false, kernel_panic: false },
            "the sandbox exited unexpectedly (exit code 2)",
        ),
        (Exit { code: Some(137), out_of_memory: true, kernel_panic: false }, "the sandbox ran out of memory"),
        (
            Exit { code: Some(137), out_of_memory: false, kernel_panic: false },
            "the sandbox was killed (exit code 137)",
        ),
        (
            Exit { code: Some(1), out_of_memory: false, kernel_panic: true },
            "the sandbox's kernel panicked; start it again",
        ),
        (Exit { code: None, out_of_memory: false, kernel_panic: false }, "the sandbox exited unexpectedly"),
    ] {
        let mut harness = Harness::new();
        harness.running(1);

        harness.exits(1, exit);

        assert_eq!(harness.reports(), [ReportKind::Phase(failed(reason))]);
        assert_eq!(harness.advance(BACKOFF_MAX).operations(), Vec::<String>::new());
    }
}

#[test]
fn requested_stop_is_not_a_failure() {
    let mut harness = Harness::new();
    harness.running(1);

    harness
        .set_desired(1, Desired::Stopped)
        .exits(1, Exit { code: Some(143), out_of_memory: false, kernel_panic: false })
        .ok(1);

    let expected = [ReportKind::Phase(Phase::Stopping), ReportKind::Phase(Phase::Stopped)];
    assert_eq!(harness.reports(), expected);
}

#[test]
fn exit_of_previous_run_is_ignored() {
    let mut harness = Harness::new();
    harness.running(1);
    let since = harness.core.slots[&incarnation(1, 1)].verified_by.unwrap();
    harness
        .set_desired(1, Desired::Stopped)
        .ok(1)
        .set_desired(1, Desired::Running)
        .ok(1)
        .record_phase(1, Phase::Running);
    harness.actions.clear();

    let ended = Ended::Exited(Exit { code: Some(143), out_of_memory: false, kernel_panic: false });
    harness.handle(Event::Ended { watch: Watch { incarnation: incarnation(1, 1), since }, ended });

    assert_eq!(harness.reports(), []);
}

#[test]
fn transient_failure_is_retried_with_backoff() {
    let mut harness = Harness::new();
    harness.place(1).fails(1, OperationError::Transient("busy".into()));
    assert_eq!(harness.operations(), ["Create g1"]);

    harness.advance(BACKOFF_MIN / 2);
    assert_eq!(harness.operations(), Vec::<String>::new());
    harness.advance(BACKOFF_MIN / 2);
    assert_eq!(harness.operations(), ["Create g1"]);
    harness.fails(1, OperationError::Transient("busy".into())).advance(BACKOFF_MIN);

    assert_eq!(harness.operations(), Vec::<String>::new());
    assert_eq!(harness.advance(BACKOFF_MIN).operations(), ["Create g1"]);
}

#[test]
fn failed_start_is_stopped_before_retry() {
    let mut harness = Harness::new();
    harness.place(1).ok(1).fails(1, OperationError::Transient("no hello".into())).advance(BACKOFF_MAX);
    harness.ok(1);

    assert_eq!(harness.operations(), ["Create g1", "Start g1", "Stop g1", "Start g1"]);
}

#[test]
fn retries_are_bounded_and_last_error_is_reported() {
    let mut harness = Harness::new();
    harness.place(1);

    for _ in 0..ATTEMPTS_MAX {
        harness.fails(1, OperationError::Transient("engine down".into())).advance(Duration::from_secs(1));
    }

    assert_eq!(harness.operations().len(), ATTEMPTS_MAX as usize);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("engine down"))));
}

#[test]
fn launch_timeout_fails_and_stops_sandbox() {
    let mut harness = Harness::new();
    harness.place(1).ok(1);
    let deadline = harness.now + LAUNCH_DEADLINE;
    let start = harness.actions.iter().rev().find_map(|action| match action {
        Action::Begin { deadline, .. } => Some(*deadline),
        _ => None,
    });
    assert_eq!(start, Some(deadline + SLOW_BOOT_DEADLINE));

    harness.now = deadline;
    harness.fails(1, OperationError::Transient("not ready within 30 s".into())).advance(BACKOFF_MAX);

    assert_eq!(harness.operations(), ["Create g1", "Start g1", "Stop g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("not ready within 30 s"))));
}

#[test]
fn permanent_failure_is_retried_only_on_new_desired_state() {
    let mut harness = Harness::new();
    harness.place(1).fails(1, OperationError::Permanent("no such image".into())).advance(BACKOFF_MAX);
    assert_eq!(harness.operations(), ["Create g1"]);

    harness.set_desired(1, Desired::Running);

    assert_eq!(harness.operations(), ["Create g1"]);
}

#[test]
fn delete_takes_precedence() {
    // During a create, the sandbox is removed once it exists.
    let mut harness = Harness::new();
    harness.place(1).set_desired(1, Desired::Deleted).ok(1);
    assert_eq!(harness.operations(), ["Create g1", "Remove g1"]);

    // During a start, the start is cancelled.
    let mut harness = Harness::new();
    harness.place(1).ok(1).set_desired(1, Desired::Deleted).fails(1, OperationError::Cancelled);
    assert_eq!(harness.operations(), ["Create g1", "Start g1", "Cancel", "Remove g1"]);

    // A failing removal is retried indefinitely with backoff.
    for _ in 0..10 {
        harness.fails(1, OperationError::Transient("engine down".into())).advance(BACKOFF_MAX);
        assert_eq!(harness.operations(), ["Remove g1"]);
    }
    harness.reports();
    harness.ok(1);
    assert_eq!(harness.reports(), [ReportKind::Deleted]);
}

#[test]
fn deleting_absent_sandbox_completes_immediately() {
    let mut harness = Harness::new();

    harness.assign(1, 1, Desired::Deleted, Phase::Pending);

    assert_eq!(harness.operations(), Vec::<String>::new());
    assert_eq!(harness.reports(), [ReportKind::Deleted]);
}

#[test]
fn report_is_resent_until_recorded() {
    let mut harness = Harness::new();
    harness.place(1).ok(1).ok(1).reports();

    assert_eq!(harness.advance(REPORT_RETRY_INTERVAL / 2).reports(), []);
    assert_eq!(harness.advance(REPORT_RETRY_INTERVAL).reports(), [ReportKind::Phase(Phase::Running)]);
    harness.record_phase(1, Phase::Running).advance(REPORT_RETRY_INTERVAL * 5);

    assert_eq!(harness.reports(), []);
}

#[test]
fn externally_changed_record_is_corrected() {
    let mut harness = Harness::new();
    harness.running(1);

    harness.record_phase(1, Phase::Lost);

    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Running)]);
}

#[test]
fn no_op_desired_state_change_is_reported() {
    let mut harness = Harness::new();
    harness.running(1);

    harness.set_desired(1, Desired::Running);

    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Running)]);
    assert_eq!(harness.operations(), Vec::<String>::new());
}

#[test]
fn concurrency_is_bounded_and_removals_have_priority() {
    let mut harness = Harness::new();
    for number in 1..=6 {
        harness.place(number);
    }
    assert_eq!(harness.operations(), ["Create g1"; 4]);
    assert_eq!(harness.core.counts().operations_waiting, 2);
    harness.set_desired(1, Desired::Deleted);

    harness.ok(1);

    assert_eq!(harness.operations(), ["Remove g1"], "before the creates that have waited longer");
}

#[test]
fn listing_detects_missed_exits() {
    let mut harness = Harness::new();
    harness.running(1).running(2).running(3);
    harness.advance(LIST_INTERVAL);
    assert!(harness.actions.contains(&Action::List));
    // Sandbox 3 changes during the listing, so its listed state is ignored.
    harness
        .set_desired(3, Desired::Stopped)
        .ok(3)
        .set_desired(3, Desired::Running)
        .ok(3)
        .record_phase(3, Phase::Running);
    harness.actions.clear();

    harness.handle(Event::Listed(Some(vec![found(1, 1, EXITED), found(3, 1, EXITED)])));

    let expected = [
        ReportKind::Phase(failed("the sandbox exited unexpectedly (exit code 1)")),
        ReportKind::Phase(failed(DISK_GONE)),
    ];
    assert_eq!(harness.reports(), expected);
}

#[test]
fn failed_listing_is_retried() {
    let mut harness = Harness::new();
    harness.running(1).advance(LIST_INTERVAL).actions.clear();

    harness.handle(Event::Listed(None)).advance(LIST_INTERVAL);

    assert!(harness.actions.contains(&Action::List));
    assert_eq!(harness.reports(), []);
}

#[test]
fn failed_stop_is_reported_and_retried() {
    let mut harness = Harness::new();
    harness.running(1).set_desired(1, Desired::Stopped);

    for _ in 0..ATTEMPTS_MAX {
        harness.fails(1, OperationError::Transient("stuck".into())).advance(BACKOFF_MAX);
    }
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("stuck"))));
    harness.ok(1);

    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Stopped)]);
}

#[test]
fn build_sandboxes_are_ignored() {
    let build_incarnation = |number| Incarnation::for_build([number; 14]);
    let step = |number| Found { incarnation: build_incarnation(number), state: FoundState::Running };
    let mut harness = Harness::with_existing(vec![step(1), found(2, 1, FoundState::Running)]);
    harness.sync().advance(LIST_INTERVAL).handle(Event::Listed(Some(vec![step(1), step(3)])));

    harness.advance(ORPHAN_GRACE).advance(ORPHAN_GRACE);

    assert!(harness.core.slots.keys().all(|incarnation| !incarnation.is_build()));
    assert_eq!(harness.operations(), ["Remove g1"]);
}

#[test]
fn event_marks_only_its_sandbox_dirty() {
    let mut harness = Harness::new();
    for number in 1..=50 {
        harness.running(number);
    }

    harness.set_desired(7, Desired::Stopped);

    assert_eq!(
        harness.core.reachability_changes().map(|(sandbox_id, _)| sandbox_id).collect::<Vec<_>>(),
        [sandbox(7)]
    );
    assert_eq!((harness.core.counts().wanted, harness.core.counts().serving), (50, 49));
}
