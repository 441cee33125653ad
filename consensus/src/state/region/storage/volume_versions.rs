//! Read-only versions of volumes. A version is a restore point that a sandbox's spec retains, so any node can mount it.

use std::collections::BTreeMap;

use atoll_api::ids::{ImageRef, SandboxId};
use atoll_api::sandbox::{Desired, VersionMount};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{NewSandbox, RegionRejection, RegionState, SandboxRecord};

impl RegionState {
    /// Pins each version to its volume's restore point, unless a fork has inherited it. If the proposer chose the
    /// image, a newer restore point could release it before the sandbox's record retains it.
    pub(crate) fn pin_volume_versions(&self, sandbox: &mut NewSandbox) -> ApplyResult {
        for VersionMount { mount, image } in &mut sandbox.spec.volume_versions {
            let volume = self.mountable_volume(sandbox.organization_id, mount)?;
            if image.is_empty() {
                let saved = volume.restore_point();
                let saved = saved.ok_or_else(|| RegionRejection::VolumeElsewhere(mount.name.clone()))?;
                image.clone_from(&saved.image);
            }
        }
        Ok(())
    }

    /// Returns the images of the versions that sandboxes mount, each with its volume's record.
    pub fn mounted_versions(&self) -> BTreeMap<&ImageRef, &SandboxRecord> {
        let live = self.sandboxes.values().filter(|record| record.desired != Desired::Deleted);
        let versions = live.flat_map(|record| &record.spec.volume_versions);
        versions
            .filter_map(|version| Some((&version.image, self.sandboxes.get(&version.mount.volume)?)))
            .collect()
    }

    /// Returns the sandboxes that mount a version of the volume, running or not. This scans its organization.
    pub(super) fn version_users_of(
        &self,
        volume_id: SandboxId,
        volume: &SandboxRecord,
    ) -> impl Iterator<Item = &SandboxRecord> {
        self.organization_sandboxes(volume.organization_id).map(|(_, record)| record).filter(move |record| {
            record.desired != Desired::Deleted
                && record.spec.volume_versions.iter().any(|version| version.mount.volume == volume_id)
        })
    }
}
