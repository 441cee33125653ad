//! Diffs between a checkpoint and another checkpoint or the live disk. These routes are Atoll's own.

use atoll_api_rest::{
    CheckpointDiff, ErrorBody, FileChange, FileChangeKind, FileType, PatchOmitted, SandboxDiff,
};
use atoll_images::history::{Change, ChangeKind, FileKind, Patch};
use atoll_ops::regional as ops;
use axum::Json;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{PathParams, QueryParams};

const DEFAULT_LIMIT: i64 = 1_000;
const LIMIT_MAX: i64 = 10_000;

/// Lists the files that have changed between another checkpoint and this one.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/checkpoints/{checkpoint}/diff", operation_id = "diffCheckpoints", tag = "checkpoints", security(("bearer" = [])),
    params(
        ("sandboxIdOrName" = String, Path), ("checkpoint" = String, Path, description = "ID or name"),
        ("from" = Option<String>, Query, description = "The checkpoint to compare with; by default the previous one"),
        ("path" = Option<String>, Query, description = "Lists only changes at or below this absolute path"),
        ("limit" = Option<u32>, Query, description = "1,000 by default, and at most 10,000"),
        ("patch" = Option<bool>, Query, description = "Includes the changed lines of text files")
    ),
    responses((status = 200, body = CheckpointDiff), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn between_checkpoints(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<CheckpointDiff>, ApiError> {
    let request = parse_request(&path, &queries, Some(path.text("checkpoint")?))?;
    let ops::CheckpointDiff { from, to, diff } = requester.perform(request).await?;
    let to = to.ok_or_else(|| ApiError::Bug("the diff names only one checkpoint".to_owned()))?;
    let changes = diff.changes.into_iter().map(present_change).collect();
    Ok(Json(CheckpointDiff { from: from.to_string(), to: to.to_string(), total: diff.total, changes }))
}

/// Lists the files that have changed on the live disk since a checkpoint. Adds no checkpoint to the sandbox's list.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/diff", operation_id = "diffSandbox", tag = "checkpoints", security(("bearer" = [])),
    params(
        ("sandboxIdOrName" = String, Path),
        ("from" = Option<String>, Query, description = "The checkpoint to compare with; by default the last one that was created manually or restored"),
        ("path" = Option<String>, Query, description = "Lists only changes at or below this absolute path"),
        ("limit" = Option<u32>, Query, description = "1,000 by default, and at most 10,000"),
        ("patch" = Option<bool>, Query, description = "Includes the changed lines of text files")
    ),
    responses((status = 200, body = SandboxDiff), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn with_live_disk(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<SandboxDiff>, ApiError> {
    let request = parse_request(&path, &queries, None)?;
    let ops::CheckpointDiff { from, diff, .. } = requester.perform(request).await?;
    let changes = diff.changes.into_iter().map(present_change).collect();
    Ok(Json(SandboxDiff { from: from.to_string(), total: diff.total, changes }))
}

fn parse_request(
    path: &PathParams,
    queries: &QueryParams,
    to: Option<&str>,
) -> Result<ops::DiffCheckpoints, ApiError> {
    Ok(ops::DiffCheckpoints {
        sandbox: path.sandbox()?,
        from: queries.text("from")?.map(str::to_owned),
        to: to.map(str::to_owned),
        path: parse_scope(queries.text("path")?.unwrap_or("/"))?,
        limit: queries.number("limit", 1..=LIMIT_MAX)?.unwrap_or(DEFAULT_LIMIT) as u32,
        with_patches: queries.flag("patch")?.unwrap_or_default(),
    })
}

fn parse_scope(path: &str) -> Result<String, ApiError> {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if !path.starts_with('/') || names.contains(&"..") {
        return Err(ApiError::Invalid("path must be absolute and must not contain '..'".to_owned()));
    }
    Ok(format!("/{}", names.join("/")))
}

fn present_change(Change { path, change, kind, size, patch }: Change) -> FileChange {
    let change = match change {
        ChangeKind::Added => FileChangeKind::Added,
        ChangeKind::Modified => FileChangeKind::Modified,
        ChangeKind::Deleted => FileChangeKind::Deleted,
    };
    let file_type = match kind {
        FileKind::File => FileType::File,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Other => FileType::Other,
    };
    let (patch, patch_omitted) = match patch {
        None => (None, None),
        Some(Patch::Hunks(hunks)) => (Some(hunks), None),
        Some(Patch::Binary) => (None, Some(PatchOmitted::Binary)),
        Some(Patch::TooLarge) => (None, Some(PatchOmitted::TooLarge)),
        Some(Patch::LimitReached) => (None, Some(PatchOmitted::LimitReached)),
    };
    FileChange { path, change, file_type, size, patch, patch_omitted }
}
