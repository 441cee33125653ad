//! Tests for webhook endpoints and cluster events.

use atoll_api::ids::SnapshotId;

use super::*;
use crate::state::outbox::{BucketChange, Event, OutboxCommand, SnapshotChange};

fn id(n: u128) -> uuid::Uuid {
    uuid::Uuid::from_u128(n)
}

fn webhook(organization_number: u128) -> WebhookRecord {
    WebhookRecord {
        organization_id: organization(organization_number),
        url: "https://example.org".into(),
        description: String::new(),
        events: Default::default(),
        enabled: true,
        disabled_because: None,
        sealed_secret: vec![1],
        replaced: None,
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
    }
}

fn create(n: u128, organization_number: u128) -> ClusterCommand {
    let webhook = Box::new(webhook(organization_number));
    ClusterCommand::Webhook(WebhookCommand::Create { webhook_id: id(n), webhook })
}

fn delete(n: u128, organization_number: u128) -> ClusterCommand {
    let organization_id = organization(organization_number);
    ClusterCommand::Webhook(WebhookCommand::Delete { webhook_id: id(n), organization_id })
}

fn replace(before: u8, after: u8, signs_until_ms: Option<u64>) -> ClusterCommand {
    ClusterCommand::Webhook(WebhookCommand::ReplaceSecret {
        webhook_id: id(1),
        before: vec![before],
        after: vec![after],
        signs_until_ms,
        now_ms: NOW_MS,
    })
}

pub(super) fn any_command() -> impl Strategy<Value = ClusterCommand> {
    let an_organization = || 1..=2u128;
    let endpoint_commands = prop_oneof![
        (1..=3u128, an_organization()).prop_map(|(n, org)| create(n, org)),
        (1..=3u128, an_organization()).prop_map(|(n, org)| delete(n, org)),
        (0..3u8, 0..3u8, prop::option::of(Just(NOW_MS))).prop_map(|(a, b, until)| replace(a, b, until)),
        (1..=3u128, an_organization(), any::<bool>()).prop_map(|(n, org, enabled)| {
            let change = WebhookChange { enabled: Some(enabled), ..WebhookChange::default() };
            let organization_id = organization(org);
            ClusterCommand::Webhook(WebhookCommand::Revise {
                webhook_id: id(n),
                organization_id,
                change,
                now_ms: NOW_MS,
            })
        }),
    ];
    let a_test = (an_organization(), 0..3u128).prop_map(|(org, n)| OutboxCommand::Test {
        organization_id: organization(org),
        endpoint_id: id(1),
        test_id: id(n),
        now_ms: NOW_MS,
    });
    prop_oneof![
        4 => endpoint_commands,
        1 => a_test.prop_map(|test| ClusterCommand::Webhook(WebhookCommand::Outbox(test))),
    ]
}

fn with_endpoint() -> World {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    world.accept(create(1, 1));
    world
}

#[test]
fn mailbox_exists_while_organization_has_endpoints() {
    let mut world = with_endpoint();
    world.accept(create(2, 1));
    world.reject(create(3, 9), NotFound);

    world.accept(delete(1, 1));
    assert!(world.state.outbox.watches(organization(1)));
    world.accept(delete(2, 9));
    assert_eq!(world.state.webhooks.len(), 1, "another organization cannot delete the endpoint");
    world.accept(delete(2, 1));

    assert!(world.state.webhooks.is_empty() && world.state.outbox.mailboxes.is_empty());
}

#[test]
fn endpoint_limit_is_enforced() {
    let mut world = with_endpoint();
    for n in 2..=WEBHOOKS_PER_ORGANIZATION_MAX as u128 {
        world.accept(create(n, 1));
    }

    world.reject(create(999, 1), TooManyWebhooks(WEBHOOKS_PER_ORGANIZATION_MAX as u64));
}

#[test]
fn previous_signing_secret_is_kept_and_resealed() {
    let mut world = with_endpoint();
    world.accept(replace(1, 2, Some(NOW_MS + 5)));
    world.reject(replace(1, 3, Some(NOW_MS + 5)), SealedChanged);
    // Replace a signing secret that was unusable because it was sealed with an outdated cluster secret.
    world.accept(replace(2, 3, None));

    let replaced = world.state.webhooks[&id(1)].replaced.clone().unwrap();
    assert_eq!((replaced.sealed, replaced.signs_until_ms), (vec![1], NOW_MS + 5));
    let resealed = world.state.sealed().into_iter();
    let resealed = resealed.map(|(id, before)| Resealed { id, after: [&before[..], b"'"].concat(), before });
    world.accept(ClusterCommand::ReplaceSecret { secret: vec![9], resealed: resealed.collect() });
    let webhook = &world.state.webhooks[&id(1)];
    assert_eq!(webhook.sealed_secret, [3, b'\'']);
    assert_eq!(webhook.replaced.as_ref().unwrap().sealed, [1, b'\'']);
}

