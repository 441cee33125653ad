//! Lists the images that the cluster must not lose.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Placement};
use atoll_api_rest::{DiskAtRisk, ObjectKind, Timestamp};
use atoll_consensus::state::cluster::{ClusterState, SnapshotSource};
use atoll_consensus::state::region::{Loss, RegionState, SandboxRecord, SavedDisk};
use atoll_images::store::{NameRecord, Reference};
use atoll_runtime::Digest;

use crate::blobs::name_prefix;

/// The replica count of objects that have no setting for it.
const DEFAULT_REPLICAS: usize = 2;

/// An image that cluster state or a tag refers to.
#[derive(Debug, Clone)]
pub struct Object {
    pub kind: ObjectKind,
    pub name: String,
    /// A reference that is pinned to `manifest`.
    pub image: ImageRef,
    pub manifest: Digest,
    /// The configured replica count, including the owner's copy.
    pub replicas: usize,
    pub referrer: Referrer,
}

/// The record that refers to an [`Object`].
#[derive(Debug, Clone)]
pub enum Referrer {
    Sandbox {
        sandbox_id: SandboxId,
        placement: Placement,
        saved: SavedDisk,
    },
    Snapshot,
    /// A snapshot whose image came from an external registry.
    PulledSnapshot,
    /// A checkpoint that a sandbox can roll back to, the memory of a paused sandbox, or a volume's version.
    History,
    /// Tags are not in Raft, so a replica includes the tag's record.
    Tag(NameRecord),
}

impl Object {
    /// Returns `None` for an image that is not in the nodes' stores, such as one in Docker Engine.
    pub(super) fn new(kind: ObjectKind, name: &str, image: &ImageRef, referrer: Referrer) -> Option<Object> {
        let is_pulled = matches!(referrer, Referrer::PulledSnapshot);
        let manifest =
            image.parse::<Reference>().ok().filter(|image| is_pulled || image.is_local())?.digest()?;
        let (name, image) = (name.to_owned(), image.to_owned());
        Some(Object { kind, name, image, manifest, replicas: DEFAULT_REPLICAS, referrer })
    }

    pub fn tag(&self) -> Option<&NameRecord> {
        match &self.referrer {
            Referrer::Tag(tag) => Some(tag),
            Referrer::Sandbox { .. } | Referrer::Snapshot | Referrer::PulledSnapshot | Referrer::History => {
                None
            }
        }
    }
}

/// The restore points and archives of a region's sandboxes and volumes. Each includes the layers of its base image.
pub(super) fn disks(state: &RegionState) -> Vec<Object> {
    let disks = state.sandboxes.iter().flat_map(|(sandbox_id, record)| disks_of(*sandbox_id, record));
    disks.chain(volume_versions(state)).collect()
}

pub(super) fn disks_of(sandbox_id: SandboxId, record: &SandboxRecord) -> Vec<Object> {
    if record.desired == Desired::Deleted {
        return Vec::new();
    }
    let restore_point = record.restore_point().and_then(|saved| {
        let referrer = Referrer::Sandbox { sandbox_id, placement: record.placement, saved: saved.clone() };
        let object = Object::new(kind_of(record), &record.name, &saved.image, referrer)?;
        Some(Object { replicas: record.durability().copies + 1, ..object })
    });
    restore_point.into_iter().chain(history(record)).chain(paused_memory(record)).collect()
}

fn kind_of(record: &SandboxRecord) -> ObjectKind {
    if record.is_volume() {
        ObjectKind::Volume
    } else if record.is_archived() {
        ObjectKind::Archive
    } else {
        ObjectKind::Sandbox
    }
}

/// The sandboxes and volumes that would lose data without `nodes`.
pub(super) fn disks_at_risk(state: &RegionState, nodes: &BTreeSet<NodeId>) -> Vec<DiskAtRisk> {
    let describe = |(_, record, loss): (SandboxId, &SandboxRecord, Loss)| {
        let checkpoint_created_at = match loss {
            Loss::Nothing => return None,
            Loss::RecentChanges { since_ms } | Loss::RestorePoint { since_ms } => Some(Timestamp(since_ms)),
            Loss::Everything => None,
        };
        let (kind, name, node) = (kind_of(record), record.name.clone(), record.placement.node_id);
        Some(DiskAtRisk { kind, name, node, checkpoint_created_at })
    };
    state.losses(nodes).filter_map(describe).collect()
}

/// The disk and memory images of the checkpoints that a sandbox can roll back to.
fn history(record: &SandboxRecord) -> impl Iterator<Item = Object> {
    record.storage.history.entries.iter().flat_map(move |entry| {
        let name = format!("{}@{}", record.name, entry.name.clone().unwrap_or_else(|| entry.id.to_string()));
        let object = move |image| Object::new(ObjectKind::Sandbox, &name, image, Referrer::History);
        let replicas = record.durability().copies + 1;
        entry.images().filter_map(object).map(move |object| Object { replicas, ..object })
    })
}

/// The versions that sandboxes mount, except for those that are still their volume's restore point.
pub(super) fn volume_versions(state: &RegionState) -> impl Iterator<Item = Object> {
    let versions = state.mounted_versions().into_iter();
    let earlier =
        versions.filter(|(image, volume)| volume.restore_point().is_none_or(|last| last.image != **image));
    earlier.filter_map(|(image, volume)| {
        let object = Object::new(ObjectKind::Volume, &volume.name, image, Referrer::History)?;
        Some(Object { replicas: volume.durability().copies + 1, ..object })
    })
}

fn paused_memory(record: &SandboxRecord) -> Option<Object> {
    let object =
        Object::new(ObjectKind::Sandbox, &record.name, record.replicated_memory()?, Referrer::History)?;
    Some(Object { replicas: record.durability().copies + 1, ..object })
}

/// The disk and memory images of snapshots, including built and pulled images.
pub(crate) fn snapshots(state: &ClusterState) -> Vec<Object> {
    let mut objects = Vec::new();
    for (name, snapshot) in state.all_snapshots() {
        let is_pulled = matches!(snapshot.source, SnapshotSource::Image { .. })
            && snapshot.image.parse::<Reference>().is_ok_and(|image| !image.is_local());
        let referrer = if is_pulled { Referrer::PulledSnapshot } else { Referrer::Snapshot };
        let images = snapshot.memory.iter().map(|memory| &memory.image).chain([&snapshot.image]);
        objects.extend(
            images.filter_map(|image| Object::new(ObjectKind::Snapshot, name, image, referrer.clone())),
        );
    }
    objects
}

/// The pushed images, according to the latest record of each tag on any node.
pub(super) fn tagged<'a>(state: &ClusterState, records: impl Iterator<Item = &'a NameRecord>) -> Vec<Object> {
    let mut latest: BTreeMap<&str, Option<NameRecord>> = BTreeMap::new();
    for record in records {
        let known = latest.entry(&record.name).or_default();
        *known = NameRecord::newer(known.take(), Some(record.clone()));
    }
    let deleted: Vec<String> = state.deleted_organizations.keys().copied().map(name_prefix).collect();
    let is_live =
        |tag: &NameRecord| !tag.is_removed() && !deleted.iter().any(|prefix| tag.name.starts_with(prefix));
    let object = |tag: NameRecord| {
        let image = tag.name.parse::<Reference>().ok()?.pinned(tag.digest).to_string().into();
        Object::new(ObjectKind::Image, &tag.name, &image, Referrer::Tag(tag.clone()))
    };
    latest.into_values().flatten().filter(is_live).filter_map(object).collect()
}
