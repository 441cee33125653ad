//! Changes the cluster's default and minimum isolation levels.

use atoll_api::isolation::{Isolation, IsolationSet};
use atoll_consensus::state::cluster::ClusterCommand;
use atoll_ops::OpError;

use super::ClusterHandler;

impl ClusterHandler {
    /// Rejects a level that no node offers, because creates and builds would fail everywhere. If only some nodes
    /// lack it, the cluster's status warns about them.
    pub(super) async fn set_default_isolation(
        &self,
        isolation: Isolation,
        minimum: Option<Isolation>,
    ) -> Result<(), OpError> {
        let minimum = minimum.filter(|minimum| *minimum != isolation);
        if minimum.is_some_and(|minimum| minimum > isolation) {
            return Err(OpError::BadRequest("the minimum isolation level cannot exceed the default".into()));
        }
        if minimum.is_some() && !self.cluster.is_upgraded() {
            return Err(OpError::Conflict(
                "the cluster has no minimum isolation level until its upgrade is complete; see `atoll cluster upgrade-status`".into(),
            ));
        }
        let nodes = self.status().await?.nodes;
        let offers =
            |strongest: Isolation, vm: bool| IsolationSet::of_node(strongest, vm).contains(isolation);
        if !nodes.iter().any(|node| offers(node.isolation.unwrap_or_default(), node.vm)) {
            return Err(OpError::Conflict(format!(
                "no reachable node has {}; install it on the nodes and restart their services first",
                isolation.title()
            )));
        }
        self.propose(ClusterCommand::SetDefaultIsolation { isolation, minimum }).await
    }
}
