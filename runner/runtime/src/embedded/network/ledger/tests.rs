use serde_json::json;

use super::*;

const SANDBOX: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 5);
const SITE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

fn ledger() -> Ledger {
    Ledger::default()
}

fn networks(texts: &[&str]) -> Vec<Ipv4Net> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// Lists a table in which `SANDBOX` is restricted.
fn listing(allowed: &Value, pinned: &Value) -> Listing {
    Listing(json!({ "nftables": [
        { "metainfo": {} },
        { "set": { "name": "restricted1", "elem": [SANDBOX] } },
        { "set": { "name": "allowed1", "elem": allowed } },
        { "set": { "name": "pinned1", "elem": pinned } },
    ] }))
}

/// Formats each change as `+element`, `-element` or `flush set`.
fn format_changes(changes: &[Change]) -> Vec<String> {
    let mut effect: Vec<String> = Vec::new();
    for change in changes {
        match change {
            Change::Add(element) => effect.push(format!("+{element}")),
            Change::Delete(element) => effect.push(format!("-{element}")),
            Change::Flush(set) => effect.push(format!("flush {}", set.name())),
        }
    }
    effect
}

#[test]
fn unrestrict_removes_all_elements() {
    let mut ledger = ledger();

    let changes =
        ledger.restrict(SANDBOX, &networks(&["10.0.0.0/9", "10.128.0.0/9", "10.1.0.0/16"]), |_, _| false);

    assert_eq!(format_changes(&changes), ["+10.88.0.5", "+10.88.0.5 . 10.0.0.0/8"]);
    let changes = ledger.unrestrict(SANDBOX);
    assert_eq!(format_changes(&changes), ["-10.88.0.5", "-10.88.0.5 . 10.0.0.0/8"]);
    assert_eq!(ledger.unrestrict(SANDBOX), []);
}

#[test]
fn policy_update_removes_stale_elements() {
    let (mut ledger, now) = (ledger(), Instant::now());
    ledger.restrict(SANDBOX, &networks(&["1.0.0.0/8", "2.0.0.0/8"]), |_, _| true);
    ledger.pin(SANDBOX, "a.org", &[SITE], now).unwrap();

    let changes = ledger.restrict(SANDBOX, &networks(&["2.0.0.0/8"]), |name, _| name != "a.org");

    let effect = format_changes(&changes);
    assert!(effect.contains(&"-10.88.0.5 . 1.0.0.0/8".into()), "{effect:?}");
    assert!(effect.contains(&"-10.88.0.5 . 192.0.2.7 timeout 3600s".into()), "{effect:?}");
    assert!(!ledger.is_pinned(SANDBOX, "a.org", SITE, now));
}

#[test]
fn pins_are_bounded_and_expired_pins_are_evicted() {
    let (mut ledger, now) = (ledger(), Instant::now());
    let many = |from: u32| (from..from + 512).map(Ipv4Addr::from_bits).collect::<Vec<_>>();
    ledger.restrict(SANDBOX, &[], |_, _| true);

    assert!(ledger.pin(SANDBOX, "a.org", &many(1 << 24), now).is_some());
    assert!(ledger.pin(SANDBOX, "a.org", &many(1 << 24), now).is_some());
    assert!(ledger.pin(SANDBOX, "a.org", &[SITE], now).is_none());

    let later = now + Duration::from_secs(u64::from(PIN_TTL_S) + 1);
    let changes = ledger.pin(SANDBOX, "a.org", &[SITE], later).unwrap();
    assert_eq!(format_changes(&changes).iter().filter(|line| line.starts_with('-')).count(), 513);
}

#[test]
fn pin_must_match_name_and_be_fresh() {
    let (mut ledger, now) = (ledger(), Instant::now());
    ledger.restrict(SANDBOX, &[], |_, _| true);
    ledger.pin(SANDBOX, "a.org", &[SITE], now).unwrap();

    assert!(ledger.is_pinned(SANDBOX, "a.org", SITE, now));
    assert!(!ledger.is_pinned(SANDBOX, "b.org", SITE, now));
    assert!(!ledger.is_pinned(
        SANDBOX,
        "a.org",
        SITE,
        now + Duration::from_secs(u64::from(PIN_TTL_S) * 3 / 4)
    ));
}

#[test]
fn adopt_restores_state_and_deletes_unnamed_pins() {
    let (mut ledger, now) = (ledger(), Instant::now());
    let allowed = json!([{ "concat": ["10.88.0.5", { "prefix": { "addr": "10.0.0.0", "len": 8 } }] }]);
    let pinned = json!([
        { "elem": { "val": { "concat": ["10.88.0.5", "192.0.2.7"] }, "expires": 3599, "comment": "a.org" } },
        { "elem": { "val": { "concat": ["10.88.0.5", "192.0.2.8"] }, "expires": 3599 } },
    ]);

    let changes = ledger.adopt(&listing(&allowed, &pinned), now);

    assert_eq!(format_changes(&changes), ["-10.88.0.5 . 192.0.2.8 timeout 3600s"]);
    assert!(ledger.is_pinned(SANDBOX, "a.org", SITE, now));
    assert_eq!(ledger.restricted().collect::<Vec<_>>(), [SANDBOX]);
    assert_eq!(format_changes(&ledger.unrestrict(SANDBOX)).len(), 3);
}

#[test]
fn set_with_unrecognized_elements_is_flushed() {
    let (mut ledger, now) = (ledger(), Instant::now());
    let unrecognized = json!([{ "range": ["10.0.0.0", "10.0.0.9"] }]);

    let changes = ledger.adopt(&listing(&unrecognized, &unrecognized), now);

    assert_eq!(format_changes(&changes), ["flush allowed1", "flush pinned1"]);
    assert_eq!(format_changes(&ledger.unrestrict(SANDBOX)), ["-10.88.0.5"]);
}
