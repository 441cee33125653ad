//! Computes the commands that a region's leader proposes on each tick. The plan depends only on the state and
//! the last heartbeats, so a leader change needs no handover and a lost proposal is repeated on the next
//! tick.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{Generation, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};

use crate::lease::fenced_after_ms;
use crate::place::{self, NodeLoadView, Requirements};
use crate::state::region::{NodeHealth, NodeUsage, RegionCommand, RegionNode, RegionState, SandboxRecord};

/// Each node's last heartbeat. A missing entry means that none has arrived.
pub type Loads = BTreeMap<NodeId, NodeLoadView>;

/// The nodes that must not receive new sandboxes.
pub type Cordoned = BTreeSet<NodeId>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanConfig {
    /// A node that is silent for this long is marked down, unless it has declared a lease that may last longer.
    pub node_down_after_ms: u64,
    /// When this node became the region's leader, on the same clock as `now_ms`. A new leader may have missed
    /// heartbeats, for example because it has just started, so it marks no node down until it has led for
    /// `node_down_after_ms`.
    pub leader_since_ms: u64,
}

/// Maximum sandboxes rescheduled per plan; the rest follow on the next tick.
pub const REPLACEMENTS_MAX: usize = 64;

/// Returns at most one command per node, and [`REPLACEMENTS_MAX`] placements.
pub fn plan(
    state: &RegionState,
    loads: &Loads,
    cordoned: &Cordoned,
    now_ms: u64,
    config: &PlanConfig,
) -> Vec<RegionCommand> {
    let mut commands = Vec::new();
    update_node_health(state, loads, cordoned, now_ms, config, &mut commands);
    // Failover depends on how many nodes are down, so commit those changes first.
    let marks_down = |command: &RegionCommand| {
        matches!(command, RegionCommand::SetNodeHealth { health: NodeHealth::Down, .. })
    };
    if !commands.iter().any(marks_down) {
        reschedule(state, loads, now_ms, config, &mut commands);
    }
    commands
}

fn update_node_health(
    state: &RegionState,
    loads: &Loads,
    cordoned: &Cordoned,
    now_ms: u64,
    config: &PlanConfig,
    commands: &mut Vec<RegionCommand>,
) {
    let leader_for_ms = now_ms.saturating_sub(config.leader_since_ms);
    for (node_id, node) in &state.nodes {
        // If a node has sent no heartbeat, measure its silence from when this node became the leader.
        let silent_ms = loads.get(node_id).and_then(|load| load.heartbeat_age_ms).unwrap_or(u64::MAX);
        // A node that announced a restart gets extra time.
        let timeout_ms = config.node_down_after_ms.saturating_add(node.away_ms);
        let waited_ms = silent_ms.min(leader_for_ms);
        let is_dead = waited_ms >= timeout_ms
            && waited_ms >= fenced_after_ms(state, *node_id).saturating_add(node.away_ms);
        // Half the limit, so that a node close to it does not flap.
        let is_back = silent_ms < config.node_down_after_ms / 2;
        let alive = if cordoned.contains(node_id) { NodeHealth::Cordoned } else { NodeHealth::Ready };
        let health = match node.health {
            NodeHealth::Ready | NodeHealth::Cordoned if is_dead => NodeHealth::Down,
            NodeHealth::Down if !is_back => NodeHealth::Down,
            NodeHealth::Ready | NodeHealth::Cordoned | NodeHealth::Down => alive,
        };
        if health != node.health {
            commands.push(RegionCommand::SetNodeHealth { node_id: *node_id, health, now_ms });
        }
    }
}

