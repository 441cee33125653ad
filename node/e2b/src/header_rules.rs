//! Converts `network.rules` to [`HeaderRule`]s, which are stored among a sandbox's secrets.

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

/// Returns the name of each rule's secret by the rule's key. The name is empty if the rule has no secret.
pub(crate) fn parse(rules: Option<&Rules>) -> Result<BTreeMap<String, String>, ApiError> {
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
    let secrets: BTreeMap<String, String> = parsed
        .values()
        .map(|rule| (rule.to_key(), rule.secret_name().unwrap_or_default().to_owned()))
        .collect();
    if secrets.len() > HEADERS_MAX || secrets.keys().map(String::len).sum::<usize>() > BYTES_MAX {
        return Err(invalid(format!("at most {HEADERS_MAX} headers and {BYTES_MAX} bytes are allowed")));
    }
    match without_headers.into_iter().find(|name| parsed.values().any(|rule| rule.domain.matches(name))) {
        Some(name) => Err(invalid(format!("to exempt {name} from a wildcard, give it a header of its own"))),
        None => Ok(secrets),
    }
}

/// Replaces a sandbox's rules with the result of [`parse`], and keeps the secrets in its variables.
pub(crate) async fn replace(
    requester: &Requester,
    view: &SandboxView,
    mut secrets: BTreeMap<String, String>,
) -> Result<(), ApiError> {
    let attached = &view.record.spec.secrets;
    if secrets.is_empty() && !attached.keys().any(|key| HeaderRule::is_key(key)) {
        return Ok(());
    }
    if !attached.keys().all(|key| HeaderRule::is_key(key)) {
        let all: BTreeMap<_, _> = requester.perform(catalogue::ListSecrets {}).await?.into_iter().collect();
        let variables = attached.iter().filter(|(key, _)| !HeaderRule::is_key(key));
        secrets.extend(variables.filter_map(|(key, id)| Some((key.clone(), all.get(id)?.name.clone()))));
    }
    let set = ops::SetSecrets { sandbox: view.sandbox_id.into(), secrets, expected: Some(attached.clone()) };
    requester.perform(set).await.map(drop)
}
