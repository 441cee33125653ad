//! Access to a sandbox without an API key: access tokens, signed file URLs and preview URLs.

use std::collections::BTreeSet;

use atoll_api::access::Caller;
use atoll_api::file_link::{FileOperation, SigningKey};
use atoll_api::permissions::Permission;
use atoll_api::sandbox_token::Operation;
use atoll_api_rest::Timestamp;
use atoll_common::clock::now_ms;
use atoll_ops::{PreviewAccess, SandboxView, regional as ops};
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use super::model::{
    AccessToken, GrantAccess, Port, PortPage, Preview, SetPort, SignFile, SignPreview, SignedFile,
    SignedPreview,
};
use super::sandboxes::id_param;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

pub(super) const TTL_S_DEFAULT: u64 = 3_600;
const TTL_S_MAX: i64 = 86_400;
const PORTS_MAX: usize = 128;
/// This operation issues an SSH gateway token instead of a sandbox token.
const SSH: &str = "ssh";
const SIGNED_S_DEFAULT: i64 = 60;
const LINK_S_MAX: u64 = 7 * 86_400;

/// Issues an expiring access token for selected operations and ports of the sandbox.
#[utoipa::path(
    post, path = "/sandboxes/{id}/access-token", operation_id = "grantAccess", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = GrantAccess,
    responses((status = 201, body = AccessToken), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn grant(
    requester: Requester,
    path: PathParams,
    Body(body): Body<GrantAccess>,
) -> Result<(StatusCode, Json<AccessToken>), ApiError> {
    let GrantAccess { operations, ports, ttl_seconds } = body;
    let ttl_s = match ttl_seconds {
        None => TTL_S_DEFAULT,
        Some(seconds) if (1..=TTL_S_MAX).contains(&seconds) => seconds.unsigned_abs(),
        Some(_) => return Err(ApiError::Invalid(format!("ttl_seconds must be 1 to {TTL_S_MAX}"))),
    };
    let operations = match operations {
        None => grantable(&requester.caller),
        Some(names) if names == [SSH] => return ssh(&requester, &path, ttl_s).await,
        Some(names) => names
            .iter()
            .map(|name| operation(name))
            .collect::<Result<BTreeSet<_>, _>>()?
            .into_iter()
            .collect(),
    };
    if operations.contains(&Operation::Delete) && !grantable(&requester.caller).contains(&Operation::Delete) {
        return Err(ApiError::MissingPermission(Permission::DeleteSandboxes.name().to_owned()));
    }
    if ports.as_ref().is_some_and(|ports| ports.len() > PORTS_MAX || ports.contains(&0)) {
        return Err(ApiError::Invalid(format!("ports must be at most {PORTS_MAX}, each from 1 to 65535")));
    }
    let expires_at_ms = requester.cap_expiry(now_ms() + ttl_s * 1000);
    let op = ops::GrantAccess {
        sandbox: id_param(&path)?,
        operations: operations.clone(),
        ports: ports.clone(),
        expires_at_ms,
    };
    let token = AccessToken {
        access_token: requester.perform(op).await?.0,
        token_type: "Bearer",
        expires_at: Timestamp(expires_at_ms),
        operations: operations.into_iter().map(Operation::name).collect(),
        ports,
    };
    Ok((StatusCode::CREATED, Json(token)))
}

/// Issues a token for the SSH user name `<sandbox id>#<token>`. This revokes the sandbox's previous SSH
/// token.
async fn ssh(
    requester: &Requester,
    path: &PathParams,
    ttl_s: u64,
) -> Result<(StatusCode, Json<AccessToken>), ApiError> {
    let op =
        ops::IssueSsh { sandbox: id_param(path)?, expires_in_minutes: ttl_s.div_ceil(60), concurrent: None };
    let issued = requester.perform(op).await?;
    let token = AccessToken {
        access_token: issued.token,
        token_type: "Bearer",
        expires_at: Timestamp(issued.expires_at_ms),
        operations: vec![SSH],
        ports: Some(Vec::new()),
    };
    Ok((StatusCode::CREATED, Json(token)))
}

fn operation(name: &str) -> Result<Operation, ApiError> {
    match Operation::parse(name) {
        Some(operation) => Ok(operation),
        None if name == SSH => {
            Err(ApiError::Invalid("operations: ssh cannot be combined with other operations".to_owned()))
        }
        None => {
            let known: Vec<&str> = Operation::ALL.into_iter().map(Operation::name).collect();
            Err(ApiError::Invalid(format!(
                "operations: there is no {name:?}; there are {}",
                known.join(", ")
            )))
        }
    }
}

/// Returns the operations that the caller's permissions allow it to grant.
pub(super) fn grantable(caller: &Caller) -> Vec<Operation> {
    let is_allowed = |operation: &Operation| {
        *operation != Operation::Delete || caller.has_permission(Permission::DeleteSandboxes)
    };
    Operation::ALL.into_iter().filter(is_allowed).collect()
}

/// Returns a signed URL for downloading or uploading a file without any other credential.
#[utoipa::path(
    post, path = "/sandboxes/{id}/files/sign", operation_id = "signFileUrl", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = SignFile,
    responses((status = 200, body = SignedFile), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn sign_file(
    requester: Requester,
    path: PathParams,
    Body(body): Body<SignFile>,
) -> Result<Json<SignedFile>, ApiError> {
    let SignFile { method, path: file, expires_at } = body;
    let (operation, route) = match method.as_str() {
        "GET" => (FileOperation::Download, "/files/download"),
        "POST" => (FileOperation::Upload, "/files/upload"),
        _ => return Err(ApiError::Invalid("method must be GET or POST".to_owned())),
    };
    if file.is_empty() || file.contains('\0') {
        return Err(ApiError::Invalid("path must name a file".to_owned()));
    }
    let remaining_ms = expires_at.0.saturating_sub(now_ms());
    if remaining_ms == 0 || remaining_ms > LINK_S_MAX * 1000 {
        return Err(ApiError::Invalid("expires_at must be within the next seven days".to_owned()));
    }
    let view = requester.perform(ops::Get { sandbox: id_param(&path)? }).await?;
    let key = requester.perform(ops::SigningKey { sandbox: view.sandbox_id.into() }).await?;
    let expires_s = requester.cap_expiry(expires_at.0) / 1000;
    let signature =
        SigningKey::from_text(view.sandbox_id, key.0).sign(operation, &file, &expires_s.to_string());
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("path", &file)
        .append_pair("expires", &expires_s.to_string())
        .append_pair("signature", &signature)
        .finish();
    let url =
        format!("{}/{}{route}?{query}", requester.base_url.near(&view.region).toolbox_v2(), view.sandbox_id);
    Ok(Json(SignedFile { signature, expires_at: Timestamp(expires_s * 1000), method, path: file, url }))
}

/// Rotates the sandbox's signing key. This revokes its access tokens, preview tokens, SSH tokens and signed file URLs.
#[utoipa::path(
    post, path = "/sandboxes/{id}/signing-key/rotate", operation_id = "rotateSigningKey", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn rotate_signing_key(
    requester: Requester,
    path: PathParams,
) -> Result<StatusCode, ApiError> {
    requester.perform(ops::RotateSigningKey { sandbox: id_param(&path)? }).await?;
    requester.perform(ops::RevokeSsh { sandbox: id_param(&path)?, token: None }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Revokes all signed preview URLs of the sandbox.
#[utoipa::path(
    post, path = "/sandboxes/{id}/signed-preview-urls/revoke", operation_id = "revokeSignedPreviewUrls", tag = "ports", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn revoke_signed_previews(
    requester: Requester,
    path: PathParams,
) -> Result<StatusCode, ApiError> {
    requester.perform(ops::ExpirePreviews { sandbox: id_param(&path)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the ports that are marked as public. Other ports of a private sandbox require a token.
#[utoipa::path(
    get, path = "/sandboxes/{id}/ports", operation_id = "listPorts", tag = "ports", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = PortPage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn ports(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<PortPage>, ApiError> {
    let view = requester.perform(ops::Get { sandbox: id_param(&path)? }).await?;
    let ports =
        view.record.access.public_ports.iter().map(|port| to_dto(&state, &requester, &view, *port)).collect();
    Ok(Json(PortPage { ports }))
}

#[utoipa::path(
    get, path = "/sandboxes/{id}/ports/{port}", operation_id = "getPort", tag = "ports", security(("bearer" = [])),
    params(("id" = String, Path), ("port" = u16, Path)),
    responses((status = 200, body = Port), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn port(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<Port>, ApiError> {
    let port = path.port()?;
    let view = requester.perform(ops::Get { sandbox: id_param(&path)? }).await?;
    Ok(Json(to_dto(&state, &requester, &view, port)))
}

/// Sets whether a port is accessible without a token.
#[utoipa::path(
    put, path = "/sandboxes/{id}/ports/{port}", operation_id = "setPort", tag = "ports", security(("bearer" = [])),
    params(("id" = String, Path), ("port" = u16, Path)), request_body = SetPort,
    responses((status = 200, body = Port), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn expose(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    Body(SetPort { public }): Body<SetPort>,
) -> Result<Json<Port>, ApiError> {
    let port = path.port()?;
    let view = requester.perform(ops::SetPublicPort { sandbox: id_param(&path)?, port, public }).await?;
    Ok(Json(to_dto(&state, &requester, &view, port)))
}

/// Removes a port from the sandbox's public ports.
#[utoipa::path(
    delete, path = "/sandboxes/{id}/ports/{port}", operation_id = "unexposePort", tag = "ports", security(("bearer" = [])),
    params(("id" = String, Path), ("port" = u16, Path)),
    responses((status = 204), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn unexpose(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester
        .perform(ops::SetPublicPort { sandbox: id_param(&path)?, port: path.port()?, public: false })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn to_dto(state: &RestState, requester: &Requester, view: &SandboxView, port: u16) -> Port {
    Port {
        port,
        public: view.record.access.public || view.record.access.public_ports.contains(&port),
        url: requester.base_url.preview(port, view.sandbox_id, state.preview_style()),
        created_at: Timestamp(view.record.created_at_ms),
    }
}

/// Returns a port's preview URL and a token that is valid for the lifetime of the sandbox.
#[utoipa::path(
    post, path = "/sandboxes/{id}/ports/{port}/preview-url", operation_id = "createPreviewUrl", tag = "ports", security(("bearer" = [])),
    params(("id" = String, Path), ("port" = u16, Path)),
    responses((status = 201, body = Preview), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn preview(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<(StatusCode, Json<Preview>), ApiError> {
    let op = ops::PreviewToken { sandbox: id_param(&path)?, port: path.port()? };
    let PreviewAccess { sandbox_id, port, token } = requester.perform(op).await?;
    let url = requester.base_url.preview(port, sandbox_id, state.preview_style());
    Ok((StatusCode::CREATED, Json(Preview { url, token })))
}

/// Returns a signed preview URL that grants access to the port until it expires.
#[utoipa::path(
    post, path = "/sandboxes/{id}/ports/{port}/signed-preview-urls", operation_id = "createSignedPreviewUrl", tag = "ports", security(("bearer" = [])),
    params(("id" = String, Path), ("port" = u16, Path)), request_body = SignPreview,
    responses((status = 201, body = SignedPreview), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn signed_preview(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    Body(body): Body<SignPreview>,
) -> Result<(StatusCode, Json<SignedPreview>), ApiError> {
    let seconds = body.expires_in_seconds.unwrap_or(SIGNED_S_DEFAULT);
    if !(1..=TTL_S_MAX).contains(&seconds) {
        return Err(ApiError::Invalid(format!("expires_in_seconds must be 1 to {TTL_S_MAX}")));
    }
    let expires_in_s = seconds.unsigned_abs();
    let op = ops::SignPreview { sandbox: id_param(&path)?, port: path.port()?, expires_in_s };
    let signed = requester.perform(op).await?;
    let url = requester.base_url.signed_preview(signed.port, &signed.token, state.preview_style());
    let expires_at = Timestamp(requester.cap_expiry(now_ms() + expires_in_s * 1000));
    Ok((StatusCode::CREATED, Json(SignedPreview { url, token: signed.token, expires_at })))
}
