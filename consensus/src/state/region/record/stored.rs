//! The flat form in which a [`SandboxRecord`] is stored in snapshots and sent to other nodes.
//!
//! Every release must be able to read it: never rename or remove a field, and give each new field a default.
//! `#[serde(flatten)]` cannot replace this struct, because it decodes ids as if MessagePack were a text format.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{ImageRef, OrganizationId, SandboxId, SnapshotId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Desired, Phase, Placement, Resources, SandboxSpec};
use atoll_api::termination::{FailureCause, Termination};
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use crate::state::region::{
    Access, CapturePurpose, Disk, Failover, History, IdempotencyKey, Intervals, Origin, Resize,
    RestorePointFailure, SandboxRecord, SavedDisk, SnapshotTaken, Storage, SupersededDisk, Suspension,
    Timeout, Waiting, Warm,
};

#[derive(Serialize, Deserialize)]
pub(super) struct StoredRecord {
    organization_id: OrganizationId,
    name: String,
    spec: SandboxSpec,
    labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pinned_labels: BTreeSet<String>,
    public: bool,
    auto_stop_minutes: u32,
    #[serde(default)]
    auto_pause_minutes: u32,
    auto_archive_minutes: u32,
    auto_delete_minutes: i32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deletes_when_idle: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timeout: Option<Timeout>,
    preview_token_hash: TokenHash,
    desired: Desired,
    phase: Phase,
    placement: Placement,
    created_at_ms: u64,
    updated_at_ms: u64,
    #[serde(default)]
    desired_version: u64,
    #[serde(default)]
    disk: Disk,
    #[serde(default)]
    checkpoint: Option<SavedDisk>,
    #[serde(default)]
    parent: Option<SandboxId>,
    #[serde(default)]
    build: Option<SnapshotId>,
    #[serde(default)]
    captures: BTreeMap<u64, CapturePurpose>,
    #[serde(default)]
    captures_asked: u64,
    #[serde(default)]
    snapshot_taken: Option<SnapshotTaken>,
    #[serde(default)]
    archive_failure: Option<String>,
    #[serde(default)]
    stop_reason: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    termination: Option<Termination>,
    #[serde(default, with = "crate::state::region::zero_as_none")]
    restored_version: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reported_cause: Option<FailureCause>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    frozen_at: Option<Placement>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unresponsive_at: Option<(Placement, u64)>,
    #[serde(default)]
    warm: Option<Warm>,
    #[serde(default)]
    signing_key_version: u32,
    #[serde(default)]
    resized_from: Option<Resources>,
    #[serde(default)]
    resize_failure: Option<String>,
    #[serde(default)]
    destroy_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    request: Option<IdempotencyKey>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    public_ports: BTreeSet<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    memory: Option<ImageRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    suspension: Option<Suspension>,
    #[serde(default, skip_serializing_if = "is_zero")]
    previews_revoked_at_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    untouched_since_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    waiting: Option<Waiting>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failover: Option<Failover>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_unsaved: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ahead_at: Option<Placement>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    evicted_at: Option<Placement>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    superseded: Vec<SupersededDisk>,
    #[serde(default, skip_serializing_if = "History::is_empty")]
    history: History,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checkpoint_failure: Option<RestorePointFailure>,
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    node_isolation: Isolation,
}

fn is_zero(time_ms: &u64) -> bool {
    *time_ms == 0
}

