//! Tests for fetching missing images, which does not count against the launch timeout.

use super::*;

#[test]
fn missing_image_is_fetched_before_launch_timeout_starts() {
    let mut harness = Harness::new();
    harness.place(1).fails(1, OperationError::ImageMissing);
    assert_eq!(harness.operations(), ["Create g1", "Provide g1"]);

    harness.advance(LAUNCH_DEADLINE * 2);
    assert_eq!(harness.operations(), Vec::<String>::new());
    harness.ok(1).ok(1).ok(1);

    assert_eq!(harness.operations(), ["Create g1", "Start g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(Phase::Running)));
}

#[test]
fn fetches_do_not_block_other_operations() {
    let mut harness = Harness::new();
    for number in 1..=6 {
        harness.place(number);
    }
    for number in 1..=4 {
        harness.fails(number, OperationError::ImageMissing);
    }
    harness.operations();
    harness.fails(5, OperationError::ImageMissing).fails(6, OperationError::ImageMissing);
    assert_eq!(harness.operations(), ["Provide g1", "Provide g1"]);

    harness.place(7);
    assert_eq!(harness.operations(), ["Create g1"]);
}

#[test]
fn unavailable_image_fails_after_retries() {
    let mut harness = Harness::new();
    harness.place(1).fails(1, OperationError::ImageMissing);
    for _ in 0..ATTEMPTS_MAX {
        harness.fails(1, OperationError::Transient("no registry answers".into())).advance(BACKOFF_MAX);
    }

    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("no registry answers"))));
}

#[test]
fn repeatedly_removed_image_fails_sandbox() {
    let mut harness = Harness::new();
    harness.place(1);
    for _ in 0..ATTEMPTS_MAX {
        harness.fails(1, OperationError::ImageMissing).ok(1);
        harness.fails(1, OperationError::ImageMissing).advance(BACKOFF_MAX);
    }

    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed(IMAGE_GONE))));
}

#[test]
fn delete_cancels_fetch() {
    let mut harness = Harness::new();
    harness.place(1).fails(1, OperationError::ImageMissing);
    harness.operations();

    harness.set_desired(1, Desired::Deleted);

    assert_eq!(harness.operations(), ["Cancel"]);
    harness.fails(1, OperationError::Cancelled);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Deleted));
}
