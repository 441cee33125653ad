//! The sandbox lifecycle. Requests return when the change completes or after 30 s. Clients then long-poll
//! through `waiting`.

use std::time::Duration;

use atoll_api::durability::WAKE_ON_REQUEST;
use atoll_api_rest::Timestamp;
use atoll_common::clock::now_ms;
use atoll_ops::public_state::require_saved;
use atoll_ops::{SandboxReference, SandboxView, TypedOp, regional as ops};
use axum::Json;
use axum::extract::State;
use axum::response::Response;
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::model::{
    CaptureImage, CreateSandbox, Created, ForkSandbox, Forked, Labels, Operation, Sandbox, SandboxPage,
    SetLabels,
};
use super::{access, create, images, present, search, waiting};
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::idempotency;
use crate::common::input::{Body, NAME_CHARS_MAX, PathParams, QueryParams};
use crate::common::strict::Strict;
use crate::common::template_versions::authorize_snapshot_name;
use crate::common::validate::{self, non_empty, sandbox_name};

/// A create request returns after this time, regardless of the sandbox's state.
const WAIT_CAP_S: u64 = 30;
/// How long a restarting sandbox stays stopped. Clients must observe the stop to recognize the restart, and a
/// distant client that opens a new connection needs over a second.
const RESTART_DELAY: Duration = Duration::from_secs(3);

/// Creates a sandbox. Repeating a request with the same `Idempotency-Key` returns the original sandbox.
#[utoipa::path(
    post, path = "/sandboxes", operation_id = "createSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(("Idempotency-Key" = Option<String>, Header)), request_body = CreateSandbox,
    responses((status = 202, body = Created), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn create(
    requester: Requester,
    headers: HeaderMap,
    Body(body): Body<Value>,
) -> Result<(StatusCode, Json<Created>), ApiError> {
    let params = parse_body(&body)?;
    create_with(&requester, &headers, &body, params, StartMode::Cold).await
}

/// Whether a new sandbox restores memory as well as files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartMode {
    Cold,
    /// Resume the processes saved in the snapshot, if possible.
    FromMemory,
}

pub(super) fn parse_body<T: DeserializeOwned>(body: &Value) -> Result<T, ApiError> {
    let parsed = Strict::<T>::deserialize(body);
    parsed.map(|Strict(value)| value).map_err(|error| ApiError::Invalid(format!("the body: {error}")))
}

/// Creates the sandbox. `body` is the raw request, used for the idempotency fingerprint.
pub(super) async fn create_with(
    requester: &Requester,
    headers: &HeaderMap,
    body: &Value,
    params: CreateSandbox,
    mode: StartMode,
) -> Result<(StatusCode, Json<Created>), ApiError> {
    let request = idempotency::fingerprint(headers, body)?;
    let image = non_empty(params.image.clone());
    let restore_memory = mode == StartMode::FromMemory;
    let op = atoll_ops::CreateSandbox { request, resume_memory: restore_memory, ..create::parse(params)? };
    let view = match requester.perform(ops::Create(op)).await {
        Ok(view) => view,
        Err(error) => return Err(images::refine_create_error(requester, image, error).await),
    };
    idempotency::check_key_reuse(&view, request)?;
    let expires_at_ms = requester.cap_expiry(now_ms() + access::TTL_S_DEFAULT * 1000);
    let grant = ops::GrantAccess {
        sandbox: view.sandbox_id.into(),
        operations: access::grantable(&requester.caller),
        ports: None,
        expires_at_ms,
    };
    // Failure is harmless, because clients request a token if the response has none.
    let access_token = requester.perform(grant).await.ok().map(|token| token.0);
    Ok((
        StatusCode::ACCEPTED,
        Json(Created {
            id: view.sandbox_id,
            name: view.record.name.clone(),
            status: present::status(&view),
            toolbox_proxy_url: requester.base_url.near(&view.region).toolbox_v2(),
            wait_cap_seconds: WAIT_CAP_S,
            access_token_expires_at: access_token.as_ref().map(|_| Timestamp(expires_at_ms)),
            access_token,
            image: present::image(&view),
            lifecycle_policy: present::lifecycle(&view),
        }),
    ))
}

