//! Saves the writes that were made before a backup started.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use atoll_api::ids::{RegionName, SandboxId};
use atoll_ops::{AwaitedSaves, Backup, BackupObject};

use super::state::{STATE_PATH, StateReader};
use super::{INITIAL_POLL_INTERVAL, MAX_POLL_INTERVAL, RESTORE_POINT_TIMEOUT};
use crate::backup_file::PROGRESS_INTERVAL;

/// The requests are repeated after this long without progress, because a node forgets them when it restarts.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Replaces [`RESTORE_POINT_TIMEOUT`] while an owner is saving a disk, which may be large.
const SAVE_TIMEOUT: Duration = Duration::from_secs(300);

/// The disks and regions whose latest changes may not be in their restore points.
#[derive(Default)]
pub(super) struct MissedChanges {
    disks: BTreeMap<SandboxId, String>,
    regions: BTreeSet<RegionName>,
}

/// Requests a restore point of each disk that has changed, and waits for those restore points.
pub(super) async fn save_changes(reader: &mut StateReader<'_>) -> Result<MissedChanges> {
    let request_path = format!("{STATE_PATH}&changes=true");
    let first = reader.read(&request_path).await?.backup;
    let mut saves = AwaitedSaves::new(&first);
    let mut interval = INITIAL_POLL_INTERVAL;
    let (mut progressed_at, mut requested_at) = (Instant::now(), Instant::now());
    loop {
        let remaining = saves.remaining();
        let timeout = if saves.is_any_accepted() { SAVE_TIMEOUT } else { RESTORE_POINT_TIMEOUT };
        if remaining == 0 || progressed_at.elapsed() >= timeout {
            let regions = first.missing_regions().cloned().collect();
            return Ok(MissedChanges { disks: saves.into_failures(), regions });
        }
        if interval >= PROGRESS_INTERVAL {
            eprintln!("Waiting for {remaining} restore points");
        }
        tokio::time::sleep(interval).await;
        interval = MAX_POLL_INTERVAL.min(interval * 2);
        if progressed_at.max(requested_at).elapsed() >= REPEAT_INTERVAL {
            saves.update(&reader.read(&request_path).await?.backup);
            requested_at = Instant::now();
        } else {
            saves.update(&reader.read(STATE_PATH).await?.backup);
        }
        if saves.remaining() < remaining {
            progressed_at = Instant::now();
        }
    }
}

impl MissedChanges {
    /// Returns a line for each affected disk and region in `backup`, except for the disks that are already `named`.
    pub(super) fn omissions(&self, backup: &Backup, named: &BTreeSet<SandboxId>) -> Vec<String> {
        const MISSING: &str = "its latest changes may be missing, because";
        let regions = backup.regions.keys().filter(|region| self.regions.contains(*region));
        let regions = regions.map(|region| format!("region {region}: {MISSING} it was unreachable at first"));
        let disks = backup.records().filter(|(id, _)| !named.contains(id)).filter_map(|(id, record)| {
            let reason = self.disks.get(&id)?;
            Some(format!("{}: {MISSING} {reason}", BackupObject::disk(id, record)))
        });
        regions.chain(disks).collect()
    }
}
