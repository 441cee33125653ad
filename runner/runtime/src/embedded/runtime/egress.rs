//! Passes intercepted connections to the node, and gives the node access to the egress logs.

use async_trait::async_trait;
use atoll_api::egress::{EgressEvent, EgressLog};
use atoll_api::ids::SandboxId;

use super::EmbeddedRuntime;
use crate::capabilities::{EgressTraffic, Outgoing};
use crate::embedded::sandbox::Sandbox;
use crate::runtime::RuntimeError;

#[async_trait]
impl EgressTraffic for EmbeddedRuntime {
    async fn outgoing(&self) -> Result<Outgoing, RuntimeError> {
        loop {
            let (slot, to, stream) = self.shared.context.network.accept_intercepted().await?;
            let is_in_slot = |sandbox: &Sandbox| sandbox.live().is_some_and(|live| live.run.slot == slot);
            let from = self
                .shared
                .active()
                .iter()
                .find(|(_, sandbox)| is_in_slot(sandbox))
                .map(|(incarnation, _)| *incarnation);
            if let Some(incarnation) = from {
                let names = self.shared.context.network.resolved_names(slot, *to.ip()).await;
                return Ok(Outgoing { incarnation, to, names, stream });
            }
        }
    }

    async fn egress_log(&self, sandbox_id: SandboxId, after_us: u64) -> Result<EgressLog, RuntimeError> {
        Ok(self.shared.context.network.egress_log(sandbox_id, after_us))
    }

    async fn record_egress(&self, events: Vec<(SandboxId, EgressEvent)>) -> Result<(), RuntimeError> {
        for (sandbox_id, event) in events {
            self.shared.context.network.record_egress(sandbox_id, event);
        }
        Ok(())
    }
}
