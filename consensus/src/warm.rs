//! Warm pool policy: which members to create and where, which to delete, and which to hand out. Like
//! placement, it is not part of the replicated state machine: the proposer chooses from its own view, and
//! `apply` validates the choice.
//!
//! Pools never block regular creates. Members leave a quarter of each node free, only a few start at a time,
//! and a create that finds no capacity evicts them.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{NodeId, OrganizationId, SandboxId, WarmPoolId};
use atoll_api::sandbox::{Desired, Phase, Resources, SandboxSpec};

use crate::place::{
    LOCAL_BONUS, NodeLoadView, Requirements, SILENT_AFTER_MS, SkippedNode, Unschedulable, load_score,
    skip_reason,
};
use crate::state::cluster::ClusterState;
use crate::state::region::{NodeHealth, NodeUsage, RegionNode, RegionState, SandboxRecord, is_claimable_as};

/// Maximum members of a region that are being started at a time, over all pools.
pub const CREATES_IN_FLIGHT_MAX: usize = 4;
/// Maximum members deleted per plan; the rest follow in the next one.
pub const RETIRES_MAX: usize = 64;
/// Members leave `1 / HEADROOM_DIVISOR` of each node free.
const HEADROOM_DIVISOR: u32 = 4;

/// The desired state of a pool in this region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredPool {
    pub organization_id: OrganizationId,
    pub size: u32,
    /// The spec for new members, or the reason why none can be created.
    pub member: Result<SandboxSpec, String>,
    /// Backoff after failures: no member is created before this time.
    pub not_before_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WarmPlan {
    pub steps: Vec<WarmStep>,
    /// Why a pool is not full.
    pub errors: BTreeMap<WarmPoolId, String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WarmStep {
    Create { pool_id: WarmPoolId, node_id: NodeId },
    Retire { pool_id: WarmPoolId, sandbox_id: SandboxId, cause: RetireCause },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RetireCause {
    /// The pool no longer exists, or its snapshot is gone or unusable.
    PoolGone,
    /// The snapshot has changed since the member was created.
    Outdated,
    Surplus,
    /// The member's node is cordoned or down.
    NodeUnavailable,
    /// The member exited or was stopped.
    NotRunning,
    Failed {
        reason: String,
    },
}

pub fn plan_warm(
    cluster: &ClusterState,
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    pools: &BTreeMap<WarmPoolId, DesiredPool>,
    now_ms: u64,
) -> WarmPlan {
    let mut plan = WarmPlan::default();
    for pool_id in region.pools_with_members().filter(|pool_id| !pools.contains_key(pool_id)) {
        let members = live_members(region, pool_id).map(|(sandbox_id, _)| sandbox_id);
        plan.retire(pool_id, members, &RetireCause::PoolGone);
    }
    let mut retained = BTreeMap::new();
    let mut in_flight = 0;
    for (pool_id, pool) in pools {
        let members = plan.prune(region, *pool_id, pool);
        in_flight += members.iter().filter(|(_, record)| !record.is_ready()).count();
        retained.insert(*pool_id, members.len() as u32);
    }
    plan.refill(cluster, region, loads, pools, &mut retained, in_flight, now_ms);
    plan.steps.sort_by_key(|step| matches!(step, WarmStep::Create { .. }));
    let retires = plan.steps.iter().filter(|step| matches!(step, WarmStep::Retire { .. })).count();
    plan.steps.drain(..retires.saturating_sub(RETIRES_MAX));
    plan
}

impl WarmPlan {
    fn retire(&mut self, pool_id: WarmPoolId, members: impl Iterator<Item = SandboxId>, cause: &RetireCause) {
        self.steps.extend(members.map(|sandbox_id| WarmStep::Retire {
            pool_id,
            sandbox_id,
            cause: cause.clone(),
        }));
    }

    /// Retires unusable and surplus members, and returns the others.
    fn prune<'a>(
        &mut self,
        region: &'a RegionState,
        pool_id: WarmPoolId,
        pool: &DesiredPool,
    ) -> Vec<(SandboxId, &'a SandboxRecord)> {
        if let Err(reason) = &pool.member {
            self.errors.insert(pool_id, reason.clone());
        }
        let mut retained = Vec::new();
        for (sandbox_id, record) in live_members(region, pool_id) {
            match retire_cause(region, record, pool) {
                Some(cause) => {
                    if let RetireCause::Failed { reason } = &cause {
                        self.errors.insert(pool_id, reason.clone());
                    }
                    self.retire(pool_id, std::iter::once(sandbox_id), &cause);
                }
                None => retained.push((sandbox_id, record)),
            }
        }
        // Prefer keeping ready members, oldest first.
        retained.sort_by_key(|(sandbox_id, record)| (!record.is_ready(), record.created_at_ms, *sandbox_id));
        let surplus = retained.split_off(retained.len().min(pool.size as usize));
        self.retire(pool_id, surplus.into_iter().map(|(sandbox_id, _)| sandbox_id), &RetireCause::Surplus);
        retained
    }

    /// Adds one member at a time, always to the pool that is emptiest in proportion to its size.
    #[allow(clippy::too_many_arguments, reason = "the only caller has these values as locals")]
    fn refill(
        &mut self,
        cluster: &ClusterState,
        region: &RegionState,
        loads: &BTreeMap<NodeId, NodeLoadView>,
        pools: &BTreeMap<WarmPoolId, DesiredPool>,
        retained: &mut BTreeMap<WarmPoolId, u32>,
        in_flight: usize,
        now_ms: u64,
    ) {
        // Usage added by this plan, which the state does not include yet.
        let mut planned: BTreeMap<NodeId, NodeUsage> = BTreeMap::new();
        let mut blocked: BTreeSet<WarmPoolId> = BTreeSet::new();
        for _ in in_flight..CREATES_IN_FLIGHT_MAX {
            loop {
                let emptiest = pools
                    .iter()
                    .filter(|(pool_id, pool)| {
                        retained[*pool_id] < pool.size
                            && now_ms >= pool.not_before_ms
                            && !blocked.contains(*pool_id)
                    })
                    .min_by_key(|(pool_id, pool)| (retained[*pool_id] * 1_000 / pool.size, **pool_id));
                let Some((pool_id, pool)) = emptiest else { return };
                let Ok(member) = &pool.member else {
                    blocked.insert(*pool_id);
                    continue;
                };
                match place_member(cluster, region, loads, &planned, member.into()) {
                    Ok(node_id) => {
                        self.steps.push(WarmStep::Create { pool_id: *pool_id, node_id });
                        *retained.entry(*pool_id).or_default() += 1;
                        let share = planned.entry(node_id).or_default();
                        *share = share.plus(NodeUsage::of(member.resources, Desired::Running));
                        break;
                    }
                    Err(reason) => {
                        self.errors.entry(*pool_id).or_insert(reason);
                        blocked.insert(*pool_id);
                    }
                }
            }
        }
    }
}

fn live_members(
    region: &RegionState,
    pool_id: WarmPoolId,
) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
    region.members(pool_id).filter(|(_, record)| record.desired != Desired::Deleted)
}

