//! Tests for snapshots, registries and secrets.

use atoll_api::ids::SnapshotId;

use super::*;

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);

fn catalogue() -> World {
    let mut world = World::bootstrapped(1);
    world.accept(admit(Some("t"), OTHER.0, record("n2", "eu"), NOW_MS));
    world.accept(put_organization(1));
    world.accept(put_organization(2));
    world
}

fn key(name: &str, id: u128) -> SnapshotKey {
    SnapshotKey {
        organization_id: Some(organization(1)),
        name: name.into(),
        id: SnapshotId(uuid::Uuid::from_u128(id)),
    }
}

fn image() -> SnapshotSource {
    SnapshotSource::Image { name: "r.example/a:1".into() }
}

fn build() -> SnapshotSource {
    SnapshotSource::Build { dockerfile: "FROM scratch".into(), context_hashes: vec![] }
}

fn create(key: &SnapshotKey, source: SnapshotSource) -> ClusterCommand {
    let organization_id = key.organization_id.unwrap();
    let snapshot = SnapshotRecord::pending(key.id, organization_id, source, RESOURCES, NOW_MS);
    ClusterCommand::CreateSnapshot { name: key.name.clone(), snapshot: Box::new(snapshot), count_max: None }
}

fn claim(key: &SnapshotKey, attempt: u64, node_id: NodeId) -> ClusterCommand {
    ClusterCommand::ClaimSnapshot { key: key.clone(), attempt, node_id, now_ms: NOW_MS + attempt }
}

fn report(key: &SnapshotKey, attempt: u64, report: SnapshotReport) -> ClusterCommand {
    ClusterCommand::ReportSnapshot { key: key.clone(), attempt, report, now_ms: NOW_MS + 10 }
}

fn ready(image: &str) -> SnapshotReport {
    SnapshotReport::Ready {
        image: image.into(),
        size_bytes: 7,
        user: "root".into(),
        entrypoint: vec!["/run".into()],
        architecture: None,
    }
}

fn failed() -> SnapshotReport {
    SnapshotReport::Failed { reason: "no such host".into(), cause: None }
}

fn set(key: &SnapshotKey, activation: Activation) -> ClusterCommand {
    ClusterCommand::ActivateSnapshot { key: key.clone(), activation, now_ms: NOW_MS + 20 }
}

fn retry(key: &SnapshotKey, attempt: u64) -> ClusterCommand {
    ClusterCommand::RetrySnapshot { key: key.clone(), attempt, now_ms: NOW_MS + 30 }
}

fn wrong_state(state: SnapshotState) -> ClusterRejection {
    SnapshotIs(state.name().into())
}

pub(super) fn registry(n: u128) -> RegistryRecord {
    RegistryRecord {
        organization_id: organization(n),
        name: "mine".into(),
        url: "https://r.example".into(),
        host: "r.example".into(),
        username: "u".into(),
        sealed_password: vec![1, 2, 3],
        project: String::new(),
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
    }
}

impl World {
    fn snapshot(&self, key: &SnapshotKey) -> &SnapshotRecord {
        self.state.snapshot_by_key(key).expect("the snapshot exists")
    }
}

#[test]
fn first_claim_wins() {
    let mut world = catalogue();
    let key = key("a", 1);
    world.accept(create(&key, image()));
    assert_eq!(world.snapshot(&key).state, SnapshotState::Pending);

    world.accept(claim(&key, 1, ME));
    world.reject(claim(&key, 1, OTHER), StaleAttempt { current: 1 });
    assert_eq!(world.snapshot(&key).state, SnapshotState::Pulling);
    world.accept(report(&key, 1, ready("r.example/a@sha256:1")));

    let snapshot = world.snapshot(&key);
    assert_eq!((&snapshot.state, snapshot.image.as_str()), (&SnapshotState::Active, "r.example/a@sha256:1"));
    assert_eq!((snapshot.size_bytes, snapshot.default_user.as_str()), (Some(7), "root"));
    assert_eq!((snapshot.worker, snapshot.updated_at_ms), (Some(ME), NOW_MS + 10));
}

