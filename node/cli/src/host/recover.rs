//! Offline recovery from permanent quorum loss, using this node's replicas of the Raft groups.

use std::collections::BTreeSet;
use std::fmt::{self, Display};

use anyhow::{Context, Result, bail, ensure};
use atoll_api::ids::{NodeId, RegionName};
use atoll_certs::identity::NodeIdentity;
use atoll_common::clock::now_ms;
use atoll_common::config::Config;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState};
use atoll_consensus::state::region::{Loss, RegionState};
use atoll_consensus::{Offline, StoredReplica};
use atoll_mesh::stream::GroupName;

/// A recovery plan, including the data that it would lose.
pub struct Recovery {
    local_id: NodeId,
    offline: Offline,
    region: GroupName,
    lost: Vec<(NodeId, String)>,
    cluster: Group,
    region_group: Group,
    sandboxes: SandboxCounts,
}

struct Group {
    voters: usize,
    voters_lost: usize,
    /// The term and index of the last local log entry.
    last: (u64, u64),
}

/// Counts the sandboxes of the lost nodes.
#[derive(Default)]
struct SandboxCounts {
    recoverable: usize,
    lost: usize,
    /// The other regions with lost nodes. This node has no replica of their state.
    uncounted_regions: BTreeSet<RegionName>,
}

impl Display for SandboxCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SandboxCounts { recoverable, lost, uncounted_regions } = self;
        let scope = if uncounted_regions.is_empty() { "" } else { " in this node's region" };
        writeln!(
            f,
            "Sandboxes of the lost nodes{scope}: {recoverable} restart from their last checkpoints, {lost} are lost."
        )?;
        for region in uncounted_regions {
            writeln!(
                f,
                "Sandboxes in region {region}: unknown to this node. If no node of {region} survives, all are lost \
                 until you run `atoll cluster restore --region {region} --token TOKEN` with a backup."
            )?;
        }
        Ok(())
    }
}

impl Group {
    fn new<S>(replica: &StoredReplica<S>, lost: &BTreeSet<NodeId>) -> Group {
        let voters_lost = replica.voters.intersection(lost).count();
        Group { voters: replica.voters.len(), voters_lost, last: replica.last }
    }

    /// Returns whether the surviving voters are too few for a quorum.
    fn has_lost_quorum(&self) -> bool {
        (self.voters - self.voters_lost) * 2 <= self.voters
    }
}

impl Recovery {
    /// Plans a recovery. `lost` holds the names or IDs of the permanently lost nodes.
    pub fn plan(config: &Config, lost: &[String]) -> Result<Recovery> {
        let layout = config.layout();
        let identity = NodeIdentity::load(&layout.identity_dir())?;
        let local_id =
            identity.with_context(|| format!("{} contains no node", config.data_dir.display()))?.node_id();
        let offline = Offline::open(&layout.consensus_dir())
            .context("open the storage (first stop this machine's node: systemctl stop atoll-node)")?;
        let region = GroupName::Region(config.region.clone());
        let no_replica = "this node has no replica yet; use another surviving node or a backup";
        let cluster = offline.load::<ClusterState>(&GroupName::Cluster)?.context(no_replica)?;
        let region_group = offline.load::<RegionState>(&region)?.context(no_replica)?;

        let nodes = &cluster.state.nodes;
        let find = |name_or_id: &String| {
            let found =
                nodes.iter().find(|(id, node)| node.name == *name_or_id || id.to_string() == *name_or_id);
            let names: Vec<&str> = nodes.values().map(|node| node.name.as_str()).collect();
            let (node_id, node) = found.with_context(|| {
                format!("there is no node {name_or_id}; the cluster has {}", names.join(", "))
            })?;
            ensure!(*node_id != local_id, "{name_or_id} is this node");
            Ok((*node_id, node.name.clone()))
        };
        let lost: Vec<(NodeId, String)> = lost.iter().map(find).collect::<Result<_>>()?;
        let ids: BTreeSet<NodeId> = lost.iter().map(|(node_id, _)| *node_id).collect();
        let regions = ids.iter().map(|node_id| &nodes[node_id].region);
        let uncounted_regions = regions.filter(|region| **region != config.region).cloned().collect();
        let mut sandboxes = SandboxCounts { uncounted_regions, ..SandboxCounts::default() };
        for (.., loss) in region_group.state.losses(&ids) {
            match loss {
                Loss::Everything => sandboxes.lost += 1,
                Loss::Nothing | Loss::RecentChanges { .. } | Loss::RestorePoint { .. } => {
                    sandboxes.recoverable += 1
                }
            }
        }
        let (cluster, region_group) = (Group::new(&cluster, &ids), Group::new(&region_group, &ids));
        if !cluster.has_lost_quorum() && !region_group.has_lost_quorum() {
            bail!(
                "quorum is not lost: {} of {} cluster voters and {} of {} region voters remain. Start them, \
                 then run `atoll cluster remove-node`",
                cluster.voters - cluster.voters_lost,
                cluster.voters,
                region_group.voters - region_group.voters_lost,
                region_group.voters
            );
        }
        Ok(Recovery { local_id, offline, region, lost, cluster, region_group, sandboxes })
    }

    /// Applies the plan and returns the operator's next steps.
    pub fn apply(self) -> Result<&'static str> {
        let now_ms = now_ms();
        if self.region_group.has_lost_quorum() {
            let result = self.offline.force_single_voter::<RegionState>(&self.region, self.local_id, &[]);
            result.context("recover the region's Raft group")?;
        }
        if !self.cluster.has_lost_quorum() {
            return Ok("Then remove each of the lost nodes: atoll cluster remove-node --force NODE");
        }
        let remove =
            |(node_id, _): &(NodeId, String)| ClusterCommand::RemoveNode { node_id: *node_id, now_ms };
        let removals: Vec<ClusterCommand> = self.lost.iter().map(remove).collect();
        let result =
            self.offline.force_single_voter::<ClusterState>(&GroupName::Cluster, self.local_id, &removals);
        result.context("recover the cluster's Raft group")?;
        Ok("The lost nodes were removed. Their machines need `atoll node reset` before they can join again.")
    }
}

impl Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.lost.iter().map(|(_, name)| name.as_str()).collect();
        writeln!(f, "Permanently lost nodes: {}", names.join(", "))?;
        for (name, group) in [("Cluster group", &self.cluster), ("Region group", &self.region_group)] {
            let Group { voters, voters_lost, last: (term, index) } = group;
            let verdict =
                if group.has_lost_quorum() { "this node becomes the only voter" } else { "quorum is intact" };
            writeln!(
                f,
                "{name}: {voters_lost} of {voters} voters are lost; {verdict} (last log index {index}, term {term})"
            )?;
        }
        write!(f, "{}", self.sandboxes)?;
        write!(
            f,
            "Writes that only the lost nodes stored are lost. If several nodes survive, recover only the one with the highest term, then log index."
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandboxes_of_another_region_are_reported_as_unknown() {
        let mut counts = SandboxCounts::default();
        assert!(counts.to_string().starts_with("Sandboxes of the lost nodes: 0 restart"));

        counts.uncounted_regions.insert("eu".parse().unwrap());

        let report = counts.to_string();
        assert!(
            report.contains("in this node's region: 0") && report.contains("region eu: unknown"),
            "{report}"
        );
    }
}
