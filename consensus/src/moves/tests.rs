use atoll_api::isolation::Isolation;

use super::*;
use crate::state::region::tests::durability::{held_by, report_checkpoint};
use crate::state::region::tests::volumes;
use crate::state::region::tests::world::*;
use crate::state::region::{RegionOutcome, RegionRejection};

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
    let mut drain = Drain::of(&world.state, NodeId(1));
    drain.take(&world.state, sandbox_id(n)).unwrap()
}

#[test]
fn what_can_move_depends_on_the_other_users_of_a_volume() {
    let mut paused = world();
    paused.accept(paused.set_desired(2, Desired::Paused));
    let drain = |movable, staying| Drain { movable: ids(movable), staying };

    assert_eq!(Drain::of(&world().state, NodeId(1)), drain(&[1, 2, 3, 4], 0));
    assert_eq!(Drain::without_groups(&world().state, NodeId(1)), drain(&[3, 4], 1));
    assert_eq!(Drain::of(&paused.state, NodeId(1)), drain(&[3, 4], 0));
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
    let table: [(u8, &[u8]); 4] = [(1, &[2, 1]), (2, &[2, 1]), (3, &[3]), (4, &[4])];
    for (n, order) in table {
        let mut world = world();
        let plan = plan(&world, n);
        let members: Vec<SandboxId> = plan.members.iter().map(|(id, _)| *id).collect();
        assert_eq!(members, order.iter().copied().map(sandbox_id).collect::<Vec<_>>());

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

    let (both, changed) = (held_by(&[1, 2]), || Some(("new".into(), 1)));
    assert_eq!(hand_over(&world, None, NOW_MS + 9), Some((both.image, NOW_MS, both.holders.clone())));
    assert_eq!(
        hand_over(&world, changed(), NOW_MS + 9),
        Some(("new".into(), NOW_MS + 9, both.holders.clone()))
    );
    assert_eq!(hand_over(&world, changed(), 0), Some(("new".into(), NOW_MS + 1, both.holders)));
}

fn pause(world: &mut World, n: u8) {
    world.accept(world.set_desired(n, Desired::Paused));
    world.accept(world.report(n, Phase::Paused));
}

/// Like [`world`], with sandbox `n` on gVisor.
fn world_with_gvisor(n: u8) -> World {
    let mut world = world();
    world.state.sandboxes.get_mut(&sandbox_id(n)).unwrap().spec.isolation = Isolation::Gvisor;
    world
}

fn move_command(world: &World, n: u8) -> RegionCommand {
    let plan = plan(world, n);
    let moves = plan.members.iter().filter_map(|(id, record)| {
        let memory = plan.moves_memory_of(record).then(|| "memory".into());
        Handover { disk: Some(("image".into(), 1)), memory }.into_move(*id, record, NodeId(2), NOW_MS)
    });
    plan.commit(&world.state, moves.collect(), NOW_MS)
}

#[test]
fn a_paused_sandbox_and_its_volume_move_only_if_its_memory_can() {
    let table: [(World, &[u8]); 2] = [(world_with_gvisor(2), &[1, 2, 3, 4]), (world(), &[3, 4])];
    for (mut world, movable) in table {
        pause(&mut world, 2);
        assert_eq!(Drain::of(&world.state, NodeId(1)).movable, ids(movable));
    }
}

#[test]
fn a_start_right_after_the_move_of_a_paused_sandbox_finds_its_memory() {
    for n in [2, 3] {
        let mut world = world_with_gvisor(n);
        pause(&mut world, n);

        world.accept(move_command(&world, n));
        assert_eq!((world.record(n).desired, world.record(n).placement), (Desired::Paused, at(2, 2)));

        world.accept(world.set_desired(n, Desired::Running));
        assert_eq!(world.record(n).storage.memory.as_deref(), Some("memory"));
    }
}

#[test]
fn a_move_is_rejected_if_the_sandbox_was_paused_since_it_was_read() {
    let mut world = world_with_gvisor(3);
    let while_running = move_command(&world, 3);
    pause(&mut world, 3);
    let during_first_pause = move_command(&world, 3);
    world.accept(world.set_desired(3, Desired::Running));
    world.accept(world.report(3, Phase::Running));
    pause(&mut world, 3);

    for stale in [while_running, during_first_pause] {
        assert_eq!(world.state.apply(stale), RegionOutcome::Rejected(RegionRejection::InTransition));
    }
}
