//! Packages a sandbox's memory as a single-layer image for migration or forking. The image includes the
//! daemon's secret, because a resumed daemon keeps using it. A fork's daemon gets a new secret once it is
//! running.

use std::io::{Cursor, Read};

use atoll_api::ids::ImageRef;
use atoll_images::ImageSource;
use atoll_runtime::layer_tar::{EntryHeader, TarWriter};
use atoll_runtime::{
    CommittedImage, Image, Incarnation, LayerTar, Runtime, RuntimeError, Unsupported, blocking,
};
use tokio::io::AsyncReadExt;

use crate::mount::{Mounts, Secret};
use crate::operations::import_image;
use crate::saved_daemon;

/// The name of the first tar entry identifies the [`RestoreTarget`].
const SECRET_NAME: &[u8] = b"secret";
const PARENT_SECRET_NAME: &[u8] = b"parents-secret";
const SECRET_BYTES: usize = 64;
/// Size of the tar header that precedes the secret.
const HEAD_BYTES: usize = 512;

/// The sandbox that will resume from a memory image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RestoreTarget {
    SameSandbox,
    Fork,
}

/// Saves a suspended sandbox's memory as an image. Returns `None` if the memory is not on disk.
pub(crate) async fn save(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    name: &str,
) -> Result<Option<CommittedImage>, RuntimeError> {
    let Some(memory_images) = runtime.memory_images() else { return Ok(None) };
    let Some(memory) = memory_images.memory(incarnation).await? else { return Ok(None) };
    save_for(RestoreTarget::SameSandbox, memory, images, mounts, incarnation, name).await.map(Some)
}

pub(crate) async fn save_for(
    target: RestoreTarget,
    memory: LayerTar,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    name: &str,
) -> Result<CommittedImage, RuntimeError> {
    let mounts = mounts.clone();
    let secret = blocking(move || Ok(mounts.secret(incarnation))).await?;
    let secret = secret.ok_or_else(|| RuntimeError::Host("the secret of the sandbox is lost".into()))?;
    let prefix = first_entry(target, &secret).map_err(io_error("write a secret"))?;
    let layer: LayerTar = Box::new(AsyncReadExt::chain(Cursor::new(prefix), memory));
    let layer = images.read_layer(layer).await?;
    images.stack(&Image::named(name), &[], layer, name).await
}

/// Restores an image from [`save_for`] into a new sandbox, which then only needs to be resumed.
pub(crate) async fn restore(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    reference: &ImageRef,
) -> Result<(), RuntimeError> {
    let memory = images.resolve(reference).await?;
    let [layer] = &memory.layers[..] else {
        return Err(RuntimeError::Host(format!("{reference} is not a memory image")));
    };
    let mut blob = images.open(&layer.blob).await?;
    // The runtime may have the daemon even if this fails.
    let provided = saved_daemon::provide(images, mounts, incarnation, &layer.blob).await;
    let mounts = mounts.clone();
    blocking(move || {
        let mut prefix = [0; HEAD_BYTES + SECRET_BYTES];
        blob.read_exact(&mut prefix).map_err(io_error("read a secret"))?;
        let secret = std::str::from_utf8(&prefix[HEAD_BYTES..]).ok().and_then(Secret::parse);
        let secret =
            secret.filter(|_| [SECRET_NAME, PARENT_SECRET_NAME].iter().any(|name| prefix.starts_with(name)));
        let secret = secret.ok_or_else(|| RuntimeError::Host("there is no secret in the memory".into()))?;
        if prefix.starts_with(PARENT_SECRET_NAME) {
            return mounts.inherit(incarnation, &secret);
        }
        mounts.store_secret(incarnation, &secret)
    })
    .await?;
    import_image(runtime, images, &memory).await?;
    let memory_images = runtime.memory_images().ok_or(Unsupported::MemoryImages)?;
    match (memory_images.import_memory(incarnation, &memory).await, provided) {
        // Another attempt may reach a node that has the daemon.
        (Err(RuntimeError::MemoryLost(reason)), Err(error)) => {
            return Err(RuntimeError::Host(format!("{reason}; {error}")));
        }
        (imported, _) => imported?,
    }
    // Release the image early, because it is as large as the memory.
    images.release(&memory).await;
    Ok(())
}

/// Returns the secret as a tar entry that can be prepended to another tar.
fn first_entry(target: RestoreTarget, secret: &Secret) -> std::io::Result<Vec<u8>> {
    let name = match target {
        RestoreTarget::SameSandbox => SECRET_NAME,
        RestoreTarget::Fork => PARENT_SECRET_NAME,
    };
    let head = EntryHeader { mode: 0o600, size: SECRET_BYTES as u64, ..EntryHeader::marker(name) };
    let mut entry = Vec::new();
    let mut tar = TarWriter::new(&mut entry);
    tar.append_stored(&head, secret.reveal().as_bytes())?;
    tar.finish()?;
    // Strip the end-of-archive marker.
    entry.truncate(HEAD_BYTES * 2);
    Ok(entry)
}

pub(crate) fn io_error(action: &str) -> impl FnOnce(std::io::Error) -> RuntimeError {
    let action = action.to_owned();
    move |error| RuntimeError::Host(format!("cannot {action}: {error}"))
}

#[cfg(test)]
mod tests {
    use atoll_runtime::layer_tar::TarReader;

    use super::*;

    #[test]
    fn secret_entry_can_be_prepended_to_tar() {
        for (target, name) in
            [(RestoreTarget::SameSandbox, "secret"), (RestoreTarget::Fork, "parents-secret")]
        {
            let secret = Secret::generate();
            let mut entry = first_entry(target, &secret).unwrap();
            assert!(entry.starts_with(name.as_bytes()));
            assert_eq!(&entry[HEAD_BYTES..HEAD_BYTES + SECRET_BYTES], secret.reveal().as_bytes());
            let mut rest = TarWriter::new(&mut entry);
            rest.append_stored(&EntryHeader { size: 1, ..EntryHeader::marker(b"more") }, &b"x"[..]).unwrap();
            rest.finish().unwrap();

            let mut tar = TarReader::new(&entry[..]);
            let mut names = Vec::new();
            while let Some(entry) = tar.next_entry().unwrap() {
                names.push(String::from_utf8(entry.path).unwrap());
            }
            assert_eq!(names, [name, "more"]);
        }
    }
}
