//! Completes the images of this node's sandboxes in the background. A fill uses the blobs, so it has all of
//! their sources, verifies the index, and gives this node a replica of the base of its checkpoints.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_runtime::Image;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use tokio::sync::Notify;
use tracing::{debug, info, warn};

use super::LayerCache;

/// Keeps a fill from competing with the start of the sandbox.
const FILL_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Triggers {
    scheduled: Notify,
    urgent: Notify,
}

impl Triggers {
    pub(super) fn schedule(&self) {
        self.scheduled.notify_one();
    }

    pub(super) fn start_now(&self) {
        self.schedule();
        self.urgent.notify_one();
    }

    async fn wait(&self) {
        self.scheduled.notified().await;
        let _ = tokio::time::timeout(FILL_DELAY, self.urgent.notified()).await;
    }
}

impl LayerCache {
    pub(super) async fn run_fills(self: Arc<Self>) {
        // Resumes the fills of an earlier process.
        self.fills.schedule();
        let mut images = pin!(stream::repeat(()).then(|()| self.next_images()).flat_map(stream::iter));
        let (mut in_flight, mut fills) = (HashSet::new(), FuturesUnordered::new());
        loop {
            tokio::select! {
                Some(image) = images.next() => if in_flight.insert(image.layers.clone()) {
                    fills.push(self.fill(image));
                },
                Some(image) = fills.next() => { in_flight.remove(&image.layers); }
            }
        }
    }

    async fn next_images(&self) -> Vec<Image> {
        self.fills.wait().await;
        let Some(indexed) = self.node.runtime.indexed_layers() else { return Vec::new() };
        indexed.incomplete_images().await.unwrap_or_else(|error| {
            debug!(%error, "cannot list incomplete images");
            self.fills.schedule();
            Vec::new()
        })
    }

    async fn fill(&self, image: Image) -> Image {
        // Tells the store which registry has the blobs. The images of build steps do not resolve.
        let _ = self.node.source.resolve(&image.reference).await;
        match self.import_blobs(image.layers.clone()).await {
            Ok(()) => info!(image = image.reference, "fetched the rest of an image"),
            Err(error) => {
                warn!(image = image.reference, %error, "cannot fetch the rest of an image; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
                self.fills.schedule();
            }
        }
        image
    }
}
