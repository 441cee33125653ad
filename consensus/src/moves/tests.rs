use atoll_api::sandbox::Desired;

use super::*;
use crate::state::region::tests::durability::{held_by, report_checkpoint};
use crate::state::region::tests::volumes;
use crate::state::region::tests::world::*;

/// Node 1 runs volume 1, sandbox 2 that mounts it, sandbox 3 and the unused volume 4.
fn world() -> World {
    let mut world = volumes::world(2).running(3, 1);
    let mut unused = volumes::volume(4, 1);
    unused.spec.resources.cpu = 0;
    world.accept(create(4, unused));
    world.accept(world.report(4, Phase::Running));
    world
}

fn ids(numbers: &[u8]) -> BTreeSet<SandboxId> {
    numbers.iter().copied().map(sandbox_id).collect()
}

fn plan(world: &World, n: u8) -> MovePlan {
    let mut drain = Drain::of(&world.state, NodeId(1), MoveSupport::ALL);
    drain.take(&world.state, sandbox_id(n), MoveSupport::ALL).unwrap()
}

#[test]
fn what_can_move_depends_on_the_cluster_and_on_the_other_users_of_a_volume() {
    let without_groups = MoveSupport { groups: false, ..MoveSupport::ALL };
    let mut paused = world();
    paused.accept(paused.set_desired(2, Desired::Paused));
    let table: [(World, MoveSupport, &[u8], u32); 4] = [
        (world(), MoveSupport::ALL, &[1, 2, 3, 4], 0),
        (world(), without_groups, &[3, 4], 1),
        (world(), MoveSupport { volumes: false, ..without_groups }, &[3], 1),
        (paused, MoveSupport::ALL, &[3, 4], 0),
    ];
    for (world, support, movable, staying) in table {
        assert_eq!(Drain::of(&world.state, NodeId(1), support), Drain { movable: ids(movable), staying });
    }
}

#[test]
fn a_drain_continues_after_the_last_attempt() {
    let drain = Drain { movable: ids(&[2, 4]), staying: 0 };
    for (last, next) in [(None, 2), (Some(2), 4), (Some(3), 4), (Some(4), 2)] {
        assert_eq!(drain.next_after(last.map(sandbox_id)), Some(sandbox_id(next)));
    }
}

#[test]
fn volumes_are_read_last_and_move_in_one_command_with_their_sandboxes() {
    let table: [(u8, &[u8], bool); 4] =
        [(1, &[2, 1], false), (2, &[2, 1], false), (3, &[3], true), (4, &[4], false)];
    for (n, order, can_move_memory) in table {
        let mut world = world();
        let plan = plan(&world, n);
        let members: Vec<SandboxId> = plan.members.iter().map(|(id, _)| *id).collect();
        assert_eq!(members, order.iter().copied().map(sandbox_id).collect::<Vec<_>>());
        assert_eq!(plan.can_move_memory, can_move_memory);

        let handover = || Handover { disk: Some(("image".into(), 1)), memory: None };
        let moves =
            plan.members.iter().map(|(id, record)| handover().into_move(*id, record, NodeId(2), NOW_MS));
        let command = plan.commit(&world.state, moves.flatten().collect(), NOW_MS);
        assert_eq!(matches!(command, RegionCommand::MoveGroup { .. }), order.len() > 1);
        world.accept(command);
        assert!(order.iter().all(|n| world.record(*n).placement == at(2, 2)));
    }
}

#[test]
fn a_moved_disk_is_on_both_nodes_and_is_not_older_than_its_restore_point() {
    let mut world = world();
    let hand_over = |world: &World, disk, now_ms| {
        let moved =
            Handover { disk, memory: None }.into_move(sandbox_id(3), world.record(3), NodeId(2), now_ms)?;
        Some((moved.checkpoint.image, moved.checkpoint.taken_at_ms, moved.checkpoint.holders))
    };
    assert_eq!(hand_over(&world, None, NOW_MS), None);
    world.accept(report_checkpoint(3, (1, 1), held_by(&[1])));

    let (both, changed) = (held_by(&[1, 2]), || Some(("new".to_owned(), 1)));
    assert_eq!(hand_over(&world, None, NOW_MS + 9), Some((both.image, NOW_MS, both.holders.clone())));
    assert_eq!(
        hand_over(&world, changed(), NOW_MS + 9),
        Some(("new".into(), NOW_MS + 9, both.holders.clone()))
    );
    assert_eq!(hand_over(&world, changed(), 0), Some(("new".into(), NOW_MS + 1, both.holders)));
}
