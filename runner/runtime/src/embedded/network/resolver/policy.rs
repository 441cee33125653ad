//! Decides which DNS queries are forwarded upstream, and filters the responses. Performs no I/O.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use atoll_api::egress::{AllowedEgress, Network};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use super::wire::Question;
use crate::embedded::network::restrictions::{Restriction, allows};
use crate::embedded::network::rules;

pub(super) enum Verdict {
    Refuse,
    NoData,
    Forward(FilterMode),
}

pub(super) enum FilterMode {
    /// Returns the response unchanged.
    Unfiltered,
    /// Pins the resolved addresses, except private ones outside the allowlist.
    Pin(Arc<AllowedEgress>),
    /// Returns only addresses in the allowed networks.
    AllowedNetworks(Arc<AllowedEgress>),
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
        Some(Restriction::Known(allowed)) => match &**allowed {
            AllowedEgress::All => FilterMode::Unfiltered,
            AllowedEgress::Nothing => return Verdict::Refuse,
            AllowedEgress::Only { .. } if !question.name.is_empty() && allows(allowed, &question.name) => {
                FilterMode::Pin(allowed.clone())
            }
            AllowedEgress::Only { domains, .. } if domains.is_empty() => {
                FilterMode::AllowedNetworks(allowed.clone())
            }
            AllowedEgress::Only { .. } => return Verdict::Refuse,
        },
    };
    match (question.query.query_type, &mode) {
        (RecordType::ANY | RecordType::AXFR | RecordType::IXFR, _) => Verdict::Refuse,
        // Sandboxes have no IPv6.
        (RecordType::AAAA, _) => Verdict::NoData,
        (_, FilterMode::Unfiltered) => Verdict::Forward(mode),
        // These records may carry address hints that would not be pinned.
        (RecordType::HTTPS | RecordType::SVCB, _) => Verdict::NoData,
        (RecordType::A, _) | (_, FilterMode::Pin(_)) => Verdict::Forward(mode),
        (_, FilterMode::AllowedNetworks(_)) => Verdict::Refuse,
    }
}

/// Filters an upstream response. Returns `None` if it has addresses but none of them is allowed.
pub(super) fn filter_response(response: Message, question: &Question, mode: &FilterMode) -> Option<Filtered> {
    let allowed = match mode {
        FilterMode::Unfiltered => return Some(Filtered { message: response, to_pin: Vec::new() }),
        FilterMode::Pin(allowed) | FilterMode::AllowedNetworks(allowed) => allowed,
    };
    let listed = |address: Ipv4Addr| match &**allowed {
        AllowedEgress::Only { networks, .. } => {
            networks.iter().any(|network: &Network| network.contains(address))
        }
        AllowedEgress::All | AllowedEgress::Nothing => false,
    };
    let is_permitted = |address: Ipv4Addr| match mode {
        FilterMode::AllowedNetworks(_) => listed(address),
        FilterMode::Pin(_) | FilterMode::Unfiltered => listed(address) || rules::is_public(address),
    };
    let mut message = response;
    message.additionals.clear();
    // Drop records for unrelated names, which could otherwise pin arbitrary addresses.
    let names = aliases(&message, &question.query.name);
    message.answers.retain(|record| names.contains(&record.name.to_lowercase()));
    let had_addresses = message.answers.iter().any(|record| matches!(record.data, RData::A(_)));
    message.answers.retain(|record| match &record.data {
        RData::A(address) => is_permitted(address.0),
        RData::AAAA(_) => false,
        _ => true,
    });
    let addresses: BTreeSet<Ipv4Addr> = message
        .answers
        .iter()
        .filter_map(|record| match &record.data {
            RData::A(address) => Some(address.0),
            _ => None,
        })
        .collect();
    if had_addresses && addresses.is_empty() {
        return None;
    }
    if message.metadata.response_code == ResponseCode::NoError && !addresses.is_empty() {
        message.authorities.clear();
    }
    let to_pin = match mode {
        FilterMode::Pin(_) => addresses.into_iter().filter(|address| !listed(*address)).collect(),
        FilterMode::AllowedNetworks(_) | FilterMode::Unfiltered => Vec::new(),
    };
    Some(Filtered { message, to_pin })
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
