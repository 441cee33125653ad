//! Custom domains, which route an organization's host names to sandbox ports.

use atoll_api::access::is_reserved_port;
use atoll_api_rest::{Domain, ErrorBody, PointDomain};
use atoll_certs::public_tls::PublicName;
use atoll_consensus::state::cluster::{DomainRecord, is_within};
use atoll_ops::{SandboxReference, cluster as ops, regional};
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

#[utoipa::path(
    get, path = "/domains", operation_id = "listDomains", tag = "domains", security(("bearer" = [])),
    responses((status = 200, body = [Domain]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(State(state): State<RestState>, requester: Requester) -> Json<Vec<Domain>> {
    state.facts.refresh().await;
    let to_dto = |(name, record): (String, DomainRecord)| Domain {
        name,
        sandbox_id: record.sandbox_id.to_string(),
        port: record.port,
        certified: record.certificate.is_some(),
        error_reason: record.failure,
    };
    Json(state.facts.domains(requester.caller.organization_id).into_iter().map(to_dto).collect())
}

/// Routes a custom domain to a sandbox port, replacing any previous target.
#[utoipa::path(
    put, path = "/domains/{name}", operation_id = "pointDomain", tag = "domains", security(("bearer" = [])),
    params(("name" = String, Path)), request_body = PointDomain,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn point(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    Body(PointDomain { sandbox, port }): Body<PointDomain>,
) -> Result<StatusCode, ApiError> {
    let name = host_name(path.text("name")?)?;
    if is_within(&name, &state.settings.preview_domain) {
        return Err(ApiError::Invalid(format!("{name} is within the domain of previews: choose another")));
    }
    if port == 0 || is_reserved_port(port) {
        return Err(ApiError::Invalid(format!("port must be an application port, not {port}")));
    }
    let view = requester.perform(regional::Get { sandbox: SandboxReference::parse(&sandbox) }).await?;
    requester.perform(ops::PointDomain { name, sandbox_id: view.sandbox_id, port }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[utoipa::path(
    delete, path = "/domains/{name}", operation_id = "deleteDomain", tag = "domains", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteDomain { name: host_name(path.text("name")?)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Validates a host name and normalizes it to the form that the edge compares.
pub(crate) fn host_name(text: &str) -> Result<String, ApiError> {
    match text.trim_end_matches('.').to_ascii_lowercase().parse() {
        Ok(PublicName::Dns(name)) if name.contains('.') && !name.starts_with('*') => Ok(name),
        _ => Err(ApiError::Invalid(
            "a domain is a host name such as app.example.org, without scheme, port or *".into(),
        )),
    }
}
