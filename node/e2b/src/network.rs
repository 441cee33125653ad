//! Converts E2B's network settings to egress rules. A setting that Atoll cannot enforce is an error.

use std::collections::BTreeMap;

use atoll_api::egress::{Action, EgressPolicy, PolicyUpdate, RulesUpdate};
use atoll_api::labels::https_ports::{self, HTTPS_PORTS};
use atoll_api::labels::request_host::{self, REQUEST_HOST};
use atoll_api::sandbox::Egress;
use atoll_consensus::state::region::SandboxRecord;
use atoll_ops::regional as ops;
use atoll_rest::adapter::{ApiError, Body, PathParams, Requester};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::header_rules::{self, Rules};
use crate::lifecycle::find;
use crate::protocol::reject_fields;

const ALL_TRAFFIC: &str = "0.0.0.0/0";

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Network {
    pub(crate) allow_public_traffic: Option<bool>,
    #[serde(rename = "allow_internet_access")]
    pub(crate) allow_internet_access: Option<bool>,
    /// The spelling that responses use.
    #[serde(rename = "allowInternetAccess")]
    allow_internet_access_camel_case: Option<bool>,
    pub(crate) rules: Option<Rules>,
    allow_out: Option<Vec<String>>,
    deny_out: Option<Vec<String>>,
    https_ports: Option<Vec<i64>>,
    expose_localhost_ports: Option<bool>,
    mask_request_host: Option<String>,
    /// Includes fields that later SDKs add, which may restrict traffic.
    #[serde(flatten)]
    unsupported: BTreeMap<String, Value>,
}

impl Network {
    /// Returns the value for the label [`HTTPS_PORTS`].
    pub(crate) fn https_ports(&self) -> Result<Option<String>, ApiError> {
        let list = self.https_ports.iter().flatten().map(i64::to_string).collect::<Vec<_>>().join(",");
        let ports = https_ports::parse("httpsPorts", &list).map_err(ApiError::Invalid)?;
        Ok((!ports.is_empty()).then_some(list))
    }

    /// Returns the value for the label [`REQUEST_HOST`].
    pub(crate) fn request_host(&self) -> Result<Option<&str>, ApiError> {
        let Some(pattern) = self.mask_request_host.as_deref().filter(|pattern| !pattern.is_empty()) else {
            return Ok(None);
        };
        request_host::check("maskRequestHost", pattern).map_err(ApiError::Invalid)?;
        Ok(Some(pattern))
    }

    /// Allowed destinations take precedence over denied ones, and all other traffic is allowed.
    pub(crate) fn to_egress(&self) -> Result<Egress, ApiError> {
        reject_fields(self.unsupported.iter().map(|(name, value)| (name.as_str(), value)))?;
        if self.expose_localhost_ports == Some(false) {
            return Err(ApiError::Unsupported("disabling exposeLocalhostPorts".to_owned()));
        }
        let allowed = self.allow_out.as_deref().unwrap_or_default();
        let mut denied: Vec<&str> = self.deny_out.iter().flatten().map(String::as_str).collect();
        if [self.allow_internet_access, self.allow_internet_access_camel_case].contains(&Some(false)) {
            denied.push(ALL_TRAFFIC);
        }
        // Unlike a policy, this also works with the Docker runtime.
        if allowed.is_empty() && denied.contains(&ALL_TRAFFIC) {
            return Ok(Egress { block_all: true, ..Egress::default() });
        }
        let allow = allowed.iter().map(|target| format!("allow {target}"));
        let rules: Vec<String> = allow.chain(denied.iter().map(|target| format!("deny {target}"))).collect();
        let policy = EgressPolicy::parse(&rules, Action::Allow, false)
            .map_err(|error| ApiError::Invalid(format!("network: {error}")))?;
        Ok(Egress { policy: policy.non_empty().filter(|_| !denied.is_empty()), ..Egress::default() })
    }
}

pub(crate) fn describe(record: &SandboxRecord) -> Value {
    let egress = &record.spec.egress;
    let (mut allowed, mut denied) = ([&egress.cidrs[..], &egress.domains].concat(), Vec::new());
    let denies_by_default = egress.policy.as_ref().is_some_and(|policy| policy.default != Action::Allow);
    if egress.block_all || denies_by_default || !allowed.is_empty() {
        denied.push(ALL_TRAFFIC.to_owned());
    }
    for rule in egress.policy.iter().flat_map(|policy| &policy.rules) {
        let list = if rule.action == Action::Allow { &mut allowed } else { &mut denied };
        list.push(rule.target.to_string());
    }
    let mut network =
        json!({ "allowPublicTraffic": record.access.public, "allowOut": allowed, "denyOut": denied });
    if record.labels.contains_key(HTTPS_PORTS) {
        network["httpsPorts"] = json!(https_ports::from_labels(&record.labels));
    }
    if let Some(pattern) = record.labels.get(REQUEST_HOST) {
        network["maskRequestHost"] = pattern.as_str().into();
    }
    network
}

/// Adds the new restriction before it lifts the old one, so that a failure never leaves the sandbox unrestricted.
pub(crate) async fn replace(
    requester: Requester,
    path: PathParams,
    Body(network): Body<Network>,
) -> Result<StatusCode, ApiError> {
    if network.allow_public_traffic.is_some() {
        return Err(ApiError::Unsupported("changing allowPublicTraffic".to_owned()));
    }
    if network.https_ports()?.is_some() {
        return Err(ApiError::Unsupported("changing httpsPorts".to_owned()));
    }
    if network.request_host()?.is_some() {
        return Err(ApiError::Unsupported("changing maskRequestHost".to_owned()));
    }
    let Egress { block_all, policy, .. } = network.to_egress()?;
    let rules = header_rules::parse(network.rules.as_ref())?;
    let view = find(&requester, &path).await?;
    header_rules::replace(&requester, &view, rules).await?;
    let sandbox = || view.sandbox_id.into();
    let set_block_all = ops::SetEgress {
        sandbox: sandbox(),
        block_all: Some(block_all),
        networks: None,
        domains: None,
        proxy: None,
        expected: None,
    };
    if block_all {
        requester.perform(set_block_all.clone()).await?;
    }
    if policy != view.record.spec.egress.policy {
        // E2B has no setting for the egress log, which therefore stays unchanged.
        let EgressPolicy { rules, default, .. } = *policy.unwrap_or_default();
        let rules = RulesUpdate { replace: Some(rules), ..RulesUpdate::default() };
        let update = PolicyUpdate { rules, default: Some(default), log: None };
        requester.perform(ops::UpdateEgressPolicy { sandbox: sandbox(), update }).await?;
    }
    let before = &view.record.spec.egress;
    if !block_all && (before.block_all || !before.cidrs.is_empty() || !before.domains.is_empty()) {
        requester.perform(set_block_all).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}
