//! A cluster's state as one value: everything except the images of disks and snapshots.

mod saves;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use atoll_api::ids::{ImageRef, NodeId, OrganizationId, RegionName, SandboxId};
use atoll_api::sandbox::Desired;
use atoll_certs::seal::ClusterSecret;
use atoll_consensus::state::cluster::{ClusterState, SnapshotRecord, SnapshotSource};
use atoll_consensus::state::region::{BackupGap, RegionState, SandboxRecord};
use atoll_images::store::{LOCAL_HOST, NameRecord};
use serde::{Deserialize, Serialize};

pub use self::saves::{AwaitedSaves, BackupSave};
use crate::volume_names::volume_name;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub taken_at_ms: u64,
    /// Software version of the node that took the backup.
    pub version: String,
    /// Required to decrypt the sealed values in the state.
    pub secret: ClusterSecret,
    pub cluster: ClusterState,
    pub regions: BTreeMap<RegionName, RegionState>,
    /// `None` in old backups.
    #[serde(default)]
    pub tags: Option<BackupTags>,
    /// The sandboxes and volumes with an unsaved disk for which a restore point is on its way.
    #[serde(default)]
    pub checkpoints_awaited: BTreeSet<SandboxId>,
    /// The sandboxes whose node has never created a disk, for example because of a failure. They have nothing to save.
    #[serde(default)]
    pub diskless: BTreeSet<SandboxId>,
    /// The cluster-wide settings in the file of the node that took the backup, as TOML.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_settings: Option<String>,
    /// The disks that may have changed since their restore point. `None` unless this was requested and is supported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saves: Option<BTreeMap<SandboxId, BackupSave>>,
}

/// The tags of pushed and imported images, which nodes store outside of Raft.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTags {
    pub records: Vec<NameRecord>,
    /// The nodes that did not list their tags.
    pub unreachable: BTreeSet<NodeId>,
}

/// An object that holds user data. It keeps its identity when its image is replaced.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupObject {
    Sandbox {
        id: SandboxId,
        name: String,
    },
    Volume {
        id: SandboxId,
        name: String,
    },
    /// A version of a volume that sandboxes mount.
    VolumeVersion {
        name: String,
        image: ImageRef,
    },
    /// A checkpoint in a sandbox's history, by name or else by ID.
    Checkpoint {
        sandbox_id: SandboxId,
        name: String,
    },
    CheckpointMemory {
        sandbox_id: SandboxId,
        name: String,
    },
    Snapshot {
        organization_id: Option<OrganizationId>,
        name: String,
    },
    SnapshotMemory {
        organization_id: Option<OrganizationId>,
        name: String,
    },
    /// A pushed or imported image.
    Image {
        tag: String,
    },
}

impl Backup {
    /// Returns the regions that had nodes but were unreachable when the backup was taken.
    pub fn missing_regions(&self) -> impl Iterator<Item = &RegionName> {
        self.cluster.active_regions().filter(|region| !self.regions.contains_key(region))
    }

