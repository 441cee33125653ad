//! Tests for mountable buckets.

use atoll_api::egress::{Action, EgressPolicy};
use atoll_api::ids::SandboxId;

use super::*;

pub(super) fn bucket_id(n: u8) -> SandboxId {
    SandboxId::new(RegionOrdinal::new(0).unwrap(), [n; 14])
}

pub(super) fn bucket(org: u128, name: &str) -> BucketRecord {
    BucketRecord {
        organization_id: organization(org),
        name: name.into(),
        endpoint: "https://s.example.org".parse().unwrap(),
        region: "eu-1".into(),
        bucket: "data".into(),
        prefix: "a/b".into(),
        read_only: false,
        sealed_key: vec![3, 3, 3],
        created_at_ms: NOW_MS,
    }
}

#[test]
fn buckets_are_scoped_and_uniquely_named() {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    world.accept(put_organization(2));
    let put = |n, org, name: &str| ClusterCommand::PutBucket {
        bucket_id: bucket_id(n),
        bucket: Box::new(bucket(org, name)),
    };
    let delete = |n, org| ClusterCommand::DeleteBucket {
        bucket_id: bucket_id(n),
        organization_id: organization(org),
        now_ms: None,
    };

    world.accept(put(1, 1, "a"));
    world.accept(put(1, 1, "a"));
    world.accept(put(2, 2, "a"));
    world.reject(put(3, 1, "a"), BucketNameTaken("a".into()));
    world.reject(put(1, 2, "b"), NotFound);
    world.reject(put(3, 3, "b"), NotFound);
    assert!(!format!("{:?}", bucket(1, "a")).contains('3'), "Debug must not print the key");

    world.accept(delete(1, 2));
    assert_eq!(world.state.buckets_of(organization(1)).count(), 1);
    world.accept(delete(1, 1));
    assert_eq!(world.state.buckets_of(organization(1)).count(), 0);
    for n in 0..BUCKETS_PER_ORGANIZATION_MAX {
        world.accept(put(100 + n as u8, 1, &n.to_string()));
    }
    world.reject(put(3, 1, "b"), TooManyBuckets(BUCKETS_PER_ORGANIZATION_MAX as u64));
}

#[test]
fn bucket_and_a_policy_that_denies_it_exclude_each_other() {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    world.accept(put_organization(2));
    let put = || ClusterCommand::PutBucket { bucket_id: bucket_id(1), bucket: Box::new(bucket(1, "a")) };
    let set_policy = |org, rule: &str| ClusterCommand::ReviseOrganization {
        organization_id: organization(org),
        change: OrganizationChange::EgressPolicy(
            EgressPolicy::parse(&[rule], Action::Deny, false).unwrap().non_empty(),
        ),
    };
    let reason = r#"egress denied by the organization rule "default deny": an owner can add "allow s.example.org" before it"#;
    let denied = || BucketEgressDenied { name: "a".into(), reason: reason.into() };

    world.accept(set_policy(1, "allow example.com"));
    world.reject(put(), denied());
    world.accept(set_policy(1, "allow *.example.org"));
    world.accept(put());
    world.reject(set_policy(1, "allow example.com"), denied());
    world.accept(set_policy(2, "allow example.com"));
}
