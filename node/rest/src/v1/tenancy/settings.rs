//! Updates to organization settings. The current values are part of the organization response.

use atoll_api_rest::{ErrorBody, GivenDomains, OtelConfig, RequiredIsolation, SshAuthorities};
use atoll_ops::{Password, cluster as ops};
use http::StatusCode;

use super::organizations::organization_param;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};
use crate::v1::sandboxes::domains::host_name;

const SSH_AUTHORITIES_MAX: usize = 8;
const DOMAINS_MAX: usize = 100;

/// Exports sandbox metrics to an OpenTelemetry collector. For owners.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/otel-config", operation_id = "updateOrganizationOtelConfig", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = OtelConfig,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_collector(
    requester: Requester,
    path: PathParams,
    Body(body): Body<OtelConfig>,
) -> Result<StatusCode, ApiError> {
    let headers = body.headers.into_iter().flatten().map(|(name, value)| (name, Password(value))).collect();
    requester
        .perform(ops::SetCollector {
            organization_id: organization_param(&path)?,
            endpoint: Some(body.endpoint),
            headers,
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stops the export of sandbox metrics. For owners.
#[utoipa::path(
    delete, path = "/organizations/{organizationId}/otel-config", operation_id = "deleteOrganizationOtelConfig", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove_collector(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester
        .perform(ops::SetCollector {
            organization_id: organization_param(&path)?,
            endpoint: None,
            headers: Default::default(),
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sets the minimum isolation of new sandboxes and builds. For administrators.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/isolation", operation_id = "requireIsolation", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = RequiredIsolation,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn require_isolation(
    requester: Requester,
    path: PathParams,
    Body(body): Body<RequiredIsolation>,
) -> Result<StatusCode, ApiError> {
    requester
        .perform(ops::RequireIsolation {
            organization_id: organization_param(&path)?,
            isolation: body.isolation,
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replaces the trusted SSH certificate authorities. For owners.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/ssh-authorities", operation_id = "setSshAuthorities", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = SshAuthorities,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_ssh_authorities(
    requester: Requester,
    path: PathParams,
    Body(body): Body<SshAuthorities>,
) -> Result<StatusCode, ApiError> {
    if body.keys.len() > SSH_AUTHORITIES_MAX {
        return Err(ApiError::Invalid(format!("keys must be at most {SSH_AUTHORITIES_MAX}")));
    }
    let keys = body.keys.iter().map(|key| atoll_ssh::normalize_ca_key(key)).collect::<Option<_>>();
    let keys = keys.ok_or_else(|| {
        ApiError::Invalid("keys must be public keys, each as in a .pub file of ssh-keygen".into())
    })?;
    requester.perform(ops::SetSshAuthorities { organization_id: organization_param(&path)?, keys }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replaces the domains that the organization may route to its sandboxes. For administrators.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/domains", operation_id = "giveDomains", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = GivenDomains,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_domains(
    requester: Requester,
    path: PathParams,
    Body(body): Body<GivenDomains>,
) -> Result<StatusCode, ApiError> {
    if body.domains.len() > DOMAINS_MAX {
        return Err(ApiError::Invalid(format!("domains must be at most {DOMAINS_MAX}")));
    }
    let domains = body.domains.iter().map(|domain| host_name(domain)).collect::<Result<_, _>>()?;
    requester.perform(ops::GiveDomains { organization_id: organization_param(&path)?, domains }).await?;
    Ok(StatusCode::NO_CONTENT)
}
