//! Keeps patches out of the images that users supply.
//!
//! A patch of a few kilobytes makes the runner copy and hash a whole file, outside the limits of a layer. The patches of
//! a saved disk are bounded by the size of that disk, but nothing bounds those of a crafted layer.

use std::fs::File;
use std::io::{self, BufReader, Seek};

use atoll_runtime::layer_tar::{LayerError, TarReader};
use atoll_runtime::{Compression, Image};

use super::Store;
use crate::store::{Progress, StoreError};

impl Store {
    /// Fails if the image has a patch. The runtime rejects patches in compressed layers itself.
    pub(super) async fn reject_patches(&self, image: &Image) -> Result<(), StoreError> {
        for layer in image.layers.iter().filter(|layer| layer.compression == Compression::None) {
            let (blob, _) = self.fetch(layer.blob, None, None, &Progress::default()).await?;
            match tokio::task::spawn_blocking(move || scan_for_patch(blob)).await.map_err(io::Error::other)? {
                Ok(true) => {
                    return Err(StoreError::Invalid(format!(
                        "the layer {} has a patch, which only a saved disk may have; use a snapshot of the sandbox",
                        layer.blob
                    )));
                }
                // The runtime uses the same reader, so it rejects a malformed layer.
                Ok(false) | Err(LayerError::Bad(_)) => {}
                Err(LayerError::Io(error)) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Reads every header, because a crafted layer can omit the trailer that marks a layer with patches.
fn scan_for_patch(mut blob: File) -> Result<bool, LayerError> {
    blob.rewind()?;
    let mut tar = TarReader::with_patches(BufReader::new(blob));
    while let Some(entry) = tar.next_entry()? {
        if entry.patch.is_some() {
            return Ok(true);
        }
        tar.skip_content()?;
    }
    Ok(false)
}
