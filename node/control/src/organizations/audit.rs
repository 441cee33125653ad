//! Searches the audit logs of all nodes.

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{NodeId, RequestId};
use atoll_ops::audit::{AuditPage, AuditQuery};
use atoll_ops::callers::may_administer;
use atoll_ops::regional::AuditOfNode;
use atoll_ops::{OpError, TypedOp};
use futures_util::future::join_all;

use crate::plane::ControlPlane;

/// Time limit for another node to scan its log files, including the wait behind other searches.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

impl ControlPlane {
    /// Merges search results from all nodes. Entries on unreachable nodes are omitted.
    pub(crate) async fn audit(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        query: &AuditQuery,
    ) -> Result<AuditPage, OpError> {
        let allowed = caller.organization_id == query.organization_id
            || self.cluster.read(|state| may_administer(state, caller));
        if !allowed {
            return Err(OpError::Forbidden("your API key belongs to another organization".into()));
        }
        let me = self.me;
        let others: Vec<NodeId> =
            self.cluster.read(|state| state.nodes.keys().copied().filter(|node_id| *node_id != me).collect());
        let query_node = |node_id: &NodeId| {
            let search = AuditOfNode(query.clone()).into();
            self.forwarder.call_node(*node_id, caller, request_id, search, SEARCH_TIMEOUT)
        };
        let (local, remote) =
            tokio::join!(self.audit.search(query.clone()), join_all(others.iter().map(query_node)));
        let pages =
            remote.into_iter().flatten().flatten().filter_map(|response| AuditOfNode::read(response).ok());
        Ok(AuditPage::merged(pages.chain([local]), query.limit))
    }
}