fn retire_cause(region: &RegionState, record: &SandboxRecord, pool: &DesiredPool) -> Option<RetireCause> {
    let Ok(member) = &pool.member else { return Some(RetireCause::PoolGone) };
    if let Phase::Failed { reason } = &record.phase {
        return Some(RetireCause::Failed { reason: reason.clone() });
    }
    let node = region.nodes.get(&record.placement.node_id);
    if node.is_none_or(|node| node.health != NodeHealth::Ready) || record.phase == Phase::Lost {
        Some(RetireCause::NodeUnavailable)
    } else if record.spec != *member || record.organization_id != pool.organization_id {
        Some(RetireCause::Outdated)
    } else if record.desired != Desired::Running
        || !matches!(record.phase, Phase::Pending | Phase::Starting | Phase::Running)
    {
        Some(RetireCause::NotRunning)
    } else {
        None
    }
}

/// Returns the least loaded node that would keep enough headroom for other sandboxes.
fn place_member(
    cluster: &ClusterState,
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    planned: &BTreeMap<NodeId, NodeUsage>,
    requirements: Requirements,
) -> Result<NodeId, String> {
    let mut eligible = Vec::new();
    let mut nodes = Vec::new();
    for (node_id, node) in &region.nodes {
        let load = loads.get(node_id).copied().unwrap_or_default();
        let usage = region.usage(*node_id).plus(planned.get(node_id).copied().unwrap_or_default());
        match skip_reason(*node_id, node, usage.plus(headroom(node)), &load, requirements) {
            None => eligible.push((load_score(node, usage, &load, requirements.resources), *node_id)),
            Some(reason) => {
                nodes.push(SkippedNode { node_id: *node_id, name: cluster.node_name(*node_id), reason });
            }
        }
    }
    let least = eligible.into_iter().min();
    least.map(|(_, node_id)| node_id).ok_or_else(|| {
        nodes.sort_by(|a, b| (&a.name, a.node_id).cmp(&(&b.name, b.node_id)));
        format!("part of each node is reserved for other sandboxes; in the rest, {}", Unschedulable { nodes })
    })
}

