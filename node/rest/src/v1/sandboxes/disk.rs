//! Operations on a sandbox's disk: snapshots, forks, archives.

use atoll_api_rest::{CreateSandboxSnapshot, ErrorBody, ForkSandbox, Sandbox};
use atoll_ops::regional as ops;
use axum::Json;

use super::sandbox::perform_and_present;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, NAME_CHARS_MAX, PathParams, QueryParams};
use crate::common::present;
use crate::common::template_versions::authorize_snapshot_name;
use crate::common::validate::{self, non_empty, sandbox_name};

/// Creates a snapshot of the sandbox's files. Sandboxes can be created from it on any node.
///
/// A running sandbox is frozen while its files are read, and then resumed. Returns when the snapshot exists, or after
/// 30 s with the state `snapshotting`.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/snapshot", operation_id = "createSandboxSnapshot", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    request_body = CreateSandboxSnapshot,
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn snapshot(
    requester: Requester,
    path: PathParams,
    Body(body): Body<CreateSandboxSnapshot>,
) -> Result<Json<Sandbox>, ApiError> {
    let memory = body.include_memory.filter(|included| *included);
    let name = snapshot_name(body.name)?;
    authorize_snapshot_name(&requester, &name).await?;
    let op = ops::Snapshot { sandbox: path.sandbox()?, name, memory, requires_memory: memory.is_some() };
    perform_and_present(&requester, op).await
}

/// Creates a sandbox with a copy of this one's files and the same settings.
///
/// The two are independent from then on, but a sandbox cannot be deleted before its forks.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/fork", operation_id = "forkSandbox", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    request_body = ForkSandbox,
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn fork(
    requester: Requester,
    path: PathParams,
    Body(body): Body<ForkSandbox>,
) -> Result<Json<Sandbox>, ApiError> {
    let name = non_empty(body.name).map(sandbox_name).transpose()?;
    let target = non_empty(body.target).map(|region| validate::region("target", &region)).transpose()?;
    // v1 clients expect a fork to copy files only.
    let memory = Some(false);
    perform_and_present(
        &requester,
        ops::Fork { sandbox: path.sandbox()?, name, request: None, memory, target },
    )
    .await
}

/// Lists the sandboxes that were forked from this one. Deleted ones are not kept, so `includeDestroyed` has no effect.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/forks", operation_id = "getSandboxForks", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("includeDestroyed" = Option<bool>, Query)),
    responses((status = 200, body = Vec<Sandbox>), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list_forks(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Vec<Sandbox>>, ApiError> {
    queries.flag("includeDestroyed")?;
    let forks = requester.perform(ops::Forks { sandbox: path.sandbox()? }).await?;
    Ok(Json(forks.into_iter().map(|view| present::sandbox(view, &requester)).collect()))
}

/// Returns the sandbox that this one was forked from, if it still exists.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/parent", operation_id = "getSandboxParent", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read_parent(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    let ancestors = requester.perform(ops::Ancestors { sandbox: path.sandbox()? }).await?;
    let parent = ancestors.into_iter().next();
    let parent = parent.ok_or_else(|| {
        ApiError::NotFound("the sandbox is not a fork, or its parent was deleted".to_owned())
    })?;
    Ok(Json(present::sandbox(parent, &requester)))
}

/// Lists the sandbox that this one was forked from, that one's parent, and so on.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/ancestors", operation_id = "getSandboxAncestors", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Vec<Sandbox>), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list_ancestors(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Vec<Sandbox>>, ApiError> {
    let ancestors = requester.perform(ops::Ancestors { sandbox: path.sandbox()? }).await?;
    Ok(Json(ancestors.into_iter().map(|view| present::sandbox(view, &requester)).collect()))
}

/// Stores a stopped sandbox's files as an image, and frees the resources on its node.
///
/// Starting the sandbox restores it on any node with capacity, with the same ID, URLs and files.
/// `backupCopies` is the number of nodes that hold the files: the original node and, if available, one more
/// in the region. Returns when the sandbox is archived, or after 30 s with the state `archiving`.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/archive", operation_id = "archiveSandbox", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn archive(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    perform_and_present(&requester, ops::Archive { sandbox: path.sandbox()? }).await
}

/// Takes a restore point now, and returns when it is replicated.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/backup", operation_id = "createBackup", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn back_up(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    perform_and_present(&requester, ops::TakeRestorePoint { sandbox: path.sandbox()? }).await
}

fn snapshot_name(name: String) -> Result<String, ApiError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':' | '/');
    let ok = name.len() <= NAME_CHARS_MAX
        && name.chars().all(is_allowed)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric());
    ok.then_some(name).ok_or_else(|| {
        ApiError::Invalid(format!(
            "name must be 1 to {NAME_CHARS_MAX} letters, digits, '-', '_', '.', ':' or '/', and begin with a letter or digit"
        ))
    })
}
