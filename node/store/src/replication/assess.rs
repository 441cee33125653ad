//! Decides how many replicas an object lacks and which nodes may receive them. This module does no I/O.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, RegionName};

use super::inventory::Inventory;
use super::objects::{Object, Referrer};

/// A node in the scope of a survey.
pub(super) struct Member {
    pub(super) node_id: NodeId,
    pub(super) region: RegionName,
    /// `None` if the node did not respond.
    pub(super) inventory: Option<Inventory>,
}

impl Member {
    /// Returns whether the node has a replica, or `None` if it did not respond.
    pub(super) fn has(&self, object: &Object) -> Option<bool> {
        self.inventory.as_ref().map(|inventory| inventory.contains(object))
    }
}

/// The replication state of one object.
#[derive(Debug, Clone)]
pub struct Assessment {
    pub object: Object,
    /// The nodes with a complete replica, except for a node that is leaving.
    pub holders: BTreeSet<NodeId>,
    /// The configured replica count, limited to the number of eligible nodes.
    pub target: usize,
    /// The eligible nodes that responded and have no replica.
    pub candidates: Vec<NodeId>,
}

impl Assessment {
    pub fn missing(&self) -> usize {
        self.target.saturating_sub(self.holders.len())
    }
}

/// Assesses an object as if the node `leaving` were gone. Returns `None` if its departure cannot affect the object,
/// or if only an external registry has the object.
pub(super) fn assess(object: Object, members: &[Member], leaving: Option<NodeId>) -> Option<Assessment> {
    let is_leaving = |member: &Member| Some(member.node_id) == leaving;
    if leaving.is_some()
        && !members.iter().any(|member| is_leaving(member) && member.has(&object) != Some(false))
    {
        return None;
    }
    // Data stays in the regions that have it, unless their last node is leaving.
    let regions: BTreeSet<&RegionName> = members
        .iter()
        .filter(|member| member.has(&object) == Some(true))
        .map(|member| &member.region)
        .collect();
    // This is normal after a restore, because backups omit pulled images. The next start pulls the image again.
    if regions.is_empty() && matches!(object.referrer, Referrer::PulledSnapshot) {
        return None;
    }
    let mut eligible: Vec<&Member> = members.iter().filter(|member| !is_leaving(member)).collect();
    if eligible.iter().any(|member| regions.contains(&member.region)) {
        eligible.retain(|member| regions.contains(&member.region));
    }
    let nodes = |has_replica: bool| -> Vec<NodeId> {
        eligible
            .iter()
            .filter(|member| member.has(&object) == Some(has_replica))
            .map(|member| member.node_id)
            .collect()
    };
    let (holders, candidates) = (nodes(true).into_iter().collect(), nodes(false));
    let target = object.replicas.min(eligible.len()).max(1);
    Some(Assessment { object, holders, target, candidates })
}

#[cfg(test)]
mod tests {
    use atoll_api_rest::ObjectKind;
    use atoll_runtime::Digest;

    use super::*;

    /// Returns the missing replicas and the candidates. Each node is written as its region, followed by `+` (has a
    /// replica), `-` (has none) or `?` (does not respond). Nodes are numbered from 0.
    fn outcome(nodes: &str, leaving: Option<u64>) -> Option<(usize, Vec<u64>)> {
        outcome_for("atoll.internal", Referrer::Snapshot, nodes, leaving)
    }

    fn outcome_for(
        host: &str,
        referrer: Referrer,
        nodes: &str,
        leaving: Option<u64>,
    ) -> Option<(usize, Vec<u64>)> {
        let image = format!("{host}/org/app@{}", Digest::of(b"app")).into();
        let object = Object::new(ObjectKind::Snapshot, "app", &image, referrer).unwrap();
        let member = |(node, id): (&str, u64)| {
            let (region, state) = node.split_at(2);
            let manifests = (state == "+").then_some(object.manifest).into_iter().collect();
            let inventory = (state != "?").then_some(Inventory { manifests, ..Inventory::default() });
            Member { node_id: NodeId(id), region: region.parse().unwrap(), inventory }
        };
        let members: Vec<Member> = nodes.split(' ').zip(0..).map(member).collect();
        let assessment = assess(object, &members, leaving.map(NodeId))?;
        Some((assessment.missing(), assessment.candidates.iter().map(|node_id| node_id.0).collect()))
    }

    #[test]
    fn a_lost_replica_is_replaced_within_its_region() {
        assert_eq!(outcome("eu+ eu+ eu-", None), Some((0, vec![2])));
        assert_eq!(outcome("eu+ eu? eu- us-", None), Some((1, vec![2])));
        assert_eq!(outcome("eu+ eu?", None), Some((1, vec![])));
    }

    #[test]
    fn a_pulled_image_is_replicated_but_never_reported_as_lost() {
        let pulled =
            |nodes, leaving| outcome_for("registry.example", Referrer::PulledSnapshot, nodes, leaving);

        assert_eq!(pulled("eu+ eu? eu-", None), Some((1, vec![2])));
        assert_eq!(pulled("eu+ eu-", Some(0)), Some((1, vec![1])));
        assert_eq!(pulled("eu- eu-", None), None);
        assert_eq!(pulled("eu? eu-", Some(0)), None);
    }

    #[test]
    fn a_region_of_one_node_needs_one_replica() {
        assert_eq!(outcome("eu+ us- us-", None), Some((0, vec![])));
    }

    #[test]
    fn a_replica_on_a_leaving_node_does_not_count() {
        assert_eq!(outcome("eu+ eu+ eu-", Some(0)), Some((1, vec![2])));
        assert_eq!(outcome("eu+ eu+", Some(0)), Some((0, vec![])));
        assert_eq!(outcome("eu+ us- us-", Some(0)), Some((2, vec![1, 2])));
        assert_eq!(outcome("eu+", Some(0)), Some((1, vec![])));
        assert_eq!(outcome("eu? eu-", Some(0)), Some((1, vec![1])));
    }

    #[test]
    fn a_node_can_leave_while_objects_of_other_nodes_are_degraded() {
        assert_eq!(outcome("eu- eu+ eu?", Some(0)), None);
        assert_eq!(outcome("eu+ eu?", Some(7)), None);
    }
}