/// Lists the sandboxes in all regions, newest first.
#[utoipa::path(
    get, path = "/sandboxes", operation_id = "listSandboxes", tag = "sandboxes", security(("bearer" = [])),
    params(("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query, minimum = 1, maximum = 200)),
    responses((status = 200, body = SandboxPage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn list(
    state: State<RestState>,
    requester: Requester,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    search::search(state, requester, queries).await
}

/// Returns a sandbox. With `wait` or `wait_exact`, waits until the sandbox reaches that status or can no
/// longer reach it.
#[utoipa::path(
    get, path = "/sandboxes/{id}", operation_id = "getSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(
        ("id" = String, Path), ("wait" = Option<String>, Query), ("wait_exact" = Option<String>, Query),
        ("timeout_ms" = Option<u32>, Query, description = "default: 30000"),
    ),
    responses((status = 200, body = Sandbox), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn read(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Sandbox>, ApiError> {
    let sandbox = id_param(&path)?;
    let mut found = waiting::wait_for_status(&state, &requester, vec![sandbox], &queries).await?;
    let view = found.pop().ok_or_else(|| ApiError::NotFound("sandbox not found".to_owned()))?;
    Ok(Json(present::sandbox(&state, &requester, view)))
}

#[utoipa::path(
    delete, path = "/sandboxes/{id}", operation_id = "deleteSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Accepted {
    perform_change(&requester, ops::Delete { sandbox: id_param(&path)? }).await
}

#[utoipa::path(
    post, path = "/sandboxes/{id}/start", operation_id = "startSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn start(requester: Requester, path: PathParams) -> Accepted {
    perform_change(&requester, ops::Start { sandbox: id_param(&path)? }).await
}

#[utoipa::path(
    post, path = "/sandboxes/{id}/stop", operation_id = "stopSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn stop(requester: Requester, path: PathParams) -> Accepted {
    let stopped = requester.perform(ops::Stop { sandbox: id_param(&path)?, force: false }).await?;
    accepted(&require_saved(stopped)?)
}

#[utoipa::path(
    post, path = "/sandboxes/{id}/pause", operation_id = "pauseSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn pause(requester: Requester, path: PathParams) -> Accepted {
    perform_change(&requester, ops::Pause { sandbox: id_param(&path)? }).await
}

#[utoipa::path(
    post, path = "/sandboxes/{id}/resume", operation_id = "resumeSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn resume(requester: Requester, path: PathParams) -> Accepted {
    perform_change(&requester, ops::Start { sandbox: id_param(&path)? }).await
}

/// Restarts a running sandbox and keeps its files. Returns once the sandbox has stopped.
#[utoipa::path(
    post, path = "/sandboxes/{id}/restart", operation_id = "restartSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn restart(requester: Requester, path: PathParams) -> Accepted {
    const EPHEMERAL: i32 = 0;
    let view = requester.perform(ops::Get { sandbox: id_param(&path)? }).await?;
    if present::status(&view) != "running" || view.record.intervals.auto_delete_minutes == EPHEMERAL {
        let message = "only a running, non-ephemeral sandbox can be restarted".to_owned();
        return Err(ApiError::Coded { status: StatusCode::CONFLICT, code: "CONFLICT", message });
    }
    let sandbox: SandboxReference = view.sandbox_id.into();
    let (stopped_tx, stopped) = oneshot::channel();
    // The task outlives the request. If this node exits first, the sandbox stays stopped, which clients can
    // observe.
    tokio::spawn(async move {
        let response = perform_change(&requester, ops::Stop { sandbox: sandbox.clone(), force: false }).await;
        let has_failed = response.is_err();
        let _ = stopped_tx.send(response);
        // If the stop lost its node, a start would discard the changes since the last restore point.
        if has_failed {
            return;
        }
        tokio::time::sleep(RESTART_DELAY).await;
        if let Err(error) = requester.perform(ops::Start { sandbox }).await {
            tracing::warn!(sandbox_id = %view.sandbox_id, %error, "a sandbox failed to start during a restart");
        }
    });
    stopped.await.unwrap_or_else(|_| Err(ApiError::Bug("a restart has ended without a response".to_owned())))
}

