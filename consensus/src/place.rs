//! Chooses the node for a new sandbox. This is policy, so it is not part of the replicated state machine: any
//! node chooses from its own view, and `apply` validates the choice.
//!
//! Placement uses the power of two choices: the less loaded of two candidates wins. This spreads a burst of
//! creates from nodes that cannot see each other's choices yet. The requesting node is a candidate if
//! possible, and gets a bonus because a local sandbox saves a network hop.

mod capabilities;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use atoll_api::architecture::Architecture;
use atoll_api::ids::NodeId;
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Desired, Resources};
use serde::{Deserialize, Serialize};

use crate::state::cluster::ClusterState;
use crate::state::region::{NodeHealth, NodeUsage, RegionNode, RegionState, VolumeAffinity};
pub use capabilities::{NodeCapabilities, RequiredCapabilities, Requirements, RuntimeFeatures};

/// A node that is silent for longer than this (five heartbeats) gets no new sandboxes, well before it is
/// marked down.
pub const SILENT_AFTER_MS: u64 = 2_500;

/// Load score added for each create in progress. Scores are in thousandths of a node.
const CREATE_PENALTY: u64 = 20;
/// The requesting node wins unless its load score exceeds the other candidate's by more than this.
pub(crate) const LOCAL_BONUS: u64 = 150;

/// A node's measured resource pressure. Allocations say little about it, because capacity is overcommitted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pressure {
    /// The share of the memory for sandboxes that is in use.
    pub memory_percent: u8,
    /// The share of time in which tasks wait for a CPU or for memory. It only steers placement: a single sandbox
    /// at its own limit can raise it.
    pub stall_percent: u8,
    /// The node is too low on memory for new sandboxes.
    pub low_memory: bool,
}

/// A node's last heartbeat. Nodes without a view count as never heard from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeLoadView {
    /// Time since the last heartbeat, or `None` if none has arrived.
    pub heartbeat_age_ms: Option<u64>,
    pub creates_in_flight: u32,
    /// Host CPU utilization in thousandths.
    pub cpu_busy_permille: u32,
    pub pressure: Pressure,
    /// The runner is unavailable, or the host does not meet the requirements for sandboxes.
    pub cannot_run: bool,
    /// Creates have failed repeatedly on this node.
    pub is_failing: bool,
    /// The node has gone down and come back several times recently.
    pub is_flapping: bool,
    pub features: RuntimeFeatures,
    /// Equal on nodes with the same release and CPU features, which can restore each other's saved memory.
    pub memory_format: u32,
}

impl NodeLoadView {
    /// Returns the reason, if any, why the node is unfit for all sandboxes.
    pub fn fault(&self) -> Option<Reason> {
        match self.heartbeat_age_ms {
            None => Some(Reason::NoHeartbeat),
            Some(ms) if ms > SILENT_AFTER_MS => Some(Reason::StaleHeartbeat { ms }),
            Some(_) if self.cannot_run => Some(Reason::CannotRun),
            Some(_) if self.pressure.low_memory => Some(Reason::LowMemory),
            Some(_) if self.is_failing => Some(Reason::Failing),
            Some(_) => self.is_flapping.then_some(Reason::Flapping),
        }
    }
}

/// Returns `loads` with the failing and flapping flags cleared, since those problems may be over. Returns
/// `None` if no flag was set.
pub(crate) fn ignoring_degradation(
    loads: &BTreeMap<NodeId, NodeLoadView>,
) -> Option<BTreeMap<NodeId, NodeLoadView>> {
    let is_degraded = |load: &NodeLoadView| load.is_failing || load.is_flapping;
    let trusted = |load: NodeLoadView| NodeLoadView { is_failing: false, is_flapping: false, ..load };
    let all = || loads.iter().map(|(node_id, load)| (*node_id, trusted(*load))).collect();
    loads.values().any(is_degraded).then(all)
}

#[derive(Debug, Clone, Copy)]
pub struct PlaceRequest<'a> {
    pub requirements: Requirements,
    pub requesting_node_id: NodeId,
    /// Nodes that have already rejected this sandbox.
    pub rejected_by: &'a BTreeSet<NodeId>,
    pub random: u64,
}

/// The reason why each node in the region was skipped. `Display` produces the message for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unschedulable {
    /// Sorted by name.
    pub nodes: Vec<SkippedNode>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SkippedNode {
    pub node_id: NodeId,
    pub name: String,
    pub reason: Reason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    NotColocated,
    OtherArchitecture { required: Architecture },
    NoBucketClient,
    NoEgressControl,
    NoVolumes,
    Down,
    Returning,
    Cordoned,
    NoHeartbeat,
    StaleHeartbeat { ms: u64 },
    CannotRun,
    LowMemory,
    NoIsolation { required: Isolation },
    Failing,
    Flapping,
    Rejected,
    Cpus { free: u64, total: u64 },
    Memory { free_gib: u64, total_gib: u64 },
    Disk { free_gib: u64, total_gib: u64 },
    Full { sandboxes_max: u32 },
}

