//! Reads a sandbox's events, also after its deletion.

mod describe;

use atoll_api::access::Caller;
use atoll_api::ids::NodeId;
use atoll_api::sandbox::Phase;
use atoll_api_rest::TimelineEvent;
use atoll_cluster::owner::incidents::{COLLECT_TIMEOUT, collect};
use atoll_mesh::dial::IdleTimer;
use atoll_ops::{OpError, SandboxReference, SandboxView};
use tokio::time::timeout;

use self::describe::describe;
use crate::plane::not_found;
use crate::region::RegionHandler;

impl RegionHandler {
    pub(crate) async fn timeline(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Vec<TimelineEvent>, OpError> {
        self.linearize().await?;
        let sandbox_id = match (self.find(caller, sandbox), sandbox) {
            (Ok(view), _) => {
                // The recorded events matter most when the daemon cannot respond.
                let _ = timeout(COLLECT_TIMEOUT, self.refresh_incidents(caller, &view)).await;
                view.sandbox_id
            }
            // The termination proves that the sandbox belonged to the caller's organization.
            (Err(_), SandboxReference::Id(id)) if self.retained_termination(caller, sandbox).is_some() => *id,
            (Err(error), _) => return Err(error),
        };
        let entries = self.group.read(|state| state.timeline(sandbox_id));
        if entries.is_empty() {
            return Err(self.explain_deletion(caller, sandbox, not_found(sandbox)));
        }
        Ok(self.cluster.read(|state| {
            let name =
                |id: NodeId| state.nodes.get(&id).map_or_else(|| id.to_string(), |node| node.name.clone());
            entries.iter().map(|entry| describe(entry, &name)).collect()
        }))
    }

    async fn refresh_incidents(&self, caller: &Caller, view: &SandboxView) {
        let facts = view.record.facts_of(view.sandbox_id);
        if view.record.phase == Phase::Running
            && let Ok(Some(daemon)) = self.daemons.dial_daemon(caller, &facts, IdleTimer::Ignore).await
            && let Err(error) =
                collect(&self.group, view.sandbox_id, view.record.placement, Box::new(daemon)).await
        {
            tracing::debug!(%error, "cannot collect the sandbox's incidents");
        }
    }
}