#[test]
fn superseded_attempt_is_rejected() {
    let mut world = catalogue();
    let key = key("a", 1);
    world.accept(create(&key, build()));
    world.accept(claim(&key, 1, ME));

    world.accept(claim(&key, 2, OTHER));

    world.reject(report(&key, 1, ready("old")), StaleAttempt { current: 2 });
    world.reject(report(&key, 1, failed()), StaleAttempt { current: 2 });
    world.reject(claim(&key, 4, ME), StaleAttempt { current: 2 });
    assert_eq!(world.snapshot(&key).state, SnapshotState::Building);
    world.accept(report(&key, 2, ready("new")));
    assert_eq!(world.snapshot(&key).image, "new");
    world.reject(claim(&key, 3, ME), wrong_state(SnapshotState::Active));
}

#[test]
fn non_member_cannot_claim() {
    let mut world = catalogue();
    let key = key("a", 1);
    world.accept(create(&key, image()));

    world.reject(claim(&key, 1, NodeId(99)), NodeUnknown);
    world.reject(report(&key, 0, ready("x")), wrong_state(SnapshotState::Pending));
}

#[test]
fn user_settings_override_image_defaults() {
    let mut world = catalogue();
    let key = key("a", 1);
    let ClusterCommand::CreateSnapshot { name, mut snapshot, count_max } = create(&key, image()) else {
        unreachable!()
    };
    snapshot.entrypoint = vec!["sleep".into()];
    snapshot.default_user = "daytona".into();
    world.accept(ClusterCommand::CreateSnapshot { name, snapshot, count_max });
    world.accept(claim(&key, 1, ME));

    world.accept(report(&key, 1, ready("x")));

    assert_eq!(world.snapshot(&key).entrypoint, ["sleep"]);
    assert_eq!(world.snapshot(&key).default_user, "daytona");
}

#[test]
fn abandoned_build_is_recognized_by_its_cause_or_by_the_message_of_an_earlier_release() {
    use crate::state::cluster::SnapshotFailureCause::{Abandoned, Other};
    let legacy = "nobody waited for this build any more; create again to have it done";
    for (reason, cause, is_abandoned) in [
        (legacy, None, true),
        ("reworded", Some(Abandoned), true),
        (legacy, Some(Other), false),
        ("x", None, false),
    ] {
        let (mut world, key) = (catalogue(), key("a", 1));
        world.accept(create(&key, build()));
        world.accept(claim(&key, 1, ME));

        world.accept(report(&key, 1, SnapshotReport::Failed { reason: reason.into(), cause }));
        assert_eq!(world.snapshot(&key).is_abandoned(), is_abandoned, "{reason} {cause:?}");
        world.accept(retry(&key, 1));
        assert!(!world.snapshot(&key).is_abandoned());
    }
}

#[test]
fn failed_snapshot_can_be_retried() {
    for (source, state) in [
        (image(), SnapshotState::Error { reason: "no such host".into() }),
        (build(), SnapshotState::BuildFailed { reason: "no such host".into() }),
    ] {
        let mut world = catalogue();
        let key = key("a", 1);
        world.accept(create(&key, source));
        world.accept(claim(&key, 1, ME));
        world.reject(retry(&key, 1), wrong_state(world.snapshot(&key).state.clone()));

        world.accept(report(&key, 1, failed()));
        assert_eq!(world.snapshot(&key).state, state);
        world.reject(set(&key, Activation::Active), wrong_state(state.clone()));
        world.reject(claim(&key, 2, ME), wrong_state(state));

        world.reject(retry(&key, 0), StaleAttempt { current: 1 });
        world.accept(retry(&key, 1));
        world.reject(report(&key, 1, ready("late")), wrong_state(SnapshotState::Pending));
        world.accept(claim(&key, 2, OTHER));
        world.accept(report(&key, 2, ready("x")));
    }
}

