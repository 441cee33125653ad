//! Tests for the egress settings of organizations.

use atoll_api::egress::{Action, EgressPolicy, Rule};

use super::buckets::{bucket, bucket_id};
use super::*;

#[test]
fn policy_swap_is_rejected_after_a_concurrent_change_or_if_it_denies_a_bucket() {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    let policy = |rule: &str| EgressPolicy::parse(&[rule], Action::Allow, false).unwrap();
    let swap = |expected: EgressPolicy, policy: EgressPolicy| ClusterCommand::ReviseOrganization {
        organization_id: organization(1),
        change: OrganizationChange::SwapEgressPolicy {
            expected: Box::new(expected),
            policy: Box::new(policy),
        },
    };

    world.accept(swap(EgressPolicy::default(), policy("deny a.org")));
    world.accept(swap(EgressPolicy::default(), policy("deny a.org")));
    world.reject(swap(EgressPolicy::default(), policy("deny b.org")), StaleSetting);

    world.accept(ClusterCommand::PutBucket { bucket_id: bucket_id(1), bucket: Box::new(bucket(1, "a")) });
    let outcome = world.apply(swap(policy("deny a.org"), policy("deny *.example.org")));
    assert!(matches!(outcome, ClusterOutcome::Rejected(BucketEgressDenied { .. })), "{outcome:?}");
    world.accept(swap(policy("deny a.org"), EgressPolicy::default()));
    assert_eq!(world.state.organizations[&organization(1)].settings.egress_policy, None);
}

fn swap_set(name: &str, expected: Option<&str>, rule: Option<&str>, now_ms: u64) -> ClusterCommand {
    let parse = |rule: &str| Rule::parse_all(&[rule]).unwrap();
    ClusterCommand::SwapRuleSet(Box::new(RuleSetSwap {
        organization_id: organization(1),
        name: name.parse().unwrap(),
        expected: expected.map(parse),
        rules: rule.map(parse),
        now_ms,
    }))
}

#[test]
fn rule_set_revision_increases_with_every_change_even_if_the_clock_goes_back() {
    let mut world = World::bootstrapped(1);
    let (first, second) = (Some("allow a.org"), Some("allow b.org"));
    world.reject(swap_set("a", None, first, NOW_MS), NotFound);
    world.accept(put_organization(1));

    for (command, revision) in [
        (swap_set("a", None, first, NOW_MS), NOW_MS),
        (swap_set("a", None, first, NOW_MS), NOW_MS),
        (swap_set("a", first, second, 0), NOW_MS + 1),
        (swap_set("a", second, second, NOW_MS + 5), NOW_MS + 5),
        (swap_set("a", second, None, 0), NOW_MS + 6),
    ] {
        world.accept(command);
        assert_eq!(world.state.rule_sets_revision(organization(1)), revision);
    }
    world.reject(swap_set("a", second, first, NOW_MS), StaleSetting);
}

#[test]
fn rule_sets_are_limited_and_survive_a_restore() {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    let rule = Some("allow a.org");
    for n in 0..RULE_SETS_PER_ORGANIZATION_MAX {
        world.accept(swap_set(&n.to_string(), None, rule, NOW_MS));
    }
    world
        .reject(swap_set("more", None, rule, NOW_MS), TooManyRuleSets(RULE_SETS_PER_ORGANIZATION_MAX as u64));
    world.accept(swap_set("0", rule, Some("allow b.org"), NOW_MS));

    let restored = world.state.clone().restored_on(NodeId(2), record("n2", "eu"), NOW_MS).unwrap();
    assert_eq!(restored.rule_sets, world.state.rule_sets);
}