/// Reschedules the sandboxes of dead nodes that either never started, and so have no data, or were running
/// and have a restore point.
fn reschedule(
    state: &RegionState,
    loads: &Loads,
    now_ms: u64,
    config: &PlanConfig,
    commands: &mut Vec<RegionCommand>,
) {
    // A node may have renewed its lease while the command that marked it as down was being committed.
    let may_have_lease = |node_id: &NodeId| {
        let silent_ms = loads.get(node_id).and_then(|load| load.heartbeat_age_ms);
        let waited_ms = silent_ms.unwrap_or(now_ms.saturating_sub(config.leader_since_ms));
        silent_ms.is_some_and(|silent_ms| silent_ms < config.node_down_after_ms)
            || waited_ms < fenced_after_ms(state, *node_id)
    };
    let down = state.nodes.iter().filter(|(id, node)| node.health == NodeHealth::Down && !may_have_lease(id));
    let to_place = down
        .flat_map(|(node_id, _)| state.assignments(*node_id))
        .filter(|(_, record)| record.desired == Desired::Running)
        .filter(|(_, record)| record.phase == Phase::Pending || state.may_restart(record))
        // A linked sandbox must share a node with its link target, so it waits for that node to return.
        .filter(|(_, record)| record.spec.link.is_none());
    // Usage added by this plan, which the state does not include yet.
    let mut planned: BTreeMap<NodeId, NodeUsage> = BTreeMap::new();
    let placements = to_place.filter_map(|(sandbox_id, record)| {
        let generation = Generation(record.placement.generation.0.checked_add(1)?);
        // Sandboxes that mount a volume move with it.
        let users = state.users_of(sandbox_id).map(|(_, user)| user).filter(|user| {
            user.desired == Desired::Running && user.placement.node_id == record.placement.node_id
        });
        // Include stopped sandboxes, which must be able to start on that node later.
        let mut own = restart_requirements(state, sandbox_id, record);
        for (_, user) in state.users_of(sandbox_id) {
            own.capabilities.isolation = own.capabilities.isolation.with(user.spec.isolation);
        }
        let with_users = users.fold(own, |all, user| all.plus(&user.spec));
        let best = |requirements: Requirements| {
            let node_id = best_node(state, loads, &planned, record, requirements, |_, _| true)?;
            Some((node_id, requirements.resources))
        };
        // If no node fits all of the volume's sandboxes, place the volume anyway so that some can run.
        let (node_id, resources) = best(with_users).or_else(|| best(own))?;
        let share = planned.entry(node_id).or_default();
        *share = share.plus(NodeUsage::of(resources, Desired::Running));
        let placement = Placement { node_id, generation };
        Some(RegionCommand::PlaceSandbox { sandbox_id, placement, now_ms })
    });
    // Sandboxes that no node can take now do not count against the limit: a later one may be smaller.
    commands.extend(placements.take(REPLACEMENTS_MAX));
}

/// Returns the requirements of a sandbox that restarts without its volumes moving.
fn restart_requirements(state: &RegionState, sandbox_id: SandboxId, record: &SandboxRecord) -> Requirements {
    Requirements { affinity: state.volume_affinity(sandbox_id, record), ..Requirements::of(state, record) }
}

/// Chooses the node for the rollback of a sandbox that has no live owner.
pub fn rollback_target(
    state: &RegionState,
    loads: &Loads,
    sandbox_id: SandboxId,
    record: &SandboxRecord,
) -> Option<NodeId> {
    best_node(
        state,
        loads,
        &BTreeMap::new(),
        record,
        restart_requirements(state, sandbox_id, record),
        |_, _| true,
    )
}

/// Chooses the node to move a sandbox and its `companions` to, preferably one that has its restore point.
pub fn next_owner(
    state: &RegionState,
    loads: &Loads,
    record: &SandboxRecord,
    companions: &[&SandboxRecord],
) -> Option<NodeId> {
    let requirements =
        companions.iter().fold(Requirements::of(state, record), |all, other| all.plus(&other.spec));
    best_node(state, loads, &BTreeMap::new(), record, requirements, |node_id, _| {
        node_id != record.placement.node_id
    })
}

