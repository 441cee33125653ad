//! Egress policies and egress logs.

use atoll_api::egress::{EgressLog, EgressPolicy, PolicyError};
use atoll_api_rest::{EgressPolicyDto, ErrorBody, UpdateEgressPolicy};
use atoll_ops::{SandboxView, cluster, regional as ops};
use axum::Json;
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};
use crate::v1::tenancy::organizations::organization_param;

/// Returns a sandbox's own egress policy.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/egress-policy", operation_id = "getEgressPolicy", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = EgressPolicyDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read_policy(
    requester: Requester,
    path: PathParams,
) -> Result<Json<EgressPolicyDto>, ApiError> {
    Ok(policy_of(requester.perform(ops::Get { sandbox: path.sandbox()? }).await?))
}

/// Replaces a sandbox's egress policy, even while it is running. Omitted fields are reset to their defaults.
#[utoipa::path(
    put, path = "/sandbox/{sandboxIdOrName}/egress-policy", operation_id = "setEgressPolicy", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)), request_body = EgressPolicyDto,
    responses((status = 200, body = EgressPolicyDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_policy(
    requester: Requester,
    path: PathParams,
    Body(body): Body<EgressPolicyDto>,
) -> Result<Json<EgressPolicyDto>, ApiError> {
    let op = ops::SetEgressPolicy { sandbox: path.sandbox()?, policy: parse_policy(&body)? };
    Ok(policy_of(requester.perform(op).await?))
}

/// Changes a sandbox's egress policy atomically, even while it is running. Omitted fields stay unchanged.
#[utoipa::path(
    patch, path = "/sandbox/{sandboxIdOrName}/egress-policy", operation_id = "updateEgressPolicy", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)), request_body = UpdateEgressPolicy,
    responses((status = 200, body = EgressPolicyDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update_policy(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateEgressPolicy>,
) -> Result<Json<EgressPolicyDto>, ApiError> {
    let op = ops::UpdateEgressPolicy { sandbox: path.sandbox()?, update: body.parse().map_err(invalid)? };
    Ok(policy_of(requester.perform(op).await?))
}

/// Returns a sandbox's recent DNS lookups, connections and inspected HTTP requests.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/egress-log", operation_id = "getEgressLog", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("after" = Option<i64>, Query, description = "The `timeUs` of the last event already read")),
    responses((status = 200, body = EgressLog), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read_log(
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<EgressLog>, ApiError> {
    let after_us = queries.number("after", 0..=i64::MAX)?.map_or(0, i64::unsigned_abs);
    Ok(Json(requester.perform(ops::ReadEgressLog { sandbox: path.sandbox()?, after_us }).await?))
}

/// Replaces the egress policy that applies to all of the organization's sandboxes. For owners.
#[utoipa::path(
    put, path = "/organizations/{organizationId}/egress-policy", operation_id = "setOrganizationEgressPolicy", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = EgressPolicyDto,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_organization_policy(
    requester: Requester,
    path: PathParams,
    Body(body): Body<EgressPolicyDto>,
) -> Result<StatusCode, ApiError> {
    let (organization_id, policy) = (organization_param(&path)?, parse_policy(&body)?);
    requester.perform(cluster::SetOrganizationEgressPolicy { organization_id, policy }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Changes the egress policy of all of the organization's sandboxes atomically. Omitted fields stay unchanged. For owners.
#[utoipa::path(
    patch, path = "/organizations/{organizationId}/egress-policy", operation_id = "updateOrganizationEgressPolicy", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = UpdateEgressPolicy,
    responses((status = 200, body = EgressPolicyDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update_organization_policy(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateEgressPolicy>,
) -> Result<Json<EgressPolicyDto>, ApiError> {
    let (organization_id, update) = (organization_param(&path)?, body.parse().map_err(invalid)?);
    let policy =
        requester.perform(cluster::UpdateOrganizationEgressPolicy { organization_id, update }).await?;
    Ok(Json(policy.into()))
}

pub(super) fn parse_policy(body: &EgressPolicyDto) -> Result<EgressPolicy, ApiError> {
    body.parse().map_err(invalid)
}

pub(super) fn invalid(error: PolicyError) -> ApiError {
    ApiError::Invalid(error.to_string())
}

fn policy_of(view: SandboxView) -> Json<EgressPolicyDto> {
    Json((*view.record.spec.egress.policy.unwrap_or_default()).into())
}
