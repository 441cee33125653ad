//! Updates to organization settings. The current values are part of the organization response.

use atoll_api_rest::{ErrorBody, GivenDomains, OtelConfig, RequiredIsolation, SshAuthorities};
use atoll_ops::{Password, cluster as ask};
use http::StatusCode;

use super::domains::host_name;
use super::organizations::named;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, Segments};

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
    path: Segments,
    Body(asked): Body<OtelConfig>,
) -> Result<StatusCode, ApiError> {
    let headers = asked.headers.into_iter().flatten().map(|(name, value)| (name, Password(value))).collect();
    requester
        .ask(ask::SetCollector { organization_id: named(&path)?, endpoint: Some(asked.endpoint), headers })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stops the export of sandbox metrics. For owners.
#[utoipa::path(
    delete, path = "/organizations/{organizationId}/otel-config", operation_id = "deleteOrganizationOtelConfig", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn remove_collector(requester: Requester, path: Segments) -> Result<StatusCode, ApiError> {
    requester
        .ask(ask::SetCollector {
            organization_id: named(&path)?,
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
    path: Segments,
    Body(asked): Body<RequiredIsolation>,
) -> Result<StatusCode, ApiError> {
    requester
        .ask(ask::RequireIsolation { organization_id: named(&path)?, isolation: asked.isolation })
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
    path: Segments,
    Body(asked): Body<SshAuthorities>,
) -> Result<StatusCode, ApiError> {
    if asked.keys.len() > SSH_AUTHORITIES_MAX {
        return Err(ApiError::Invalid(format!("keys must be at most {SSH_AUTHORITIES_MAX}")));
    }
    let keys = asked.keys.iter().map(|key| atoll_ssh::authority(key)).collect::<Option<_>>();
    let keys = keys.ok_or_else(|| {
        ApiError::Invalid("keys must be public keys, each as in a .pub file of ssh-keygen".into())
    })?;
    requester.ask(ask::SetSshAuthorities { organization_id: named(&path)?, keys }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replaces the domains that the organization may route to its sandboxes. For administrators.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/domains", operation_id = "giveDomains", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = GivenDomains,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn give_domains(
    requester: Requester,
    path: Segments,
    Body(asked): Body<GivenDomains>,
) -> Result<StatusCode, ApiError> {
    if asked.domains.len() > DOMAINS_MAX {
        return Err(ApiError::Invalid(format!("domains must be at most {DOMAINS_MAX}")));
    }
    let domains = asked.domains.iter().map(|domain| host_name(domain)).collect::<Result<_, _>>()?;
    requester.ask(ask::GiveDomains { organization_id: named(&path)?, domains }).await?;
    Ok(StatusCode::NO_CONTENT)
}
