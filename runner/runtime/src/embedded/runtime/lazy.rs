//! Tells the node which parts of images the sandboxes still need.

use std::collections::BTreeMap;

use super::{Shared, host};
use crate::blocking::blocking;
use crate::image::Image;
use crate::layer_part::LayerEvent;
use crate::runtime::RuntimeError;

impl Shared {
    pub(super) async fn incomplete_images(&self) -> Result<Vec<Image>, RuntimeError> {
        let images: Vec<Image> = self.all().iter().map(|(_, sandbox)| sandbox.record().image).collect();
        let images: BTreeMap<_, _> =
            images.into_iter().map(|image| ((image.reference.clone(), image.id), image)).collect();
        let store = self.context.layers.clone();
        let incomplete = move |mut image: Image| {
            image.layers.retain(|layer| store.is_incomplete(layer));
            (!image.layers.is_empty()).then_some(image)
        };
        blocking(move || Ok(images.into_values().filter_map(incomplete).collect())).await
    }

    /// Waits for events, and resolves the misses for which another layer has the object.
    pub(super) async fn layer_events(&self) -> Result<Vec<LayerEvent>, RuntimeError> {
        let Ok(Some(gates)) = &self.context.gates else { return std::future::pending().await };
        let mut events = gates.events().await.map_err(host("receive requests for image content"))?;
        let store = self.context.layers.clone();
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
