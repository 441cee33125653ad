//! Checkpoints, rollbacks and batches of forks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Sandbox, Timestamp};

/// A saved state that a sandbox can roll back to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Checkpoint {
    pub id: String,
    #[schema(required)]
    pub name: Option<String>,
    /// Whether the checkpoint belongs to the automatic history, where newer ones evict it.
    pub automatic: bool,
    /// Whether a rollback also restores running processes.
    pub has_memory: bool,
    pub created_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreateCheckpoint {
    /// Unique among the sandbox's checkpoints.
    pub name: Option<String>,
    /// Whether to save memory, which requires gVisor. By default it is saved if possible.
    pub memory: Option<bool>,
    /// The ID or name of a checkpoint that the new one must not evict. If it is automatic, it becomes manual.
    pub keep: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreCheckpoint {
    /// Whether to restore memory. By default it is restored if the checkpoint has it, unless the sandbox can write to
    /// a volume or a bucket.
    pub memory: Option<bool>,
}

/// A completed rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Rollback {
    /// The checkpoint that was restored. It may have been deleted since.
    pub checkpoint_id: String,
    #[schema(required)]
    pub checkpoint_name: Option<String>,
    pub created_at: Timestamp,
}

/// The files that differ between two checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CheckpointDiff {
    /// The ID of the checkpoint with the old files.
    pub from: String,
    /// The ID of the checkpoint with the new files.
    pub to: String,
    /// The number of changes, including those beyond the limit.
    pub total: u64,
    /// Ordered by path.
    pub changes: Vec<FileChange>,
}

/// The files that differ between a checkpoint and the live disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SandboxDiff {
    /// The ID of the checkpoint with the old files.
    pub from: String,
    /// The number of changes, including those beyond the limit.
    pub total: u64,
    /// Ordered by path.
    pub changes: Vec<FileChange>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct FileChange {
    pub path: String,
    pub change: FileChangeKind,
    #[serde(rename = "type")]
    pub file_type: FileType,
    /// The new size in bytes, or the last size of a deleted file.
    pub size: u64,
    /// The hunks of a unified diff, if requested. Empty if the content is the same. A symbolic link's content is
    /// the name of its target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub patch: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub patch_omitted: Option<PatchOmitted>,
}

/// Why a file lacks the requested patch: it is not UTF-8 text, it exceeds 1 MiB, or the whole diff has reached a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PatchOmitted {
    Binary,
    TooLarge,
    LimitReached,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum FileChangeKind {
    Added,
    Modified,
    Deleted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum FileType {
    File,
    Directory,
    Symlink,
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreateForks {
    #[schema(minimum = 1, maximum = 100)]
    pub count: u32,
    /// Whether to copy memory, which requires gVisor. By default it is copied if possible.
    pub memory: Option<bool>,
    /// One name for each fork. By default a fork's name is its ID.
    pub names: Option<Vec<String>>,
    /// Labels to set in addition to the parent's.
    pub labels: Option<BTreeMap<String, String>>,
    /// If given, this must be the parent's region.
    pub target: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ForkResults {
    /// One result for each requested fork.
    pub results: Vec<ForkResult>,
}

/// Has either a sandbox or an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ForkResult {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<Sandbox>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<ForkError>,
}

/// Why one fork does not exist. The fields are those of an error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ForkError {
    pub status_code: u16,
    pub code: String,
    pub message: String,
}
