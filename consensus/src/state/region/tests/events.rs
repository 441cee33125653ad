//! Tests for sandbox webhook events.

use atoll_api::sandbox::{Desired, Phase, RecordKind};

use super::warm::{claim, claim_request, create_warm};
use super::world::*;
use crate::state::outbox::{Event, Message, OutboxCommand, SandboxChange};
use crate::state::region::*;

pub(super) fn watch(n: u128) -> RegionCommand {
    RegionCommand::Outbox(OutboxCommand::Watch { organization_id: organization(n) })
}

/// Returns the organization's sandbox events, oldest first.
pub(super) fn events(state: &RegionState, n: u128) -> Vec<(u64, SandboxChange)> {
    let mailbox = state.outbox.mailboxes.get(&organization(n)).into_iter();
    let sandbox_event = |message: &Message| match &message.event {
        Event::Sandbox(change) => Some((message.at_ms, change.clone())),
        Event::Snapshot(_) | Event::Bucket(_) | Event::Test { .. } => None,
    };
    mailbox.flat_map(|mailbox| mailbox.waiting.values()).filter_map(sandbox_event).collect()
}

fn phases(state: &RegionState) -> Vec<(Option<Phase>, Option<Phase>)> {
    let phase = |stage: Option<Stage>| stage.map(|stage| stage.phase);
    events(state, 1).into_iter().map(|(_, change)| (phase(change.before), phase(change.after))).collect()
}

#[test]
fn sandbox_lifecycle_emits_events() {
    let mut world = World::with_nodes(1);
    world.accept(watch(1));
    let mut world = world.running(1, 1);
    world.accept(world.set_desired(1, Desired::Deleted));
    let (sandbox_id, placement, now_ms) = (sandbox_id(1), at(1, 1), Some(NOW_MS + 9));
    world.accept(RegionCommand::ReportDeleted { sandbox_id, placement, now_ms });

    assert_eq!(
        phases(&world.state),
        [
            (None, Some(Phase::Pending)),
            (Some(Phase::Pending), Some(Phase::Running)),
            (Some(Phase::Running), Some(Phase::Running)),
            (Some(Phase::Running), None),
        ]
    );
    let all = events(&world.state, 1);
    assert_eq!(all[2].1.after.as_ref().unwrap().desired, Desired::Deleted);
    assert_eq!(all.iter().map(|(at_ms, _)| *at_ms - NOW_MS).collect::<Vec<_>>(), [0, 2, 2, 9]);
}

#[test]
fn only_organizations_with_endpoints_have_events() {
    let mut world = World::with_nodes(1).running(1, 1);
    assert!(world.state.outbox.mailboxes.is_empty());

    world.accept(watch(2));
    world.accept(world.set_desired(1, Desired::Stopped));
    assert!(world.state.outbox.is_empty());

    world.accept(RegionCommand::Outbox(OutboxCommand::Unwatch { organization_id: organization(2) }));
    assert!(world.state.outbox.mailboxes.is_empty());
}

#[test]
fn command_emits_one_event_per_changed_sandbox() {
    let mut world = World::with_nodes(2);
    world.accept(watch(1));
    let mut world = world.running(1, 1).running(2, 1);
    let before = events(&world.state, 1).len();

    world.accept(set_health(1, NodeHealth::Down));

    let lost = &phases(&world.state)[before..];
    assert_eq!(lost, [(Some(Phase::Running), Some(Phase::Lost)), (Some(Phase::Running), Some(Phase::Lost))]);
}

#[test]
fn fork_and_volume_each_emit_one_create_event() {
    let mut world = World::with_nodes(1);
    world.accept(watch(1));
    let mut world = world.running(1, 1);
    let before = events(&world.state, 1).len();
    let mut volume = new_sandbox("volume/data", 1);
    volume.spec.kind = RecordKind::Volume;

    world.accept(RegionCommand::ForkSandbox {
        parent: sandbox_id(1),
        sandbox_id: sandbox_id(2),
        sandbox: Box::new(new_sandbox("fork", 1)),
        now_ms: NOW_MS,
        memory: MemoryPolicy::Nothing,
        source: Default::default(),
    });
    world.accept(create(3, volume));

    let new: Vec<SandboxChange> =
        events(&world.state, 1).into_iter().skip(before).map(|(_, change)| change).collect();
    assert_eq!(new.len(), 2);
    assert_eq!(new[0].after.as_ref().unwrap().beginning, StartKind::Fork);
    assert_eq!((new[0].volume.as_deref(), new[1].volume.as_deref()), (None, Some("volume/data")));
}

#[test]
fn warm_member_emits_event_only_when_claimed() {
    let mut world = World::with_nodes(1);
    world.accept(watch(1));
    world.accept(create_warm(1, 1));
    world.accept(world.report(1, Phase::Running));
    assert!(world.state.outbox.is_empty(), "unclaimed members emit no events");

    world.accept(claim(1, 1, claim_request(1, "mine")));

    assert_eq!(phases(&world.state), [(None, Some(Phase::Running))]);
}

#[test]
fn events_carry_the_isolation_level_of_the_node() {
    use atoll_api::isolation::Isolation::{Gvisor, SharedKernel};
    let mut world = World::with_nodes(1);
    let mut command = offer(1);
    if let RegionCommand::OfferNode { isolation, min_isolation, .. } = &mut command {
        (*isolation, *min_isolation) = (Some(Gvisor), Some(Gvisor));
    }
    world.accept(command);
    world.accept(watch(1));

    let world = world.running(1, 1);

    let all = events(&world.state, 1);
    let levels: Vec<_> = all.iter().map(|(_, change)| (change.isolation, change.node_isolation)).collect();
    assert_eq!(levels, [(SharedKernel, Gvisor); 2]);
}
