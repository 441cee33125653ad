//! Operations on custom domains.

use atoll_api::access::Caller;
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState, DomainCommand,
};
use atoll_ops::{OpError, cluster as ops};
use reqwest::Url;

use crate::cluster::ClusterHandler;
use crate::region::unavailable;

impl ClusterHandler {
    pub(crate) async fn set_domain(&self, caller: &Caller, request: ops::PointDomain) -> Result<(), OpError> {
        let ops::PointDomain { name, sandbox_id, port } = request;
        if self.cluster.read(|state| is_cluster_hostname(state, &name)) {
            return Err(OpError::Conflict(format!("{name} is reserved for the cluster")));
        }
        self.change_domain(DomainCommand::Point {
            name,
            organization_id: caller.organization_id,
            sandbox_id,
            port,
        })
        .await
    }

    pub(crate) async fn delete_domain(
        &self,
        caller: &Caller,
        delete: ops::DeleteDomain,
    ) -> Result<(), OpError> {
        self.change_domain(DomainCommand::Delete {
            name: delete.name,
            organization_id: caller.organization_id,
        })
        .await
    }

    async fn change_domain(&self, command: DomainCommand) -> Result<(), OpError> {
        let outcome =
            self.cluster.propose(ClusterCommand::Domain(Box::new(command))).await.map_err(unavailable)?;
        let ClusterOutcome::Rejected(rejection) = outcome else { return Ok(()) };
        Err(match rejection {
            ClusterRejection::NotFound => OpError::NotFound("Domain not found".into()),
            ClusterRejection::DomainNotGiven(_) => OpError::Forbidden(rejection.to_string()),
            _ => OpError::Conflict(rejection.to_string()),
        })
    }
}

fn is_cluster_hostname(state: &ClusterState, name: &str) -> bool {
    let mut urls =
        state.nodes.values().flat_map(|node| node.addresses.https.iter().chain([&node.addresses.http]));
    let mut certified = state.public_certificate.iter().flat_map(|certificate| &certificate.names);
    urls.any(|url| Url::parse(url).is_ok_and(|url| url.host_str() == Some(name)))
        || certified.any(|own| own == name)
        || state.cluster_domain.as_ref().is_some_and(|domain| domain.settings.name.contains(name))
}
