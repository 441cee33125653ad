//! Tests launches that exceed the limit on concurrent operations.

use super::*;

/// Places six sandboxes on a node that runs four operations at once.
fn burst() -> Harness {
    let mut harness = Harness::new();
    for number in 1..=6 {
        harness.place(number);
    }
    assert_eq!(harness.operations(), ["Create g1"; 4]);
    harness
}

#[test]
fn created_sandbox_starts_before_later_ones_are_created() {
    let mut harness = burst();

    harness.advance(Duration::from_secs(1)).ok(1);

    assert_eq!(harness.operations(), ["Start g1"]);
}

#[test]
fn launch_that_times_out_in_a_burst_is_retried_with_its_whole_deadline() {
    let mut harness = burst();
    harness.advance(LAUNCH_DEADLINE).fails(1, OperationError::Transient("timed out".into()));
    assert!(harness.core.slots[&incarnation(1, 1)].failure.is_none());

    // Sandboxes 5 and 6 have waited longer, and go first.
    harness.advance(LAUNCH_DEADLINE * 10).ok(2).ok(2).ok(3).ok(3);

    let slot = &harness.core.slots[&incarnation(1, 1)];
    assert!(slot.operation.is_some());
    assert!(harness.now - slot.launch_since.unwrap() < Duration::from_secs(1));
}
