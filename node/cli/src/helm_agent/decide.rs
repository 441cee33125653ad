//! The agent's decisions, without I/O. The server decides whether a removal would lose data.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use atoll_api::ids::NodeId;
use atoll_api_rest::{Cluster, ClusterGroup, ClusterNode, NodeHealth};

use super::observed::{BOOTSTRAP, INITIALIZED, MachineState, Machines, Observed, Pod, Pods, RESET};
use crate::args::HelmAgentArgs;

/// The number of voters with which a Raft group survives the loss of a node.
const VOTERS_MIN: usize = 3;
/// A member belongs to the cluster's Raft group and to its region's.
const GROUPS_PER_NODE: usize = 2;

/// A compare-and-swap fails if the ConfigMap has changed since it was observed.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Records this machine's state.
    Record(MachineState),
    RecordInitialized,
    /// Becomes the founder with a compare-and-swap.
    ClaimBootstrap,
    /// Records this machine as leaving with a compare-and-swap.
    ClaimLeave,
    /// Deletes a machine's record with a compare-and-swap.
    Forget(String),
    Init,
    Join,
    /// Deletes the local claim and the marker of a join attempt.
    FinishSetup,
    CancelInstruction,
    /// Copies the local credentials to the Secret, if the node at this address accepts them.
    PublishCredentials(String),
    Uncordon(NodeId),
    Leave(NodeId),
    RemoveLost {
        id: NodeId,
        name: String,
    },
    Erase,
    ScaleAgents(usize),
}

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The agent is ready, or the drain hook may exit.
    Done,
    /// The next step continues the work.
    Repeat,
    Wait(String),
}

/// Each action is performed only if the previous actions have succeeded, and the outcome applies only if all have.
#[derive(Debug, PartialEq, Eq)]
pub struct Plan {
    pub actions: Vec<Action>,
    pub outcome: Outcome,
}

fn done(actions: Vec<Action>) -> Plan {
    Plan { actions, outcome: Outcome::Done }
}

fn repeat(actions: Vec<Action>) -> Plan {
    Plan { actions, outcome: Outcome::Repeat }
}

fn wait(reason: impl Into<String>) -> Plan {
    Plan { actions: Vec::new(), outcome: Outcome::Wait(reason.into()) }
}

/// Plans the next step towards a working member on this machine.
pub fn reconcile(args: &HelmAgentArgs, observed: &Observed) -> Plan {
    let Observed { state, local, secret, .. } = observed;
    if local.has_node {
        let mut actions = record_member(args, observed);
        let plan = with_cluster(observed, |cluster| check_member(args, observed, cluster));
        actions.extend(plan.actions);
        Plan { actions, outcome: plan.outcome }
    } else if let Some(instruction) = &local.instruction {
        wait(format!("waiting for the node's pod to {instruction}"))
    } else if state.machine(&args.machine) != Some(MachineState::Empty) {
        repeat(vec![Action::Record(MachineState::Empty)])
    } else if observed.is_draining {
        wait("waiting for the machine to be uncordoned")
    } else if state.get(INITIALIZED).is_some() || secret.api_key.is_some() || !args.peer.is_empty() {
        with_cluster(observed, |cluster| join(args, observed, cluster))
    } else {
        bootstrap(args, observed)
    }
}

fn bootstrap(args: &HelmAgentArgs, observed: &Observed) -> Plan {
    let Observed { state, pods, local, .. } = observed;
    if let Some(claim) = state.get(BOOTSTRAP) {
        let founder = claim.split(' ').next().unwrap_or(claim);
        return match local.claim.as_deref() == Some(claim) {
            true => repeat(vec![Action::Init]),
            false => wait(format!("waiting for {founder} to create the cluster")),
        };
    }
    if !args.founder.is_empty() && args.founder != args.machine {
        return wait(format!("waiting for {} to create the cluster", args.founder));
    }
    // The disks may hold a cluster that the state does not record, so every machine must report an empty disk.
    if observed.expected_nodes == 0 || pods.nodes.len() < observed.expected_nodes {
        return wait("waiting for the nodes' pods to be scheduled");
    }
    let machines = pods.nodes.iter().map(|pod| pod.machine.as_str());
    let unknown: Vec<&str> =
        machines.filter(|name| state.machine(name) != Some(MachineState::Empty)).collect();
    if !unknown.is_empty() {
        let names = unknown.join(", ");
        return wait(format!("waiting for the agents on these machines to report an empty disk: {names}"));
    }
    repeat(vec![Action::ClaimBootstrap, Action::Init])
}

