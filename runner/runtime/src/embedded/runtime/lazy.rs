//! Imports and exports indexed layers, and tells the node which parts of images the sandboxes still need.

use std::collections::BTreeMap;
use std::fs::File;

use async_trait::async_trait;

use super::EmbeddedRuntime;
use crate::blocking::blocking;
use crate::capabilities::IndexedLayers;
use crate::embedded::storage::layer_stream::stream;
use crate::image::{Digest, Image, Layer};
use crate::layer_part::{LayerEvent, LayerPart, ObjectId};
use crate::runtime::{LayerTar, RuntimeError, host};

#[async_trait]
impl IndexedLayers for EmbeddedRuntime {
    async fn importable_layers(&self, image: &Image) -> Result<Vec<Layer>, RuntimeError> {
        let (context, image) = (self.shared.context.clone(), image.clone());
        blocking(move || Ok(context.layers.importable(&image))).await
    }

    async fn import_part(
        &self,
        layer: Layer,
        part: LayerPart,
        file: File,
    ) -> Result<Vec<ObjectId>, RuntimeError> {
        let context = self.shared.context.clone();
        blocking(move || Ok(context.layers.import(&layer, &part, file)?)).await
    }

    async fn export_part(&self, layer: Layer, part: LayerPart) -> Result<Option<LayerTar>, RuntimeError> {
        let context = self.shared.context.clone();
        let writer = blocking(move || Ok(context.layers.export(&layer, part))).await?;
        writer.map(stream).transpose().map_err(host("start reading a layer"))
    }

    async fn incomplete_images(&self) -> Result<Vec<Image>, RuntimeError> {
        self.ensure_loaded().await?;
        let images: Vec<Image> =
            self.shared.all().iter().map(|(_, sandbox)| sandbox.record().image).collect();
        let images: BTreeMap<_, _> =
            images.into_iter().map(|image| ((image.reference.clone(), image.id), image)).collect();
        let store = self.shared.context.layers.clone();
        let incomplete = move |mut image: Image| {
            image.layers.retain(|layer| store.is_incomplete(layer));
            (!image.layers.is_empty()).then_some(image)
        };
        blocking(move || Ok(images.into_values().filter_map(incomplete).collect())).await
    }

    async fn list_indexed(&self) -> Result<Vec<Digest>, RuntimeError> {
        let context = self.shared.context.clone();
        blocking(move || Ok(context.layers.list_indexed()?)).await
    }

    async fn verify_layer(&self, diff_id: Digest) -> Result<u64, RuntimeError> {
        let context = self.shared.context.clone();
        blocking(move || Ok(context.layers.verify(&diff_id)?)).await
    }

    /// Waits for events, and resolves the misses for which another layer has the object.
    async fn layer_events(&self) -> Result<Vec<LayerEvent>, RuntimeError> {
        let Ok(Some(gates)) = &self.shared.context.gates else { return std::future::pending().await };
        let mut events = gates.events().await.map_err(host("receive requests for image content"))?;
        let store = self.shared.context.layers.clone();
        blocking(move || {
            events.retain(|event| match event {
                LayerEvent::Miss { layer, object } => !store.reuse_object(layer, *object),
                LayerEvent::Mounted | LayerEvent::TimedOut { .. } => true,
            });
            Ok(events)
        })
        .await
    }
}
