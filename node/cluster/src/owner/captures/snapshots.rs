//! Registers captured disks as snapshots in the catalogue.

use atoll_api::ids::{SandboxId, SnapshotId};
use atoll_common::clock::now_ms;
use atoll_consensus::group::{ClusterGroup, GroupError, RegionGroup};
use atoll_consensus::state::cluster::{
    ClusterOutcome, ClusterState, SnapshotMemory, SnapshotRecord, SnapshotSource,
};
use atoll_consensus::state::region::{SandboxRecord, SavedDisk, Successor};
use atoll_images::history::{Flattened, flatten};
use atoll_images::store::Store;
use tracing::debug;

/// Looks up a snapshot by name in the sandbox's organization.
pub fn snapshot_named(state: &ClusterState, record: &SandboxRecord, name: &str) -> Option<SnapshotRecord> {
    state.snapshot_named(record.organization_id, name).cloned()
}

/// Replaces a disk that has patches with an ordinary OCI image, as a snapshot requires. The caller must replicate
/// that image while it holds the result. The error is a message for the user.
pub async fn flatten_disk(store: &Store, disk: &mut SavedDisk) -> Result<Option<Flattened>, String> {
    let flattened = Box::pin(flatten(store, &disk.image)).await;
    let flattened = flattened.map_err(|error| format!("cannot convert the disk to an image: {error}"))?;
    if let Some(flattened) = &flattened {
        disk.image.clone_from(&flattened.reference);
        disk.bytes += flattened.added_bytes;
    }
    Ok(flattened)
}

/// Registers a disk as a snapshot in the catalogue. Idempotent. The inner error is a message for the user.
#[expect(clippy::too_many_arguments)]
pub async fn register_snapshot(
    cluster: &ClusterGroup,
    region: &RegionGroup,
    sandbox_id: SandboxId,
    record: &SandboxRecord,
    id: SnapshotId,
    name: &str,
    saved: &SavedDisk,
    memory: Option<SnapshotMemory>,
) -> Result<Result<(), String>, GroupError> {
    cluster.linearize().await?;
    match cluster.read(|state| snapshot_named(state, record, name)) {
        Some(snapshot) if snapshot.id == id => return Ok(Ok(())),
        Some(_) => return Ok(Err(format!("a snapshot named {name} already exists"))),
        None => {}
    }
    let base = SnapshotRecord::preloaded(id, saved.image.clone(), record.spec.resources, now_ms());
    let source = SnapshotSource::Sandbox { sandbox_id };
    let mut snapshot = SnapshotRecord { source, size_bytes: Some(saved.bytes), memory, ..base };
    let built_for = region.read(|state| state.sandbox_architecture(record));
    record.clone().pass_to(Successor::Snapshot { snapshot: &mut snapshot, built_for });
    debug!(%sandbox_id, name, image = %snapshot.image, "registering a snapshot");
    let command = cluster.read(|state| state.create_snapshot_command(name.to_owned(), snapshot));
    Ok(match cluster.propose(command).await? {
        ClusterOutcome::Applied => Ok(()),
        ClusterOutcome::Rejected(rejection) => Err(rejection.to_string()),
    })
}
