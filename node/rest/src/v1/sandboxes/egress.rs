//! Egress policies and egress logs.

use atoll_api::egress::{Action, EgressLog, EgressPolicy, PolicyError, PolicyUpdate};
use atoll_api_rest::{EgressPolicyDto, ErrorBody, UpdateEgressPolicy};
use atoll_ops::{SandboxView, cluster, regional as ops};
use axum::Json;
use http::StatusCode;
use serde::Deserialize;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};
use crate::v1::tenancy::organizations::organization_param;

/// An [`EgressPolicyDto`] that tells an omitted `default` from `allow`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Replacement {
    rules: Vec<String>,
    default: Option<Action>,
    log: bool,
}

enum Change {
    Whole(EgressPolicy),
    Partial(PolicyUpdate),
}

impl Replacement {
    /// New rules alone must not open a policy that denies by default.
    fn parse(self) -> Result<Change, ApiError> {
        let Replacement { rules, default, log } = self;
        if default.is_none() && (log || !rules.is_empty()) {
            let update =
                UpdateEgressPolicy { rules: Some(rules), log: Some(log), ..UpdateEgressPolicy::default() };
            return update.parse().map(Change::Partial).map_err(invalid);
        }
        parse_policy(&EgressPolicyDto { rules, default: default.unwrap_or_default(), log }).map(Change::Whole)
    }
}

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

/// Replaces a sandbox's egress policy, even while it is running. Rules without `default` keep the current one, and `{}` removes the policy.
#[utoipa::path(
    put, path = "/sandbox/{sandboxIdOrName}/egress-policy", operation_id = "setEgressPolicy", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)), request_body = EgressPolicyDto,
    responses((status = 200, body = EgressPolicyDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_policy(
    requester: Requester,
    path: PathParams,
    Body(body): Body<Replacement>,
) -> Result<Json<EgressPolicyDto>, ApiError> {
    let sandbox = path.sandbox()?;
    Ok(policy_of(match body.parse()? {
        Change::Whole(policy) => requester.perform(ops::SetEgressPolicy { sandbox, policy }).await?,
        Change::Partial(update) => requester.perform(ops::UpdateEgressPolicy { sandbox, update }).await?,
    }))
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
    Body(body): Body<Replacement>,
) -> Result<StatusCode, ApiError> {
    let organization_id = organization_param(&path)?;
    match body.parse()? {
        Change::Whole(policy) => {
            requester.perform(cluster::SetOrganizationEgressPolicy { organization_id, policy }).await?;
        }
        Change::Partial(update) => {
            requester.perform(cluster::UpdateOrganizationEgressPolicy { organization_id, update }).await?;
        }
    }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_replacement_opens_a_policy_only_if_it_says_so() {
        let parse = |body| serde_json::from_value::<Replacement>(body).unwrap().parse().ok();

        for body in [json!({ "rules": ["allow example.org"] }), json!({ "log": true })] {
            assert!(matches!(parse(body), Some(Change::Partial(PolicyUpdate { default: None, .. }))));
        }
        for body in [json!({}), json!({ "rules": ["deny example.org"], "default": "allow" })] {
            assert!(matches!(parse(body), Some(Change::Whole(EgressPolicy { default: Action::Allow, .. }))));
        }
    }
}