#[test]
fn gone_endpoint_is_disabled_until_reenabled() {
    let mut world = with_endpoint();
    let disable = |url: &str| {
        let (url, because) = (url.to_owned(), "gone".to_owned());
        ClusterCommand::Webhook(WebhookCommand::Disable { webhook_id: id(1), url, because, now_ms: NOW_MS })
    };
    world.accept(disable("https://before.example.org"));
    assert!(world.state.webhooks[&id(1)].enabled, "a report about an old URL is ignored");
    world.accept(disable("https://example.org"));
    let webhook = &world.state.webhooks[&id(1)];
    assert_eq!((webhook.enabled, webhook.disabled_because.as_deref()), (false, Some("gone")));

    let change = WebhookChange { enabled: Some(true), ..WebhookChange::default() };
    let (webhook_id, organization_id, now_ms) = (id(1), organization(1), NOW_MS);
    let enable = WebhookCommand::Revise { webhook_id, organization_id, change, now_ms };
    world.accept(ClusterCommand::Webhook(enable));

    let webhook = &world.state.webhooks[&id(1)];
    assert_eq!(
        (webhook.enabled, &webhook.disabled_because, webhook.url.as_str()),
        (true, &None, "https://example.org")
    );
}

#[test]
fn snapshot_lifecycle_emits_events() {
    let mut world = with_endpoint();
    let source = SnapshotSource::Image { name: "alpine".into() };
    let snapshot =
        SnapshotRecord::pending(SnapshotId(id(5)), organization(1), source.clone(), RESOURCES, NOW_MS);
    let key = snapshot.key("mine");
    let unlisted = SnapshotRecord {
        listing: Listing::Unlisted,
        ..SnapshotRecord::pending(SnapshotId(id(6)), organization(1), source, RESOURCES, NOW_MS)
    };

    world.accept(ClusterCommand::CreateSnapshot {
        name: "mine".into(),
        snapshot: Box::new(snapshot),
        count_max: None,
    });
    world.accept(ClusterCommand::CreateSnapshot {
        name: "hidden".into(),
        snapshot: Box::new(unlisted),
        count_max: None,
    });
    let claim = ClusterCommand::ClaimSnapshot {
        key: key.clone(),
        attempt: 1,
        node_id: NodeId(1),
        now_ms: NOW_MS + 1,
    };
    world.accept(claim.clone());
    world.accept(claim);
    world.accept(ClusterCommand::RemoveSnapshot { key, now_ms: Some(NOW_MS + 2) });

    let messages = world.state.outbox.mailboxes[&organization(1)].waiting.values();
    let events: Vec<(u64, Option<&str>, Option<&str>)> = messages
        .map(|message| match &message.event {
            Event::Snapshot(SnapshotChange { before, after, .. }) => {
                (message.at_ms - NOW_MS, before.as_deref(), after.as_deref())
            }
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(
        events,
        [(0, None, Some("pending")), (1, Some("pending"), Some("pulling")), (2, Some("pulling"), None)]
    );
}

#[test]
fn bucket_create_and_delete_emit_events() {
    let mut world = with_endpoint();
    let bucket_id = buckets::bucket_id(1);
    let put = || ClusterCommand::PutBucket { bucket_id, bucket: Box::new(buckets::bucket(1, "data")) };
    let delete = |org| ClusterCommand::DeleteBucket {
        bucket_id,
        organization_id: organization(org),
        now_ms: Some(NOW_MS + 2),
    };

    // Repeated commands emit no events.
    for command in [put(), put(), delete(2), delete(1), delete(1)] {
        world.accept(command);
    }

    let messages = world.state.outbox.mailboxes[&organization(1)].waiting.values();
    let events: Vec<(u64, bool)> = messages
        .map(|message| match &message.event {
            Event::Bucket(BucketChange { name, exists, .. }) if name == "data" => {
                (message.at_ms - NOW_MS, *exists)
            }
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(events, [(0, true), (2, false)]);
}
