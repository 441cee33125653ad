//! Decides which DNS queries are forwarded upstream, and filters the responses. Performs no I/O.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use atoll_api::egress::{self, Decision, Ruleset};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use super::wire::Question;
use crate::embedded::network::monitor::ISOLATION;
use crate::embedded::network::policy_sets::{is_proxy_only, permits};
use crate::embedded::network::restrictions::Restriction;

pub(super) enum Verdict {
    /// The query is not served, which says nothing about the name.
    Refuse,
    /// The policy denies the lookup.
    Deny,
    NoData,
    Forward(FilterMode),
}

pub(super) enum FilterMode {
    /// Returns the response unchanged.
    Unfiltered,
    /// Pins the resolved addresses, except private ones outside the allowlist.
    Pin(Arc<Ruleset>),
    /// Returns only addresses in the allowed networks.
    AllowedNetworks(Arc<Ruleset>),
}

pub(super) struct Filtered {
    pub(super) message: Message,
    /// Addresses to allow in the firewall.
    pub(super) to_pin: Vec<Ipv4Addr>,
}

/// Decides how to handle a query. With a domain allowlist, only those domains resolve. With only a network
/// allowlist, any name resolves to addresses in those networks, so data can still be exfiltrated through DNS
/// queries.
pub(super) fn decide(question: &Question, restriction: Option<&Restriction>) -> Verdict {
    let mode = match restriction {
        None => FilterMode::Unfiltered,
        Some(Restriction::Unknown) => return Verdict::Refuse,
        Some(Restriction::Known(rules)) if !rules.restricts() => FilterMode::Unfiltered,
        // A name that is not a valid hostname would match no deny rule.
        Some(Restriction::Known(rules))
            if question.name.is_empty() || rules.lookup(&question.name).verdict == egress::Verdict::Deny =>
        {
            return Verdict::Deny;
        }
        Some(Restriction::Known(rules)) if rules.lists_only_networks() => {
            FilterMode::AllowedNetworks(rules.clone())
        }
        Some(Restriction::Known(rules)) => FilterMode::Pin(rules.clone()),
    };
    match (question.query.query_type, &mode) {
        (RecordType::ANY | RecordType::AXFR | RecordType::IXFR, _) => Verdict::Refuse,
        // Sandboxes have no IPv6.
        (RecordType::AAAA, _) => Verdict::NoData,
        (_, FilterMode::Unfiltered) => Verdict::Forward(mode),
        // These records may carry address hints that would not be pinned, and keys for encrypting the TLS server name.
        (RecordType::HTTPS | RecordType::SVCB, _) => Verdict::NoData,
        (RecordType::A, _) | (_, FilterMode::Pin(_)) => Verdict::Forward(mode),
        (_, FilterMode::AllowedNetworks(_)) => Verdict::Deny,
    }
}

/// Filters an upstream response. Returns `None` if it has addresses but none of them is allowed.
pub(super) fn filter_response(response: Message, question: &Question, mode: &FilterMode) -> Option<Filtered> {
    let allowed = match mode {
        FilterMode::Unfiltered => return Some(Filtered { message: response, to_pin: Vec::new() }),
        FilterMode::Pin(allowed) | FilterMode::AllowedNetworks(allowed) => allowed,
    };
    let mut message = response;
    message.additionals.clear();
    // Drop records for unrelated names, which could otherwise pin arbitrary addresses.
    let names = aliases(&message, &question.query.name);
    message.answers.retain(|record| names.contains(&record.name.to_lowercase()));
    let had_addresses = message.answers.iter().any(|record| matches!(record.data, RData::A(_)));
    message.answers.retain(|record| match &record.data {
        RData::A(address) => permits(allowed, &question.name, address.0),
        RData::AAAA(_) => false,
        _ => true,
    });
    let addresses = BTreeSet::from_iter(answered_addresses(&message));
    if had_addresses && addresses.is_empty() {
        return None;
    }
    if message.metadata.response_code == ResponseCode::NoError && !addresses.is_empty() {
        message.authorities.clear();
    }
    let needs_pin =
        |to: &Ipv4Addr| !allowed.allows_address(*to) || is_proxy_only(allowed, &question.name, *to);
    let to_pin = addresses.into_iter().filter(needs_pin).collect();
    Some(Filtered { message, to_pin })
}

pub(super) fn answered_addresses(message: &Message) -> Vec<Ipv4Addr> {
    let addresses = message.answers.iter().filter_map(|record| match &record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    });
    addresses.collect()
}

/// Returns the reason for the outcome of a lookup. `address` is the first answer, if there was one.
pub(super) fn explain<'a>(
    rules: &'a Ruleset,
    name: &str,
    address: Option<Ipv4Addr>,
    outcome: egress::Action,
) -> Decision<'a> {
    let decision =
        address.map_or_else(|| rules.lookup(name), |address| rules.connection(Some(name), address));
    match outcome == egress::Action::Deny && decision.verdict != egress::Verdict::Deny {
        true => ISOLATION,
        false => decision,
    }
}

/// Returns the queried name and its CNAME chain, in lowercase.
fn aliases(message: &Message, queried: &Name) -> BTreeSet<Name> {
    let mut names = BTreeSet::from([queried.to_lowercase()]);
    // Each round follows at least one alias or is the last.
    for _ in 0..=message.answers.len() {
        let before = names.len();
        for record in &message.answers {
            if let RData::CNAME(target) = &record.data
                && names.contains(&record.name.to_lowercase())
            {
                names.insert(target.0.to_lowercase());
            }
        }
        if names.len() == before {
            break;
        }
    }
    names
}

#[cfg(test)]
mod tests;