    /// Returns the sandboxes and volumes of users.
    pub fn records(&self) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        self.regions.values().flat_map(user_records)
    }

    /// Returns the sandboxes and volumes whose disks have no restore point, or only one that is known to be outdated.
    pub fn unsaved(&self) -> impl Iterator<Item = (SandboxId, &SandboxRecord, BackupGap)> {
        let with_disk = self.records().filter(|(id, _)| !self.diskless.contains(id));
        with_disk.filter_map(|(id, record)| Some((id, record, record.backup_gap()?)))
    }

    /// Returns every object whose image exists only in the cluster, with that image.
    pub fn contents(&self) -> BTreeMap<BackupObject, ImageRef> {
        let mut contents = self.shared_contents();
        contents.extend(self.regions.values().flat_map(Backup::region_contents));
        contents
    }

    /// Returns the part of [`Backup::contents`] that belongs to a region: disks, checkpoints and volume versions.
    pub fn region_contents(region: &RegionState) -> BTreeMap<BackupObject, ImageRef> {
        let mut contents = BTreeMap::new();
        for (sandbox_id, record) in user_records(region) {
            if let Some(restore_point) = record.restore_point() {
                contents.insert(BackupObject::disk(sandbox_id, record), restore_point.image.clone());
            }
            for entry in &record.storage.history.entries {
                let name = entry.name.clone().unwrap_or_else(|| entry.id.to_string());
                if let Some(image) = entry.memory.clone() {
                    contents.insert(BackupObject::CheckpointMemory { sandbox_id, name: name.clone() }, image);
                }
                contents.insert(BackupObject::Checkpoint { sandbox_id, name }, entry.disk.image.clone());
            }
        }
        for (image, volume) in region.mounted_versions() {
            let name = volume_name(volume).to_owned();
            contents.insert(BackupObject::VolumeVersion { name, image: image.clone() }, image.clone());
        }
        contents
    }

    /// Returns the part of [`Backup::contents`] that belongs to no region: snapshots and tagged images.
    pub fn shared_contents(&self) -> BTreeMap<BackupObject, ImageRef> {
        let mut contents = BTreeMap::new();
        for (name, snapshot) in self.cluster.all_snapshots() {
            let organization_id = snapshot.organization_id;
            if has_own_image(snapshot) {
                let object = BackupObject::Snapshot { organization_id, name: name.clone() };
                contents.insert(object, snapshot.image.clone());
            }
            if let Some(memory) = &snapshot.memory {
                let object = BackupObject::SnapshotMemory { organization_id, name: name.clone() };
                contents.insert(object, memory.image.clone());
            }
        }
        for tag in self.tags.iter().flat_map(|tags| &tags.records) {
            contents.insert(
                BackupObject::Image { tag: tag.name.clone() },
                format!("{}@{}", tag.name, tag.digest).into(),
            );
        }
        contents
    }
}

fn user_records(region: &RegionState) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
    let records = region.sandboxes.iter().map(|(id, record)| (*id, record));
    records.filter(|(_, record)| record.desired != Desired::Deleted && record.warm_pool().is_none())
}

/// Returns whether the snapshot has an image that no external registry or seed can supply.
fn has_own_image(snapshot: &SnapshotRecord) -> bool {
    match snapshot.source {
        SnapshotSource::Build { .. } | SnapshotSource::Sandbox { .. } => !snapshot.image.is_empty(),
        SnapshotSource::Given | SnapshotSource::Image { .. } => snapshot.image.starts_with(LOCAL_HOST),
    }
}

impl BackupObject {
    pub fn disk(id: SandboxId, record: &SandboxRecord) -> BackupObject {
        match record.is_volume() {
            true => BackupObject::Volume { id, name: volume_name(record).to_owned() },
            false => BackupObject::Sandbox { id, name: record.name.clone() },
        }
    }
}

impl fmt::Display for BackupObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner =
            |id: &Option<OrganizationId>| id.map(|id| format!(" of organization {id}")).unwrap_or_default();
        match self {
            BackupObject::Sandbox { id, name } if *name == id.to_string() => write!(f, "sandbox {id}"),
            BackupObject::Sandbox { id, name } => write!(f, "sandbox {name} ({id})"),
            BackupObject::Volume { id, name } => write!(f, "volume {name} ({id})"),
            BackupObject::VolumeVersion { name, .. } => write!(f, "a mounted version of volume {name}"),
            BackupObject::Checkpoint { sandbox_id, name } => {
                write!(f, "checkpoint {name} of sandbox {sandbox_id}")
            }
            BackupObject::CheckpointMemory { sandbox_id, name } => {
                write!(f, "the memory in checkpoint {name} of sandbox {sandbox_id}")
            }
            BackupObject::Snapshot { organization_id, name } => {
                write!(f, "snapshot {name}{}", owner(organization_id))
            }
            BackupObject::SnapshotMemory { organization_id, name } => {
                write!(f, "the memory in snapshot {name}{}", owner(organization_id))
            }
            BackupObject::Image { tag } => write!(f, "image {tag}"),
        }
    }
}
