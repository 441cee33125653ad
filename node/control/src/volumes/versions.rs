//! Prepares the read-only volume versions that a new sandbox mounts. The region pins them when it creates the sandbox.

use std::time::Duration;

use atoll_api::sandbox::{SandboxSpec, VersionMount};
use atoll_cluster::owner::disk_saver::Disk;
use atoll_ops::OpError;
use tokio::time::Instant;

use super::not_found;
use crate::region::RegionHandler;

/// The start may take the rest of the request's time. A slower save continues, and serves the client's retry.
const SAVE_TIMEOUT: Duration = Duration::from_secs(8);

impl RegionHandler {
    /// Saves the volumes, so that their restore points have every earlier write. Also gives the sandbox the volumes'
    /// architecture, because a restore point includes a base image that other nodes reject.
    pub(crate) async fn prepare_volume_versions(&self, spec: &mut SandboxSpec) -> Result<(), OpError> {
        let mut disks = Vec::new();
        for VersionMount { mount, .. } in &spec.volume_versions {
            let found = self.group.read(|state| {
                let volume = state.sandboxes.get(&mount.volume)?;
                Some((Disk::new(mount.volume, volume), state.sandbox_architecture(volume)))
            });
            let (disk, architecture) = found.ok_or_else(|| not_found(&mount.volume.into()))?;
            if let Some((own, required)) = spec.architecture.zip(architecture)
                && own != required
            {
                return Err(OpError::BadRequest(format!(
                    "volume {} needs a sandbox for {required}, but this one is for {own}",
                    mount.name
                )));
            }
            spec.architecture = spec.architecture.or(architecture);
            disks.push(disk.requiring_flush());
        }
        if disks.is_empty() {
            return Ok(());
        }
        let saved = self.disks.save(disks, Instant::now() + SAVE_TIMEOUT).await;
        saved.map_err(|unsaved| OpError::unavailable(format!("{unsaved}; try again"), 5))
    }
}
