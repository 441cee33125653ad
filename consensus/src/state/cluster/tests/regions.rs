//! Tests for removing and resetting regions.

use super::*;

/// Returns a cluster with node 1 in `eu`, and the given joining nodes in `us`.
fn cluster(in_us: &[u64]) -> ClusterState {
    let mut state = ClusterState::default();
    state.apply(admit(None, 1, record("n1", "eu"), NOW_MS));
    state.apply(join_token("t", 10, NOW_MS + 1));
    in_us.iter().for_each(|node| join_us(&mut state, *node));
    state
}

fn join_us(state: &mut ClusterState, node: u64) {
    let joining = NodeRecord { is_joining: true, ..record(&format!("n{node}"), "us") };
    assert_eq!(state.apply(admit(Some("t"), node, joining, NOW_MS)), APPLIED);
}

fn remove_node(node: u64) -> ClusterCommand {
    ClusterCommand::RemoveNode { node_id: NodeId(node), now_ms: NOW_MS }
}

#[test]
fn only_an_empty_region_is_removed_and_its_ordinal_is_retired() {
    let (mut state, us) = (cluster(&[2]), region("us"));
    let (remove, ordinal) = (ClusterCommand::RemoveRegion { name: us.clone() }, state.regions[&us].ordinal);
    assert_eq!(state.apply(remove.clone()), ClusterOutcome::Rejected(RegionHasNodes(us.clone())));

    state.apply(remove_node(2));
    assert!(state.active_regions().eq([&region("eu")]));
    assert_eq!([state.apply(remove.clone()), state.apply(remove)], [APPLIED; 2]);

    join_us(&mut state, 3);
    assert_eq!(state.regions[&us].bootstrap_node, NodeId(3));
    assert_eq!(state.region_by_ordinal(ordinal), None);
    state.check_invariants();
}

#[test]
fn only_a_sole_joining_node_resets_its_region() {
    let (mut state, us) = (cluster(&[2, 3]), region("us"));
    let reset = ClusterCommand::ResetRegion { node_id: NodeId(3), now_ms: NOW_MS };
    let rejected = ClusterOutcome::Rejected(RegionHasNodes(us.clone()));
    assert_eq!(state.apply(reset.clone()), rejected);
    state.apply(remove_node(2));

    let mut started = state.clone();
    let NodeRecord { addresses, capacity, command_version, .. } = record("n3", "us");
    started.apply(ClusterCommand::UpdateNode {
        node_id: NodeId(3),
        settings: None,
        addresses,
        capacity,
        command_version,
    });
    assert_eq!(started.apply(reset.clone()), rejected);

    assert_eq!(state.apply(reset.clone()), APPLIED);
    assert_eq!(state.regions[&us].bootstrap_node, NodeId(3));
    let once = state.clone();
    assert_eq!((state.apply(reset), state), (APPLIED, once));
}

fn restore_us(token: &str, node: u64, ordinal: atoll_api::ids::RegionOrdinal) -> ClusterCommand {
    ClusterCommand::RestoreRegion {
        token_hash: Some(TokenHash::of(token)),
        node_id: NodeId(node),
        node: record(&format!("n{node}"), "us"),
        ordinal,
        now_ms: NOW_MS,
    }
}

#[test]
fn a_restored_region_has_its_ordinal_even_after_a_removal_or_a_plain_join() {
    let (mut emptied, us) = (cluster(&[2]), region("us"));
    let ordinal = emptied.regions[&us].ordinal;
    emptied.apply(remove_node(2));
    let mut removed = emptied.clone();
    removed.apply(ClusterCommand::RemoveRegion { name: us.clone() });
    let mut rejoined = removed.clone();
    join_us(&mut rejoined, 3);
    rejoined.apply(remove_node(3));

    for mut state in [emptied, removed, rejoined] {
        assert_eq!(state.apply(restore_us("t", 4, ordinal)), APPLIED);

        assert_eq!((state.regions[&us].ordinal, state.regions[&us].bootstrap_node), (ordinal, NodeId(4)));
        assert!(state.unrestored_regions.is_empty() && !state.retired_ordinals.contains(&ordinal));
        state.check_invariants();
        let once = state.clone();
        assert_eq!((state.apply(restore_us("t", 4, ordinal)), state), (APPLIED, once));
    }
}

#[test]
fn a_restored_region_keeps_its_age() {
    let (mut state, us) = (cluster(&[2]), region("us"));
    state.regions.get_mut(&us).unwrap().created_at_ms = 1;
    let ordinal = state.regions[&us].ordinal;
    state.apply(remove_node(2));

    assert_eq!(state.apply(restore_us("t", 3, ordinal)), APPLIED);

    assert_eq!(state.regions[&us].created_at_ms, 1);
}

#[test]
fn a_restore_needs_an_empty_region_a_token_a_new_node_and_a_free_ordinal() {
    let mut state = cluster(&[2]);
    let [eu, us] = ["eu", "us"].map(|name| state.regions[&region(name)].ordinal);
    assert_eq!(state.apply(restore_us("t", 3, us)), ClusterOutcome::Rejected(RegionHasNodes(region("us"))));
    state.apply(remove_node(2));
    let before = state.clone();

    for (command, rejection) in [
        (restore_us("other", 3, us), JoinTokenUnknown),
        (restore_us("t", 2, us), NodeRemoved),
        (restore_us("t", 3, eu), RegionOrdinalTaken(region("eu"))),
    ] {
        assert_eq!(state.apply(command), ClusterOutcome::Rejected(rejection));
        assert_eq!(state, before);
    }
}
