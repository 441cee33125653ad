//! Packages a sandbox's memory as a single-layer image for migration or forking. The image includes the
//! daemon's secret, because a resumed daemon keeps using it. A fork's daemon gets a new secret once it is
//! running.

use std::io::{Cursor, Read};

use atoll_images::ImageSource;
use atoll_runtime::layer_tar::{Head, TarWriter};
use atoll_runtime::{Image, Incarnation, Kept, LayerTar, Runtime, RuntimeError, blocking};
use tokio::io::AsyncReadExt;

use crate::mount::{Mounts, Secret};
use crate::operations::provide;

/// The name of the first tar entry identifies the [`RestoreTarget`].
const SECRET_NAME: &[u8] = b"secret";
const PARENTS_SECRET_NAME: &[u8] = b"parents-secret";
const SECRET_BYTES: usize = 64;
/// Size of the tar header that precedes the secret.
const HEAD_BYTES: usize = 512;

/// The sandbox that will resume from a memory image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Heir {
    Itself,
    Fork,
}

/// Saves a suspended sandbox's memory as an image. Returns `None` if the memory is not on disk.
pub(crate) async fn keep(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    name: &str,
) -> Result<Option<Kept>, RuntimeError> {
    let Some(memory) = runtime.memory(incarnation).await? else { return Ok(None) };
    keep_for(Heir::Itself, memory, images, mounts, incarnation, name).await.map(Some)
}

pub(crate) async fn keep_for(
    heir: Heir,
    memory: LayerTar,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    name: &str,
) -> Result<Kept, RuntimeError> {
    let mounts = mounts.clone();
    let secret = blocking(move || Ok(mounts.secret(incarnation))).await?;
    let secret = secret.ok_or_else(|| RuntimeError::Host("the secret of the sandbox is lost".into()))?;
    let begins = first_entry(heir, &secret).map_err(cannot("write a secret"))?;
    let layer: LayerTar = Box::new(AsyncReadExt::chain(Cursor::new(begins), memory));
    let layer = images.read_layer(layer).await?;
    images.stack(&Image::named(name), &[], layer, name).await
}

/// Restores an image from [`save_for`] into a new sandbox, which then only needs to be resumed.
pub(crate) async fn recall(
    runtime: &dyn Runtime,
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    reference: &str,
) -> Result<(), RuntimeError> {
    let memory = images.resolve(reference).await?;
    let [layer] = &memory.layers[..] else {
        return Err(RuntimeError::Host(format!("{reference} is not a memory image")));
    };
    let mut blob = images.open(&layer.blob).await?;
    let mounts = mounts.clone();
    blocking(move || {
        let mut begins = [0; HEAD_BYTES + SECRET_BYTES];
        blob.read_exact(&mut begins).map_err(cannot("read a secret"))?;
        let secret = std::str::from_utf8(&begins[HEAD_BYTES..]).ok().and_then(Secret::parse);
        let secret =
            secret.filter(|_| [SECRET_NAME, PARENTS_SECRET_NAME].iter().any(|name| begins.starts_with(name)));
        let secret = secret.ok_or_else(|| RuntimeError::Host("there is no secret in the memory".into()))?;
        if begins.starts_with(PARENTS_SECRET_NAME) {
            return mounts.inherit(incarnation, &secret);
        }
        mounts.keep_secret(incarnation, &secret)
    })
    .await?;
    provide(runtime, images, &memory).await?;
    runtime.recall(incarnation, &memory).await?;
    // Release the image early, because it is as large as the memory.
    images.let_go(&memory).await;
    Ok(())
}

/// Returns the secret as a tar entry that can be prepended to another tar.
fn first_entry(heir: Heir, secret: &Secret) -> std::io::Result<Vec<u8>> {
    let name = match heir {
        Heir::Itself => SECRET_NAME,
        Heir::Fork => PARENTS_SECRET_NAME,
    };
    let head = Head { mode: 0o600, size: SECRET_BYTES as u64, ..Head::mark(name) };
    let mut entry = Vec::new();
    let mut tar = TarWriter::new(&mut entry);
    tar.append_stored(&head, secret.reveal().as_bytes())?;
    tar.finish()?;
    // Strip the end-of-archive marker.
    entry.truncate(HEAD_BYTES * 2);
    Ok(entry)
}

fn cannot(what: &str) -> impl FnOnce(std::io::Error) -> RuntimeError {
    let what = what.to_owned();
    move |error| RuntimeError::Host(format!("cannot {what}: {error}"))
}

#[cfg(test)]
mod tests {
    use atoll_runtime::layer_tar::TarReader;

    use super::*;

    #[test]
    fn the_secret_is_at_the_beginning_of_a_tar_that_goes_on() {
        for (heir, name) in [(Heir::Itself, "secret"), (Heir::Fork, "parents-secret")] {
            let secret = Secret::generate();
            let mut entry = first_entry(heir, &secret).unwrap();
            assert!(entry.starts_with(name.as_bytes()));
            assert_eq!(&entry[HEAD_BYTES..HEAD_BYTES + SECRET_BYTES], secret.reveal().as_bytes());
            let mut rest = TarWriter::new(&mut entry);
            rest.append_stored(&Head { size: 1, ..Head::mark(b"more") }, &b"x"[..]).unwrap();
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