fn headroom(node: &RegionNode) -> NodeUsage {
    let part = |total: u32| u64::from(total.div_ceil(HEADROOM_DIVISOR));
    let Resources { cpu, memory_gib, disk_gib } = node.total;
    NodeUsage {
        cpu: part(cpu),
        memory_gib: part(memory_gib),
        disk_gib: part(disk_gib),
        sandboxes: part(node.sandboxes_max),
    }
}

#[derive(Debug, Clone, Copy)]
pub struct PickRequest<'a> {
    pub pool_id: WarmPoolId,
    pub spec: &'a SandboxSpec,
    pub requesting_node_id: NodeId,
    /// Members that other creates on this node are about to claim.
    pub reserved: &'a BTreeSet<SandboxId>,
    pub random: u64,
}

/// Picks a member on the least loaded node. The requesting node gets a bonus because it saves a network hop.
/// The member is chosen at random within the node, so that concurrent creates rarely collide.
pub fn pick_member(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    request: &PickRequest<'_>,
) -> Option<(SandboxId, NodeId)> {
    let mut by_node: BTreeMap<NodeId, Vec<SandboxId>> = BTreeMap::new();
    for (sandbox_id, record) in region.members(request.pool_id) {
        let fits = record.is_ready()
            && !request.reserved.contains(&sandbox_id)
            && is_claimable_as(&record.spec, request.spec);
        if fits {
            by_node.entry(record.placement.node_id).or_default().push(sandbox_id);
        }
    }
    let weight = |node_id: NodeId| {
        let node = region.nodes.get(&node_id).filter(|node| node.health == NodeHealth::Ready)?;
        let load = loads.get(&node_id).copied().unwrap_or_default();
        load.heartbeat_age_ms.filter(|ms| *ms <= SILENT_AFTER_MS)?;
        let handicap = if node_id == request.requesting_node_id { 0 } else { LOCAL_BONUS };
        Some(load_score(node, region.usage(node_id), &load, request.spec.resources) + handicap)
    };
    let best = by_node.keys().filter_map(|node_id| Some((weight(*node_id)?, *node_id))).min();
    let (_, node_id) = best?;
    let members = &by_node[&node_id];
    Some((members[(request.random % members.len() as u64) as usize], node_id))
}

/// Returns the node on which the fewest evictions make a new sandbox fit, and the members to evict. Returns
/// `None` if eviction would not help.
pub fn plan_evictions(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    requirements: Requirements,
    rejected_by: &BTreeSet<NodeId>,
) -> Option<(NodeId, Vec<SandboxId>)> {
    // A full region gets here in every plan of its queue, and the search reads every placed sandbox.
    region.pools_with_members().next()?;
    let mut choices = Vec::new();
    for (node_id, node) in region.nodes.iter().filter(|(node_id, _)| !rejected_by.contains(node_id)) {
        let load = loads.get(node_id).copied().unwrap_or_default();
        let fits = |usage| skip_reason(*node_id, node, usage, &load, requirements).is_none();
        if let Some(members) = evictions(region, *node_id, fits) {
            choices.push((members.len(), *node_id, members));
        }
    }
    choices.into_iter().min().map(|(_, node_id, members)| (node_id, members))
}

/// Like [`plan_evictions`], for a sandbox that needs more resources on its current node.
pub fn plan_evictions_on(
    region: &RegionState,
    node_id: NodeId,
    more_cpu: u64,
    more_memory_gib: u64,
) -> Option<Vec<SandboxId>> {
    let node = region.nodes.get(&node_id)?;
    evictions(region, node_id, |usage| {
        let free = node.free(usage);
        more_cpu <= free.cpu && more_memory_gib <= free.memory_gib
    })
}

/// Selects members to evict until `fits` holds, starting with those that are not ready.
fn evictions(
    region: &RegionState,
    node_id: NodeId,
    fits: impl Fn(NodeUsage) -> bool,
) -> Option<Vec<SandboxId>> {
    let mut members: Vec<_> = region
        .assignments(node_id)
        .filter(|(_, record)| record.warm_pool().is_some() && record.desired != Desired::Deleted)
        .map(|(sandbox_id, record)| (record.is_ready(), sandbox_id, record))
        .collect();
    members.sort_by_key(|(is_ready, sandbox_id, _)| (*is_ready, *sandbox_id));
    let mut usage = region.usage(node_id);
    let mut evicted = Vec::new();
    for (_, sandbox_id, record) in members {
        if fits(usage) {
            break;
        }
        usage = usage.saturating_sub(NodeUsage::of(record.spec.resources, record.desired));
        evicted.push(sandbox_id);
    }
    (!evicted.is_empty() && fits(usage)).then_some(evicted)
}

#[cfg(test)]
mod tests;