#[test]
fn snapshot_names_are_unique_per_organization() {
    let mut world = catalogue();
    world.accept(ClusterCommand::PutSnapshot {
        name: "base".into(),
        snapshot: SnapshotRecord::preloaded(SnapshotId(uuid::Uuid::nil()), "b".into(), RESOURCES, NOW_MS),
    });
    world.accept(create(&key("a", 1), image()));

    world.reject(create(&key("a", 2), image()), SnapshotNameTaken("a".into()));
    world.reject(create(&key("base", 2), image()), SnapshotNameTaken("base".into()));
    world.accept(create(&SnapshotKey { organization_id: Some(organization(2)), ..key("a", 2) }, image()));
    let unknown_organization = SnapshotKey { organization_id: Some(organization(9)), ..key("a", 3) };
    world.reject(create(&unknown_organization, image()), NotFound);

    let lookup = |organization_id, name: &str| {
        world.state.snapshot(organization_id, name).map(|(_, snapshot)| snapshot.id.0.as_u128())
    };
    assert_eq!(lookup(organization(1), "a"), Some(1));
    assert_eq!(lookup(organization(2), "a"), Some(2));
    assert_eq!(lookup(organization(1), "base"), Some(0));
    assert_eq!(lookup(organization(1), &uuid::Uuid::from_u128(1).to_string()), Some(1));
    assert_eq!(
        lookup(organization(1), &uuid::Uuid::from_u128(2).to_string()),
        None,
        "other organizations' snapshots are hidden"
    );
    assert_eq!(world.state.snapshots_of(organization(2)).count(), 2);
}

#[test]
fn stale_key_does_not_affect_reused_name() {
    let mut world = catalogue();
    let (old, new) = (key("a", 1), key("a", 2));
    world.accept(create(&old, image()));
    world.accept(claim(&old, 1, ME));
    world.accept(ClusterCommand::RemoveSnapshot { key: old.clone(), now_ms: None });
    world.accept(create(&new, image()));
    world.accept(claim(&new, 1, OTHER));

    world.reject(report(&old, 1, ready("old")), NotFound);
    world.accept(ClusterCommand::RemoveSnapshot { key: old, now_ms: None });
    assert_eq!(world.snapshot(&new).state, SnapshotState::Pulling);
}

#[test]
fn ready_snapshot_can_be_deactivated_and_reactivated() {
    let mut world = catalogue();
    let key = key("a", 1);
    world.accept(create(&key, image()));
    world.reject(set(&key, Activation::Inactive), wrong_state(SnapshotState::Pending));
    world.accept(claim(&key, 1, ME));
    world.accept(report(&key, 1, ready("x")));
    let eu = region("eu");
    assert_eq!(world.snapshot(&key).unusable_reason("a", &eu), None);

    world.accept(set(&key, Activation::Inactive));
    let reason = world.snapshot(&key).unusable_reason("a", &eu).unwrap();
    assert!(reason.contains("inactive"), "{reason}");
    world.accept(set(&key, Activation::Active));
    assert_eq!(world.snapshot(&key).unusable_reason("a", &eu), None);
    world
        .state
        .own_snapshots
        .get_mut(&organization(1))
        .unwrap()
        .update("a", |it| it.regions = vec![region("us")]);
    assert!(world.snapshot(&key).unusable_reason("a", &eu).unwrap().contains("us only"));
}

#[test]
fn last_use_is_recorded_hourly() {
    let mut world = catalogue();
    let key = key("a", 1);
    world.accept(create(&key, image()));
    let used = |now_ms| ClusterCommand::TouchSnapshot { key: self::key("a", 1), now_ms };

    world.accept(used(NOW_MS));
    world.accept(used(NOW_MS + USE_RESOLUTION_MS - 1));
    assert_eq!(world.snapshot(&key).last_used_at_ms, Some(NOW_MS));
    world.accept(used(NOW_MS + USE_RESOLUTION_MS));
    assert_eq!(world.snapshot(&key).last_used_at_ms, Some(NOW_MS + USE_RESOLUTION_MS));
}

