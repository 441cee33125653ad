//! Converts `network.rules` to [`HeaderRule`]s.

use std::collections::BTreeMap;

use atoll_api::egress::Domain;
use atoll_api::secrets::HeaderRule;
use atoll_ops::{SandboxView, catalogue, regional as ops};
use atoll_rest::adapter::{ApiError, Requester};
use serde::Deserialize;

const HEADERS_MAX: usize = 50;
const BYTES_MAX: usize = 32 * 1024;

/// The rules of each domain.
pub(crate) type Rules = BTreeMap<String, Vec<Rule>>;

/// An unknown field could be a condition, without which a header would reach more requests.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rule {
    transform: Option<Transform>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Transform {
    headers: Option<BTreeMap<String, String>>,
}

fn invalid(reason: impl std::fmt::Display) -> ApiError {
    ApiError::Invalid(format!("network.rules: {reason}"))
}

pub(crate) fn parse(rules: Option<&Rules>) -> Result<Vec<HeaderRule>, ApiError> {
    let (mut parsed, mut without_headers) = (BTreeMap::new(), Vec::new());
    for (name, rules) in rules.into_iter().flatten() {
        let domain = name.parse::<Domain>().map_err(invalid)?;
        let headers: Vec<_> =
            rules.iter().filter_map(|rule| rule.transform.as_ref()?.headers.as_ref()).flatten().collect();
        if headers.is_empty() {
            without_headers.push(name);
        }
        for (header, value) in headers {
            let rule = HeaderRule::new(domain.clone(), header, value)
                .map_err(|reason| invalid(format!("{name}: {header:.64}: {reason}")))?;
            // A later rule replaces the header of an earlier one.
            parsed.insert((domain.clone(), rule.header.clone()), rule);
        }
    }
    let bytes: usize = parsed.values().map(|rule| rule.to_plaintext().len()).sum();
    if parsed.len() > HEADERS_MAX || bytes > BYTES_MAX {
        return Err(invalid(format!("at most {HEADERS_MAX} headers and {BYTES_MAX} bytes are allowed")));
    }
    match without_headers.into_iter().find(|name| parsed.values().any(|rule| rule.domain.matches(name))) {
        Some(name) => Err(invalid(format!("to exempt {name} from a wildcard, give it a header of its own"))),
        None => Ok(parsed.into_values().collect()),
    }
}

/// Replaces a sandbox's rules with the result of [`parse`], and keeps the secrets in its variables.
pub(crate) async fn replace(
    requester: &Requester,
    view: &SandboxView,
    header_rules: Vec<HeaderRule>,
) -> Result<(), ApiError> {
    let attached = &view.record.spec.secrets;
    if header_rules.is_empty() && attached.header_rules.is_empty() {
        return Ok(());
    }
    let mut variables = BTreeMap::new();
    if !attached.variables.is_empty() {
        let all: BTreeMap<_, _> = requester.perform(catalogue::ListSecrets {}).await?.into_iter().collect();
        variables.extend(
            attached.variables.iter().filter_map(|(key, id)| Some((key.clone(), all.get(id)?.name.clone()))),
        );
    }
    let (sandbox, expected) = (view.sandbox_id.into(), Some(attached.clone()));
    let set = ops::SetSecrets { sandbox, secrets: variables.into(), header_rules, expected };
    requester.perform(set).await.map(drop)
}