/// Creates a sandbox with a copy of this sandbox's files. If the source is running or paused on gVisor, the
/// fork also resumes from its memory.
#[utoipa::path(
    post, path = "/sandboxes/{id}/fork", operation_id = "forkSandbox", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = ForkSandbox,
    responses((status = 202, body = Forked), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn fork(
    requester: Requester,
    path: PathParams,
    headers: HeaderMap,
    Body(body): Body<ForkSandbox>,
) -> Result<(StatusCode, Json<Forked>), ApiError> {
    let name = non_empty(body.name).map(sandbox_name).transpose()?;
    let parent = requester.perform(ops::Get { sandbox: id_param(&path)? }).await?.sandbox_id;
    let mut params = json!({ "fork": parent, "name": name });
    // Add the field only if set, to match the fingerprints of earlier releases.
    if let Some(memory) = body.memory {
        params["memory"] = memory.into();
    }
    let target = non_empty(body.target).map(|region| validate::region("target", &region)).transpose()?;
    if let Some(target) = &target {
        params["target"] = target.as_str().into();
    }
    let request = idempotency::fingerprint(&headers, &params)?;
    let view = requester
        .perform(ops::Fork { sandbox: parent.into(), name, request, memory: body.memory, target })
        .await?;
    idempotency::check_key_reuse(&view, request)?;
    let forked = Forked {
        id: view.sandbox_id,
        status: present::status(&view),
        forked_from: parent,
        toolbox_proxy_url: requester.base_url.near(&view.region).toolbox_v2(),
    };
    Ok((StatusCode::ACCEPTED, Json(forked)))
}

/// Replaces all labels, except for omitted settings that were given as fields.
#[utoipa::path(
    put, path = "/sandboxes/{id}/labels", operation_id = "setLabels", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = SetLabels,
    responses((status = 200, body = Labels), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn set_labels(
    requester: Requester,
    path: PathParams,
    Body(SetLabels { labels }): Body<SetLabels>,
) -> Result<Json<Labels>, ApiError> {
    let before = requester.perform(ops::Get { sandbox: id_param(&path)? }).await?;
    let mut labels = validate::labels("labels", present::without_name(labels, Some(&before.record.name)))?;
    // This API hides the label, so it stays even if it was not given as a field.
    if let Some(wake) = before.record.labels.get(WAKE_ON_REQUEST)
        && !before.record.pinned_labels.contains(WAKE_ON_REQUEST)
    {
        labels.entry(WAKE_ON_REQUEST.to_owned()).or_insert_with(|| wake.clone());
    }
    let view = requester.perform(ops::SetLabels { sandbox: before.sandbox_id.into(), labels }).await?;
    Ok(Json(Labels { id: view.sandbox_id, labels: present::labels(&view.record) }))
}

/// Returns the output of the image's entrypoint.
#[utoipa::path(
    get, path = "/sandboxes/{id}/logs", operation_id = "getSandboxLogs", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, content_type = "text/plain", body = String), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn logs(requester: Requester, path: PathParams) -> Result<String, ApiError> {
    let output = requester.perform(ops::EntrypointLogs { sandbox: id_param(&path)? }).await?.0;
    output.ok_or_else(|| ApiError::Coded {
        status: StatusCode::CONFLICT,
        code: "CONFLICT",
        message: "the log is available only while the sandbox is running; start it first".to_owned(),
    })
}

/// Creates an image from the sandbox's files.
#[utoipa::path(
    post, path = "/sandboxes/{id}/images", operation_id = "captureImage", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = CaptureImage,
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn capture(
    requester: Requester,
    path: PathParams,
    Body(body): Body<CaptureImage>,
) -> Accepted {
    capture_with(requester, path, body, None).await
}

pub(super) async fn capture_with(
    requester: Requester,
    path: PathParams,
    body: CaptureImage,
    memory: Option<bool>,
) -> Accepted {
    if body.idle_expiry_seconds.is_some() {
        return Err(ApiError::Unsupported("idle_expiry_seconds".to_owned()));
    }
    let sandbox = id_param(&path)?;
    let name = match non_empty(body.name) {
        Some(name) => images::validate_name(name)?,
        None => format!("capture-{}", uuid::Uuid::new_v4().simple()),
    };
    authorize_snapshot_name(&requester, &name).await?;
    let captured = requester
        .perform(ops::Snapshot { sandbox, name: name.clone(), memory, requires_memory: false })
        .await;
    captured.map_err(images::name_taken)?;
    // The image is registered only after the files are read, which can outlast this request for a large
    // sandbox.
    let in_progress = |error| match error {
        ApiError::Coded { code: "IMAGE_NOT_FOUND", .. } => ApiError::Coded {
            status: StatusCode::CONFLICT,
            code: "SNAPSHOT_IN_PROGRESS",
            message: format!("the sandbox's files are still being read; look for {name} in a minute"),
        },
        other => other,
    };
    let (_, record) = images::find(&requester, name.clone()).await.map_err(in_progress)?;
    Ok((
        StatusCode::ACCEPTED,
        Json(Operation { id: record.id.to_string(), status: images::status(&record.state) }),
    ))
}

pub(super) type Accepted = Result<(StatusCode, Json<Operation>), ApiError>;

async fn perform_change(requester: &Requester, op: impl TypedOp<Response = SandboxView>) -> Accepted {
    accepted(&requester.perform(op).await?)
}

fn accepted(view: &SandboxView) -> Accepted {
    let operation = Operation { id: view.sandbox_id.to_string(), status: present::status(view) };
    Ok((StatusCode::ACCEPTED, Json(operation)))
}

/// Text that is too long for a name is reported as an unknown sandbox, not as malformed.
pub(super) fn id_param(path: &PathParams) -> Result<SandboxReference, ApiError> {
    let text = path.text("id")?;
    match text.chars().count() > NAME_CHARS_MAX {
        true => Err(ApiError::NotFound("sandbox not found".to_owned())),
        false => Ok(SandboxReference::parse(text)),
    }
}
