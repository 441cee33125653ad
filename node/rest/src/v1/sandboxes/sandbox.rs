//! Sandboxes: their lifecycle, settings and access.

use atoll_api_rest::{
    CreateSandbox, ErrorBody, PortPreviewUrl, ResizeSandbox, Sandbox, SandboxLabels, SandboxTermination,
    SignedPortPreviewUrl, SshAccessDto, SshAccessValidationDto, TimelineEvent, Timestamp, ToolboxProxyUrl,
    UpdateSandboxLabels, UpdateSandboxNetworkSettings, UpdateSandboxSecrets,
};
use atoll_ops::{
    IntervalChange, PreviewAccess, SandboxView, SignedPreview, SshAccess, TypedOp, regional as ops,
};
use axum::Json;
use axum::extract::State;
use http::{HeaderMap, StatusCode};
use serde_json::json;

use super::create;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};
use crate::common::validate;
use crate::common::{idempotency, present};
use crate::v1::secrets;

const SSH_MINUTES_DEFAULT: i64 = 60;
/// 30 days, matching the control plane's limit.
const SSH_MINUTES_MAX: i64 = 43_200;
const SIGNED_SECONDS_DEFAULT: i64 = 60;
const SIGNED_SECONDS_MAX: i64 = 86_400;

/// Creates a sandbox.
///
/// Returns when it runs or has failed, or after 30 s with its state by then. If its image is still to be built, returns
/// at once with the state `pending_build`.
#[utoipa::path(
    post, path = "/sandbox", operation_id = "createSandbox", tag = "sandbox", security(("bearer" = [])),
    params(("Idempotency-Key" = Option<String>, Header, description = "repeating a request with the same key returns the original sandbox")),
    request_body = CreateSandbox,
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    headers: HeaderMap,
    Body(body): Body<CreateSandbox>,
) -> Result<Json<Sandbox>, ApiError> {
    let request = idempotency::fingerprint(&headers, &json!(body))?;
    let view =
        requester.perform(ops::Create(atoll_ops::CreateSandbox { request, ..create::parse(body)? })).await?;
    idempotency::check_key_reuse(&view, request)?;
    Ok(Json(present::sandbox(view, &requester)))
}

#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}", operation_id = "getSandbox", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    perform_and_present(&requester, ops::Get { sandbox: path.sandbox()? }).await
}

#[utoipa::path(
    delete, path = "/sandbox/{sandboxIdOrName}", operation_id = "deleteSandbox", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    perform_and_present(&requester, ops::Delete { sandbox: path.sandbox()? }).await
}

/// Returns why a sandbox last terminated, or 409 if it never has.
///
/// A deleted sandbox can be looked up by its ID for a day.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/termination", operation_id = "getSandboxTermination", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = SandboxTermination), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn termination(
    requester: Requester,
    path: PathParams,
) -> Result<Json<SandboxTermination>, ApiError> {
    Ok(Json(requester.perform(ops::GetTermination { sandbox: path.sandbox()? }).await?.into()))
}

/// Lists a sandbox's recent events, oldest first.
///
/// A recently deleted sandbox can be looked up by its ID.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/events", operation_id = "listSandboxEvents", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = [TimelineEvent]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn events(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Vec<TimelineEvent>>, ApiError> {
    Ok(Json(requester.perform(ops::GetTimeline { sandbox: path.sandbox()? }).await?))
}

/// Starts a sandbox. Returns when it runs or has failed, or after 30 s with its state by then.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/start", operation_id = "startSandbox", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn start(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    perform_and_present(&requester, ops::Start { sandbox: path.sandbox()? }).await
}

/// Stops a sandbox. Returns when it has stopped, or after 30 s with its state by then.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/stop", operation_id = "stopSandbox", tag = "sandbox", security(("bearer" = [])),
    params(
        ("sandboxIdOrName" = String, Path),
        ("force" = Option<bool>, Query, description = "ignored; processes always get 5 s to exit before they are killed"),
    ),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn stop(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Sandbox>, ApiError> {
    let force = queries.flag("force")?.unwrap_or_default();
    perform_and_present(&requester, ops::Stop { sandbox: path.sandbox()?, force }).await
}

/// Pauses a running sandbox and keeps its memory. A start resumes it.
///
/// Returns when none of its processes runs any more, or after 30 s with its state by then.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/pause", operation_id = "pauseSandbox", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn pause(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    perform_and_present(&requester, ops::Pause { sandbox: path.sandbox()? }).await
}

