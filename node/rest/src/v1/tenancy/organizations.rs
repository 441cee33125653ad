//! Organizations. Callers see their own, and administrators see all.

use std::num::NonZeroU32;

use atoll_api::access::Caller;
use atoll_api::ids::OrganizationId;
use atoll_api_rest::{
    CreateOrganization, ErrorBody, Organization, OrganizationSuspension, OtelConfig, Timestamp,
    UpdateOrganizationDefaultQueueTimeout, UpdateOrganizationDefaultRegion,
};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{OrganizationRecord, SECRETS_PER_ORGANIZATION_MAX, Suspension};
use atoll_ops::callers::is_login;
use atoll_ops::cluster as ops;
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use super::api_keys::validate_name;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};
use crate::common::validate::{CPU_MAX, DISK_GIB_MAX, MEMORY_GIB_MAX, non_empty, queue_minutes};
use crate::v1::secrets::SECRETS_PER_SANDBOX_MAX;

const REASON_CHARS_MAX: usize = 1_000;

/// Lists the caller's organizations. An administrator's key lists all organizations.
#[utoipa::path(
    get, path = "/organizations", operation_id = "listOrganizations", tag = "organizations", security(("bearer" = [])),
    responses((status = 200, body = [Organization]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(State(state): State<RestState>, requester: Requester) -> Json<Vec<Organization>> {
    state.facts.refresh().await;
    let organizations = state.facts.organizations(&requester.caller).into_iter();
    let personal_id = personal_organization(&state, &requester.caller);
    Json(organizations.map(|(id, record)| to_dto(personal_id, id, record, &state)).collect())
}

/// Creates an organization, for administrators. `POST /api-keys` with its id makes its first key.
#[utoipa::path(
    post, path = "/organizations", operation_id = "createOrganization", tag = "organizations", security(("bearer" = [])),
    request_body = CreateOrganization,
    responses((status = 201, body = Organization), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    State(state): State<RestState>,
    requester: Requester,
    Body(body): Body<CreateOrganization>,
) -> Result<(StatusCode, Json<Organization>), ApiError> {
    let region = non_empty(body.default_region_id).map(|region| region.parse()).transpose();
    let op = ops::CreateOrganization {
        name: validate_name(&body.name)?,
        default_region: region.map_err(|error| ApiError::Invalid(format!("defaultRegionId: {error}")))?,
    };
    let (id, record) = requester.perform(op).await?;
    Ok((StatusCode::CREATED, Json(to_dto(requester.caller.organization_id, id, record, &state))))
}

#[utoipa::path(
    get, path = "/organizations/{organizationId}", operation_id = "getOrganization", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 200, body = Organization), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Json<Organization>, ApiError> {
    Ok(Json(find_organization(&state, &requester.caller, organization_param(&path)?).await?))
}

/// Deletes an organization with its sandboxes, volumes, keys and everything else, for administrators.
#[utoipa::path(
    delete, path = "/organizations/{organizationId}", operation_id = "deleteOrganization", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteOrganization { organization_id: organization_param(&path)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sets the default region for sandboxes. For owners.
#[utoipa::path(
    patch, path = "/organizations/{organizationId}/default-region", operation_id = "setOrganizationDefaultRegion", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = UpdateOrganizationDefaultRegion,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_default_region(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateOrganizationDefaultRegion>,
) -> Result<StatusCode, ApiError> {
    let region = body.default_region_id.parse();
    let region = region.map_err(|error| ApiError::Invalid(format!("defaultRegionId: {error}")))?;
    requester.perform(ops::SetDefaultRegion { organization_id: organization_param(&path)?, region }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sets the default `queueTimeout`. For owners.
#[utoipa::path(
    patch, path = "/organizations/{organizationId}/default-queue-timeout", operation_id = "updateOrganizationDefaultQueueTimeout", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = UpdateOrganizationDefaultQueueTimeout,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_default_queue_timeout(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateOrganizationDefaultQueueTimeout>,
) -> Result<StatusCode, ApiError> {
    let minutes = body.default_queue_timeout;
    let minutes = minutes.map(|minutes| queue_minutes("defaultQueueTimeout", minutes)).transpose()?;
    requester.perform(ops::SetDefaultQueue { organization_id: organization_param(&path)?, minutes }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Suspends an organization, so that it cannot create or start anything. For administrators.
#[utoipa::path(
    post, path = "/organizations/{organizationId}/suspend", operation_id = "suspendOrganization", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)), request_body = OrganizationSuspension,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn suspend(
    requester: Requester,
    path: PathParams,
    Body(body): Body<OrganizationSuspension>,
) -> Result<StatusCode, ApiError> {
    if body.reason.trim().is_empty() || body.reason.chars().count() > REASON_CHARS_MAX {
        return Err(ApiError::Invalid(format!("reason must be 1 to {REASON_CHARS_MAX} characters")));
    }
    let suspension = Suspension {
        at_ms: now_ms(),
        reason: body.reason,
        until_ms: body.until.map(|Timestamp(until_ms)| until_ms),
        grace_hours: body.suspension_cleanup_grace_period_hours,
    };
    requester
        .perform(ops::Suspend { organization_id: organization_param(&path)?, suspension: Some(suspension) })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

#[utoipa::path(
    post, path = "/organizations/{organizationId}/unsuspend", operation_id = "unsuspendOrganization", tag = "organizations", security(("bearer" = [])),
    params(("organizationId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn unsuspend(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::Suspend { organization_id: organization_param(&path)?, suspension: None }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) fn organization_param(path: &PathParams) -> Result<OrganizationId, ApiError> {
    let text = path.text("organizationId")?;
    let id = text.parse().map(OrganizationId);
    id.map_err(|_| ApiError::NotFound(format!("Organization {text} not found")))
}

pub(crate) async fn find_organization(
    state: &RestState,
    caller: &Caller,
    id: OrganizationId,
) -> Result<Organization, ApiError> {
    state.facts.refresh().await;
    let found = state.facts.organizations(caller).into_iter().find(|(candidate, _)| *candidate == id);
    found.map(|(id, record)| to_dto(personal_organization(state, caller), id, record, state)).ok_or(
        ApiError::Forbidden("Invalid authentication context: the API key belongs to another organization"),
    )
}

/// Returns the personal organization, which the CLI uses: the API key's organization, or the one assigned at
/// the user's first login.
fn personal_organization(state: &RestState, caller: &Caller) -> OrganizationId {
    let personal = is_login(caller).then(|| state.facts.user(caller.user_id)?.personal).flatten();
    personal.unwrap_or(caller.organization_id)
}

fn to_dto(
    personal_id: OrganizationId,
    id: OrganizationId,
    record: OrganizationRecord,
    state: &RestState,
) -> Organization {
    let limits = state.throttle.limits();
    let seconds = |limit: Option<NonZeroU32>| limit.map(|_| 60);
    let never = Timestamp(0);
    let suspension = record.suspension(now_ms()).cloned();
    Organization {
        id,
        name: record.name,
        created_by: record.created_by,
        personal: id == personal_id,
        created_at: Timestamp(record.created_at_ms),
        updated_at: Timestamp(record.created_at_ms),
        suspended: suspension.is_some(),
        suspended_at: suspension.as_ref().map_or(never, |it| Timestamp(it.at_ms)),
        suspended_until: suspension.as_ref().and_then(|it| it.until_ms).map_or(never, Timestamp),
        suspension_cleanup_grace_period_hours: suspension.as_ref().map_or(0, |it| it.grace_hours),
        suspension_reason: suspension.map(|it| it.reason).unwrap_or_default(),
        max_cpu_per_sandbox: CPU_MAX,
        max_memory_per_sandbox: MEMORY_GIB_MAX,
        max_disk_per_sandbox: DISK_GIB_MAX,
        secret_quota: SECRETS_PER_ORGANIZATION_MAX as u32,
        max_secrets_per_sandbox: SECRETS_PER_SANDBOX_MAX as u32,
        snapshot_deactivation_timeout_minutes: 0,
        default_queue_timeout: record.default_queue_minutes,
        sandbox_limited_network_egress: false,
        preview_warning_enabled: state.settings.preview_warning,
        sso_enabled: false,
        scim_enabled: false,
        default_region_id: record.default_region.map(|region| region.to_string()),
        authenticated_rate_limit: limits.authenticated.map(NonZeroU32::get),
        sandbox_create_rate_limit: limits.sandbox_create.map(NonZeroU32::get),
        sandbox_lifecycle_rate_limit: limits.sandbox_lifecycle.map(NonZeroU32::get),
        experimental_config: Default::default(),
        domains: record.settings.domains.into_iter().collect(),
        egress_policy: record.settings.egress_policy.map(|policy| (*policy).into()),
        ssh_authorities: record.settings.ssh_authorities.into_iter().collect(),
        isolation: record.settings.isolation,
        otel_config: record.settings.collector.map(|it| OtelConfig { endpoint: it.endpoint, headers: None }),
        authenticated_rate_limit_ttl_seconds: seconds(limits.authenticated),
        sandbox_create_rate_limit_ttl_seconds: seconds(limits.sandbox_create),
        sandbox_lifecycle_rate_limit_ttl_seconds: seconds(limits.sandbox_lifecycle),
    }
}
