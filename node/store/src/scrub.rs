//! Verifies every blob, and every file of an indexed layer, against its digest in the background. A corrupt blob is
//! deleted, and the replication controller then replaces the replica. A corrupt file is restored from its blob.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_images::store::Store;
use atoll_runtime::RuntimeError;
use futures_util::future::BoxFuture;
use rand::seq::SliceRandom;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::layers::LayerCache;

const INITIAL_DELAY: Duration = Duration::from_secs(3600);
const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The pause after each blob or layer, as a multiple of the time that it took. The scrubber thus works 5% of the time.
const PAUSE_FACTOR: u32 = 19;

pub fn run(store: Store, layers: Arc<LayerCache>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let passes = async move {
        tokio::time::sleep(INITIAL_DELAY).await;
        loop {
            match scrub(&store).await {
                Ok(corrupt) => info!(corrupt, "verified the image store"),
                Err(error) => warn!(%error, "cannot verify the image store"),
            }
            match scrub_layers(&layers).await {
                Ok(corrupt) => info!(corrupt, "verified the indexed layers"),
                Err(error) => warn!(%error, "cannot verify the indexed layers"),
            }
            tokio::time::sleep(PASS_INTERVAL).await;
        }
    };
    Box::pin(async move {
        cancel.run_until_cancelled(passes).await;
    })
}

/// Returns the number of corrupt blobs.
async fn scrub(store: &Store) -> io::Result<usize> {
    let listed = store.clone();
    let mut digests = tokio::task::spawn_blocking(move || listed.digests()).await??;
    // A node that restarts before the end of each pass must not always skip the same blobs.
    digests.shuffle(&mut rand::rng());
    let mut corrupt = 0;
    for digest in digests {
        let started = Instant::now();
        corrupt += usize::from(store.remove_if_corrupt(digest).await);
        tokio::time::sleep(started.elapsed() * PAUSE_FACTOR).await;
    }
    Ok(corrupt)
}

/// Returns the number of corrupt files.
async fn scrub_layers(layers: &LayerCache) -> Result<u64, RuntimeError> {
    let mut diff_ids = layers.indexed_layers().await?;
    diff_ids.shuffle(&mut rand::rng());
    let mut corrupt = 0;
    for diff_id in diff_ids {
        let started = Instant::now();
        match layers.verify(diff_id).await {
            Ok(files) => corrupt += files,
            Err(error) => warn!(%diff_id, %error, "cannot verify a layer"),
        }
        tokio::time::sleep(started.elapsed() * PAUSE_FACTOR).await;
    }
    Ok(corrupt)
}

#[cfg(test)]
mod tests {
    use atoll_images::store::{ConfigChange, StoreConfig};

    use super::*;

    #[tokio::test]
    async fn a_replica_with_a_corrupt_layer_stops_counting() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig { dir: dir.path().into(), ..StoreConfig::default() }).unwrap();
        let mut writer = store.writer().unwrap();
        writer.write(b"layer").await.unwrap();
        let layer = store.finish_layer(writer).await.unwrap();
        let (manifest, _) = store.commit_image(None, &[layer], ConfigChange::Keep).await.unwrap();
        assert_eq!((scrub(&store).await.unwrap(), store.has_replica(manifest)), (0, true));

        std::fs::write(dir.path().join("blobs/sha256").join(layer.blob.hex()), b"lAyer").unwrap();

        assert_eq!((scrub(&store).await.unwrap(), store.has_replica(manifest)), (1, false));
    }
}