/// Changes the resources of a sandbox.
///
/// A larger disk, or less CPU or memory, requires a stopped sandbox. Disks cannot shrink. Returns when the change is
/// made, or after 30 s with the state `resizing`.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/resize", operation_id = "resizeSandbox", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    request_body = ResizeSandbox,
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn resize(
    requester: Requester,
    path: PathParams,
    Body(body): Body<ResizeSandbox>,
) -> Result<Json<Sandbox>, ApiError> {
    let ResizeSandbox { cpu, memory, disk } = body;
    if cpu.or(memory).or(disk).is_none() {
        return Err(ApiError::Invalid("give at least one of cpu, memory and disk".to_owned()));
    }
    let op = ops::Resize {
        sandbox: path.sandbox()?,
        cpu: validate::resource("cpu", cpu, validate::CPU_MAX)?,
        memory_gib: validate::resource("memory", memory, validate::MEMORY_GIB_MAX)?,
        disk_gib: validate::resource("disk", disk, validate::DISK_GIB_MAX)?,
    };
    perform_and_present(&requester, op).await
}

/// Starts a failed sandbox again, with its disk. Returns when it runs or has failed, or after 30 s.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/recover", operation_id = "recoverSandbox", tag = "sandbox", security(("bearer" = [])),
    params(
        ("sandboxIdOrName" = String, Path),
        ("skipStart" = Option<bool>, Query, description = "leave it stopped"),
        ("force" = Option<bool>, Query, description = "stop waiting for a lost node, and lose the changes that have no replica"),
    ),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn recover(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Sandbox>, ApiError> {
    let skip_start = queries.flag("skipStart")?.unwrap_or_default();
    let force = queries.flag("force")?.unwrap_or_default();
    perform_and_present(&requester, ops::Recover { sandbox: path.sandbox()?, skip_start, force }).await
}

/// Sets after how many minutes from now a sandbox is deleted, even if it is in use; 0: never.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/ttl/{ttlMinutes}", operation_id = "setTtl", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("ttlMinutes" = i64, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_ttl(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    let minutes = validate::interval("ttlMinutes", path.number("ttlMinutes", ANY_INTEGER)?)?;
    perform_and_present(&requester, ops::SetTtl { sandbox: path.sandbox()?, minutes }).await
}

/// Changes a sandbox's egress rules, even while it is running.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/network-settings", operation_id = "updateNetworkSettings", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    request_body = UpdateSandboxNetworkSettings,
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update_network_settings(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateSandboxNetworkSettings>,
) -> Result<Json<Sandbox>, ApiError> {
    let UpdateSandboxNetworkSettings {
        network_block_all,
        network_allow_list,
        domain_allow_list,
        outbound_proxy_url,
    } = body;
    let op = ops::SetEgress {
        sandbox: path.sandbox()?,
        block_all: network_block_all,
        networks: network_allow_list,
        domains: domain_allow_list,
        proxy: outbound_proxy_url,
        expected: None,
    };
    perform_and_present(&requester, op).await
}

/// Replaces all secrets. Programs that start from then on have the variables.
#[utoipa::path(
    put, path = "/sandbox/{sandboxIdOrName}/secrets", operation_id = "updateSandboxSecrets", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    request_body = UpdateSandboxSecrets,
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_secrets(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateSandboxSecrets>,
) -> Result<Json<Sandbox>, ApiError> {
    let secrets = secrets::by_variable(body.secrets)?.into();
    let set = ops::SetSecrets { sandbox: path.sandbox()?, secrets, header_rules: Vec::new(), expected: None };
    perform_and_present(&requester, set).await
}

