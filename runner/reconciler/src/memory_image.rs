//! Packages a sandbox's memory as an image for a pause, a migration or a fork. The image includes the
//! daemon's secret, because a resumed daemon keeps using it. A fork's daemon gets a new secret once it is
//! running.

mod pages;
mod storage;

use std::fs::File;
use std::io::Cursor;
use std::os::unix::fs::FileExt;

use atoll_api::ids::ImageRef;
use atoll_images::ImageSource;
use atoll_runtime::layer_tar::{EntryHeader, TarWriter};
use atoll_runtime::{
    CommittedImage, Image, Incarnation, LayerTar, Runtime, RuntimeError, Unsupported, blocking,
};
use tokio::io::AsyncReadExt;

use self::storage::{open_tar, store_pages, store_tar};
use crate::mount::{Mounts, Secret};
use crate::saved_daemon;

/// The name of the first tar entry identifies the [`RestoreTarget`].
const SECRET_NAME: &[u8] = b"secret";
const PARENT_SECRET_NAME: &[u8] = b"parents-secret";
const SECRET_BYTES: usize = 64;
/// Size of the tar header that precedes the secret.
const HEAD_BYTES: usize = 512;

/// The sandbox that will resume from a memory image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestoreTarget {
    SameSandbox,
    Fork,
}

/// How a memory image stores its tar.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MemoryFormat<'a> {
    /// As its only layer, which every release can read.
    Tar,
    /// As the [`pages`] that the `previous` image lacks.
    Pages { previous: Option<&'a ImageRef> },
}

/// Saves a suspended sandbox's memory as an image. Returns `None` if the memory is not on disk.
pub(crate) async fn save(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    name: &str,
    format: MemoryFormat<'_>,
) -> Result<Option<CommittedImage>, RuntimeError> {
    let Some(memory_images) = runtime.memory_images() else { return Ok(None) };
    let Some(memory) = memory_images.memory(incarnation).await? else { return Ok(None) };
    let tar = with_secret(RestoreTarget::SameSandbox, memory, mounts, incarnation).await?;
    match format {
        MemoryFormat::Tar => store_tar(images, tar, name).await.map(Some),
        MemoryFormat::Pages { previous } => store_pages(images, tar, previous, name).await.map(Some),
    }
}

pub(crate) async fn save_for_fork(
    memory: LayerTar,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    name: &str,
) -> Result<CommittedImage, RuntimeError> {
    store_tar(images, with_secret(RestoreTarget::Fork, memory, mounts, incarnation).await?, name).await
}

async fn with_secret(
    target: RestoreTarget,
    memory: LayerTar,
    mounts: &Mounts,
    incarnation: Incarnation,
) -> Result<LayerTar, RuntimeError> {
    let mounts = mounts.clone();
    let secret = blocking(move || Ok(mounts.secret(incarnation))).await?;
    let secret = secret.ok_or_else(|| RuntimeError::Host("the secret of the sandbox is lost".into()))?;
    let prefix = first_entry(target, &secret).map_err(io_error("write a secret"))?;
    Ok(Box::new(AsyncReadExt::chain(Cursor::new(prefix), memory)))
}

/// Restores a saved image into a new sandbox, which then only needs to be resumed.
pub(crate) async fn restore(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    reference: &ImageRef,
) -> Result<(), RuntimeError> {
    let stored = images.resolve(reference).await?;
    let imported = async {
        let (memory, tar) = open_tar(images, &stored).await?;
        import(runtime, images, mounts, incarnation, &memory, tar).await
    };
    let result = imported.await;
    match &result {
        // Release the image early, because it is as large as the memory.
        Ok(()) => images.release(&stored).await,
        Err(RuntimeError::DiskFull(_)) => {}
        // The next attempt replaces a corrupt blob with a replica.
        Err(_) => {
            for layer in &stored.layers {
                images.remove_if_corrupt(&layer.blob).await;
            }
        }
    }
    result
}

/// `tar` is the only layer of `memory`.
async fn import(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    memory: &Image,
    tar: File,
) -> Result<(), RuntimeError> {
    let reopen = || tar.try_clone().map_err(io_error("open a memory image"));
    // The runtime may have the daemon even if this fails.
    let provided = saved_daemon::provide(images, mounts, incarnation, reopen()?).await;
    let (mounts, file) = (mounts.clone(), reopen()?);
    blocking(move || {
        let mut prefix = [0; HEAD_BYTES + SECRET_BYTES];
        file.read_exact_at(&mut prefix, 0).map_err(io_error("read a secret"))?;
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
    if let Some(blob) = runtime.missing_blobs(memory).await?.pop() {
        runtime.import(memory, vec![(blob, tar)]).await?;
    }
    let memory_images = runtime.memory_images().ok_or(Unsupported::MemoryImages)?;
    match (memory_images.import_memory(incarnation, memory).await, provided) {
        // Another attempt may reach a node that has the daemon.
        (Err(RuntimeError::MemoryLost(reason)), Err(error)) => {
            Err(RuntimeError::Host(format!("{reason}; {error}")))
        }
        (imported, _) => imported,
    }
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
