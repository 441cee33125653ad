//! Fetches the objects for which processes in sandboxes are waiting.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_consensus::state::region::RegionCommand;
use atoll_runtime::{Layer, LayerEvent, LayerPart};
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use tracing::{debug, warn};

use super::LayerCache;

/// Further misses are dropped. The gate repeats them.
const MAX_MISSES_IN_FLIGHT: usize = 128;
const RUNNER_RETRY_DELAY: Duration = Duration::from_secs(1);

impl LayerCache {
    pub(super) async fn serve_misses(self: Arc<Self>) {
        let mut events = pin!(stream::repeat(()).then(|()| self.next_events()).flat_map(stream::iter));
        let (mut in_flight, mut handlers) = (HashSet::new(), FuturesUnordered::new());
        loop {
            tokio::select! {
                Some(event) = events.next() => {
                    let is_dropped = matches!(event, LayerEvent::Miss { .. }) && in_flight.len() >= MAX_MISSES_IN_FLIGHT;
                    if !is_dropped && in_flight.insert(event.clone()) {
                        handlers.push(self.handle(event));
                    }
                }
                Some(event) = handlers.next() => { in_flight.remove(&event); }
            }
        }
    }

    async fn next_events(&self) -> Vec<LayerEvent> {
        let Some(indexed) = self.node.runtime.indexed_layers() else { return std::future::pending().await };
        let events = indexed.layer_events().await;
        if let Err(error) = &events {
            debug!(%error, "cannot receive requests for image content");
            tokio::time::sleep(RUNNER_RETRY_DELAY).await;
        }
        // This includes errors, because a runner that restarts may lose events.
        self.fills.schedule();
        events.unwrap_or_default()
    }

    async fn handle(&self, event: LayerEvent) -> LayerEvent {
        match event {
            LayerEvent::Mounted => {}
            LayerEvent::Miss { layer, object } => {
                if self.fetch_part(layer, LayerPart::Objects(vec![object])).await.is_none() {
                    self.fills.start_now();
                }
            }
            LayerEvent::TimedOut { sandbox_id, layer } => self.report_timeout(sandbox_id, layer).await,
        }
        event
    }

    async fn report_timeout(&self, sandbox_id: SandboxId, layer: Layer) {
        let reason = format!(
            "a file of the image could not be read, because no node or registry delivered layer {} in time; \
             reads succeed again when a source is back",
            layer.blob
        );
        warn!(%sandbox_id, reason, "a sandbox received an I/O error");
        let placement = self.node.region.read(|state| {
            let record = state.sandboxes.get(&sandbox_id)?;
            let is_new = record.stop_reason.as_ref() != Some(&reason);
            (is_new && record.placement.node_id == self.node.me).then_some(record.placement)
        });
        if let Some(placement) = placement
            && let Err(error) =
                self.node.region.propose(RegionCommand::ReportFault { sandbox_id, placement, reason }).await
        {
            warn!(%sandbox_id, %error, "cannot record the cause of an I/O error");
        }
    }
}