/// Replaces all labels, except for omitted settings that were given as fields.
#[utoipa::path(
    put, path = "/sandbox/{sandboxIdOrName}/labels", operation_id = "replaceLabels", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    request_body = SandboxLabels,
    responses((status = 200, body = SandboxLabels), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn replace_labels(
    requester: Requester,
    path: PathParams,
    Body(body): Body<SandboxLabels>,
) -> Result<Json<SandboxLabels>, ApiError> {
    let labels = validate::labels("labels", body.labels)?;
    let view = requester.perform(ops::SetLabels { sandbox: path.sandbox()?, labels: labels.clone() }).await?;
    // A client may expect to remove a pinned label by omitting it.
    let kept: Vec<&str> = view
        .record
        .pinned_labels
        .iter()
        .map(String::as_str)
        .filter(|key| !labels.contains_key(*key))
        .collect();
    if !kept.is_empty() {
        requester.warn(format!(
            "settings given as fields were kept: {}; use PATCH to remove them",
            kept.join(", ")
        ));
    }
    Ok(Json(SandboxLabels { labels: view.record.labels }))
}

/// Sets and removes individual labels atomically.
#[utoipa::path(
    patch, path = "/sandbox/{sandboxIdOrName}/labels", operation_id = "updateLabels", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    request_body = UpdateSandboxLabels,
    responses((status = 200, body = SandboxLabels), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update_labels(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateSandboxLabels>,
) -> Result<Json<SandboxLabels>, ApiError> {
    let update = validate::label_update(body.set, body.remove)?;
    let view = requester.perform(ops::UpdateLabels { sandbox: path.sandbox()?, update }).await?;
    Ok(Json(SandboxLabels { labels: view.record.labels }))
}

/// Sets whether the sandbox's preview URLs work without a token.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/public/{isPublic}", operation_id = "updatePublicStatus", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("isPublic" = bool, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_public(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    let public = path.flag("isPublic")?;
    perform_and_present(&requester, ops::SetPublic { sandbox: path.sandbox()?, public }).await
}

/// Sets after how many idle minutes a sandbox stops; 0: never.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/autostop/{interval}", operation_id = "setAutostopInterval", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("interval" = i64, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_auto_stop(requester: Requester, path: PathParams) -> Result<Json<Sandbox>, ApiError> {
    let minutes = validate::interval("autoStopInterval", path.number("interval", ANY_INTEGER)?)?;
    set_interval(&requester, &path, IntervalChange::Stop(minutes)).await
}

/// Sets after how many idle minutes a sandbox is paused; 0: never.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/autopause/{interval}", operation_id = "setAutoPauseInterval", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("interval" = i64, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_auto_pause(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Sandbox>, ApiError> {
    let minutes = validate::interval("autoPauseInterval", path.number("interval", ANY_INTEGER)?)?;
    set_interval(&requester, &path, IntervalChange::Pause(minutes)).await
}

/// Sets after how many stopped minutes a sandbox is archived; 0: the maximum, 30 days.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/autoarchive/{interval}", operation_id = "setAutoArchiveInterval", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("interval" = i64, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_auto_archive(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Sandbox>, ApiError> {
    let minutes = validate::auto_archive("autoArchiveInterval", path.number("interval", ANY_INTEGER)?)?;
    set_interval(&requester, &path, IntervalChange::Archive(minutes)).await
}

/// Sets after how many stopped minutes a sandbox is deleted; negative: never, 0: as soon as it stops.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/autodelete/{interval}", operation_id = "setAutoDeleteInterval", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("interval" = i64, Path)),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_auto_delete(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Sandbox>, ApiError> {
    let minutes = validate::auto_delete("autoDeleteInterval", path.number("interval", ANY_INTEGER)?)?;
    set_interval(&requester, &path, IntervalChange::Delete(minutes)).await
}

/// Any whole number. The range of each interval is checked afterwards.
const ANY_INTEGER: std::ops::RangeInclusive<i64> = i64::MIN..=i64::MAX;

async fn set_interval(
    requester: &Requester,
    path: &PathParams,
    change: IntervalChange,
) -> Result<Json<Sandbox>, ApiError> {
    self::perform_and_present(requester, ops::SetIntervals { sandbox: path.sandbox()?, change }).await
}