impl Unschedulable {
    /// Returns whether a node was skipped only because it or the requesting node has just started, which
    /// usually resolves within seconds.
    pub fn is_transient(&self) -> bool {
        self.nodes.iter().any(|node| matches!(node.reason, Reason::NoHeartbeat | Reason::Returning))
    }
}

/// Returns the node that should run the sandbox, using failing or flapping nodes as a last resort. `cluster`
/// only provides node names.
pub fn place(
    cluster: &ClusterState,
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    request: &PlaceRequest<'_>,
) -> Result<NodeId, Unschedulable> {
    let placed = place_on_healthy_node(cluster, region, loads, request);
    if placed.is_ok() {
        return placed;
    }
    match ignoring_degradation(loads) {
        Some(loads) => place_on_healthy_node(cluster, region, &loads, request).or(placed),
        None => placed,
    }
}

/// Returns whether the node is eligible for a sandbox with these requirements.
pub fn is_eligible(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    node_id: NodeId,
    requirements: Requirements,
) -> bool {
    let load = loads.get(&node_id).copied().unwrap_or_default();
    region
        .nodes
        .get(&node_id)
        .is_some_and(|node| skip_reason(node_id, node, region.usage(node_id), &load, requirements).is_none())
}

fn place_on_healthy_node(
    cluster: &ClusterState,
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    request: &PlaceRequest<'_>,
) -> Result<NodeId, Unschedulable> {
    let mut eligible = Vec::new();
    let mut skipped = Vec::new();
    for (node_id, node) in &region.nodes {
        let load = loads.get(node_id).copied().unwrap_or_default();
        let usage = region.usage(*node_id);
        let rejected = request.rejected_by.contains(node_id).then_some(Reason::Rejected);
        match rejected.or_else(|| skip_reason(*node_id, node, usage, &load, request.requirements)) {
            None => eligible.push((*node_id, load_score(node, usage, &load, request.requirements.resources))),
            Some(reason) => {
                skipped.push(SkippedNode { node_id: *node_id, name: cluster.node_name(*node_id), reason });
            }
        }
    }
    let Some((first, second)) = pick_two(&eligible, request) else {
        skipped.sort_by(|a, b| (&a.name, a.node_id).cmp(&(&b.name, b.node_id)));
        return Err(Unschedulable { nodes: skipped });
    };
    let handicap = |node_id| if node_id == request.requesting_node_id { 0 } else { LOCAL_BONUS };
    let weight = |(node_id, score): (NodeId, u64)| score + handicap(node_id);
    Ok(if weight(second) < weight(first) { second.0 } else { first.0 })
}

/// Picks two candidates, with the requesting node first if it is eligible. A single eligible node is returned
/// twice.
fn pick_two(
    eligible: &[(NodeId, u64)],
    request: &PlaceRequest<'_>,
) -> Option<((NodeId, u64), (NodeId, u64))> {
    let count = eligible.len();
    if count == 0 {
        return None;
    }
    let draw = |random: u64, below: usize| (random % below as u64) as usize;
    let requesting = eligible.iter().position(|(node_id, _)| *node_id == request.requesting_node_id);
    let first = requesting.unwrap_or_else(|| draw(request.random >> 32, count));
    if count == 1 {
        return Some((eligible[first], eligible[first]));
    }
    // Draw the second candidate from the remaining nodes.
    let other = draw(request.random & 0xffff_ffff, count - 1);
    let second = if other < first { other } else { other + 1 };
    Some((eligible[first], eligible[second]))
}

