//! Puts the tar of a sandbox's memory into the image store, and gets it back.

use std::fs::File;
use std::io::{BufReader, BufWriter};

use atoll_api::ids::ImageRef;
use atoll_images::ImageSource;
use atoll_runtime::{CommittedImage, Compression, Image, Layer, LayerTar, RuntimeError, blocking};
use tokio_util::io::SyncIoBridge;

use super::io_error;
use super::pages::{PageTable, StoredPages};

const BUFFER_BYTES: usize = 256 << 10;

pub(super) async fn store_tar(
    images: &dyn ImageSource,
    tar: LayerTar,
    name: &str,
) -> Result<CommittedImage, RuntimeError> {
    let layer = images.read_layer(tar).await?;
    images.stack(&Image::named(name), &[], layer, name).await
}

/// Stores all pages if this node no longer has the `previous` image.
pub(super) async fn store_pages(
    images: &dyn ImageSource,
    tar: LayerTar,
    previous: Option<&ImageRef>,
    name: &str,
) -> Result<CommittedImage, RuntimeError> {
    let (mut stored, mut _retained) = (StoredPages::default(), None);
    if let Some(previous) = previous
        && let Some(guard) = images.retain_if_local(previous).await
    {
        match stored_pages(images, previous).await {
            Ok(pages) => (stored, _retained) = (pages, Some(guard)),
            Err(error) => tracing::warn!(%error, "cannot share pages with the memory of the previous pause"),
        }
    }
    let below = stored.layers.clone();
    let (reader, writer) = tokio::io::duplex(BUFFER_BYTES);
    let tar = BufReader::with_capacity(BUFFER_BYTES, SyncIoBridge::new(tar));
    let out = BufWriter::with_capacity(BUFFER_BYTES, SyncIoBridge::new(writer));
    let writing = blocking(move || stored.write_layer(tar, out).map_err(io_error("read a sandbox's memory")));
    let (layer, written) = tokio::join!(images.read_layer(Box::new(reader)), writing);
    // A failure of the store, such as a full disk, is the cause of the writer's.
    let layer = layer?;
    written?;
    images.stack(&Image::named(name), &below, layer, name).await
}

async fn stored_pages(images: &dyn ImageSource, reference: &ImageRef) -> Result<StoredPages, RuntimeError> {
    let image = images.resolve(reference).await?;
    let top = images.open(&top_layer(&image)?.blob).await?;
    blocking(move || {
        let table = PageTable::read(&top).map_err(io_error("read a memory image"))?;
        Ok(table.map(|table| StoredPages::of(&table, &image.layers)).unwrap_or_default())
    })
    .await
}

/// Returns the tar in an image of either format, and an image that has the tar as its only layer.
pub(super) async fn open_tar(images: &dyn ImageSource, image: &Image) -> Result<(Image, File), RuntimeError> {
    let top = images.open(&top_layer(image)?.blob).await?;
    let (table, top) =
        blocking(move || Ok((PageTable::read(&top).map_err(io_error("read a memory image"))?, top))).await?;
    let Some(table) = table else { return Ok((image.clone(), top)) };
    let mut layers = Vec::new();
    for layer in &image.layers {
        layers.push(images.open(&layer.blob).await?);
    }
    let (blob, blob_bytes) = (table.tar_digest, table.tar_bytes());
    let mut tar = images.temporary_file(blob_bytes)?;
    let tar = blocking(move || {
        table.write_tar(&layers, &mut tar).map_err(io_error("assemble a memory image"))?;
        Ok(tar)
    });
    let layer = Layer { diff_id: blob, blob, blob_bytes, compression: Compression::None };
    Ok((Image { layers: vec![layer], ..image.clone() }, tar.await?))
}

fn top_layer(image: &Image) -> Result<&Layer, RuntimeError> {
    image
        .layers
        .last()
        .ok_or_else(|| RuntimeError::Host(format!("{} is not a memory image", image.reference)))
}
