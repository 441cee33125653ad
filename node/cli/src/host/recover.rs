//! Offline recovery from permanent quorum loss, using this node's replicas of the Raft groups.

use std::collections::BTreeSet;
use std::fmt::{self, Display};

use anyhow::{Context, Result, bail, ensure};
use atoll_api::ids::NodeId;
use atoll_certs::identity::NodeIdentity;
use atoll_common::clock::now_ms;
use atoll_common::config::Config;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState};
use atoll_consensus::state::region::RegionState;
use atoll_consensus::{Offline, Remains};
use atoll_mesh::stream::GroupName;

/// A recovery plan, including the data that it would lose.
pub struct Recovery {
    me: NodeId,
    offline: Offline,
    region: GroupName,
    lost: Vec<(NodeId, String)>,
    cluster: Group,
    home: Group,
    sandboxes: Fates,
}

struct Group {
    voters: usize,
    voters_lost: usize,
    /// The term and index of the last local log entry.
    last: (u64, u64),
}

/// Counts the sandboxes of the lost nodes.
#[derive(Default)]
struct Fates {
    kept: usize,
    lost: usize,
}

impl Group {
    fn of<S>(remains: &Remains<S>, lost: &BTreeSet<NodeId>) -> Group {
        let voters_lost = remains.voters.intersection(lost).count();
        Group { voters: remains.voters.len(), voters_lost, last: remains.last }
    }

    /// Returns whether the surviving voters are too few for a quorum.
    fn is_stuck(&self) -> bool {
        (self.voters - self.voters_lost) * 2 <= self.voters
    }
}

impl Recovery {
    /// Plans a recovery. `lost` holds the names or IDs of the permanently lost nodes.
    pub fn look(config: &Config, lost: &[String]) -> Result<Recovery> {
        let layout = config.layout();
        let identity = NodeIdentity::load(&layout.identity_dir())?;
        let me = identity.with_context(|| format!("{} holds no node", config.data_dir.display()))?.node_id();
        let offline = Offline::open(&layout.consensus_dir())
            .context("open the storage (first stop this machine's node: systemctl stop atoll-node)")?;
        let region = GroupName::Region(config.region.clone());
        let none = "this node has no replica yet: use another one that is left, or a backup";
        let cluster = offline.remains::<ClusterState>(&GroupName::Cluster)?.context(none)?;
        let home = offline.remains::<RegionState>(&region)?.context(none)?;

        let nodes = &cluster.state.nodes;
        let find = |wanted: &String| {
            let found = nodes.iter().find(|(id, node)| node.name == *wanted || id.to_string() == *wanted);
            let names: Vec<&str> = nodes.values().map(|node| node.name.as_str()).collect();
            let (node_id, node) = found.with_context(|| {
                format!("no node is called {wanted}; the cluster has {}", names.join(", "))
            })?;
            ensure!(*node_id != me, "{wanted} is this node");
            Ok((*node_id, node.name.clone()))
        };
        let lost: Vec<(NodeId, String)> = lost.iter().map(find).collect::<Result<_>>()?;
        let ids: BTreeSet<NodeId> = lost.iter().map(|(node_id, _)| *node_id).collect();
        let mut sandboxes = Fates::default();
        for record in
            ids.iter().flat_map(|node_id| home.state.assignments(*node_id)).map(|(_, record)| record)
        {
            let has_copy = record
                .storage
                .checkpoint
                .as_ref()
                .is_some_and(|copy| copy.in_bucket.is_some() || !copy.holders.is_subset(&ids));
            if has_copy { sandboxes.kept += 1 } else { sandboxes.lost += 1 }
        }
        let (cluster, home) = (Group::of(&cluster, &ids), Group::of(&home, &ids));
        if !cluster.is_stuck() && !home.is_stuck() {
            bail!(
                "without them, {} of {} voters of the cluster and {} of {} of the region are left: that is enough. Start the others, \
                 then run `atoll cluster remove-node`",
                cluster.voters - cluster.voters_lost,
                cluster.voters,
                home.voters - home.voters_lost,
                home.voters
            );
        }
        Ok(Recovery { me, offline, region, lost, cluster, home, sandboxes })
    }

    /// Applies the plan and returns the operator's next steps.
    pub fn carry_out(self) -> Result<&'static str> {
        let now_ms = now_ms();
        if self.home.is_stuck() {
            let gone_on = self.offline.go_on_alone::<RegionState>(&self.region, self.me, &[]);
            gone_on.context("recover the region's Raft group")?;
        }
        if !self.cluster.is_stuck() {
            return Ok("Then remove each of the lost nodes: atoll cluster remove-node --force NODE");
        }
        let remove =
            |(node_id, _): &(NodeId, String)| ClusterCommand::RemoveNode { node_id: *node_id, now_ms };
        let removals: Vec<ClusterCommand> = self.lost.iter().map(remove).collect();
        let gone_on = self.offline.go_on_alone::<ClusterState>(&GroupName::Cluster, self.me, &removals);
        gone_on.context("recover the cluster's Raft group")?;
        Ok("The lost nodes are removed and can never come back; new ones join as always.")
    }
}

impl Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.lost.iter().map(|(_, name)| name.as_str()).collect();
        writeln!(f, "Lost for good: {}", names.join(", "))?;
        for (name, group) in [("The cluster", &self.cluster), ("The region", &self.home)] {
            let Group { voters, voters_lost, last: (term, index) } = group;
            let verdict = if group.is_stuck() { "it goes on from here" } else { "the others are enough" };
            writeln!(
                f,
                "{name}: {voters_lost} of {voters} voters are lost; {verdict} (entry {index} of term {term})"
            )?;
        }
        let Fates { kept, lost } = self.sandboxes;
        writeln!(
            f,
            "Sandboxes of the lost nodes: {kept} start again from their last checkpoints, {lost} are lost."
        )?;
        write!(
            f,
            "What only the lost nodes had decided is lost, too. If several nodes are left, do this only where the entry is the newest."
        )
    }
}
