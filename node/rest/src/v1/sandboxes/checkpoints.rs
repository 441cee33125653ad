//! Checkpoints, rollbacks and batches of forks. These routes are Atoll's own.

use std::collections::BTreeSet;

use atoll_api::sandbox::FORK_BATCH_MAX;
use atoll_api_rest::{
    Checkpoint, CreateCheckpoint, CreateForks, ErrorBody, ForkResult, ForkResults, RestoreCheckpoint,
    Rollback, Sandbox, Timestamp,
};
use atoll_consensus::state::region::HistoryEntry;
use atoll_ops::regional as ops;
use axum::Json;
use http::HeaderMap;
use serde_json::json;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};
use crate::common::validate::{self, non_empty, sandbox_name};
use crate::common::{cold_starts, idempotency, present};

const NAME_CHARS_MAX: usize = 64;

/// Creates several forks from one capture, spread over the nodes of the sandbox's region.
///
/// Returns when all forks have started, or after 30 s. If only some fit into the quota or the nodes, the results
/// for the others are errors. If none fits, the request fails.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/forks", operation_id = "createSandboxForks", tag = "checkpoints", security(("bearer" = [])),
    params(
        ("sandboxIdOrName" = String, Path),
        ("Idempotency-Key" = Option<String>, Header, description = "repeating a request with the same key returns the original forks")
    ),
    request_body = CreateForks,
    responses((status = 200, body = ForkResults), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn fork_many(
    requester: Requester,
    path: PathParams,
    headers: HeaderMap,
    Body(body): Body<CreateForks>,
) -> Result<Json<ForkResults>, ApiError> {
    let (sandbox, count, memory) = (path.sandbox()?, body.count, body.memory);
    let content = json!({ "forks": sandbox, "count": count, "memory": memory, "names": body.names, "labels": body.labels });
    let request = idempotency::fingerprint(&headers, &content)?;
    let names = body.names.map(|names| fork_names(names, count)).transpose()?.unwrap_or_default();
    let labels = validate::labels("labels", body.labels.unwrap_or_default())?;
    if let Some(target) = non_empty(body.target)
        && requester.perform(ops::Get { sandbox: sandbox.clone() }).await?.region.as_str() != target
    {
        let message =
            "target: a batch stays in its parent's region; fork once into the target, and fork that sandbox";
        return Err(ApiError::Invalid(message.to_owned()));
    }
    let results = requester.perform(ops::ForkMany { sandbox, count, names, labels, request, memory }).await?;
    results.iter().flatten().try_for_each(|view| idempotency::check_key_reuse(view, request))?;
    let results = results.into_iter().map(|result| match result {
        Ok(view) => {
            let sandbox = present::sandbox(view, &requester);
            ForkResult { sandbox: Some(sandbox), error: None }
        }
        Err(error) => ForkResult { sandbox: None, error: Some(ApiError::Op(error).into()) },
    });
    Ok(Json(ForkResults { results: results.collect() }))
}

/// Lists the checkpoints that the sandbox can roll back to, oldest first.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/checkpoints", operation_id = "listCheckpoints", tag = "checkpoints", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Vec<Checkpoint>), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester, path: PathParams) -> Result<Json<Vec<Checkpoint>>, ApiError> {
    let view = requester.perform(ops::Get { sandbox: path.sandbox()? }).await?;
    Ok(Json(view.record.storage.history.entries.into_iter().map(present_checkpoint).collect()))
}

/// Saves the sandbox's files, and on gVisor its memory. Returns when the checkpoint is replicated.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/checkpoints", operation_id = "createCheckpoint", tag = "checkpoints", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    request_body = CreateCheckpoint,
    responses((status = 200, body = Checkpoint), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    path: PathParams,
    Body(body): Body<CreateCheckpoint>,
) -> Result<Json<Checkpoint>, ApiError> {
    let name = non_empty(body.name).map(checkpoint_name).transpose()?;
    let create =
        ops::CreateCheckpoint { sandbox: path.sandbox()?, name, memory: body.memory, keep: body.keep };
    Ok(Json(present_checkpoint(requester.perform(create).await?)))
}

