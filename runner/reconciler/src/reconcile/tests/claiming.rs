//! Tests for claiming sandboxes from a warm pool.

use super::*;

impl Harness {
    fn claim(&mut self, number: u8, user: &str) -> &mut Harness {
        let assignment = self.assignments.get_mut(&sandbox(number)).unwrap();
        let mut spec = RunnerSpec::clone(&assignment.spec);
        spec.user = user.to_owned();
        assignment.spec = Arc::new(spec);
        assignment.origin = Origin::Claimed;
        assignment.desired_version += 1;
        self.sync()
    }

    fn reachability(&self) -> Reachability {
        self.core.reachable().next().unwrap()
    }
}

#[test]
fn claimed_sandbox_is_unreachable_until_identified() {
    let mut harness = Harness::new();
    harness.running(1).claim(1, "root");

    assert_eq!(harness.operations(), ["Identify g1"]);
    assert_eq!(
        (harness.reachability().serving, harness.reachability().state),
        (false, StartProgress::Pending)
    );
    harness.ok(1);

    assert_eq!((harness.reachability().serving, harness.reachability().state), (true, StartProgress::Ready));
    assert_eq!(harness.reachability().desired_version, 2);
    assert_eq!(harness.reports(), [], "the record already shows it as running");
    assert_eq!(harness.sync().operations(), Vec::<String>::new());
}

#[test]
fn egress_is_applied_before_claim_completes() {
    let mut harness = Harness::new();
    harness.running(1);
    let assignment = harness.assignments.get_mut(&sandbox(1)).unwrap();
    let mut spec = RunnerSpec::clone(&assignment.spec);
    spec.egress.block_all = true;
    assignment.spec = Arc::new(spec);
    harness.claim(1, "root");

    assert_eq!(harness.operations(), ["SetEgress g1"]);
    assert_eq!(harness.ok(1).operations(), ["Identify g1"]);
    assert_eq!(harness.reachability().state, StartProgress::Pending);
    assert_eq!(harness.ok(1).reachability().state, StartProgress::Ready);
}

#[test]
fn claim_does_not_queue_behind_creates() {
    let mut harness = Harness::new();
    harness.running(1);
    for number in 2..=6 {
        harness.place(number);
    }
    harness.operations();

    harness.claim(1, "root");

    assert_eq!(harness.operations(), ["Identify g1"]);
}

#[test]
fn unknown_user_fails_claim() {
    let mut harness = Harness::new();
    harness.running(1).claim(1, "ghost");

    harness.fails(1, OperationError::Permanent("the image has no user".into()));

    assert_eq!(harness.operations(), ["Identify g1", "Stop g1"]);
    assert_eq!(harness.reachability().state, StartProgress::Failed("the image has no user".into()));
    assert_eq!(harness.reports(), [ReportKind::Phase(failed("the image has no user"))]);
}

#[test]
fn identity_is_resent_after_adoption_but_not_after_start() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    harness.assign(1, 1, Desired::Running, Phase::Running).claim(1, "root");
    assert_eq!(harness.ok(1).ok(1).operations(), ["Adopt g1", "SetEgress g1", "Identify g1"]);
    assert!(!harness.reachability().serving, "the daemon may still have its pre-claim identity");
    assert!(harness.ok(1).reachability().serving);

    harness.set_desired(1, Desired::Stopped).ok(1).set_desired(1, Desired::Running).ok(1);

    assert_eq!(harness.operations(), ["Stop g1", "Start g1"]);
    assert!(harness.reachability().serving);
}

#[test]
fn unclaimed_sandbox_skips_identify() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);

    harness.assign(1, 1, Desired::Running, Phase::Running).ok(1).ok(1);

    assert_eq!(harness.operations(), ["Adopt g1", "SetEgress g1"]);
}

fn change_services(harness: &mut Harness) -> &mut Harness {
    let assignment = harness.assignments.get_mut(&sandbox(1)).unwrap();
    Arc::make_mut(&mut assignment.spec).services.revision += 1;
    harness.sync()
}

#[test]
fn claimed_sandbox_stays_reachable_while_its_services_change() {
    let mut harness = Harness::new();
    harness.running(1).claim(1, "root").ok(1).operations();

    assert_eq!(change_services(&mut harness).operations(), ["Identify g1"]);
    assert!(harness.reachability().serving);
    assert_eq!(harness.ok(1).sync().operations(), Vec::<String>::new());
}

#[test]
fn services_are_resent_after_adoption() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    change_services(harness.assign(1, 1, Desired::Running, Phase::Running)).ok(1).ok(1);

    assert_eq!(harness.operations(), ["Adopt g1", "SetEgress g1", "Identify g1"]);
}
