//! `atoll cluster backup`: downloads the cluster's state from any node into an encrypted file.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, ensure};
use atoll_api::wire;
use atoll_certs::sealed_file::Sealer;
use atoll_images::store::Parsed;
use atoll_ops::Backup;
use atoll_runtime::Digest;
use bytes::Bytes;
use futures_util::StreamExt;
use reqwest::{Method, Response};

use crate::args::ApiArgs;
use crate::client::Client;
use crate::host::restore::{BackupFile, announce_blob, digest_of, write_newer_state, write_state};

/// The maximum number of passes over the images. If an image disappears before it is saved, the next pass
/// uses a newer state.
const ROUNDS: u32 = 4;
pub const TELL_EVERY: Duration = Duration::from_secs(2);

pub async fn rehearse(with_disks: bool, api: &ApiArgs) -> Result<()> {
    let (_, backup) = read_state(&Client::without_deadline(api)?).await?;
    let images = if with_disks { backup.images().len() } else { 0 };
    println!("A backup would have {}", contents(&backup, images));
    Ok(())
}

fn contents(backup: &Backup, images: usize) -> String {
    let sandboxes: usize = backup.regions.values().map(|region| region.sandboxes.len()).sum();
    format!(
        "{sandboxes} sandboxes in {} regions, {images} images of disks and snapshots",
        backup.regions.len()
    )
}

pub async fn run(file: &Path, passphrase_file: &Path, with_disks: bool, api: &ApiArgs) -> Result<()> {
    let passphrase = passphrase(passphrase_file)?;
    let client = Client::without_deadline(api)?;
    let (state, mut backup) = read_state(&client).await?;

    // Write to a temporary file, so that the previous backup survives until this one is complete.
    let mut partial = file.as_os_str().to_owned();
    partial.push(".partial");
    let partial = PathBuf::from(partial);
    let out = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&partial);
    let mut out = Sealer::new(out.with_context(|| format!("create {}", partial.display()))?, &passphrase)?;
    write_state(&mut out, &state)?;
    let (mut images, mut saved, mut missing) = (0, BTreeSet::new(), Vec::new());
    let mut told_at = Instant::now();
    for round in 1..=if with_disks { ROUNDS } else { 0 } {
        images = 0;
        missing.clear();
        let all = backup.images();
        for (at, image) in all.iter().enumerate() {
            if told_at.elapsed() >= TELL_EVERY {
                eprintln!("{at} of {} images are saved", all.len());
                told_at = Instant::now();
            }
            let saved = save_image(&client, image, &mut saved, &mut out).await;
            match saved.with_context(|| format!("save {image}"))? {
                Some(error) => missing.push(format!("{image}: {error:#}")),
                None => images += 1,
            }
        }
        if missing.is_empty() {
            break;
        }
        let (state, newer) = read_state(&client).await?;
        forget_deleted(&mut missing, &newer.images());
        if missing.is_empty() || round == ROUNDS {
            break;
        }
        // Newer checkpoints have replaced the missing ones.
        write_newer_state(&mut out, &state)?;
        backup = newer;
    }
    let out: File = out.finish().context("write the backup")?;
    out.sync_all()?;
    let bytes = out.metadata()?.len();
    if (!with_disks || !missing.is_empty())
        && let Some(kept) = preserve_disks(file, &passphrase)?
    {
        let lacks =
            if with_disks { "lacks some disks" } else { "has no disks (use --disks to include them)" };
        eprintln!("warning: the new backup {lacks}, so the previous file is kept as {}", kept.display());
    }
    std::fs::rename(&partial, file).with_context(|| format!("rename it to {}", file.display()))?;
    let directory = std::path::absolute(file)?.with_file_name(".");
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .context("sync the backup's directory")?;
    println!("{}: {}, {:.1} MB", file.display(), contents(&backup, images), bytes as f64 / 1e6);
    ensure!(
        missing.is_empty(),
        "the backup omits these images and the objects that use them, because no reachable node has them:\n{}",
        missing.join("\n")
    );
    Ok(())
}