#[test]
fn former_limits_evict_unlisted_and_reject_listed_snapshots() {
    let mut world = catalogue();
    let unlisted = |n: usize| {
        let key = key(&format!("u{n}"), n as u128);
        let ClusterCommand::CreateSnapshot { name, mut snapshot, count_max } = create(&key, build()) else {
            unreachable!()
        };
        (snapshot.listing, snapshot.created_at_ms) = (Listing::Unlisted, NOW_MS + n as u64);
        (key, ClusterCommand::CreateSnapshot { name, snapshot, count_max })
    };
    for n in 0..200 {
        let (key, create) = unlisted(n);
        assert_eq!(world.state.apply(create), APPLIED);
        // Leave the first snapshot building.
        assert_eq!(world.state.apply(claim(&key, 1, ME)), APPLIED);
        if n > 0 {
            assert_eq!(world.state.apply(report(&key, 1, ready("x"))), APPLIED);
        }
    }
    let (one_more, create_one_more) = unlisted(200);
    world.accept(ClusterCommand::TouchSnapshot { key: unlisted(1).0, now_ms: NOW_MS + 5_000 });

    world.accept(create_one_more);

    let exists = |n| world.state.snapshot_by_key(&unlisted(n).0).is_some();
    assert!(exists(0) && exists(1) && !exists(2) && exists(3));
    assert!(world.state.snapshot_by_key(&one_more).is_some());
    let full = 200;
    assert_eq!(world.state.own_snapshots[&organization(1)].len(), full);
    for n in 0..1000 {
        assert_eq!(
            world.state.apply(create(&key(&format!("l{n}"), 1_000_000 + n as u128), image())),
            APPLIED
        );
    }
    let too_many = TooManySnapshots(1000);
    world.reject(create(&key("last", 7_000_000), image()), too_many);
}

#[test]
fn registry_cannot_change_organization() {
    let mut world = catalogue();
    let registry_id = uuid::Uuid::from_u128(5);
    let put = |n| ClusterCommand::PutRegistry { registry_id, registry: registry(n) };
    let delete = |n| ClusterCommand::DeleteRegistry { registry_id, organization_id: organization(n) };

    world.accept(put(1));
    world.reject(put(2), NotFound);
    world.reject(put(9), NotFound);
    world.accept(delete(2));
    assert_eq!(world.state.registries_of(organization(1)).count(), 1);
    assert_eq!(world.state.registries_of(organization(2)).count(), 0);
    assert!(!format!("{:?}", registry(1)).contains('3'), "Debug must not print the password");
    world.accept(delete(1));
    assert!(world.state.registries.is_empty());
    for n in 0..REGISTRIES_PER_ORGANIZATION_MAX {
        let registry_id = uuid::Uuid::from_u128(100 + n as u128);
        world.state.apply(ClusterCommand::PutRegistry { registry_id, registry: registry(1) });
    }
    world.reject(put(1), TooManyRegistries(REGISTRIES_PER_ORGANIZATION_MAX as u64));
}

pub fn secret(org: u128, name: &str) -> SecretRecord {
    SecretRecord {
        organization_id: organization(org),
        name: name.into(),
        description: None,
        placeholder: "dtn_secret_1".into(),
        hosts: Vec::new(),
        everywhere: false,
        sealed_key: vec![7, 7, 7],
        sealed_value: vec![7, 7],
        metadata: Default::default(),
        version: None,
        header_rules_only: false,
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
    }
}

fn put_secret(id: u128, secret: SecretRecord) -> ClusterCommand {
    ClusterCommand::PutSecret { secret_id: uuid::Uuid::from_u128(id), before: None, secret: Box::new(secret) }
}

#[test]
fn authority_seed_uses_compare_and_swap() {
    let mut world = catalogue();
    let put = |before: Option<u8>, after: u8| ClusterCommand::PutAuthoritySeed {
        before: before.map(|before| vec![before]),
        after: vec![after],
    };
    world.accept(put(None, 1));
    world.accept(put(None, 1));
    world.reject(put(None, 2), SealedChanged);
    world.accept(put(Some(1), 2));
    assert_eq!(world.state.sealed()[&Sealed::AuthoritySeed], [2]);
}

