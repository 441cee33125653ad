//! Network policies. A policy is replaced as a whole, with optimistic concurrency control: its revision is
//! the `ETag`.

use atoll_api::egress::{EgressFields, EgressUpdate};
use atoll_api::sandbox::Egress;
use atoll_ops::regional as ops;
use axum::Json;
use axum::response::{IntoResponse, Response};
use http::header::ETAG;
use http::{HeaderMap, StatusCode};

use super::model::{NetworkPolicy, NetworkRequest, NetworkRules, OutboundProxy};
use super::precondition::{Precondition, etag, revision};
use super::sandboxes;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

const FIELDS: EgressFields =
    EgressFields { networks: "allow_cidrs", domains: "allow_domains", proxy: "outbound_proxy.url" };

/// A policy in v1 form. See [`EgressUpdate`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PolicyUpdate {
    pub(super) block_all: Option<bool>,
    pub(super) networks: Option<String>,
    pub(super) domains: Option<String>,
    pub(super) proxy: Option<String>,
}

impl PolicyUpdate {
    /// Validates the policy, and returns the settings of a new sandbox that has it.
    pub(super) fn to_egress(&self) -> Result<Egress, ApiError> {
        let update = EgressUpdate {
            block_all: self.block_all,
            networks: self.networks.as_deref(),
            domains: self.domains.as_deref(),
            proxy: self.proxy.as_deref(),
        };
        update.apply_to(&Egress::default()).map_err(|error| ApiError::Invalid(error.describe(FIELDS)))
    }
}

/// Converts a policy into an update that overwrites all previous settings.
pub(super) fn to_update(request: NetworkRequest) -> Result<PolicyUpdate, ApiError> {
    let NetworkRequest { block_all, allow_cidrs, allow_domains, outbound_proxy } = request;
    let OutboundProxy { url, credentials_secret, identity, transparent_tcp } =
        outbound_proxy.unwrap_or_default();
    if credentials_secret.is_some() {
        return Err(ApiError::Unsupported("outbound_proxy.credentials_secret".to_owned()));
    }
    if identity == Some(true) {
        return Err(ApiError::Unsupported("outbound_proxy.identity".to_owned()));
    }
    if transparent_tcp == Some(true) {
        return Err(ApiError::Unsupported(
            "outbound_proxy.transparent_tcp (restrict connections with allow_domains instead)".to_owned(),
        ));
    }
    let proxy = Some(url);
    let has_networks = allow_cidrs.as_ref().is_some_and(|networks| !networks.is_empty());
    match (block_all, &allow_domains) {
        (Some(false), Some(_)) => {
            return Err(ApiError::Coded {
                status: StatusCode::BAD_REQUEST,
                code: "NETWORK_POLICY_DOMAINS_REQUIRE_BLOCK_ALL",
                message: "allow_domains needs block_all".to_owned(),
            });
        }
        (None | Some(false), None) if has_networks => {
            return Err(ApiError::Invalid("allow_cidrs needs block_all".to_owned()));
        }
        (None | Some(false), None) => {
            return Ok(PolicyUpdate { block_all: Some(false), proxy, ..PolicyUpdate::default() });
        }
        _ => {}
    }
    let list = |entries: Option<Vec<String>>| Some(entries.unwrap_or_default().join(","));
    Ok(PolicyUpdate { block_all: None, networks: list(allow_cidrs), domains: list(allow_domains), proxy })
}

#[utoipa::path(
    get, path = "/sandboxes/{id}/network-policy", operation_id = "getNetworkPolicy", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = NetworkPolicy), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Response, ApiError> {
    let mut view = requester.perform(ops::Get { sandbox: sandboxes::id_param(&path)? }).await?;
    crate::common::present::redact(&mut view.record.spec, &requester.caller);
    Ok(policy_response(&view.record.spec.egress).into_response())
}

