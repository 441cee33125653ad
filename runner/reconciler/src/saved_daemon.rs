//! Gives the runtime the daemon that a memory image was saved with. The restored process maps that exact binary, which
//! a node lacks if it has joined after an upgrade. Nodes serve their daemons to each other as blobs.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use atoll_images::ImageSource;
use atoll_runtime::layer_tar::TarReader;
use atoll_runtime::{Digest, Incarnation, MountDir, RuntimeError, blocking};
use serde::Deserialize;

use crate::memory_image::io_error;
use crate::mount::Mounts;

/// All attempts of a restore must fit into its deadline.
const FETCH_TIMEOUT: Duration = Duration::from_secs(45);
/// The entry in which the runtime names the binaries of a memory image.
const VERSIONS_ENTRY: &[u8] = b"programs.json";
const VERSIONS_BYTES_MAX: u64 = 64 << 10;

#[derive(Deserialize)]
struct Versions {
    daemon: String,
}

/// Puts the daemon of a memory image's `tar` at [`MountDir::SAVED_DAEMON`], and fetches it first if necessary.
pub(crate) async fn provide(
    images: &dyn ImageSource,
    mounts: &Mounts,
    incarnation: Incarnation,
    tar: File,
) -> Result<(), RuntimeError> {
    // The runtime reports a malformed image.
    let Some(digest) = blocking(move || Ok(daemon_of(tar))).await? else { return Ok(()) };
    let kept = mounts.daemon_path(&digest);
    let fetched = if kept.exists() { None } else { Some(fetch(images, &digest).await?) };
    let offered = mounts.mount_dir(incarnation).join(MountDir::SAVED_DAEMON);
    blocking(move || {
        if let Some(fetched) = fetched {
            keep(fetched, &kept).map_err(io_error("store a daemon"))?;
        }
        let _ = fs::remove_file(&offered);
        let linked = fs::hard_link(&kept, &offered).or_else(|_| fs::copy(&kept, &offered).map(drop));
        linked.map_err(io_error("pass a daemon to the runner"))
    })
    .await
}

fn daemon_of(mut tar: File) -> Option<Digest> {
    tar.rewind().ok()?;
    let mut tar = TarReader::new(BufReader::new(tar));
    while tar.next_entry().ok()??.path != VERSIONS_ENTRY {
        tar.skip_content().ok()?;
    }
    let versions: Versions = serde_json::from_reader(tar.take(VERSIONS_BYTES_MAX)).ok()?;
    format!("sha256:{}", versions.daemon).parse().ok()
}

async fn fetch(images: &dyn ImageSource, digest: &Digest) -> Result<File, RuntimeError> {
    match tokio::time::timeout(FETCH_TIMEOUT, images.open(digest)).await {
        Ok(result @ (Ok(_) | Err(RuntimeError::DiskFull(_)))) => result,
        _ => Err(RuntimeError::Host("no reachable node has provided the sandbox's daemon".into())),
    }
}

/// Copies a daemon out of the store, whose garbage collection would remove it.
fn keep(blob: File, path: &Path) -> io::Result<()> {
    let bytes = blob.metadata()?.len();
    let mut binary = Vec::new();
    blob.take(MountDir::DAEMON_BYTES_MAX).read_to_end(&mut binary)?;
    // The sandbox can read its daemon, so an image must not name another kind of blob.
    if bytes > MountDir::DAEMON_BYTES_MAX || !binary.starts_with(b"\x7fELF") {
        return Err(io::Error::other("the blob is not a daemon"));
    }
    let partial = path.with_extension(format!("{:016x}", rand::random::<u64>()));
    let written = File::create_new(&partial).and_then(|mut file| {
        file.write_all(&binary)?;
        file.set_permissions(fs::Permissions::from_mode(0o755))?;
        file.sync_all()?;
        fs::rename(&partial, path)
    });
    if written.is_err() {
        let _ = fs::remove_file(&partial);
    }
    written
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
    use atoll_images::store::{Store, StoreConfig};
    use atoll_runtime::layer_tar::{EntryHeader, TarWriter};

    use super::*;

    fn memory_layer(daemon: &[u8]) -> Vec<u8> {
        let versions = format!(r#"{{"gvisor":"a","daemon":"{}"}}"#, Digest::of(daemon).hex());
        let mut layer = Vec::new();
        let mut tar = TarWriter::new(&mut layer);
        for (name, content) in [("pages.img", "pages"), ("programs.json", versions.as_str())] {
            let head = EntryHeader { size: content.len() as u64, ..EntryHeader::marker(name.as_bytes()) };
            tar.append_stored(&head, content.as_bytes()).unwrap();
        }
        tar.finish().unwrap();
        layer
    }

    #[tokio::test]
    async fn daemon_of_another_release_is_fetched_and_kept() {
        const OLDER: &[u8] = b"\x7fELF older";
        let dir = tempfile::tempdir().unwrap();
        let store =
            Store::open(StoreConfig { dir: dir.path().join("store"), ..StoreConfig::default() }).unwrap();
        let mounts = Mounts::open(dir.path(), b"newer").unwrap();
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
        let incarnation = Incarnation { sandbox_id, generation: Generation(1) };
        let offered = mounts.prepare(incarnation).unwrap().join(MountDir::SAVED_DAEMON);
        let layer = store.put_bytes(&memory_layer(OLDER)).await.unwrap();
        assert!(provide(&store, &mounts, incarnation, store.open_local(&layer).unwrap().0).await.is_err());

        let digest = store.put_bytes(OLDER).await.unwrap();
        provide(&store, &mounts, incarnation, store.open_local(&layer).unwrap().0).await.unwrap();

        assert_eq!(fs::read(offered).unwrap(), OLDER);
        assert_eq!(fs::read(mounts.daemon_path(&digest)).unwrap(), OLDER);
        let names_a_layer = store.put_bytes(&memory_layer(&memory_layer(OLDER))).await.unwrap();
        assert!(
            provide(&store, &mounts, incarnation, store.open_local(&names_a_layer).unwrap().0).await.is_err()
        );
    }
}
