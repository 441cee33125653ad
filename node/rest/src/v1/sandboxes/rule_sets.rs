//! Named sets of egress rules, which the policies of an organization's sandboxes include.

use atoll_api::egress::{Rule, RuleSetName, RulesUpdate};
use atoll_api_rest::{EgressRuleSet, ErrorBody, SetEgressRuleSet, UpdateEgressRuleSet};
use atoll_ops::cluster as ops;
use axum::Json;
use http::StatusCode;

use super::egress::invalid;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

/// Lists the organization's egress rule sets.
#[utoipa::path(
    get, path = "/egress-rule-sets", operation_id = "listEgressRuleSets", tag = "egress-rule-sets", security(("bearer" = [])),
    responses((status = 200, body = [EgressRuleSet]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester) -> Result<Json<Vec<EgressRuleSet>>, ApiError> {
    let sets = requester.perform(ops::ListRuleSets {}).await?;
    Ok(Json(sets.iter().map(|(name, rules)| EgressRuleSet::new(name, rules)).collect()))
}

/// Returns an egress rule set.
#[utoipa::path(
    get, path = "/egress-rule-sets/{name}", operation_id = "getEgressRuleSet", tag = "egress-rule-sets", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 200, body = EgressRuleSet), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<EgressRuleSet>, ApiError> {
    let name = name_param(&path)?;
    let sets = requester.perform(ops::ListRuleSets {}).await?;
    let rules =
        sets.get(&name).ok_or_else(|| ApiError::NotFound(format!("there is no egress rule set {name}")))?;
    Ok(Json(EgressRuleSet::new(&name, rules)))
}

/// Creates or replaces an egress rule set. The change also applies to running sandboxes. For owners.
#[utoipa::path(
    put, path = "/egress-rule-sets/{name}", operation_id = "setEgressRuleSet", tag = "egress-rule-sets", security(("bearer" = [])),
    params(("name" = String, Path)), request_body = SetEgressRuleSet,
    responses((status = 200, body = EgressRuleSet), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set(
    requester: Requester,
    path: PathParams,
    Body(body): Body<SetEgressRuleSet>,
) -> Result<Json<EgressRuleSet>, ApiError> {
    let replace = Some(Rule::parse_all(&body.rules).map_err(invalid)?);
    apply(&requester, name_param(&path)?, RulesUpdate { replace, ..RulesUpdate::default() }).await
}

/// Adds and removes rules of an egress rule set atomically. For owners.
#[utoipa::path(
    patch, path = "/egress-rule-sets/{name}", operation_id = "updateEgressRuleSet", tag = "egress-rule-sets", security(("bearer" = [])),
    params(("name" = String, Path)), request_body = UpdateEgressRuleSet,
    responses((status = 200, body = EgressRuleSet), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateEgressRuleSet>,
) -> Result<Json<EgressRuleSet>, ApiError> {
    apply(&requester, name_param(&path)?, body.parse().map_err(invalid)?).await
}

/// Deletes an egress rule set. Sandboxes that still include it lose all outbound traffic. For owners.
#[utoipa::path(
    delete, path = "/egress-rule-sets/{name}", operation_id = "deleteEgressRuleSet", tag = "egress-rule-sets", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteRuleSet { name: name_param(&path)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn apply(
    requester: &Requester,
    name: RuleSetName,
    update: RulesUpdate,
) -> Result<Json<EgressRuleSet>, ApiError> {
    let rules = requester.perform(ops::UpdateRuleSet { name: name.clone(), update }).await?;
    Ok(Json(EgressRuleSet::new(&name, &rules)))
}

fn name_param(path: &PathParams) -> Result<RuleSetName, ApiError> {
    path.text("name")?.parse().map_err(invalid)
}