/// Replaces the network policy, even while the sandbox is running. `null` removes the policy's restrictions.
#[utoipa::path(
    put, path = "/sandboxes/{id}/network-policy", operation_id = "setNetworkPolicy", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path), ("If-Match" = String, Header)), request_body = Option<NetworkRequest>,
    responses((status = 202, body = NetworkPolicy), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn replace(
    requester: Requester,
    path: PathParams,
    headers: HeaderMap,
    Body(request): Body<Option<NetworkRequest>>,
) -> Result<Response, ApiError> {
    let sandbox = sandboxes::id_param(&path)?;
    let update = to_update(request.unwrap_or_default())?;
    // The region validates the update too, but its errors name the fields of API v1.
    update.to_egress()?;
    let PolicyUpdate { block_all, networks, domains, proxy } = update;
    let before = requester.perform(ops::Get { sandbox: sandbox.clone() }).await?;
    let current = Egress { policy: None, ..before.record.spec.egress.clone() };
    let precondition =
        Precondition::check(&headers, revision(&rules(&current)), "STALE_NETWORK_POLICY_REVISION")?;
    let expected = precondition.expected(Box::new(current));
    let set = ops::SetEgress { sandbox, block_all, networks, domains, proxy, expected };
    let view = requester.perform(set).await.map_err(|error| precondition.map_conflict(error))?;
    Ok((StatusCode::ACCEPTED, policy_response(&view.record.spec.egress)).into_response())
}

fn policy_response(egress: &Egress) -> impl IntoResponse + use<> {
    let rules = rules(egress);
    let revision = revision(&rules);
    let policy = NetworkPolicy {
        desired: rules.clone(),
        desired_revision: revision,
        applied: rules,
        applied_revision: revision,
        status: "applied",
    };
    ([(ETAG, etag(revision))], Json(policy))
}

fn rules(egress: &Egress) -> NetworkRules {
    let has_lists = !egress.cidrs.is_empty() || !egress.domains.is_empty();
    NetworkRules {
        version: 1,
        block_all: egress.block_all || has_lists,
        allow_cidrs: egress.cidrs.clone(),
        allow_domains: Some(egress.domains.clone()).filter(|domains| !domains.is_empty()),
        outbound_proxy: egress.proxy.clone().map(|url| OutboundProxy { url, ..Default::default() }),
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::egress;

    use super::*;

    #[test]
    fn policy_replaces_all_previous_rules() {
        let before = Egress {
            cidrs: vec!["192.0.2.0/24".into()],
            domains: vec!["old.example".into()],
            ..Egress::default()
        };
        let list =
            |entries: &[&str]| Some(entries.iter().map(|entry| (*entry).to_owned()).collect::<Vec<_>>());
        for (request, blocked, networks, domains) in [
            (NetworkRequest::default(), false, 0, 0),
            (NetworkRequest { block_all: Some(true), ..Default::default() }, true, 0, 0),
            (
                NetworkRequest {
                    block_all: Some(true),
                    allow_cidrs: list(&["10.0.0.0/8"]),
                    ..Default::default()
                },
                true,
                1,
                0,
            ),
            (
                NetworkRequest { allow_domains: list(&["a.example", "b.example"]), ..Default::default() },
                true,
                0,
                2,
            ),
            (NetworkRequest { allow_domains: list(&[]), ..Default::default() }, true, 0, 0),
        ] {
            let case = format!("{request:?}");
            let PolicyUpdate { block_all, networks: list, domains: names, proxy } =
                to_update(request).unwrap();
            let (list, names) = (list.as_deref(), names.as_deref());
            let change =
                egress::EgressUpdate { block_all, networks: list, domains: names, proxy: proxy.as_deref() };
            let after = rules(&change.apply_to(&before).unwrap());
            let found =
                (after.block_all, after.allow_cidrs.len(), after.allow_domains.unwrap_or_default().len());
            assert_eq!(found, (blocked, networks, domains), "{case}");
        }
    }

    #[test]
    fn policy_includes_proxy() {
        let proxy = OutboundProxy { url: "http://proxy.example:3128".into(), ..Default::default() };
        let request = NetworkRequest { outbound_proxy: Some(proxy.clone()), ..Default::default() };
        let PolicyUpdate { block_all, proxy: url, .. } = to_update(request).unwrap();
        let egress = egress::EgressUpdate { block_all, proxy: url.as_deref(), ..Default::default() }
            .apply_to(&Egress::default())
            .unwrap();
        assert_eq!(rules(&egress).outbound_proxy, Some(proxy));

        let none = to_update(NetworkRequest::default()).unwrap();
        assert_eq!(none.proxy.as_deref(), Some(""), "the previous proxy must be cleared");
    }

    #[test]
    fn allow_lists_require_block_all() {
        let networks = NetworkRequest { allow_cidrs: Some(vec!["10.0.0.0/8".into()]), ..Default::default() };
        let domains =
            NetworkRequest { block_all: Some(false), allow_domains: Some(Vec::new()), ..Default::default() };
        assert!(to_update(networks).is_err() && to_update(domains).is_err());
    }
}