fn join(args: &HelmAgentArgs, observed: &Observed, cluster: &Cluster) -> Plan {
    // The first attempt removes nothing, because an interrupted join can resume under its name.
    match find_node(args, cluster, &args.machine).filter(|_| observed.local.has_tried_to_join) {
        None => repeat(vec![Action::Join]),
        Some(previous) if is_down(previous) => repeat(vec![remove_lost(previous), Action::Join]),
        Some(_) => wait(format!("waiting for the previous node of {} to be reported as down", args.machine)),
    }
}

/// Returns the actions for a disk with a node that need no quorum.
fn record_member(
    args: &HelmAgentArgs,
    Observed { state, pods, secret, local, .. }: &Observed,
) -> Vec<Action> {
    let is_recorded =
        matches!(state.machine(&args.machine), Some(MachineState::Member | MachineState::Leaving));
    let has_new_credentials = match secret.api_key {
        Some(_) => secret.ca_pem != local.credentials.ca_pem,
        None => local.credentials.api_key.is_some(),
    };
    let own_pod = pods.nodes.iter().find(|pod| pod.machine == args.machine && pod.is_ready);
    let actions = [
        state.get(INITIALIZED).is_none().then_some(Action::RecordInitialized),
        (local.claim.is_some() || local.has_tried_to_join).then_some(Action::FinishSetup),
        local.instruction.as_deref().is_some_and(|word| word != RESET).then_some(Action::CancelInstruction),
        (!is_recorded).then_some(Action::Record(MachineState::Member)),
        own_pod.filter(|_| has_new_credentials).map(|pod| Action::PublishCredentials(pod.address.clone())),
    ];
    actions.into_iter().flatten().collect()
}

fn check_member(args: &HelmAgentArgs, observed: &Observed, cluster: &Cluster) -> Plan {
    // No drain hook is running, so a machine that is leaving had its hook interrupted.
    match (find_node(args, cluster, &args.machine), is_leaving(args, observed)) {
        (None, true) => repeat(vec![Action::Erase]),
        (None, false) => wait(
            "the node on this disk is not a member of the cluster; to erase it and join, see /docs/kubernetes",
        ),
        (Some(_), true) if observed.is_draining => {
            wait("the drain hook was interrupted; drain the machine again, or uncordon it")
        }
        (Some(node), true) => repeat(vec![Action::Uncordon(node.id), Action::Record(MachineState::Member)]),
        (Some(node), false) if !node.health.is_up() => wait(format!("the node is {}", node.health)),
        // The next machine must not be drained before the Raft groups have replaced their last voter.
        (Some(node), false) if cluster.groups.iter().any(|group| needs_vote(group, node.id)) => {
            wait("waiting for the node to become a voter")
        }
        (Some(_), false) => done(Vec::new()),
    }
}

fn needs_vote(ClusterGroup { voters, learners, .. }: &ClusterGroup, id: NodeId) -> bool {
    learners.contains(&id) && voters.len() < VOTERS_MIN && voters.len() + learners.len() >= VOTERS_MIN
}

/// Plans the next step of the drain hook.
pub fn drain(args: &HelmAgentArgs, observed: &Observed) -> Plan {
    if !observed.local.has_node || !observed.is_draining {
        return done(Vec::new());
    }
    with_cluster(observed, |cluster| match find_node(args, cluster, &args.machine) {
        Some(node) => leave(args, observed, cluster, node),
        None if is_leaving(args, observed) => done(vec![Action::Erase]),
        None => done(Vec::new()),
    })
}

fn leave(args: &HelmAgentArgs, observed: &Observed, cluster: &Cluster, node: &ClusterNode) -> Plan {
    let others: Vec<&ClusterNode> =
        cluster.nodes.iter().filter(|other| other.region == args.region && other.id != node.id).collect();
    // The disruption budget does not stop a direct deletion of two pods.
    let leaving =
        others.iter().find(|other| observed.state.machine(&other.name) == Some(MachineState::Leaving));
    if let Some(other) = leaving {
        return wait(format!("waiting for {} to leave", other.name));
    }
    if others.iter().filter(|other| other.is_ready()).count() < usize::from(args.min_nodes) {
        return wait(format!(
            "waiting for {} other nodes to be ready; add a machine, or lower agent.minNodes",
            args.min_nodes
        ));
    }
    if others.into_iter().any(is_down) {
        return wait("waiting for the nodes that are down to return or be removed");
    }
    let removal = if is_down(node) { remove_lost(node) } else { Action::Leave(node.id) };
    repeat(if is_leaving(args, observed) { vec![removal] } else { vec![Action::ClaimLeave, removal] })
}

