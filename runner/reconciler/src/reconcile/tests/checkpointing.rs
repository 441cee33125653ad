//! Tests for checkpoint scheduling.

use super::*;
use crate::assignment::{CheckpointPolicy, CheckpointTaken};

const INTERVAL: Duration = Duration::from_secs(60);

fn taken(mark: u64) -> CheckpointTaken {
    let kept = Kept { reference: "atoll.internal/o/s@sha256:1".into(), bytes: 5 };
    CheckpointTaken { kept, mark }
}

impl World {
    fn keeps(&mut self, number: u8, every: Option<Duration>, last: Option<CheckpointTaken>) -> &mut World {
        let wish = CheckpointPolicy { name: "atoll.internal/o/s".into(), every, last, is_behind: false };
        self.wanted.get_mut(&sandbox(number)).unwrap().checkpoint = Some(wish);
        self.tell()
    }

    fn checkpoints(
        &mut self,
        number: u8,
        result: Result<Option<CheckpointTaken>, OperationError>,
    ) -> &mut World {
        let incarnation = incarnation(number, 1);
        let operation_id = *self.core.operations.iter().find(|(_, of)| **of == incarnation).unwrap().0;
        self.handle(Event::Checkpointed { operation_id, result })
    }

    /// Ticks once per second, and returns the number of seconds until a checkpoint starts.
    fn seconds_until_operation(&mut self) -> Option<u64> {
        assert_eq!(self.operations(), Vec::<String>::new());
        (1..=600).find(|_| {
            self.later(Duration::from_secs(1));
            self.operations().iter().any(|operation| operation.starts_with("Checkpoint"))
        })
    }
}

#[test]
fn a_young_sandbox_has_checkpoints_soon_and_an_older_one_in_its_interval() {
    let mut world = World::new();
    world.running(1).keeps(1, Some(INTERVAL), None);

    let mut waits = Vec::new();
    for _ in 0..6 {
        waits.push(world.seconds_until_operation().unwrap());
        assert!(world.core.reachable().all(|reachable| reachable.serving), "the sandbox keeps serving");
        world.checkpoints(1, Ok(None));
    }

    assert_eq!(waits, [5, 10, 20, 40, 60, 60]);
}

#[test]
fn what_somebody_does_in_a_quiet_sandbox_is_saved_soon_and_a_busy_one_keeps_to_its_interval() {
    let mut world = World::new();
    world.running(1).keeps(1, Some(INTERVAL), None);
    let use_it = |world: &mut World| {
        world.handle(Event::Used(vec![incarnation(1, 1)]));
    };
    for _ in 0..6 {
        world.seconds_until_operation().unwrap();
        world.checkpoints(1, Ok(None));
    }

    world.later(Duration::from_secs(15));
    use_it(&mut world);
    assert_eq!(world.seconds_until_operation(), Some(3));
    world.checkpoints(1, Ok(Some(taken(1))));

    let mut waits = Vec::new();
    for mark in 2..=6 {
        let mut waited = 0;
        while !world.operations().iter().any(|operation| operation.starts_with("Checkpoint")) {
            use_it(&mut world);
            world.later(Duration::from_secs(1));
            waited += 1;
        }
        waits.push(waited);
        world.checkpoints(1, Ok(Some(taken(mark))));
    }
    assert_eq!(waits, [5, 10, 20, 40, 60]);
}

#[test]
fn a_stopped_sandbox_has_one_at_once_and_costs_nothing_once_that_is_recorded() {
    let mut world = World::new();
    world.running(1).keeps(1, None, None);
    assert_eq!(world.seconds_until_operation(), None, "without an interval only stops count");

    world.wish(1, Desired::Stopped).ok(1);
    assert_eq!(world.operations(), ["Stop g1", "Checkpoint g1"]);
    world.checkpoints(1, Ok(Some(taken(7))));
    assert!(
        world.reports().ends_with(&[ReportKind::StoppedUnsaved, ReportKind::FinalCheckpoint(Some(taken(7)))])
    );
    world.recorded(1, Phase::Stopped).keeps(1, None, Some(taken(7)));

    assert_eq!(world.seconds_until_operation(), Some(15), "one more check confirms that the report arrived");
    world.checkpoints(1, Ok(None));
    assert_eq!(world.seconds_until_operation(), None);
}

#[test]
fn who_wants_the_sandbox_itself_goes_first() {
    let mut world = World::new();
    world.running(1).keeps(1, Some(INTERVAL), None).later(Duration::from_secs(5));
    assert_eq!(world.operations(), ["Checkpoint g1"]);

    world.wish(1, Desired::Stopped);
    assert_eq!(world.operations(), ["Cancel"]);
    world.checkpoints(1, Err(OperationError::Cancelled));

    assert_eq!(world.operations(), ["Stop g1"]);
}

#[test]
fn one_that_failed_is_tried_again_and_the_sandbox_goes_on() {
    let mut world = World::new();
    world.running(1).keeps(1, Some(INTERVAL), None).later(Duration::from_secs(5)).operations();

    world.checkpoints(1, Err(OperationError::Passing("disk full".into())));
    assert_eq!(world.operations(), ["Resume g1"]);
    world.ok(1).ok(1);
    assert_eq!(world.operations(), ["Adopt g1"]);

    assert_eq!(world.seconds_until_operation(), Some(30), "retries back off because they freeze the sandbox");
    world.checkpoints(1, Err(OperationError::Passing("disk full".into()))).ok(1).ok(1).operations();
    assert_eq!(world.seconds_until_operation(), Some(60));
    world.checkpoints(1, Ok(Some(taken(7))));
    assert_eq!(world.seconds_until_operation(), Some(10));
}

#[test]
fn an_unreadable_disk_is_reported_and_does_not_interrupt_the_sandbox() {
    let mut world = World::new();
    world.running(1).keeps(1, Some(INTERVAL), None).later(Duration::from_secs(5)).operations();

    world.checkpoints(1, Err(OperationError::Unreadable("path too long".into())));

    assert!(world.reports().contains(&ReportKind::CheckpointFailed { reason: "path too long".into() }));
    assert!(world.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(world.seconds_until_operation(), Some(30));
}

#[test]
fn the_final_checkpoint_is_reported_until_the_record_has_it() {
    let mut world = World::new();
    world.running(1).keeps(1, None, None).wish(1, Desired::Stopped).ok(1).checkpoints(1, Ok(None));
    world.operations();
    world.reports();

    world.wanted.get_mut(&sandbox(1)).unwrap().checkpoint.as_mut().unwrap().is_behind = true;
    world.recorded(1, Phase::Stopped);

    assert_eq!(world.operations(), ["Checkpoint g1"]);
    assert!(world.checkpoints(1, Ok(None)).reports().contains(&ReportKind::FinalCheckpoint(None)));
    assert_eq!(world.seconds_until_operation(), Some(15));
}