/// Returns whether a paused sandbox's own node is healthy and has the capacity to resume it.
pub fn can_resume_in_place(state: &RegionState, loads: &Loads, record: &SandboxRecord) -> bool {
    is_healthy(loads, record.placement.node_id) && state.check_resume_capacity(record).is_ok()
}

/// Chooses another node to resume a paused sandbox on. Returns `None` if it can resume only on its own node.
pub fn resume_target(
    state: &RegionState,
    loads: &Loads,
    sandbox_id: SandboxId,
    record: &SandboxRecord,
) -> Option<Placement> {
    record.replicated_memory().filter(|_| record.is_suspended() && state.is_movable(sandbox_id, record))?;
    let owner = record.placement.node_id;
    let may_fail_over =
        record.durability().can_fail_over() && state.has_other_replica(owner, record.restore_point()?);
    if !is_healthy(loads, owner) && !may_fail_over {
        return None;
    }
    // The sandbox may run on gVisor only because of its node's minimum level.
    let is_candidate = |node_id, node: &RegionNode| {
        node_id != owner
            && is_healthy(loads, node_id)
            && !has_other_memory_format(loads, owner, node_id)
            && record.spec.isolation.max(node.min_isolation) == record.isolation()
    };
    let node_id =
        best_node(state, loads, &BTreeMap::new(), record, Requirements::of(state, record), is_candidate)?;
    Some(Placement { node_id, generation: record.placement.generation.next() })
}

fn has_other_memory_format(loads: &Loads, a: NodeId, b: NodeId) -> bool {
    loads.get(&a).zip(loads.get(&b)).is_some_and(|(a, b)| a.memory_format != b.memory_format)
}

fn is_healthy(loads: &Loads, node_id: NodeId) -> bool {
    loads.get(&node_id).is_some_and(|load| load.fault().is_none())
}

/// Prefers a node that has a working runner, then one that can restore the sandbox's memory, then one that is not low
/// on memory, not failing and not flapping, then one that has the sandbox's restore point, and then the least loaded.
/// Load never excludes a node, because the sandbox would stay down.
fn best_node(
    state: &RegionState,
    loads: &Loads,
    planned: &BTreeMap<NodeId, NodeUsage>,
    record: &SandboxRecord,
    requirements: Requirements,
    is_candidate: impl Fn(NodeId, &RegionNode) -> bool,
) -> Option<NodeId> {
    let (saved, owner) = (record.restore_point(), record.placement.node_id);
    let has_memory =
        record.replicated_memory().is_some() || is_healthy(loads, owner) && record.memory_blocker().is_none();
    let rank = |(node_id, node): (&NodeId, &RegionNode)| {
        let mut load = loads.get(node_id).copied().unwrap_or_default();
        let added = planned.get(node_id).copied().unwrap_or_default();
        let usage = state.usage(*node_id).plus(added);
        let unloaded = NodeLoadView {
            heartbeat_age_ms: load.heartbeat_age_ms,
            features: load.features,
            ..NodeLoadView::default()
        };
        if place::skip_reason(*node_id, node, usage, &unloaded, requirements).is_some() {
            return None;
        }
        // Heartbeats do not reflect this plan yet, so the node with the least pressure would get every sandbox.
        load.creates_in_flight = load.creates_in_flight.saturating_add(added.sandboxes as u32);
        let score = place::load_score(node, usage, &load, requirements.resources);
        let has_replica = saved.is_some_and(|saved| saved.holders.contains(node_id));
        let loses_memory = has_memory && has_other_memory_format(loads, owner, *node_id);
        let faults =
            [load.cannot_run, loses_memory, load.pressure.low_memory, load.is_failing, load.is_flapping];
        Some((faults, !has_replica, score, *node_id))
    };
    let ranks = state.nodes.iter().filter(|(node_id, node)| is_candidate(**node_id, node)).filter_map(rank);
    ranks.min().map(|(.., node_id)| node_id)
}

#[cfg(test)]
mod tests;
