//! Changes the settings of an organization. They are shown with it.

use atoll_api::rest::{ErrorBody, OtelConfig, RequiredIsolation};
use http::StatusCode;

use super::errors::ApiError;
use super::input::{Body, Segments};
use super::organizations::named;
use super::visitor::Visitor;
use crate::control::verb::Password;
use crate::control::verb::cluster as ask;

/// Has the metrics of the organization's sandboxes sent to an OpenTelemetry collector, for owners.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/otel-config", operation_id = "updateOrganizationOtelConfig", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = OtelConfig,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn set_collector(
    visitor: Visitor,
    path: Segments,
    Body(asked): Body<OtelConfig>,
) -> Result<StatusCode, ApiError> {
    let headers = asked.headers.into_iter().flatten().map(|(name, value)| (name, Password(value))).collect();
    visitor
        .ask(ask::SetCollector { organization_id: named(&path)?, endpoint: Some(asked.endpoint), headers })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Has them sent nowhere, for owners.
#[utoipa::path(
    delete, path = "/organizations/{organizationId}/otel-config", operation_id = "deleteOrganizationOtelConfig", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn remove_collector(visitor: Visitor, path: Segments) -> Result<StatusCode, ApiError> {
    visitor
        .ask(ask::SetCollector {
            organization_id: named(&path)?,
            endpoint: None,
            headers: Default::default(),
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sets the least isolation of the organization's new sandboxes and its builds, for administrators.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/isolation", operation_id = "requireIsolation", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = RequiredIsolation,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn require_isolation(
    visitor: Visitor,
    path: Segments,
    Body(asked): Body<RequiredIsolation>,
) -> Result<StatusCode, ApiError> {
    visitor.ask(ask::RequireIsolation { organization_id: named(&path)?, isolation: asked.isolation }).await?;
    Ok(StatusCode::NO_CONTENT)
}
