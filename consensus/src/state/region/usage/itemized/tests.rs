use atoll_api::ids::RegionOrdinal;
use atoll_api::wire;

use super::*;

const NOW_MS: u64 = 1_800_000_000_000;

fn organization(number: u128) -> OrganizationId {
    OrganizationId(uuid::Uuid::from_u128(number))
}

fn sandbox(number: usize) -> SandboxId {
    let mut random = [0; 14];
    random[10..].copy_from_slice(&u32::try_from(number).unwrap().to_be_bytes());
    SandboxId::new(RegionOrdinal::new(0).unwrap(), random)
}

/// Returns the record of a sandbox that ran for one minute.
fn item(org: u128, deleted_at_ms: u64) -> Item {
    let periods = vec![Period { until_ms: deleted_at_ms, used: ResourceTime(60_000, 60_000, 180_000) }];
    let since_ms = deleted_at_ms - 60_000;
    Item { organization_id: organization(org), since_ms, periods, deleted_at_ms: Some(deleted_at_ms) }
}

fn state_with(items: impl IntoIterator<Item = (usize, Item)>) -> RegionState {
    let mut state = RegionState::default();
    state.begin_itemizing(0);
    for (number, item) in items {
        state.keep_deleted(sandbox(number), &item, item.deleted_at_ms.unwrap());
    }
    state.check_invariants();
    state
}

#[test]
fn deleted_records_are_bounded_and_compact() {
    let busy_items = (1..=DELETED_MAX + 1).map(|number| (number, item(2, NOW_MS + number as u64 * 5_000)));
    let state = state_with([(0, item(1, NOW_MS))].into_iter().chain(busy_items));

    let known = [0, 1, 2, 3].map(|number| state.item(sandbox(number), NOW_MS));

    assert_eq!(known, [Some(item(1, NOW_MS)), None, None, Some(item(2, NOW_MS + 15_000))]);
    let stored = wire::encode(&state).unwrap();
    assert!(stored.len() < 55 * DELETED_MAX, "{}", stored.len());
    assert_eq!(wire::decode::<RegionState>(&stored).unwrap(), state);
}

#[test]
fn removing_last_record_of_day_removes_its_expiry() {
    let mut state = state_with((0..3).map(|number| (number, item(1, NOW_MS + number as u64))));

    state.remove_item(sandbox(1));

    let remaining: Vec<_> = state.items(organization(1), NOW_MS).collect();
    assert_eq!(remaining, [(sandbox(0), item(1, NOW_MS)), (sandbox(2), item(1, NOW_MS + 2))]);
    state.remove_item(sandbox(2));
    state.remove_item(sandbox(0));
    assert_eq!(state, state_with([]));
}

#[test]
fn unpacked_format_is_decoded() {
    #[derive(Serialize)]
    struct Unpacked {
        since_ms: Option<u64>,
        items: BTreeMap<SandboxId, Item>,
    }
    // The first sandbox was deleted by a node with a lagging clock.
    let early = Item { deleted_at_ms: Some(NOW_MS - 90_000), ..item(1, NOW_MS) };
    let items = [(2, early), (1, item(1, NOW_MS))];
    let by_id = items.clone().map(|(number, item)| (sandbox(number), item)).into();

    let read: Itemized =
        wire::decode(&wire::encode(&Unpacked { since_ms: Some(0), items: by_id }).unwrap()).unwrap();

    assert_eq!(read.deleted.find(sandbox(2)).unwrap().1, items[0].1);
    assert_eq!(read, state_with(items).itemized);
}
