//! `atoll cluster backup`: downloads the cluster's state from any node into an encrypted file.

mod changes;
mod destination;
mod images;
pub(crate) mod job;
pub(crate) mod repository;
pub(crate) mod schedule;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_api::ids::{ImageRef, SandboxId};
use atoll_certs::sealed_file::Sealer;
use atoll_ops::{Backup, BackupObject};
use reqwest::{Method, Response};

use self::changes::{MissedChanges, save_changes};
use self::destination::{PartialFile, preserve_disks, with_suffix};
use self::images::ImageSaver;
use self::state::{STATE_PATH, State, StateReader, covers, read_state};
use crate::args::ApiArgs;
use crate::backup_file::{PROGRESS_INTERVAL, write_newer_state, write_state};
use crate::client::Client;

/// The maximum number of passes over the images. If an image disappears before it is saved, the next pass
/// uses a newer state.
const MAX_ROUNDS: u32 = 4;
/// The backup stops waiting for restore points if none completes in this time.
const RESTORE_POINT_TIMEOUT: Duration = Duration::from_secs(60);
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(4);
/// Each tag is on this many nodes, so fewer unreachable nodes hide no replicated tag.
const TAG_REPLICAS: usize = 2;

const NO_DISKS: &str = "warning: a backup without disks restores no sandboxes or volumes";

pub async fn dry_run(with_disks: bool, api: &ApiArgs) -> Result<()> {
    let backup = read_state(&Client::without_timeout(api)?, STATE_PATH).await?.backup;
    let (mut images, mut omissions) = (0, missing_regions(&backup));
    if with_disks {
        images = count_images(backup.contents().values());
        omissions.extend(unlisted_tags(&backup));
        // A real backup requests the restore points that the other disks lack.
        let unsaved = backup.unsaved().filter(|(_, _, unsaved)| !unsaved.needs_restore_point());
        omissions
            .extend(unsaved.map(|(id, record, why)| format!("{}: {why}", BackupObject::disk(id, record))));
    }
    println!("A backup would contain {}", summary(&backup, images));
    if !with_disks {
        eprintln!("{NO_DISKS}");
    }
    ensure_complete(&omissions)
}

pub async fn run(file: &Path, passphrase_file: &Path, with_disks: bool, api: &ApiArgs) -> Result<()> {
    let passphrase = passphrase(passphrase_file)?;
    let client = Client::without_timeout(api)?;
    let partial = PartialFile::create(file)?;
    let Written { backup, images, lacks_images, omissions } =
        write(&client, partial.writer()?, &passphrase, with_disks).await?;
    let bytes = partial.sync()?;

    let mut destination = file.to_owned();
    if !missing_regions(&backup).is_empty() && file.exists() {
        eprintln!("warning: the new backup lacks a region, so it does not replace {}", file.display());
        destination = with_suffix(file, ".incomplete");
    }
    if (!with_disks || lacks_images)
        && let Some(preserved) = preserve_disks(&destination, &passphrase)?
    {
        let problem = if with_disks { "lacks some disks" } else { "has no disks" };
        eprintln!(
            "warning: the new backup {problem}, so the previous file is kept as {}",
            preserved.display()
        );
    }
    partial.commit(&destination)?;
    println!("{}: {}, {:.1} MB", destination.display(), summary(&backup, images), bytes as f64 / 1e6);
    if !with_disks {
        eprintln!("{NO_DISKS}");
    }
    ensure_complete(&omissions)
}

/// What a backup file contains.
struct Written {
    backup: Backup,
    images: usize,
    lacks_images: bool,
    omissions: Vec<String>,
}

async fn write(client: &Client, file: File, passphrase: &str, with_disks: bool) -> Result<Written> {
    let mut reader = StateReader::new(client);
    let missed = if with_disks { save_changes(&mut reader).await? } else { MissedChanges::default() };
    let (state, unsaved) = match with_disks {
        true => read_saved_state(&mut reader).await?,
        false => (reader.read(STATE_PATH).await?, BTreeSet::new()),
    };
    let mut out = Sealer::new(file, passphrase).context("write the backup")?;
    write_state(&mut out, &state.encoded).context("write the backup")?;
    let mut backup = state.backup;
    let (mut images, mut lost_images) = (0, Vec::new());
    if with_disks {
        (images, lost_images) = save_images(client, &mut reader, &mut backup, &mut out).await?;
        lost_images.extend(unlisted_tags(&backup));
    }
    out.finish().context("write the backup")?;

    let (mut omissions, lacks_images) = (missing_regions(&backup), !lost_images.is_empty());
    omissions.extend(lost_images);
    let mut named = BTreeSet::new();
    for (id, record, why) in backup.unsaved().filter(|(id, ..)| unsaved.contains(id)) {
        omissions.push(format!("{}: {why}", BackupObject::disk(id, record)));
        named.insert(id);
    }
    omissions.extend(missed.omissions(&backup, &named));
    Ok(Written { backup, images, lacks_images, omissions })
}

