//! `atoll cluster backup`: downloads the cluster's state from any node into an encrypted file.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, ensure};
use atoll_api::ids::RegionName;
use atoll_api::wire;
use atoll_certs::sealed_file::Sealer;
use atoll_images::store::ManifestOrIndex;
use atoll_ops::Backup;
use atoll_runtime::Digest;
use bytes::Bytes;
use futures_util::StreamExt;
use reqwest::{Method, Response};

use crate::args::ApiArgs;
use crate::client::Client;
use crate::host::restore::{BackupFile, pinned_digest, write_blob_header, write_newer_state, write_state};

/// The maximum number of passes over the images. If an image disappears before it is saved, the next pass
/// uses a newer state.
const MAX_ROUNDS: u32 = 4;
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub async fn dry_run(with_disks: bool, api: &ApiArgs) -> Result<()> {
    let (_, backup) = read_state(&Client::without_timeout(api)?).await?;
    let images = if with_disks { backup.images().len() } else { 0 };
    println!("A backup would contain {}", summary(&backup, images));
    ensure_complete(&backup.missing_regions().cloned().collect(), &[])
}

fn ensure_complete(missing_regions: &BTreeSet<RegionName>, missing_images: &[String]) -> Result<()> {
    let regions = missing_regions.iter().map(|region| format!("region {region} and its sandboxes"));
    let missing: Vec<String> = regions.chain(missing_images.iter().cloned()).collect();
    ensure!(
        missing.is_empty(),
        "the backup omits the following, and the objects that depend on them, because no reachable node has them:\n{}",
        missing.join("\n")
    );
    Ok(())
}

fn with_suffix(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn summary(backup: &Backup, images: usize) -> String {
    let sandboxes: usize = backup.regions.values().map(|region| region.sandboxes.len()).sum();
    format!(
        "{sandboxes} sandboxes in {} regions, {images} images of disks and snapshots",
        backup.regions.len()
    )
}

pub async fn run(file: &Path, passphrase_file: &Path, with_disks: bool, api: &ApiArgs) -> Result<()> {
    let passphrase = passphrase(passphrase_file)?;
    let client = Client::without_timeout(api)?;
    let (state, mut backup) = read_state(&client).await?;
    let mut missing_regions: BTreeSet<RegionName> = backup.missing_regions().cloned().collect();

    // Write to a temporary file, so that the previous backup survives until this one is complete.
    let partial = with_suffix(file, ".partial");
    let out = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&partial);
    let mut out = Sealer::new(out.with_context(|| format!("create {}", partial.display()))?, &passphrase)?;
    write_state(&mut out, &state)?;
    let (mut images, mut saved, mut missing) = (0, BTreeSet::new(), Vec::new());
    let mut last_progress = Instant::now();
    for round in 1..=if with_disks { MAX_ROUNDS } else { 0 } {
        images = 0;
        missing.clear();
        let references = backup.images();
        for (index, image) in references.iter().enumerate() {
            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("Saved {index} of {} images", references.len());
                last_progress = Instant::now();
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
        missing_regions.extend(newer.missing_regions().cloned());
        ignore_deleted(&mut missing, &newer.images());
        if missing.is_empty() || round == MAX_ROUNDS {
            break;
        }
        // Newer checkpoints have replaced the missing ones.
        write_newer_state(&mut out, &state)?;
        backup = newer;
    }
    let out: File = out.finish().context("write the backup")?;
    out.sync_all()?;
    let bytes = out.metadata()?.len();
    let mut destination = file.to_owned();
    if !missing_regions.is_empty() && file.exists() {
        eprintln!("warning: the new backup lacks a region, so it does not replace {}", file.display());
        destination = with_suffix(file, ".incomplete");
    }
    let file = destination.as_path();
    if (!with_disks || !missing.is_empty())
        && let Some(preserved) = preserve_disks(file, &passphrase)?
    {
        let problem =
            if with_disks { "lacks some disks" } else { "has no disks (use --disks to include them)" };
        eprintln!(
            "warning: the new backup {problem}, so the previous file is kept as {}",
            preserved.display()
        );
    }
    std::fs::rename(&partial, file).with_context(|| format!("rename it to {}", file.display()))?;
    let directory = std::path::absolute(file)?.with_file_name(".");
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .context("sync the backup's directory")?;
    println!("{}: {}, {:.1} MB", file.display(), summary(&backup, images), bytes as f64 / 1e6);
    ensure_complete(&missing_regions, &missing)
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
    let numbered = |number: u32| with_suffix(file, &format!(".previous-{number}"));
    let preserved =
        (1..u32::MAX).map(numbered).find(|name| !name.exists()).context("find an unused file name")?;
    std::fs::rename(file, &preserved)
        .with_context(|| format!("keep the previous backup as {}", preserved.display()))?;
    Ok(Some(preserved))
}

async fn read_state(client: &Client) -> Result<(Bytes, Backup)> {
    let state = client
        .get_raw("/cluster/backup?partial=true")
        .await?
        .bytes()
        .await
        .context("read the cluster's state")?;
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
fn ignore_deleted(missing: &mut Vec<String>, current_images: &BTreeSet<&str>) {
    fn repository(image: &str) -> &str {
        image.split_once('@').map_or(image, |(repository, _)| repository)
    }
    let alive: BTreeSet<&str> = current_images.iter().copied().map(repository).collect();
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
    let manifest = pinned_digest(image).context("the image is not pinned to a digest")?;
    if saved.contains(&manifest) {
        return Ok(None);
    }
    let json = match client.get_raw(&format!("/cluster/blobs/{manifest}")).await {
        Ok(response) => response.bytes().await?,
        Err(error) => return Ok(Some(error)),
    };
    for digest in ManifestOrIndex::read(&json)?.references() {
        if saved.contains(&digest) {
            continue;
        }
        match client.get_raw(&format!("/cluster/blobs/{digest}")).await {
            Ok(response) => save_blob(response, &digest, out).await?,
            Err(error) => return Ok(Some(error)),
        }
        saved.insert(digest);
    }
    write_blob_header(out, &manifest, json.len() as u64)?;
    out.write_all(&json)?;
    saved.insert(manifest);
    Ok(None)
}

async fn save_blob(response: Response, digest: &Digest, out: &mut Sealer<File>) -> Result<()> {
    let bytes = response.content_length().context("the response has no Content-Length")?;
    write_blob_header(out, digest, bytes)?;
    let (mut stream, mut read) = (response.bytes_stream(), 0);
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
    async fn get_raw(&self, path: &str) -> Result<Response> {
        let response = self.request(Method::GET, &self.url(path)).send().await;
        let response = response.with_context(|| format!("request {}", self.url(path)))?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let body: serde_json::Value = response.json().await.unwrap_or_default();
        anyhow::bail!("{}", body["message"].as_str().unwrap_or(status.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_of_deleted_sandboxes_are_not_reported_missing() {
        let mut missing =
            ["a/sandbox-1@sha256:1: gone", "a/sandbox-2@sha256:2: gone"].map(str::to_owned).to_vec();

        ignore_deleted(&mut missing, &["a/sandbox-2@sha256:3"].into());

        assert_eq!(missing, ["a/sandbox-2@sha256:2: gone"]);
    }
}