#[test]
fn secrets_are_scoped_and_uniquely_named() {
    let mut world = catalogue();
    let delete = |id, org| ClusterCommand::DeleteSecret {
        secret_id: uuid::Uuid::from_u128(id),
        organization_id: organization(org),
    };

    world.accept(put_secret(1, secret(1, "a")));
    world.accept(put_secret(1, secret(1, "a")));
    world.accept(put_secret(2, secret(2, "a")));
    world.reject(put_secret(3, secret(1, "a")), SecretNameTaken("a".into()));
    world.reject(put_secret(1, secret(2, "b")), NotFound);
    let change = |before: u8| ClusterCommand::PutSecret {
        secret_id: uuid::Uuid::from_u128(1),
        before: Some(vec![before; 3]),
        secret: Box::new(SecretRecord { sealed_key: vec![8], ..secret(1, "a") }),
    };
    world.reject(change(6), SealedChanged);
    world.accept(change(7));
    world.accept(change(7));
    world.accept(delete(1, 2));
    assert_eq!(world.state.secrets.len(), 2);
    world.accept(delete(1, 1));
    world.reject(change(8), NotFound);
    assert_eq!(world.state.secrets_of(organization(1)).count(), 0);
    assert!(!format!("{:?}", secret(1, "a")).contains('7'), "Debug must not print the value");
    for n in 0..SECRETS_PER_ORGANIZATION_MAX {
        world.state.apply(put_secret(100 + n as u128, secret(1, &n.to_string())));
    }
    world.reject(put_secret(1, secret(1, "last")), TooManySecrets(SECRETS_PER_ORGANIZATION_MAX as u64));
}

#[test]
fn version_1_record_decodes_as_global_snapshot() {
    #[derive(serde::Serialize)]
    struct First {
        id: SnapshotId,
        image: &'static str,
        entrypoint: Vec<String>,
        default_user: &'static str,
        default_resources: Resources,
        allow_sudo: bool,
        created_at_ms: u64,
    }
    let first = First {
        id: SnapshotId(uuid::Uuid::nil()),
        image: "atoll-base:latest",
        entrypoint: vec![],
        default_user: "daytona",
        default_resources: RESOURCES,
        allow_sudo: true,
        created_at_ms: NOW_MS,
    };

    let read: SnapshotRecord = wire::decode(&wire::encode(&first).unwrap()).unwrap();

    assert_eq!((read.state, read.organization_id), (SnapshotState::Active, None));
    assert_eq!((read.source, read.listing), (SnapshotSource::Given, Listing::Listed));
}

pub fn any_command() -> impl Strategy<Value = ClusterCommand> {
    let a_key = || {
        (1..3u128, 0..2u8, 0..3u128).prop_map(|(org, name, id)| SnapshotKey {
            organization_id: Some(organization(org)),
            ..key(&format!("s{name}"), id)
        })
    };
    let a_source = || prop_oneof![Just(image()), Just(build())];
    let a_report = || prop_oneof![Just(ready("x")), Just(ready("y")), Just(failed())];
    prop_oneof![
        3 => (a_key(), a_source()).prop_map(|(key, source)| create(&key, source)),
        4 => (a_key(), 0..4u64, (1..4u64).prop_map(NodeId)).prop_map(|(key, n, node)| claim(&key, n, node)),
        4 => (a_key(), 0..4u64, a_report()).prop_map(|(key, n, how)| report(&key, n, how)),
        1 => (a_key(), 0..4u64).prop_map(|(key, n)| retry(&key, n)),
        1 => a_key().prop_map(|key| set(&key, Activation::Active)),
        1 => a_key().prop_map(|key| set(&key, Activation::Inactive)),
        1 => a_key().prop_map(|key| ClusterCommand::TouchSnapshot { key, now_ms: NOW_MS }),
        1 => a_key().prop_map(|key| ClusterCommand::RemoveSnapshot { key, now_ms: None }),
        1 => (1..3u128, 1..3u128).prop_map(|(id, org)| ClusterCommand::PutRegistry {
            registry_id: uuid::Uuid::from_u128(id),
            registry: registry(org),
        }),
        2 => (1..4u128, 1..3u128, 0..2u8).prop_map(|(id, org, name)| put_secret(id, secret(org, &name.to_string()))),
        1 => (1..4u8, 1..3u128, 0..2u8).prop_map(|(id, org, name)| ClusterCommand::PutBucket {
            bucket_id: buckets::bucket_id(id),
            bucket: Box::new(buckets::bucket(org, &name.to_string())),
        }),
        1 => (1..4u8, 1..3u128).prop_map(|(id, org)| ClusterCommand::DeleteBucket {
            bucket_id: buckets::bucket_id(id),
            organization_id: organization(org),
            now_ms: None,
        }),
        1 => (1..4u128, 1..3u128).prop_map(|(id, org)| ClusterCommand::DeleteSecret {
            secret_id: uuid::Uuid::from_u128(id),
            organization_id: organization(org),
        }),
        1 => (1..3u128, 1..3u128).prop_map(|(id, org)| ClusterCommand::DeleteRegistry {
            registry_id: uuid::Uuid::from_u128(id),
            organization_id: organization(org),
        }),
    ]
}

