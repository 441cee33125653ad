//! Tests for voter selection and membership changes.

use proptest::prelude::*;

use super::*;

fn id(n: u64) -> NodeId {
    NodeId(n)
}

fn set(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

/// Parses a topology such as `"eu/a eu/b us"`, where node 1 is in region `eu`, zone `a`. Nodes join in the
/// order listed.
fn nodes(topology: &str) -> BTreeMap<NodeId, Member> {
    let member = |(position, location): (usize, &str)| {
        let (region, zone) =
            location.split_once('/').map_or((location, None), |(region, zone)| (region, Some(zone)));
        let joined_at_ms = position as u64;
        let (region, zone) = (region.parse().unwrap(), zone.map(Into::into));
        (id(position as u64 + 1), Member { region, zone, joined_at_ms, cordoned: false, is_joining: false })
    };
    topology.split_whitespace().enumerate().map(member).collect()
}

fn check(topology: &str, voters: &[u64], expected: &[u64]) {
    assert_eq!(desired_voters(&nodes(topology), &set(voters)), set(expected), "{topology}, now {voters:?}");
}

#[test]
fn one_three_or_five_nodes_vote() {
    for (count, voters) in [(0, 0), (1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (6, 5), (100, 5)] {
        let topology = "eu ".repeat(count);
        assert_eq!(desired_voters(&nodes(&topology), &set(&[])).len(), voters, "{count} nodes");
    }
}

#[test]
fn oldest_nodes_win_ties() {
    check("eu eu eu eu", &[], &[1, 2, 3]);
    check("eu eu", &[], &[1]);
}

#[test]
fn current_voters_are_kept_if_equally_spread() {
    check("eu eu", &[2], &[2]);
    check("eu eu eu eu", &[2, 3, 4], &[2, 3, 4]);
    check("eu eu eu eu eu", &[2, 3, 4], &[1, 2, 3, 4, 5]);
    check("eu eu eu eu", &[3, 4, 99], &[1, 3, 4]);
    check("eu eu eu", &[1], &[1, 2, 3]);
}

#[test]
fn cordoned_sole_voter_is_replaced() {
    let cordoned = |topology: &str, node| {
        let mut nodes = nodes(topology);
        nodes.get_mut(&id(node)).unwrap().cordoned = true;
        nodes
    };

    assert_eq!(desired_voters(&cordoned("eu eu", 1), &set(&[1])), set(&[2]));
    assert_eq!(desired_voters(&cordoned("eu us", 1), &set(&[2])), set(&[2]), "the new voter is kept");
    assert_eq!(desired_voters(&cordoned("eu", 1), &set(&[1])), set(&[1]), "no other node can vote");
    assert_eq!(desired_voters(&cordoned("eu eu eu eu", 1), &set(&[1, 2, 3])), set(&[1, 2, 3]));
}

#[test]
fn voters_are_spread_over_regions_first() {
    check("eu eu eu us ap", &[], &[1, 2, 3, 4, 5]);
    check("eu eu eu us", &[1, 2, 3], &[1, 2, 4]);
    check("eu eu eu eu us us ap", &[], &[1, 2, 5, 6, 7]);
    check("a b c d e f", &[2, 3, 4, 5, 6], &[2, 3, 4, 5, 6]);
}

#[test]
fn voters_are_spread_over_zones_within_a_region() {
    check("eu/a eu/a eu/b eu/c", &[], &[1, 3, 4]);
    check("eu/a eu/a eu/b eu/c", &[2, 3, 4], &[2, 3, 4]);
    check("eu/a eu/a eu/a eu/b", &[1, 2, 3], &[1, 2, 4]);
}

fn group(voters: &[u64], learners: &[u64], caught_up: &[u64]) -> GroupMembers {
    GroupMembers { voters: set(voters), learners: set(learners), caught_up: set(caught_up) }
}

#[test]
fn nodes_are_added_as_learners_oldest_first() {
    let three = nodes("eu eu eu");

    assert_eq!(next_change(&group(&[1], &[], &[]), &three), Some(MembershipChange::AddLearner(id(2))));
    assert_eq!(next_change(&group(&[1], &[2], &[2]), &three), Some(MembershipChange::AddLearner(id(3))));
}

#[test]
fn learner_is_promoted_after_catching_up() {
    let three = nodes("eu eu eu");

    assert_eq!(next_change(&group(&[1], &[2, 3], &[2]), &three), None);
    assert_eq!(
        next_change(&group(&[1], &[2, 3], &[2, 3]), &three),
        Some(MembershipChange::ChangeVoters(set(&[1, 2, 3])))
    );
    assert_eq!(next_change(&group(&[1, 2, 3], &[], &[]), &three), None);
}

#[test]
fn lagging_learner_does_not_block_promotions() {
    let four = nodes("eu eu eu eu");

    assert_eq!(
        next_change(&group(&[1], &[2, 3, 4], &[3, 4]), &four),
        Some(MembershipChange::ChangeVoters(set(&[1, 3, 4])))
    );
}

#[test]
fn departed_voter_is_demoted_then_removed() {
    let mut left = nodes("eu eu eu eu");
    left.remove(&id(2));

    assert_eq!(
        next_change(&group(&[1, 2, 3], &[4], &[4]), &left),
        Some(MembershipChange::ChangeVoters(set(&[1, 3, 4])))
    );
    assert_eq!(next_change(&group(&[1, 3, 4], &[2], &[]), &left), Some(MembershipChange::Remove(id(2))));
    assert_eq!(next_change(&group(&[1, 3, 4], &[], &[]), &left), None);
}

#[test]
fn a_group_never_loses_its_last_voter() {
    assert_eq!(next_change(&group(&[1], &[], &[]), &BTreeMap::new()), None);
    assert_eq!(next_change(&group(&[1], &[2], &[]), &BTreeMap::new()), Some(MembershipChange::Remove(id(2))));
}

fn arb_nodes() -> impl Strategy<Value = BTreeMap<NodeId, Member>> {
    let member =
        (0..3u8, 0..3u8, 0..5u64, any::<bool>()).prop_map(|(region, zone, joined_at_ms, cordoned)| Member {
            is_joining: false,
            region: format!("r{region}").parse().unwrap(),
            zone: (zone > 0).then(|| format!("z{zone}")),
            joined_at_ms,
            cordoned,
        });
    prop::collection::btree_map((1..12u64).prop_map(NodeId), member, 1..10)
}

fn arb_ids() -> impl Strategy<Value = BTreeSet<NodeId>> {
    prop::collection::btree_set((1..12u64).prop_map(NodeId), 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn desired_voters_are_valid_and_stable(nodes in arb_nodes(), voters in arb_ids()) {
        let wanted = desired_voters(&nodes, &voters);

        prop_assert_eq!(wanted.len(), voter_count(nodes.len()));
        prop_assert!(wanted.iter().all(|node_id| nodes.contains_key(node_id)));
        prop_assert_eq!(desired_voters(&nodes, &wanted), wanted);
    }

    #[test]
    fn voters_are_balanced_across_regions(nodes in arb_nodes(), voters in arb_ids()) {
        let wanted = desired_voters(&nodes, &voters);

        let count = |region: &RegionName, of: &dyn Fn(&NodeId) -> bool| {
            nodes.iter().filter(|(node_id, member)| member.region == *region && of(node_id)).count()
        };
        let regions: BTreeSet<_> = nodes.values().map(|member| &member.region).collect();
        for crowded in &regions {
            for sparse in &regions {
                let here = count(crowded, &|node_id| wanted.contains(node_id));
                let there = count(sparse, &|node_id| wanted.contains(node_id));
                let has_spare = there < count(sparse, &|_| true);
                prop_assert!(!has_spare || here <= there + 1, "{} and {} in {:?}", crowded, sparse, wanted);
            }
        }
    }

    #[test]
    fn membership_converges(
        nodes in arb_nodes(), learners in arb_ids(), first_voter in 1..12u64,
    ) {
        let mut group = GroupMembers { voters: [NodeId(first_voter)].into(), learners, ..GroupMembers::default() };
        group.learners.remove(&NodeId(first_voter));
        let mut steps = 0;
        loop {
            group.caught_up = group.learners.clone();
            let Some(change) = next_change(&group, &nodes) else { break };
            steps += 1;
            prop_assert!(steps < 60, "membership does not converge");
            match change {
                MembershipChange::AddLearner(node_id) => {
                    prop_assert!(nodes.contains_key(&node_id));
                    prop_assert!(!group.voters.contains(&node_id) && group.learners.insert(node_id));
                }
                MembershipChange::ChangeVoters(voters) => {
                    prop_assert!(voters.len() % 2 == 1);
                    let known = |node_id: &NodeId| group.voters.contains(node_id) || group.learners.contains(node_id);
                    prop_assert!(voters.iter().all(known), "a voter must be a learner first");
                    group.learners.extend(&group.voters);
                    group.learners.retain(|node_id| !voters.contains(node_id));
                    group.voters = voters;
                }
                MembershipChange::Remove(node_id) => {
                    prop_assert!(!nodes.contains_key(&node_id) && group.learners.remove(&node_id));
                }
            }
        }
        let everyone: BTreeSet<NodeId> = group.voters.union(&group.learners).copied().collect();
        prop_assert_eq!(everyone, nodes.keys().copied().collect());
        prop_assert_eq!(&group.voters, &desired_voters(&nodes, &group.voters));
    }
}
