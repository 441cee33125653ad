//! Tests that indexing overlaps with a pull.

use atoll_runtime::RuntimeError;
use parking_lot::Mutex;

use super::*;
use crate::store::handle::MAX_PARALLEL_LAYERS;

/// Records how many of the layers were stored when each was announced.
struct Recorder {
    store: Store,
    layers: Vec<Layer>,
    stored: Mutex<Vec<usize>>,
}

#[async_trait::async_trait]
impl LayerIndexer for Recorder {
    async fn index(&self, _: &Image) -> Result<(), RuntimeError> {
        Ok(())
    }

    fn layer_pulled(self: Arc<Self>, layer: Layer) {
        let stored: Vec<&Layer> =
            self.layers.iter().filter(|layer| self.store.open_local(&layer.blob).is_some()).collect();
        assert!(stored.contains(&&layer));
        self.stored.lock().push(stored.len());
    }
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn layers_are_announced_before_the_pull_is_complete() {
    let (dir, registry) = (tempfile::tempdir().unwrap(), ExternalRegistry::start().await);
    let [source, store] = ["source", "store"].map(|name| store_at(&dir.path().join(name)));
    let files = ["a", "b", "c", "d"].map(|name| (name, name.as_bytes()));
    assert!(files.len() > MAX_PARALLEL_LAYERS);
    let (digest, created) = image(&source, &files, "A=1").await;
    let (archive, reference) = (dir.path().join("image.tar"), format!("{}/app:1", registry.host()));
    export(&source, digest, &archive).await;
    registry.push(&archive, &reference);
    let recorder =
        Arc::new(Recorder { store: store.clone(), layers: created.layers, stored: Mutex::default() });
    store.set_indexer(Arc::<Recorder>::downgrade(&recorder));

    store.pull(&reference, credentials(), Progress::default()).await.unwrap();

    let stored = recorder.stored.lock();
    assert!(stored.len() == files.len() && stored[0] < files.len(), "{stored:?}");
}
