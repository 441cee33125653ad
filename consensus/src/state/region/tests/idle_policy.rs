//! Idle policies, and the repair of those that earlier releases stored.

use atoll_api::tokens::TokenHash;
use atoll_api::wire;

use super::world::*;
use crate::state::region::*;

/// Returns a sandbox with `on_idle_timeout="delete"` after an hour, stored as an ephemeral one.
fn released() -> SandboxRecord {
    let mut record = World::with_nodes(1).running(1, 1).record(1).clone();
    (record.intervals.auto_stop_minutes, record.intervals.auto_delete_minutes) = (60, 0);
    record.origin.request = Some(IdempotencyKey { key: TokenHash::of("a"), content: TokenHash::of("b") });
    record
}

#[test]
fn released_deletion_policy_is_repaired_once() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.state.sandboxes.insert(sandbox_id(1), released());
    assert!(world.state.needs_migration());

    world.state.apply(RegionCommand::Migrate { now_ms: NOW_MS });

    let state: RegionState = wire::decode(&wire::encode(&world.state).unwrap()).unwrap();
    let record = &state.sandboxes[&sandbox_id(1)];
    assert!(!state.needs_migration() && !state.timelines.is_disabled());
    assert_eq!((state.metered_since_ms, state.itemized.since_ms), (Some(NOW_MS), Some(NOW_MS)));
    assert_eq!((record.intervals.auto_delete_minutes, record.deletes_when_idle()), (60, true));
    assert_eq!(record.idle_policy(), released().idle_policy());
    assert_eq!(record.repaired_intervals(), None);
}

#[test]
fn other_sandboxes_are_not_repaired() {
    let differences: [fn(&mut SandboxRecord); 6] = [
        |record| record.origin.request = None,
        |record| record.labels = [("code-toolbox-language".into(), "python".into())].into(),
        |record| record.intervals.deletes_when_idle = Some(false),
        |record| record.intervals.auto_stop_minutes = 0,
        |record| record.intervals.auto_pause_minutes = 5,
        |record| record.intervals.auto_delete_minutes = 60,
    ];
    for difference in differences {
        let mut record = released();
        difference(&mut record);
        assert_eq!(record.repaired_intervals(), None, "{record:?}");
    }
}

#[test]
fn partial_change_keeps_the_rest_of_the_policy() {
    let timeout = |minutes| IdleChange { minutes: Some(minutes), action: None };
    let action = |action| IdleChange { minutes: None, action: Some(action) };
    let mut record = released();
    for (change, expected) in [
        (timeout(5), (5, 0, 0, false)),
        (action(IdleAction::Pause), (0, 5, -1, false)),
        (action(IdleAction::Delete), (5, 0, 5, true)),
        (timeout(9), (9, 0, 9, true)),
        (action(IdleAction::Stop), (9, 0, -1, false)),
        (IdleChange::DISABLE, (0, 0, -1, false)),
    ] {
        record.intervals = record.intervals_after(change).unwrap();
        let Intervals {
            auto_stop_minutes: stop, auto_pause_minutes: pause, auto_delete_minutes: delete, ..
        } = record.intervals;
        assert_eq!((stop, pause, delete, record.deletes_when_idle()), expected, "{change:?}");
    }
    assert_eq!(record.intervals_after(timeout(5)), None);
}