/// Returns the reason, if any, why the node cannot run the sandbox. Every function that chooses a node filters with
/// this one. The longest-lasting cause takes precedence.
pub(crate) fn skip_reason(
    node_id: NodeId,
    node: &RegionNode,
    usage: NodeUsage,
    load: &NodeLoadView,
    requirements: Requirements,
) -> Option<Reason> {
    if ![VolumeAffinity::Any, VolumeAffinity::Node(node_id)].contains(&requirements.affinity) {
        return Some(Reason::NotColocated);
    }
    let missing = NodeCapabilities::of(node, Some(load)).missing(requirements.capabilities);
    // A node that is not working may return with other isolation levels, so its fault is reported instead.
    if missing.is_some_and(|reason| !matches!(reason, Reason::NoIsolation { .. })) {
        return missing;
    }
    match node.health {
        NodeHealth::Ready => {}
        NodeHealth::Cordoned => return Some(Reason::Cordoned),
        // Heartbeats have resumed, so the leader will mark the node ready soon.
        NodeHealth::Down if load.heartbeat_age_ms.is_some_and(|ms| ms <= SILENT_AFTER_MS) => {
            return Some(Reason::Returning);
        }
        NodeHealth::Down => return Some(Reason::Down),
    }
    match load.fault() {
        None | Some(Reason::LowMemory | Reason::Failing | Reason::Flapping) if missing.is_some() => {
            return missing;
        }
        Some(fault) => return Some(fault),
        None => {}
    }
    let free = node.free(usage);
    let total = node.total;
    let requested = NodeUsage::of(requirements.resources, Desired::Running);
    if requested.cpu > free.cpu {
        Some(Reason::Cpus { free: free.cpu, total: total.cpu.into() })
    } else if requested.memory_gib > free.memory_gib {
        Some(Reason::Memory { free_gib: free.memory_gib, total_gib: total.memory_gib.into() })
    } else if requested.disk_gib > free.disk_gib {
        Some(Reason::Disk { free_gib: free.disk_gib, total_gib: total.disk_gib.into() })
    } else if free.sandboxes == 0 {
        Some(Reason::Full { sandboxes_max: node.sandboxes_max })
    } else {
        None
    }
}

/// Returns the node's load score with the sandbox added, in thousandths. It sums the allocated share of the
/// scarcest resource, the share of memory in use, half the stall time, half the CPU utilization and a
/// penalty for creates in progress.
pub(crate) fn load_score(
    node: &RegionNode,
    usage: NodeUsage,
    load: &NodeLoadView,
    resources: Resources,
) -> u64 {
    let after = usage.plus(NodeUsage::of(resources, Desired::Running));
    let share = |used: u64, total: u32| used.saturating_mul(1_000) / u64::from(total).max(1);
    let allocated = [
        share(after.cpu, node.total.cpu),
        share(after.memory_gib, node.total.memory_gib),
        share(after.disk_gib, node.total.disk_gib),
        share(after.sandboxes, node.sandboxes_max),
    ];
    let scarcest = allocated.into_iter().fold(0, u64::max);
    let pressure = u64::from(load.pressure.memory_percent) * 10 + u64::from(load.pressure.stall_percent) * 5;
    scarcest.saturating_add(
        pressure + u64::from(load.cpu_busy_permille) / 2 + u64::from(load.creates_in_flight) * CREATE_PENALTY,
    )
}

impl fmt::Display for Unschedulable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no node can take this sandbox: ")?;
        if self.nodes.is_empty() {
            return f.write_str("the region has no nodes");
        }
        for (position, SkippedNode { name, reason, .. }) in self.nodes.iter().enumerate() {
            let separator = if position == 0 { "" } else { "; " };
            write!(f, "{separator}{name}: {reason}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Unschedulable {}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::OtherArchitecture { required } => write!(f, "is not {required}"),
            Reason::NotColocated => f.write_str("is not the node that the sandbox is tied to"),
            Reason::NoBucketClient => f.write_str("cannot mount buckets"),
            Reason::NoEgressControl => f.write_str("does not support secrets or egress policies"),
            Reason::NoVolumes => f.write_str("cannot mount volumes"),
            Reason::Down => f.write_str("down"),
            Reason::Returning => f.write_str("coming back"),
            Reason::Cordoned => f.write_str("takes no new sandboxes"),
            Reason::NoHeartbeat => f.write_str("no heartbeat yet"),
            Reason::StaleHeartbeat { ms } => {
                write!(f, "no heartbeat for {}.{} s", ms / 1_000, ms % 1_000 / 100)
            }
            Reason::CannotRun => f.write_str("cannot run sandboxes (run `atoll doctor` on it)"),
            Reason::LowMemory => f.write_str("is low on memory"),
            Reason::NoIsolation { required } => write!(f, "has no {}", required.title()),
            Reason::Failing => f.write_str("creates failed there repeatedly"),
            Reason::Flapping => f.write_str("is flapping"),
            Reason::Rejected => f.write_str("refused it just now"),
            Reason::Cpus { free, total } => write!(f, "{free} of {total} CPUs free"),
            Reason::Memory { free_gib, total_gib } => write!(f, "{free_gib} of {total_gib} GiB memory free"),
            Reason::Disk { free_gib, total_gib } => write!(f, "{free_gib} of {total_gib} GiB disk free"),
            Reason::Full { sandboxes_max } => write!(f, "is at its limit of {sandboxes_max} sandboxes"),
        }
    }
}

#[cfg(test)]
mod tests;
