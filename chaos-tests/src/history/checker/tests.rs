//! Tests the checker with valid and invalid histories.

use super::*;

struct HistoryBuilder(Vec<Call>);

fn history() -> HistoryBuilder {
    HistoryBuilder(Vec::new())
}

/// A sandbox that was created with label 1 and relabelled to 2, both acknowledged.
fn labelled() -> HistoryBuilder {
    history().done(0, 10, Operation::Create { label: 1 }).done(20, 30, Operation::Label(2))
}

impl HistoryBuilder {
    fn call(
        mut self,
        started_at: u64,
        ended_at: u64,
        operation: Operation,
        outcome: Outcome,
    ) -> HistoryBuilder {
        let [started_at, ended_at] = [started_at, ended_at].map(Duration::from_millis);
        self.0.push(Call { node: 0, sandbox: "s".into(), operation, started_at, ended_at, outcome });
        self
    }

    fn done(self, started_at: u64, ended_at: u64, operation: Operation) -> HistoryBuilder {
        self.call(started_at, ended_at, operation, Outcome::Acknowledged)
    }

    fn unknown(self, started_at: u64, ended_at: u64, operation: Operation) -> HistoryBuilder {
        self.call(started_at, ended_at, operation, Outcome::Unknown)
    }

    fn saw(self, started_at: u64, ended_at: u64, label: u64) -> HistoryBuilder {
        self.call(started_at, ended_at, Operation::Read, Outcome::Observed { id: "i".into(), label })
    }

    fn missing(self, started_at: u64, ended_at: u64) -> HistoryBuilder {
        self.call(started_at, ended_at, Operation::Read, Outcome::Missing)
    }

    #[track_caller]
    fn assert_valid(self) {
        assert_eq!(check_history(&self.0), []);
    }

    #[track_caller]
    fn assert_violates(self, rule: Rule) {
        let broken: Vec<Rule> = check_history(&self.0).into_iter().map(|violation| violation.rule).collect();
        assert_eq!(broken, [rule]);
    }
}

#[test]
fn sequential_lifecycle_is_valid() {
    history()
        .missing(0, 1)
        .done(2, 10, Operation::Create { label: 1 })
        .saw(11, 12, 1)
        .done(13, 15, Operation::Label(2))
        .saw(16, 17, 2)
        .done(18, 20, Operation::Delete)
        .missing(21, 22)
        .assert_valid();
}

#[test]
fn concurrent_read_may_see_old_or_new_value() {
    labelled().done(40, 60, Operation::Label(3)).saw(45, 46, 2).saw(50, 51, 3).assert_valid();
    labelled().done(40, 60, Operation::Label(3)).saw(45, 46, 3).assert_valid();
}

#[test]
fn missing_after_create_is_lost() {
    labelled().missing(40, 41).assert_violates(Rule::Lost);
    labelled().call(40, 41, Operation::Label(3), Outcome::Missing).assert_violates(Rule::Lost);
    labelled().call(40, 41, Operation::Delete, Outcome::Missing).assert_violates(Rule::Lost);
}

#[test]
fn missing_before_delete_is_lost() {
    labelled().missing(40, 41).done(50, 60, Operation::Delete).assert_violates(Rule::Lost);
}

#[test]
fn read_missing_acknowledged_write_is_stale() {
    labelled().saw(40, 41, 2).assert_valid();
    labelled().saw(40, 41, 1).assert_violates(Rule::Stale);
}

#[test]
fn concurrent_writes_have_a_single_winner() {
    let both = || labelled().done(40, 60, Operation::Label(3)).done(40, 60, Operation::Label(4));

    both().saw(70, 71, 3).assert_valid();
    both().saw(70, 71, 4).assert_valid();
    both().saw(70, 71, 2).assert_violates(Rule::Stale);
    both().saw(70, 71, 3).saw(72, 73, 4).assert_violates(Rule::NotLinearizable);
}

#[test]
fn acknowledged_delete_is_permanent() {
    let deleted = || labelled().done(40, 50, Operation::Delete);

    deleted().missing(60, 61).assert_valid();
    deleted().saw(60, 61, 2).assert_violates(Rule::Resurrected);
    deleted().done(60, 61, Operation::Label(3)).assert_violates(Rule::Resurrected);
}

#[test]
fn indeterminate_delete_may_apply_late_but_not_revert() {
    let maybe_deleted = || labelled().unknown(40, 50, Operation::Delete);

    maybe_deleted().saw(60, 61, 2).assert_valid();
    maybe_deleted().saw(60, 61, 2).missing(62, 63).assert_valid();
    maybe_deleted().missing(60, 61).saw(62, 63, 2).assert_violates(Rule::NotLinearizable);
}

#[test]
fn indeterminate_write_may_apply_late_but_not_revert() {
    let indeterminate = || labelled().unknown(40, 50, Operation::Label(3));

    indeterminate().saw(60, 61, 2).assert_valid();
    indeterminate().saw(60, 61, 2).saw(62, 63, 3).assert_valid();
    indeterminate().saw(60, 61, 3).saw(62, 63, 2).assert_violates(Rule::NotLinearizable);
}

#[test]
fn indeterminate_create_may_apply_late_but_not_revert() {
    let indeterminate = || history().unknown(0, 10, Operation::Create { label: 1 });

    indeterminate().missing(20, 21).assert_valid();
    indeterminate().missing(20, 21).saw(30, 31, 1).assert_valid();
    indeterminate().saw(20, 21, 1).missing(30, 31).assert_violates(Rule::NotLinearizable);
}

#[test]
fn reading_unwritten_label_is_a_violation() {
    labelled().saw(40, 41, 7).assert_violates(Rule::UnwrittenValue);
    labelled().saw(40, 41, 3).done(50, 60, Operation::Label(3)).assert_violates(Rule::UnwrittenValue);
}

#[test]
fn one_name_with_two_ids_is_a_violation() {
    let other = Outcome::Observed { id: "other".into(), label: 2 };

    labelled().saw(40, 41, 2).call(50, 51, Operation::Read, other).assert_violates(Rule::TwoIds);
}

#[test]
fn rejecting_valid_request_is_a_violation() {
    labelled().call(40, 41, Operation::Read, Outcome::Rejected("401".into())).assert_violates(Rule::Rejected);
}

#[test]
fn write_racing_delete_may_be_observed() {
    let racing = |racing: HistoryBuilder| {
        racing.done(40, 80, Operation::Delete).call(40, 80, Operation::Label(3), Outcome::Missing)
    };

    racing(labelled()).saw(50, 51, 3).missing(90, 91).assert_valid();
    racing(labelled()).saw(50, 51, 3).saw(60, 61, 2).assert_violates(Rule::NotLinearizable);
}

#[test]
fn sandboxes_are_checked_independently() {
    let mut calls = labelled().missing(40, 41).0;
    calls[2].sandbox = "never made".into();

    assert_eq!(check_history(&calls), []);
}
