//! Tests for the webhook outbox.

use atoll_api::wire;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const NOW_MS: u64 = 1_000_000;

fn organization(n: u128) -> OrganizationId {
    OrganizationId(Uuid::from_u128(n))
}

fn endpoint(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

fn event(n: u128) -> Event {
    Event::Test { test_id: Uuid::from_u128(n), endpoint_id: endpoint(1) }
}

fn attempt(at_ms: u64) -> Attempt {
    Attempt { at_ms, took_ms: 1, status: Some(500), error: None }
}

/// Creates an outbox with `count` messages for organization 1.
fn with_messages(count: u128) -> Outbox {
    let mut outbox = Outbox::default();
    outbox.watch(organization(1));
    for n in 0..count {
        outbox.push(organization(1), NOW_MS, event(n));
    }
    outbox
}

fn tried(revision: u64, next: DeliveryState) -> Delivery {
    Delivery { revision, tries: 1, attempts: vec![attempt(NOW_MS)], next }
}

fn report(number: u64, deliveries: &[(u128, Delivery)]) -> OutboxCommand {
    let deliveries = deliveries.iter().map(|(n, delivery)| (endpoint(*n), delivery.clone())).collect();
    OutboxCommand::Report {
        reports: vec![Report { organization_id: organization(1), number, deliveries }],
        now_ms: NOW_MS,
    }
}

fn resend(number: u64, endpoint_id: Option<Uuid>, now_ms: u64) -> OutboxCommand {
    OutboxCommand::Resend { organization_id: organization(1), number, endpoint_id, now_ms, is_bounded: true }
}

#[test]
fn events_without_endpoints_are_discarded() {
    let mut outbox = Outbox::default();

    outbox.push(organization(1), NOW_MS, event(1));

    assert_eq!(outbox, Outbox::default());
}

#[test]
fn message_waits_until_all_deliveries_finish() {
    let mut outbox = with_messages(1);
    let later = DeliveryState::At { at_ms: NOW_MS + 5 };

    outbox.apply(report(1, &[(1, tried(1, DeliveryState::Delivered)), (2, tried(1, later))])).unwrap();
    assert!(outbox.mailboxes[&organization(1)].waiting.contains_key(&1));
    // A stale report from a previous leader is ignored.
    outbox.apply(report(1, &[(1, tried(1, later))])).unwrap();
    outbox.apply(report(1, &[(2, tried(2, DeliveryState::GivenUp))])).unwrap();

    let mailbox = &outbox.mailboxes[&organization(1)];
    assert!(mailbox.waiting.is_empty());
    assert_eq!(mailbox.given_up[&1].deliveries[&endpoint(1)].next, DeliveryState::Delivered);
    outbox.check();
}

#[test]
fn failed_message_can_be_resent_and_expires_after_a_week() {
    let mut outbox = with_messages(2);
    for number in 1..=2 {
        let results = [(1, tried(1, DeliveryState::GivenUp)), (2, tried(1, DeliveryState::Delivered))];
        outbox.apply(report(number, &results)).unwrap();
    }

    outbox.apply(resend(1, None, NOW_MS + 1)).unwrap();
    let sent_again = outbox.clone();
    outbox.apply(resend(1, None, NOW_MS + 1)).unwrap();
    assert_eq!(outbox, sent_again, "resend is idempotent");
    let message = &outbox.mailboxes[&organization(1)].waiting[&1];
    assert_eq!(message.deliveries[&endpoint(1)].next, DeliveryState::At { at_ms: NOW_MS + 1 });
    assert_eq!(message.deliveries[&endpoint(1)].tries, 0, "the retry count is reset");
    assert_eq!(
        message.deliveries[&endpoint(2)].next,
        DeliveryState::Delivered,
        "a delivered message is only resent on explicit request"
    );
    for unknown in [resend(9, None, NOW_MS), resend(2, Some(endpoint(9)), NOW_MS)] {
        assert_eq!(outbox.apply(unknown), Err(OutboxRejection::Unknown));
    }

    let week_later = NOW_MS + GIVEN_UP_RETENTION_MS;
    assert!(!outbox.has_expired(week_later - 1) && outbox.has_expired(week_later));
    outbox.apply(OutboxCommand::Report { reports: Vec::new(), now_ms: week_later }).unwrap();
    assert_eq!(outbox.mailboxes[&organization(1)].message(2), None);
    assert!(outbox.mailboxes[&organization(1)].message(1).is_some(), "a waiting message does not expire");
}

#[test]
fn message_without_subscribers_is_removed() {
    let mut outbox = with_messages(1);

    outbox.apply(report(1, &[])).unwrap();

    assert!(outbox.is_empty());
}

#[test]
fn a_full_outbox_drops_the_oldest_and_counts_it() {
    let surplus = 3;
    let outbox = with_messages(WAITING_PER_ORGANIZATION_MAX as u128 + surplus);

    let mailbox = &outbox.mailboxes[&organization(1)];
    assert_eq!((mailbox.waiting.len(), mailbox.dropped), (WAITING_PER_ORGANIZATION_MAX, surplus as u64));
    assert_eq!(mailbox.waiting.first_key_value().unwrap().0, &(surplus as u64 + 1));
}

#[test]
fn resend_is_rejected_while_the_queue_is_full() {
    let mut outbox = with_messages(WAITING_PER_ORGANIZATION_MAX as u128);
    outbox.apply(report(1, &[(1, tried(1, DeliveryState::GivenUp))])).unwrap();
    outbox.push(organization(1), NOW_MS, event(0));
    let mut full = outbox.clone();

    assert_eq!(outbox.apply(resend(1, None, NOW_MS)), Err(OutboxRejection::QueueFull));
    assert_eq!(outbox, full);
    assert_eq!(outbox.apply(resend(2, None, NOW_MS)), Ok(()), "a waiting message needs no more space");

    outbox.apply(report(2, &[(1, tried(1, DeliveryState::Delivered))])).unwrap();
    outbox.apply(resend(1, None, NOW_MS)).unwrap();
    assert!(outbox.mailboxes[&organization(1)].waiting.contains_key(&1));
    outbox.check();

    let released = OutboxCommand::Resend {
        organization_id: organization(1),
        number: 1,
        endpoint_id: None,
        now_ms: NOW_MS,
        is_bounded: false,
    };
    assert_eq!(full.apply(released), Ok(()), "the log of an earlier release replays unchanged");
}

#[test]
fn global_limit_evicts_from_largest_mailbox() {
    let mut outbox = Outbox::default();
    let organizations = (MESSAGES_MAX / WAITING_PER_ORGANIZATION_MAX) as u128;
    for n in 0..=organizations {
        outbox.watch(organization(n));
        for number in 0..WAITING_PER_ORGANIZATION_MAX as u128 {
            outbox.push(organization(n), NOW_MS, event(number));
        }
    }

    outbox.check();
    assert_eq!(outbox.len(), MESSAGES_MAX);
    let fewest = outbox.mailboxes.values().map(Mailbox::len).min().unwrap();
    assert!(fewest > WAITING_PER_ORGANIZATION_MAX * 9 / 10, "{fewest}");
}

fn any_command() -> impl Strategy<Value = OutboxCommand> {
    let an_organization = || (1..=2u128).prop_map(organization);
    let a_next = prop_oneof![
        Just(DeliveryState::Delivered),
        Just(DeliveryState::GivenUp),
        (0..3u64).prop_map(|n| DeliveryState::At { at_ms: NOW_MS + n })
    ];
    let a_delivery = (1..=2u128, 1..4u64, a_next);
    let a_report =
        (an_organization(), 1..8u64, vec(a_delivery, 0..3)).prop_map(|(organization_id, number, all)| {
            let all = all.into_iter().map(|(n, revision, next)| (endpoint(n), tried(revision, next)));
            Report { organization_id, number, deliveries: all.collect() }
        });
    prop_oneof![
        2 => an_organization().prop_map(|organization_id| OutboxCommand::Watch { organization_id }),
        1 => an_organization().prop_map(|organization_id| OutboxCommand::Unwatch { organization_id }),
        6 => (an_organization(), 0..9u128).prop_map(|(organization_id, n)| OutboxCommand::Test {
            organization_id,
            endpoint_id: endpoint(1),
            test_id: Uuid::from_u128(n),
            now_ms: NOW_MS,
        }),
        6 => vec(a_report, 0..3).prop_map(|reports| OutboxCommand::Report { reports, now_ms: NOW_MS }),
        2 => (an_organization(), 1..8u64, prop::option::of(1..=2u128)).prop_map(|(organization_id, number, n)| {
            OutboxCommand::Resend { organization_id, number, endpoint_id: n.map(endpoint), now_ms: NOW_MS, is_bounded: true }
        }),
    ]
}

proptest! {
    #[test]
    fn commands_are_idempotent_and_preserve_invariants(commands in vec(any_command(), 1..60)) {
        let mut outbox = Outbox::default();
        for command in commands {
            let before = outbox.clone();
            let outcome = outbox.apply(command.clone());
            outbox.check();
            prop_assert!(outcome.is_ok() || outbox == before, "{command:?}");
            let stored = wire::encode(&outbox).unwrap();
            prop_assert_eq!(&wire::decode::<Outbox>(&stored).unwrap(), &outbox);
            let mut again = outbox.clone();
            let _ = again.apply(command.clone());
            prop_assert_eq!(&again, &outbox, "not idempotent: {:?}", command);
            // Only a report or an unwatch removes a waiting message.
            for (organization_id, mailbox) in &before.mailboxes {
                let Some(after) = outbox.mailboxes.get(organization_id) else { continue };
                let is_report = matches!(command, OutboxCommand::Report { .. });
                let lost = mailbox.waiting.keys().any(|number| !after.waiting.contains_key(number));
                prop_assert!(is_report || !lost, "{command:?}");
            }
        }
    }
}