/// Returns whether this agent does the work for the whole release. Doing that work twice is harmless.
pub fn is_coordinator(args: &HelmAgentArgs, observed: &Observed) -> bool {
    let ready = observed.pods.agents.iter().filter(|pod| pod.is_ready);
    ready.map(|pod| &pod.machine).min().is_none_or(|first| *first == args.machine)
}

/// Returns the machines that may have been deleted. Only recorded machines count, because the region may have members
/// outside this release.
pub fn machines_without_pods(observed: &Observed) -> Vec<&str> {
    let recorded = observed.state.machines().map(|(name, _)| name);
    recorded.filter(|name| observed.pods.nodes.iter().all(|pod| pod.machine != *name)).collect()
}

/// Returns the coordinator's actions, which are independent of each other.
pub fn coordinate(args: &HelmAgentArgs, observed: &Observed, machines: &Machines) -> Vec<Action> {
    let (mut actions, replicas) = (Vec::new(), agent_replicas(args, &observed.pods, machines));
    if replicas != machines.agent_replicas {
        actions.push(Action::ScaleAgents(replicas));
    }
    if let Ok(cluster) = &observed.cluster {
        let members = machines.deleted.iter().filter_map(|name| find_node(args, cluster, name));
        actions.extend(members.filter(|node| is_down(node)).map(remove_lost));
        // Only one compare-and-swap can succeed in a step.
        let removed = machines.deleted.iter().find(|name| find_node(args, cluster, name).is_none());
        actions.extend(removed.cloned().map(Action::Forget));
    }
    actions
}

/// A drained machine is still counted if the cluster needs a replacement, so that the disruption budget stays exhausted.
fn agent_replicas(args: &HelmAgentArgs, pods: &Pods, machines: &Machines) -> usize {
    let schedulable = pods.nodes.iter().filter(|pod| !machines.draining.contains(&pod.machine));
    let counted: BTreeSet<&String> = schedulable.chain(&pods.agents).map(|pod| &pod.machine).collect();
    let floor = pods.nodes.len().clamp(1, usize::from(args.min_nodes) + 1);
    counted.len().max(floor)
}

/// Returns the nodes to ask for the status, starting after this machine, whose node may be about to leave.
pub fn peers<'a>(args: &HelmAgentArgs, pods: &'a Pods) -> Vec<&'a Pod> {
    let mut peers: Vec<&Pod> = pods.nodes.iter().filter(|pod| pod.is_ready).collect();
    peers.sort_by_key(|pod| (pod.machine <= args.machine, pod.machine.clone()));
    peers
}

/// A status comes from one node's replica, which may be stale if that node has no leader or has been removed.
pub fn is_current(cluster: &Cluster) -> bool {
    let Some(ClusterNode { id, .. }) = cluster.nodes.iter().find(|node| node.is_self) else { return false };
    let groups: Vec<&ClusterGroup> = cluster
        .groups
        .iter()
        .filter(|group| group.voters.contains(id) || group.learners.contains(id))
        .collect();
    groups.len() >= GROUPS_PER_NODE && groups.iter().all(|group| group.leader.is_some())
}

fn with_cluster(observed: &Observed, plan: impl FnOnce(&Cluster) -> Plan) -> Plan {
    match &observed.cluster {
        Ok(cluster) => plan(cluster),
        Err(reason) => wait(format!("waiting for the cluster: {reason}")),
    }
}

fn find_node<'a>(args: &HelmAgentArgs, cluster: &'a Cluster, machine: &str) -> Option<&'a ClusterNode> {
    cluster.nodes.iter().find(|node| node.name == machine && node.region == args.region)
}

fn is_leaving(args: &HelmAgentArgs, observed: &Observed) -> bool {
    observed.state.machine(&args.machine) == Some(MachineState::Leaving)
}

fn is_down(node: &ClusterNode) -> bool {
    node.health == NodeHealth::Down
}

fn remove_lost(node: &ClusterNode) -> Action {
    Action::RemoveLost { id: node.id, name: node.name.clone() }
}