/// Requests a restore point of each disk that is unsaved now, and waits for those restore points. Returns the state
/// after that, and the disks that are still unsaved. Sandboxes that are created or stopped in the meantime are not
/// awaited, or a backup of a busy cluster would never end.
async fn read_saved_state(reader: &mut StateReader<'_>) -> Result<(State, BTreeSet<SandboxId>)> {
    let path = format!("{STATE_PATH}&checkpoint=true");
    let unsaved_in = |backup: &Backup| backup.unsaved().map(|(id, ..)| id).collect::<BTreeSet<_>>();
    let mut state = reader.read(&path).await?;
    let mut unsaved = unsaved_in(&state.backup);
    let (mut interval, mut last_progress) = (INITIAL_POLL_INTERVAL, Instant::now());
    loop {
        let awaited = unsaved.intersection(&state.backup.checkpoints_awaited).count();
        if awaited == 0 || last_progress.elapsed() >= RESTORE_POINT_TIMEOUT {
            return Ok((state, unsaved));
        }
        if interval >= PROGRESS_INTERVAL {
            eprintln!("Waiting for {awaited} restore points");
        }
        tokio::time::sleep(interval).await;
        interval = MAX_POLL_INTERVAL.min(interval * 2);
        let newer = reader.read(&path).await?;
        if !covers(&newer.backup, &state.backup) {
            continue;
        }
        state = newer;
        let remaining = &unsaved & &unsaved_in(&state.backup);
        if remaining.len() < unsaved.len() {
            (unsaved, last_progress) = (remaining, Instant::now());
        }
    }
}

/// Saves the images of `backup`, and replaces it with a newer state if some have disappeared. Returns the number
/// of saved images, and a line for each object whose image is not saved.
async fn save_images(
    client: &Client,
    reader: &mut StateReader<'_>,
    backup: &mut Backup,
    out: &mut Sealer<File>,
) -> Result<(usize, Vec<String>)> {
    let (mut saver, mut last_progress) = (ImageSaver::new(client), Instant::now());
    let mut round = 1;
    loop {
        let (contents, mut saved, mut lost) = (backup.contents(), Vec::new(), BTreeMap::new());
        for (object, image) in &contents {
            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("Saved {} of {} images", saved.len(), contents.len());
                last_progress = Instant::now();
            }
            match saver.save(image, out).await.context("write the backup")? {
                Ok(()) => saved.push(image),
                Err(reason) => drop(lost.insert(object, reason)),
            }
        }
        let newer = match lost.is_empty() {
            true => None,
            false => reader.read_covering(backup).await?,
        };
        if let Some(newer) = &newer {
            // Objects that were deleted during the backup are not missed.
            let existing = newer.backup.contents();
            lost.retain(|object, _| existing.contains_key(*object));
        }
        let Some(newer) = newer.filter(|_| !lost.is_empty() && round < MAX_ROUNDS) else {
            let lost = lost.iter().map(|(object, reason)| format!("{object}: {reason}"));
            return Ok((count_images(saved), lost.collect()));
        };
        // Newer restore points may have replaced the missing ones.
        write_newer_state(out, &newer.encoded).context("write the backup")?;
        *backup = newer.backup;
        saver.forget_failures();
        round += 1;
    }
}

fn missing_regions(backup: &Backup) -> Vec<String> {
    let line = |region| format!("region {region} and its sandboxes: the region is unreachable");
    backup.missing_regions().map(line).collect()
}

/// Describes the pushed and imported images that the backup cannot know about. Only warns if those are limited to
/// images that have no second replica yet.
fn unlisted_tags(backup: &Backup) -> Option<String> {
    let Some(tags) = &backup.tags else {
        let version = &backup.version;
        return Some(format!(
            "any pushed and imported images: the node runs {version}, which cannot list them"
        ));
    };
    let name = |id| backup.cluster.nodes.get(id).map_or_else(|| id.to_string(), |node| node.name.clone());
    let nodes = tags.unreachable.iter().map(name).collect::<Vec<_>>().join(", ");
    if tags.unreachable.len() >= TAG_REPLICAS {
        return Some(format!(
            "any pushed and imported images that only {nodes} have: these nodes did not list them"
        ));
    }
    if !nodes.is_empty() {
        eprintln!(
            "warning: {nodes} did not list its images; a pushed image without a second replica may be missing"
        );
    }
    None
}

fn ensure_complete(omissions: &[String]) -> Result<()> {
    ensure!(omissions.is_empty(), "the backup omits the following:\n{}", omissions.join("\n"));
    Ok(())
}

fn count_images<'a>(images: impl IntoIterator<Item = &'a ImageRef>) -> usize {
    images.into_iter().collect::<BTreeSet<_>>().len()
}

fn summary(backup: &Backup, images: usize) -> String {
    let sandboxes: usize = backup.regions.values().map(|region| region.sandboxes.len()).sum();
    format!(
        "{sandboxes} sandboxes in {} regions, {images} images of disks and snapshots",
        backup.regions.len()
    )
}

pub fn passphrase(file: &Path) -> Result<String> {
    let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    let passphrase = text.trim_end_matches(['\r', '\n']);
    ensure!(!passphrase.is_empty(), "{} is empty: a passphrase is needed", file.display());
    Ok(passphrase.to_owned())
}

impl Client {
    /// Sends a GET request and returns the response without checking its status.
    async fn get_raw(&self, path: &str) -> Result<Response> {
        let url = self.url(path);
        self.execute(self.request(Method::GET, &url), &url).await
    }
}

async fn error_message(response: Response) -> String {
    let status = response.status();
    let body: crate::client::responses::ErrorDetails = response.json().await.unwrap_or_default();
    body.message.unwrap_or_else(|| status.as_str().to_owned())
}
