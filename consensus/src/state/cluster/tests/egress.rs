//! Tests for the egress settings of organizations.

use atoll_api::egress::{Action, EgressPolicy};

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
