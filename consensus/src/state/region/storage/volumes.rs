//! Volumes are sandbox records that accept no connections and whose files other sandboxes mount. A sandbox
//! must run on the same node as its volumes, so in a failover the volume moves first and its sandboxes
//! follow.

use atoll_api::ids::{NodeId, OrganizationId, SandboxId, WarmPoolId};
use atoll_api::sandbox::{Desired, Phase, VolumeMount};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{NewSandbox, RegionRejection, RegionState, SandboxRecord};

/// Maximum volumes that one sandbox mounts.
pub const VOLUMES_MAX: usize = 8;
/// Maximum sandboxes named in an "in use" error.
const NAMED_MAX: usize = 5;

/// The placement constraint imposed by volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeAffinity {
    Any,
    Node(NodeId),
    /// A volume has no live node yet, or two volumes are on different nodes.
    Blocked,
}

/// Formats the first few names for an error message. Returns `None` if there are none.
pub fn summarize_names<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names: Vec<&str> = names.take(NAMED_MAX + 1).collect();
    match names.len() {
        0 => None,
        count if count <= NAMED_MAX => Some(names.join(", ")),
        _ => Some(format!("{} and others", names[..NAMED_MAX].join(", "))),
    }
}

/// Returns whether two mounts have files in common, and at least one of the mounts can change them.
fn share_writes(a: &VolumeMount, b: &VolumeMount) -> bool {
    let contains = |outer: &VolumeMount, inner: &VolumeMount| {
        let rest = inner.sub_path.strip_prefix(outer.sub_path.as_str());
        outer.sub_path.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    a.volume == b.volume && !(a.read_only && b.read_only) && (contains(a, b) || contains(b, a))
}

impl RegionState {
    /// Sandboxes that mount this volume, running or not, ordered by id. Those that are marked deleted do not count.
    pub fn users_of(&self, volume: SandboxId) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let users = self.index.users.get(&volume).into_iter().flatten();
        let records = users.filter_map(|user| Some((*user, self.sandboxes.get(user)?)));
        records.filter(|(_, record)| record.desired != Desired::Deleted)
    }

    /// Names of the volumes whose files this sandbox shares with another one, without sharing their locks.
    pub fn volumes_without_locks(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> Vec<String> {
        let is_affected = |mount: &&VolumeMount| {
            self.users_of(mount.volume).any(|(other_id, other)| {
                other_id != sandbox_id
                    && !record.isolation().shares_file_locks(other.isolation())
                    && other.spec.kind.mounts().iter().any(|theirs| share_writes(mount, theirs))
            })
        };
        let affected = record.spec.kind.mounts().iter().filter(is_affected);
        let mut names: Vec<String> = affected.map(|mount| mount.name.clone()).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Names of the organization's sandboxes that mount this bucket, running or not. Those that are marked deleted do not count.
    pub fn users_of_bucket(
        &self,
        organization_id: OrganizationId,
        bucket: SandboxId,
    ) -> impl Iterator<Item = &str> {
        let mounts = move |record: &&SandboxRecord| {
            record.desired != Desired::Deleted
                && record.organization_id == organization_id
                && record.spec.buckets.iter().any(|mounted| mounted.mount.volume == bucket)
        };
        self.sandboxes.values().filter(mounts).map(|record| record.name.as_str())
    }

    pub(crate) fn check_volumes(&self, sandbox: &NewSandbox, pool_id: Option<WarmPoolId>) -> ApplyResult {
        let mounted = sandbox.spec.kind.mounts();
        if sandbox.spec.kind.is_plain_sandbox() {
            return Ok(());
        }
        if pool_id.is_some() || mounted.len() > VOLUMES_MAX {
            return Err(RegionRejection::TooManyVolumes(mounted.len() as u64));
        }
        for mount in mounted {
            let volume = self.mountable_volume(sandbox.organization_id, mount)?;
            if volume.phase != Phase::Running || volume.placement.node_id != sandbox.node_id {
                return Err(RegionRejection::VolumeElsewhere(mount.name.clone()));
            }
        }
        Ok(())
    }

    pub(super) fn mountable_volume(
        &self,
        organization_id: OrganizationId,
        mount: &VolumeMount,
    ) -> Result<&SandboxRecord, RegionRejection> {
        let volume = self.sandboxes.get(&mount.volume).filter(|volume| {
            volume.is_volume()
                && volume.organization_id == organization_id
                && volume.desired == Desired::Running
        });
        volume.ok_or_else(|| RegionRejection::NoVolume(mount.name.clone()))
    }

    /// Rejects deleting a volume that is still mounted.
    pub(crate) fn check_unused(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> ApplyResult {
        if !record.is_volume() {
            return Ok(());
        }
        let users = self.users_of(sandbox_id).map(|(_, user)| user);
        let users = users.chain(self.version_users_of(sandbox_id, record));
        match summarize_names(users.map(|user| user.name.as_str())) {
            None => Ok(()),
            Some(users) => Err(RegionRejection::VolumeInUse(users)),
        }
    }

    /// Returns where the record may be placed. A sandbox follows its volumes, and a volume follows the other
    /// volumes of its sandboxes.
    pub fn volume_affinity(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> VolumeAffinity {
        if record.spec.kind.is_plain_sandbox() {
            return VolumeAffinity::Any;
        }
        let users = self.users_of(sandbox_id).map(|(_, user)| user);
        let mounts = users.chain([record]).flat_map(|user| user.spec.kind.mounts());
        let others = mounts.map(|mounted| mounted.volume).filter(|volume| *volume != sandbox_id);
        let mut node = None;
        for volume in others {
            let home = self.sandboxes.get(&volume).map(|volume| volume.placement.node_id);
            match home.filter(|home| self.is_up(home)) {
                Some(home) if node.is_none_or(|node| node == home) => node = Some(home),
                Some(_) => return VolumeAffinity::Blocked,
                // Lost volumes must not wait for each other, or none would move.
                None if record.is_volume() => {}
                None => return VolumeAffinity::Blocked,
            }
        }
        node.map_or(VolumeAffinity::Any, VolumeAffinity::Node)
    }

    /// Returns whether the sandbox's disk is on a live node while its volumes are on another.
    pub fn is_left_behind(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> bool {
        let owner = record.placement.node_id;
        self.is_up(&owner)
            && matches!(self.volume_affinity(sandbox_id, record), VolumeAffinity::Node(home) if home != owner)
    }

    pub(crate) fn check_affinity(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        node_id: NodeId,
    ) -> ApplyResult {
        match self.volume_affinity(sandbox_id, record) {
            VolumeAffinity::Any => Ok(()),
            VolumeAffinity::Node(home) if home == node_id => Ok(()),
            VolumeAffinity::Node(_) | VolumeAffinity::Blocked => {
                Err(RegionRejection::VolumeElsewhere(record.name.clone()))
            }
        }
    }
}