impl From<SandboxRecord> for StoredRecord {
    fn from(record: SandboxRecord) -> StoredRecord {
        StoredRecord {
            organization_id: record.organization_id,
            name: record.name,
            spec: record.spec,
            labels: record.labels,
            pinned_labels: record.pinned_labels,
            public: record.access.public,
            auto_stop_minutes: record.intervals.auto_stop_minutes,
            auto_pause_minutes: record.intervals.auto_pause_minutes,
            auto_archive_minutes: record.intervals.auto_archive_minutes,
            auto_delete_minutes: record.intervals.auto_delete_minutes,
            deletes_when_idle: record.intervals.deletes_when_idle,
            timeout: record.intervals.timeout,
            preview_token_hash: record.access.preview_token_hash,
            desired: record.desired,
            phase: record.phase,
            placement: record.placement,
            created_at_ms: record.created_at_ms,
            updated_at_ms: record.updated_at_ms,
            desired_version: record.desired_version,
            disk: record.storage.disk,
            checkpoint: record.storage.last_restore_point,
            failover: record.storage.failover,
            is_unsaved: record.storage.is_unsaved,
            ahead_at: record.storage.ahead_at,
            evicted_at: record.storage.evicted_at,
            superseded: record.storage.superseded,
            history: record.storage.history,
            checkpoint_failure: record.storage.restore_point_failure,
            parent: record.origin.parent,
            build: record.origin.build,
            captures: record.storage.captures,
            captures_asked: record.storage.captures_asked,
            snapshot_taken: record.storage.snapshot_taken,
            frozen_at: record.storage.frozen_at,
            archive_failure: record.storage.archive_failure,
            stop_reason: record.stop_reason,
            termination: record.termination,
            reported_cause: record.reported_cause,
            unresponsive_at: record.unresponsive_at,
            node_isolation: record.node_isolation,
            restored_version: record.storage.restored_version,
            warm: record.origin.warm,
            signing_key_version: record.access.signing_key_version,
            resized_from: record.resize.previous,
            resize_failure: record.resize.failure,
            destroy_at_ms: record.destroy_at_ms,
            request: record.origin.request,
            public_ports: record.access.public_ports,
            memory: record.storage.memory,
            suspension: record.storage.suspension,
            previews_revoked_at_ms: record.access.previews_revoked_at_ms,
            untouched_since_ms: record.untouched_since_ms,
            waiting: record.waiting,
        }
    }
}

impl From<StoredRecord> for SandboxRecord {
    fn from(stored: StoredRecord) -> SandboxRecord {
        SandboxRecord {
            organization_id: stored.organization_id,
            name: stored.name,
            spec: stored.spec,
            labels: stored.labels,
            pinned_labels: stored.pinned_labels,
            desired: stored.desired,
            phase: stored.phase,
            placement: stored.placement,
            created_at_ms: stored.created_at_ms,
            updated_at_ms: stored.updated_at_ms,
            desired_version: stored.desired_version,
            stop_reason: stored.stop_reason,
            termination: stored.termination,
            reported_cause: stored.reported_cause,
            unresponsive_at: stored.unresponsive_at,
            node_isolation: stored.node_isolation,
            destroy_at_ms: stored.destroy_at_ms,
            untouched_since_ms: stored.untouched_since_ms,
            waiting: stored.waiting,
            intervals: Intervals {
                auto_stop_minutes: stored.auto_stop_minutes,
                auto_pause_minutes: stored.auto_pause_minutes,
                auto_archive_minutes: stored.auto_archive_minutes,
                auto_delete_minutes: stored.auto_delete_minutes,
                deletes_when_idle: stored.deletes_when_idle,
                timeout: stored.timeout,
            },
            access: Access {
                public: stored.public,
                public_ports: stored.public_ports,
                preview_token_hash: stored.preview_token_hash,
                signing_key_version: stored.signing_key_version,
                previews_revoked_at_ms: stored.previews_revoked_at_ms,
            },
            storage: Storage {
                disk: stored.disk,
                last_restore_point: stored.checkpoint,
                failover: stored.failover,
                is_unsaved: stored.is_unsaved,
                ahead_at: stored.ahead_at,
                evicted_at: stored.evicted_at,
                superseded: stored.superseded,
                history: stored.history,
                restore_point_failure: stored.checkpoint_failure,
                memory: stored.memory,
                suspension: stored.suspension,
                captures: stored.captures,
                captures_asked: stored.captures_asked,
                snapshot_taken: stored.snapshot_taken,
                frozen_at: stored.frozen_at,
                archive_failure: stored.archive_failure,
                restored_version: stored.restored_version,
            },
            origin: Origin {
                parent: stored.parent,
                build: stored.build,
                warm: stored.warm,
                request: stored.request,
            },
            resize: Resize { previous: stored.resized_from, failure: stored.resize_failure },
        }
    }
}