#[test]
fn tag_changes_start_from_the_implied_tags_and_are_limited() {
    let (mut world, key) = (catalogue(), key("a", 1));
    world.accept(create(&key, build()));
    let change = |assign: Vec<String>, remove: &[&str]| ClusterCommand::TagSnapshot {
        key: key.clone(),
        change: TagChange {
            implied: [("v1".to_owned(), 1)].into(),
            assign: assign.into_iter().map(|tag| (tag, 2)).collect(),
            remove: remove.iter().map(|tag| (*tag).to_owned()).collect(),
        },
    };
    let tags = |world: &World| world.state.snapshot_by_key(&key).unwrap().tags.clone().unwrap();

    world.accept(change(vec!["a".into()], &[]));
    assert_eq!(tags(&world), Tags::from([("a".into(), 2), ("v1".into(), 1)]));
    world.accept(change(Vec::new(), &["v1"]));
    world.accept(change(vec!["b".into()], &[]));
    assert_eq!(tags(&world), Tags::from([("a".into(), 2), ("b".into(), 2)]));

    let many = (0..TAGS_PER_SNAPSHOT_MAX).map(|number| number.to_string()).collect();
    world.reject(change(many, &[]), TooManyTags(TAGS_PER_SNAPSHOT_MAX as u64));
}

fn create_with_limit(key: &SnapshotKey, source: SnapshotSource, listing: Listing) -> ClusterCommand {
    let ClusterCommand::CreateSnapshot { name, mut snapshot, .. } = create(key, source) else {
        unreachable!()
    };
    snapshot.listing = listing;
    ClusterCommand::CreateSnapshot { name, snapshot, count_max: Some(SNAPSHOTS_PER_ORGANIZATION_MAX) }
}

/// With a scan for each command, this would take hours.
#[test]
fn builds_queue_up_to_the_limit_and_then_evict_finished_ones() {
    let mut state = catalogue().state;
    let numbered = |n: usize| key(&format!("u{n}"), n as u128);
    let queue = |n| create_with_limit(&numbered(n), build(), Listing::Unlisted);
    let full = SNAPSHOTS_PER_ORGANIZATION_MAX;
    for n in 0..full {
        assert_eq!(state.apply(queue(n)), APPLIED);
        assert!(state.snapshot(organization(1), &numbered(n).id.to_string()).is_some());
    }
    assert_eq!(state.apply(queue(full)), ClusterOutcome::Rejected(TooManySnapshots(full as u64)));

    let cursor = state.snapshot_changes.cursor();
    for command in [claim(&numbered(7), 1, ME), report(&numbered(7), 1, ready("x")), queue(full)] {
        assert_eq!(state.apply(command), APPLIED);
    }

    assert!(state.snapshot(organization(1), &numbered(7).id.to_string()).is_none());
    let changed: BTreeSet<_> = state.snapshot_changes.since(&cursor).unwrap().cloned().collect();
    assert_eq!(changed, [numbered(7), numbered(full)].into());
    let own = &state.own_snapshots[&organization(1)];
    assert_eq!((own.unfinished().count(), own.cached().len()), (full, 0));
}

#[test]
fn large_dockerfiles_reach_a_limit_of_their_own() {
    let mut state = catalogue().state;
    let mut add = |n: u128| {
        let source = SnapshotSource::Build { dockerfile: "\0".repeat(100 << 20), context_hashes: Vec::new() };
        state.apply(create_with_limit(&key(&n.to_string(), n), source, Listing::Listed))
    };

    assert!((1..=5).all(|n| add(n) == APPLIED));
    assert_eq!(add(6), ClusterOutcome::Rejected(SnapshotsTooLarge(512)));
}
