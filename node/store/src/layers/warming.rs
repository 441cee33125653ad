//! Fetches an image completely on every node of a region, before sandboxes need it. Requests are idempotent,
//! and clients repeat them until no node is pending, so nothing has to survive a restart.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::architecture::Architecture;
use atoll_api::ids::{ImageRef, RegionName};
use atoll_api_rest::{SnapshotWarming, WarmingFailure};
use atoll_reconciler::import_image;
use atoll_runtime::RuntimeError;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::LayerCache;
use crate::blobs::{BlobRequest, BlobResponse};

/// How long a node waits for its job before it responds with [`WarmState::Pending`].
const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const JOB_TIMEOUT: Duration = Duration::from_secs(45 * 60);
/// Further requests are reported as pending, and start a job when they are repeated.
const MAX_JOBS: usize = 256;
/// Leaves capacity for the images that sandboxes are waiting for.
const MAX_RUNNING_JOBS: usize = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarmState {
    Pending,
    Ready,
    Failed(String),
}

pub(super) struct Jobs {
    /// A failed job stays until its failure has been reported.
    states: Mutex<HashMap<ImageRef, watch::Receiver<WarmState>>>,
    permits: Semaphore,
}

impl Default for Jobs {
    fn default() -> Jobs {
        Jobs { states: Mutex::default(), permits: Semaphore::new(MAX_RUNNING_JOBS) }
    }
}

impl LayerCache {
    /// Starts or continues warming, and returns its progress.
    pub fn warm_region(
        &self,
        reference: ImageRef,
        architecture: Option<Architecture>,
        region: RegionName,
    ) -> BoxFuture<'_, SnapshotWarming> {
        Box::pin(async move {
            let (mut nodes, request) = (self.schedulable_nodes(&region), BlobRequest::Warm { reference });
            let foreign = self.node.region.read(|state| state.foreign_nodes(architecture));
            nodes.retain(|node_id| !foreign.contains(node_id));
            let mut warming = SnapshotWarming::default();
            for (node_id, response) in self.node.peers.query(nodes, &request, REQUEST_TIMEOUT).await {
                let state = match response {
                    Ok(BlobResponse::Warm(state)) => state,
                    _ => WarmState::Failed("the node does not respond".to_owned()),
                };
                match state {
                    WarmState::Ready => warming.ready += 1,
                    WarmState::Pending => warming.pending += 1,
                    WarmState::Failed(reason) => {
                        warming.failures.push(WarmingFailure { runner_id: node_id.to_string(), reason })
                    }
                }
            }
            warming
        })
    }

    pub(crate) async fn warm(self: &Arc<Self>, reference: &ImageRef) -> WarmState {
        let Some(mut job) = self.warming_job(reference) else { return WarmState::Pending };
        let _ = timeout(RESPONSE_DELAY_MAX, job.changed()).await;
        let state = job.borrow().clone();
        if matches!(state, WarmState::Failed(_)) {
            self.warming.states.lock().remove(reference);
        }
        state
    }

    fn warming_job(self: &Arc<Self>, reference: &ImageRef) -> Option<watch::Receiver<WarmState>> {
        let mut jobs = self.warming.states.lock();
        let is_full = jobs.len() >= MAX_JOBS;
        jobs.retain(|_, job| match *job.borrow() {
            WarmState::Pending => true,
            // The image may have been evicted since.
            WarmState::Ready => false,
            WarmState::Failed(_) => !is_full,
        });
        if !jobs.contains_key(reference) && jobs.len() < MAX_JOBS {
            let (sender, job) = watch::channel(WarmState::Pending);
            let (cache, reference) = (self.clone(), reference.to_owned());
            jobs.insert(reference.clone(), job);
            self.spawn(Box::pin(async move {
                sender.send_replace(match timeout(JOB_TIMEOUT, cache.fetch_completely(&reference)).await {
                    Ok(Ok(())) => WarmState::Ready,
                    Ok(Err(error)) => WarmState::Failed(error.to_string()),
                    Err(_) => WarmState::Failed("fetching the image timed out".to_owned()),
                });
            }));
        }
        jobs.get(reference).cloned()
    }

    async fn fetch_completely(&self, reference: &ImageRef) -> Result<(), RuntimeError> {
        let image = self.node.source.resolve(reference).await?;
        let layers = self.layers_to_index(&image).await;
        if layers.is_empty() && self.node.runtime.missing_blobs(&image).await?.is_empty() {
            return Ok(());
        }
        let _permit = self.warming.permits.acquire().await;
        self.import_blobs(layers).await?;
        import_image(&*self.node.runtime, &*self.node.source, &image).await
    }
}