/// Records that a sandbox is in use now, so that it is not stopped as idle. A time in the body is ignored.
#[utoipa::path(
    post, path = "/sandbox/{sandboxId}/last-activity", operation_id = "updateLastActivity", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxId" = String, Path)),
    responses((status = 201), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn touch(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::Touch { sandbox: path.sandbox()? }).await?;
    Ok(StatusCode::CREATED)
}

/// Returns the base URL of the sandbox's toolbox.
#[utoipa::path(
    get, path = "/sandbox/{sandboxId}/toolbox-proxy-url", operation_id = "getToolboxProxyUrl", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxId" = String, Path)),
    responses((status = 200, body = ToolboxProxyUrl), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn toolbox_proxy_url(
    requester: Requester,
    path: PathParams,
) -> Result<Json<ToolboxProxyUrl>, ApiError> {
    let view = requester.perform(ops::Get { sandbox: path.sandbox()? }).await?;
    Ok(Json(ToolboxProxyUrl { url: requester.base_url.near(&view.region).toolbox() }))
}

/// Returns the URL of a port of the sandbox, and the token that gives access to it.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/ports/{port}/preview-url", operation_id = "getPortPreviewUrl", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("port" = u16, Path)),
    responses((status = 200, body = PortPreviewUrl), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn preview_url(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<PortPreviewUrl>, ApiError> {
    let op = ops::PreviewToken { sandbox: path.sandbox()?, port: path.port()? };
    let PreviewAccess { sandbox_id, port, token } = requester.perform(op).await?;
    let url = requester.base_url.preview(port, sandbox_id, state.preview_style());
    Ok(Json(PortPreviewUrl { sandbox_id, url, token }))
}

/// Returns a signed URL that grants access to a port until it expires.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url", operation_id = "getSignedPortPreviewUrl", tag = "sandbox", security(("bearer" = [])),
    params(
        ("sandboxIdOrName" = String, Path), ("port" = u16, Path),
        ("expiresInSeconds" = Option<u32>, Query, minimum = 1, maximum = 86400, description = "default: 60"),
    ),
    responses((status = 200, body = SignedPortPreviewUrl), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn signed_preview_url(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<SignedPortPreviewUrl>, ApiError> {
    let seconds =
        queries.number("expiresInSeconds", 1..=SIGNED_SECONDS_MAX)?.unwrap_or(SIGNED_SECONDS_DEFAULT);
    let op = ops::SignPreview {
        sandbox: path.sandbox()?,
        port: path.port()?,
        expires_in_s: seconds.unsigned_abs(),
    };
    let SignedPreview { sandbox_id, port, token } = requester.perform(op).await?;
    let url = requester.base_url.signed_preview(port, &token, state.preview_style());
    Ok(Json(SignedPortPreviewUrl { sandbox_id, port, token, url }))
}

#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url/{token}/expire",
    operation_id = "expireSignedPortPreviewUrl", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("port" = u16, Path), ("token" = String, Path)),
    responses((status = 200), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn expire_signed_preview_url(
    requester: Requester,
    path: PathParams,
) -> Result<StatusCode, ApiError> {
    let token = path.text("token")?;
    if token.parse::<atoll_api::tokens::SignedPreviewToken>().is_err() {
        return Err(ApiError::NotFound("the signed preview token is not known".to_owned()));
    }
    let op = ops::ExpirePreview { sandbox: path.sandbox()?, port: path.port()?, token: token.to_owned() };
    requester.perform(op).await?;
    Ok(StatusCode::OK)
}

/// Returns the key with which clients sign links to the sandbox's files.
#[utoipa::path(
    get, path = "/sandbox/{sandboxId}/signing-key", operation_id = "getSandboxSigningKey", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxId" = String, Path)),
    responses((status = 200, body = String), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn signing_key(requester: Requester, path: PathParams) -> Result<Json<String>, ApiError> {
    let key = requester.perform(ops::SigningKey { sandbox: path.sandbox()? }).await?;
    Ok(Json(key.0))
}

/// Replaces the signing key and returns the new one. Links that were signed with the old key stop working.
#[utoipa::path(
    post, path = "/sandbox/{sandboxId}/signing-key/rotate", operation_id = "rotateSigningKey", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxId" = String, Path)),
    responses((status = 200, body = String), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn rotate_signing_key(
    requester: Requester,
    path: PathParams,
) -> Result<Json<String>, ApiError> {
    let key = requester.perform(ops::RotateSigningKey { sandbox: path.sandbox()? }).await?;
    Ok(Json(key.0))
}

/// Issues an SSH token for the sandbox.
///
/// By default, this revokes the previous token. A concurrent token neither revokes another token nor is revoked by one.
#[utoipa::path(
    post, path = "/sandbox/{sandboxIdOrName}/ssh-access", operation_id = "createSshAccess", tag = "sandbox", security(("bearer" = [])),
    params(
        ("sandboxIdOrName" = String, Path),
        ("expiresInMinutes" = Option<u32>, Query, minimum = 1, maximum = 43200, description = "default: 60"),
        ("concurrent" = Option<bool>, Query, description = "default: false"),
    ),
    responses((status = 200, body = SshAccessDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn issue_ssh(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<SshAccessDto>, ApiError> {
    let minutes = queries.number("expiresInMinutes", 1..=SSH_MINUTES_MAX)?.unwrap_or(SSH_MINUTES_DEFAULT);
    let op = ops::IssueSsh {
        sandbox: path.sandbox()?,
        expires_in_minutes: minutes.unsigned_abs(),
        concurrent: queries.flag("concurrent")?,
    };
    let SshAccess { id, sandbox_id, token, created_at_ms, expires_at_ms, is_concurrent } =
        requester.perform(op).await?;
    let (host, port) = state.ssh_address_of(sandbox_id);
    Ok(Json(SshAccessDto {
        id,
        sandbox_id,
        ssh_command: format!("ssh -p {port} {token}@{host}"),
        token,
        expires_at: Timestamp(expires_at_ms),
        created_at: Timestamp(created_at_ms),
        updated_at: Timestamp(created_at_ms),
        concurrent: is_concurrent,
    }))
}

/// Revokes one SSH token of the sandbox, or all of them.
#[utoipa::path(
    delete, path = "/sandbox/{sandboxIdOrName}/ssh-access", operation_id = "revokeSshAccess", tag = "sandbox", security(("bearer" = [])),
    params(
        ("sandboxIdOrName" = String, Path),
        ("token" = Option<String>, Query, description = "default: all tokens"),
    ),
    responses((status = 200, body = Sandbox), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn revoke_ssh(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Sandbox>, ApiError> {
    let token = queries.text("token")?.map(str::to_owned);
    perform_and_present(&requester, ops::RevokeSsh { sandbox: path.sandbox()?, token }).await
}

/// Returns whether an SSH token is valid, and for which sandbox.
#[utoipa::path(
    get, path = "/sandbox/ssh-access/validate", operation_id = "validateSshAccess", tag = "sandbox", security(("bearer" = [])),
    params(("token" = String, Query)),
    responses((status = 200, body = SshAccessValidationDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn validate_ssh(
    requester: Requester,
    queries: QueryParams,
) -> Result<Json<SshAccessValidationDto>, ApiError> {
    let Some(token) = queries.text("token")? else {
        return Err(ApiError::Invalid("token is required".to_owned()));
    };
    let sandbox_id = requester.perform(ops::ValidateSsh { token: token.to_owned() }).await?.sandbox_id;
    Ok(Json(SshAccessValidationDto {
        valid: sandbox_id.is_some(),
        sandbox_id: sandbox_id.map(|id| id.to_string()).unwrap_or_default(),
    }))
}

/// Performs an operation and returns the resulting sandbox.
pub(crate) async fn perform_and_present(
    requester: &Requester,
    op: impl TypedOp<Response = SandboxView>,
) -> Result<Json<Sandbox>, ApiError> {
    Ok(Json(present::sandbox(requester.perform(op).await?, requester)))
}