/// Deletes a checkpoint. The sandbox and its other checkpoints are not affected.
#[utoipa::path(
    delete, path = "/sandbox/{sandboxIdOrName}/checkpoints/{checkpoint}", operation_id = "deleteCheckpoint", tag = "checkpoints", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("checkpoint" = String, Path, description = "ID or name")),
    responses((status = 200, body = Checkpoint), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<Json<Checkpoint>, ApiError> {
    let delete =
        ops::DeleteCheckpoint { sandbox: path.sandbox()?, checkpoint: path.text("checkpoint")?.to_owned() };
    Ok(Json(present_checkpoint(requester.perform(delete).await?)))
}

/// Rolls the sandbox back to a checkpoint and starts it. Changes that no checkpoint has saved are lost.
///
/// The sandbox keeps its ID, settings, URLs, SSH access and all checkpoints. Returns when it has started, or after
/// 30 s with the state `restoring`.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/checkpoints/{checkpoint}/restore", operation_id = "restoreCheckpoint", tag = "checkpoints", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("checkpoint" = String, Path, description = "ID or name")),
    request_body = RestoreCheckpoint,
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn restore(
    requester: Requester,
    path: PathParams,
    Body(body): Body<RestoreCheckpoint>,
) -> Result<Json<Sandbox>, ApiError> {
    let (sandbox, checkpoint) = (path.sandbox()?, path.text("checkpoint")?.to_owned());
    let view = requester.perform(ops::RollBack { sandbox, checkpoint, memory: body.memory }).await?;
    if body.memory.is_none() {
        cold_starts::check_default_rollback(&requester, &view.record);
    }
    Ok(Json(present::sandbox(view, &requester)))
}

/// Lists the sandbox's last 20 rollbacks, oldest first.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/rollbacks", operation_id = "listRollbacks", tag = "checkpoints", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Vec<Rollback>), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list_rollbacks(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Vec<Rollback>>, ApiError> {
    let view = requester.perform(ops::Get { sandbox: path.sandbox()? }).await?;
    let rollbacks = view.record.storage.history.rollbacks.into_iter().map(|rollback| Rollback {
        checkpoint_id: rollback.checkpoint_id.to_string(),
        checkpoint_name: rollback.checkpoint_name,
        created_at: Timestamp(rollback.at_ms),
    });
    Ok(Json(rollbacks.collect()))
}

fn fork_names(names: Vec<String>, count: u32) -> Result<Vec<String>, ApiError> {
    // Checked here too, because each name is reserved before the count is validated.
    if names.len() > FORK_BATCH_MAX as usize {
        return Err(ApiError::Invalid(format!("names: at most {FORK_BATCH_MAX} are allowed")));
    }
    if names.len() != count as usize || names.iter().collect::<BTreeSet<_>>().len() != names.len() {
        return Err(ApiError::Invalid(format!(
            "names must have a different name for each of the {count} forks"
        )));
    }
    names.into_iter().map(sandbox_name).collect()
}

fn checkpoint_name(name: String) -> Result<String, ApiError> {
    let is_valid = name.len() <= NAME_CHARS_MAX
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.parse::<uuid::Uuid>().is_err();
    is_valid.then_some(name).ok_or_else(|| {
        ApiError::Invalid(format!(
            "name must be 1 to {NAME_CHARS_MAX} letters, digits, '-', '_' or '.', begin with a letter or digit, and not be a UUID"
        ))
    })
}

fn present_checkpoint(entry: HistoryEntry) -> Checkpoint {
    Checkpoint {
        id: entry.id.to_string(),
        name: entry.name,
        automatic: entry.is_automatic,
        has_memory: entry.memory.is_some(),
        created_at: Timestamp(entry.disk.taken_at_ms),
    }
}
