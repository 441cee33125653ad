//! Decides when a backup has every write that was made before it started. This module does no I/O.

use std::collections::BTreeMap;

use atoll_api::ids::{RegionName, SandboxId};
use atoll_api::sandbox::Desired;
use atoll_consensus::state::region::{PendingSave, SaveProgress};
use serde::{Deserialize, Serialize};

use super::Backup;

/// The result of asking an owner to save a disk that may have changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupSave {
    /// A restore point with this time or a later one, on the owner's clock, has the changes.
    DueAt(u64),
    /// The owner has not accepted the request, for this reason.
    NotAccepted(String),
}

/// The restore points that a backup waits for. Later writes add none, so the backup of a busy cluster ends.
#[derive(Default)]
pub struct AwaitedSaves {
    awaited: BTreeMap<SandboxId, (RegionName, PendingSave, BackupSave)>,
    failed: BTreeMap<SandboxId, String>,
}

impl AwaitedSaves {
    pub fn new(first: &Backup) -> AwaitedSaves {
        let mut saves = AwaitedSaves::default();
        for (name, region) in &first.regions {
            for (id, save) in first.saves.iter().flatten() {
                if let Some(record) = region.sandboxes.get(id) {
                    saves.awaited.insert(*id, (name.clone(), PendingSave::new(record), save.clone()));
                }
            }
        }
        saves.update(first);
        saves
    }

    pub fn remaining(&self) -> usize {
        self.awaited.len()
    }

    /// Returns whether an owner is working on one of the remaining restore points.
    pub fn is_any_accepted(&self) -> bool {
        self.awaited.values().any(|(.., save)| matches!(save, BackupSave::DueAt(_)))
    }

    pub fn update(&mut self, newer: &Backup) {
        let AwaitedSaves { awaited, failed } = self;
        awaited.retain(|id, (region, request, save)| {
            let Some(region) = newer.regions.get(&*region) else { return true };
            let Some(record) = region.sandboxes.get(id) else { return false };
            if record.desired == Desired::Deleted || record.is_archived() {
                return false;
            }
            let due_ms = match &*save {
                BackupSave::DueAt(due_ms) => *due_ms,
                BackupSave::NotAccepted(_) => u64::MAX,
            };
            let reason = match request.progress(record, &region.live_nodes_for_backup(), due_ms) {
                SaveProgress::Saved | SaveProgress::Replaced => return false,
                SaveProgress::Failed(reason) => format!("its disk cannot be saved: {reason}"),
                SaveProgress::NodeLost => "its node was lost".to_owned(),
                SaveProgress::Waiting => {
                    let Some(repeated) = &newer.saves else { return true };
                    let Some(response) = repeated.get(id) else { return false };
                    if matches!(*save, BackupSave::NotAccepted(_)) {
                        *save = response.clone();
                    }
                    return true;
                }
            };
            failed.insert(*id, reason);
            false
        });
    }

    /// Ends the wait, and returns the reason for each disk whose changes may be missing.
    pub fn into_failures(self) -> BTreeMap<SandboxId, String> {
        let unfinished = self.awaited.into_iter().map(|(id, (.., save))| match save {
            BackupSave::DueAt(_) => (id, "its restore point did not complete in time".to_owned()),
            BackupSave::NotAccepted(reason) => (id, reason),
        });
        unfinished.chain(self.failed).collect()
    }
}