/// Renames an existing backup that may contain disks to an unused name, and returns that name.
fn preserve_disks(file: &Path, passphrase: &str) -> Result<Option<PathBuf>> {
    if !file.is_file() {
        return Ok(None);
    }
    let has_disks = || BackupFile::open(File::open(file)?, passphrase)?.has_blobs();
    // A file with another passphrase cannot be inspected.
    if !has_disks().unwrap_or(true) {
        return Ok(None);
    }
    let numbered = |number: u32| {
        let mut name = file.as_os_str().to_owned();
        name.push(format!(".previous-{number}"));
        PathBuf::from(name)
    };
    let kept = (1..u32::MAX).map(numbered).find(|name| !name.exists()).context("find an unused file name")?;
    std::fs::rename(file, &kept)
        .with_context(|| format!("keep the previous backup as {}", kept.display()))?;
    Ok(Some(kept))
}

async fn read_state(client: &Client) -> Result<(Bytes, Backup)> {
    let state = client.read("/cluster/backup").await?.bytes().await.context("read the cluster's state")?;
    let backup = wire::decode(&state)
        .context("invalid backup response; check that the node is at least as new as this CLI")?;
    Ok((state, backup))
}

pub fn passphrase(file: &Path) -> Result<String> {
    let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    let passphrase = text.trim_end_matches(['\r', '\n']);
    ensure!(!passphrase.is_empty(), "{} is empty: a passphrase is needed", file.display());
    Ok(passphrase.to_owned())
}

/// Removes from `missing` the disks of sandboxes that were deleted during the backup. Each entry starts with
/// an image reference.
fn forget_deleted(missing: &mut Vec<String>, images_now: &BTreeSet<&str>) {
    fn repository(image: &str) -> &str {
        image.split_once('@').map_or(image, |(repository, _)| repository)
    }
    let alive: BTreeSet<&str> = images_now.iter().copied().map(repository).collect();
    missing.retain(|image| alive.contains(repository(image)));
}

/// Saves an image with its manifest last, so that a restore never sees a partial image. Returns
/// `Ok(Some(error))` if a blob is unavailable.
async fn save_image(
    client: &Client,
    image: &str,
    saved: &mut BTreeSet<Digest>,
    out: &mut Sealer<File>,
) -> Result<Option<Error>> {
    let manifest = digest_of(image).context("the image is not pinned to a digest")?;
    if saved.contains(&manifest) {
        return Ok(None);
    }
    let json = match client.read(&format!("/cluster/blobs/{manifest}")).await {
        Ok(answer) => answer.bytes().await?,
        Err(error) => return Ok(Some(error)),
    };
    for digest in Parsed::read(&json)?.references() {
        if saved.contains(&digest) {
            continue;
        }
        match client.read(&format!("/cluster/blobs/{digest}")).await {
            Ok(answer) => save_blob(answer, &digest, out).await?,
            Err(error) => return Ok(Some(error)),
        }
        saved.insert(digest);
    }
    announce_blob(out, &manifest, json.len() as u64)?;
    out.write_all(&json)?;
    saved.insert(manifest);
    Ok(None)
}

async fn save_blob(answer: Response, digest: &Digest, out: &mut Sealer<File>) -> Result<()> {
    let bytes = answer.content_length().context("the response has no Content-Length")?;
    announce_blob(out, digest, bytes)?;
    let (mut stream, mut read) = (answer.bytes_stream(), 0);
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.with_context(|| format!("read {digest}"))?;
        out.write_all(&chunk)?;
        read += chunk.len() as u64;
    }
    ensure!(read == bytes, "expected {bytes} bytes of {digest}, but received {read}");
    Ok(())
}

impl Client {
    /// Sends a GET request and returns the response without parsing its body.
    async fn read(&self, path: &str) -> Result<Response> {
        let answer = self.request(Method::GET, &self.url(path)).send().await;
        let answer = answer.with_context(|| format!("request {}", self.url(path)))?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        let status = answer.status();
        let said: serde_json::Value = answer.json().await.unwrap_or_default();
        anyhow::bail!("{}", said["message"].as_str().unwrap_or(status.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_missed_only_while_its_sandbox_has_one() {
        let mut missing =
            ["a/sandbox-1@sha256:1: gone", "a/sandbox-2@sha256:2: gone"].map(str::to_owned).to_vec();

        forget_deleted(&mut missing, &["a/sandbox-2@sha256:3"].into());

        assert_eq!(missing, ["a/sandbox-2@sha256:2: gone"]);
    }
}
