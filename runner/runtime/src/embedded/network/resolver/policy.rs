//! Decides which DNS queries are forwarded upstream, and filters the responses. Performs no I/O.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use atoll_api::egress::{Allowed, Network};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use super::wire::Question;
use crate::embedded::network::restrictions::{Restriction, allows};
use crate::embedded::network::rules;

pub(super) enum Verdict {
    Refuse,
    Nothing,
    Ask(Purpose),
}

pub(super) enum Purpose {
    /// Returns the response unchanged.
    Everything,
    /// Pins the resolved addresses, except private ones outside the allowlist.
    Open(Arc<Allowed>),
    /// Returns only addresses in the allowed networks.
    Within(Arc<Allowed>),
}

pub(super) struct Sifted {
    pub(super) message: Message,
    /// Addresses to allow in the firewall.
    pub(super) opens: Vec<Ipv4Addr>,
}

/// Decides how to handle a query. With a domain allowlist, only those domains resolve. With only a network
/// allowlist, any name resolves to addresses in those networks, so data can still be exfiltrated through DNS
/// queries.
pub(super) fn decide(question: &Question, restriction: Option<&Restriction>) -> Verdict {
    let purpose = match restriction {
        None => Purpose::Everything,
        Some(Restriction::Untold) => return Verdict::Refuse,
        Some(Restriction::Told(allowed)) => match &**allowed {
            Allowed::Everybody => Purpose::Everything,
            Allowed::Nobody => return Verdict::Refuse,
            Allowed::Only { .. } if !question.name.is_empty() && allows(allowed, &question.name) => {
                Purpose::Open(allowed.clone())
            }
            Allowed::Only { domains, .. } if domains.is_empty() => Purpose::Within(allowed.clone()),
            Allowed::Only { .. } => return Verdict::Refuse,
        },
    };
    match (question.query.query_type, &purpose) {
        (RecordType::ANY | RecordType::AXFR | RecordType::IXFR, _) => Verdict::Refuse,
        // Sandboxes have no IPv6.
        (RecordType::AAAA, _) => Verdict::Nothing,
        (_, Purpose::Everything) => Verdict::Ask(purpose),
        // These records may carry address hints that would not be pinned.
        (RecordType::HTTPS | RecordType::SVCB, _) => Verdict::Nothing,
        (RecordType::A, _) | (_, Purpose::Open(_)) => Verdict::Ask(purpose),
        (_, Purpose::Within(_)) => Verdict::Refuse,
    }
}

/// Filters an upstream response. Returns `None` if it has addresses but none of them is allowed.
pub(super) fn sift(found: Message, question: &Question, purpose: &Purpose) -> Option<Sifted> {
    let allowed = match purpose {
        Purpose::Everything => return Some(Sifted { message: found, opens: Vec::new() }),
        Purpose::Open(allowed) | Purpose::Within(allowed) => allowed,
    };
    let listed = |address: Ipv4Addr| match &**allowed {
        Allowed::Only { networks, .. } => networks.iter().any(|network: &Network| network.contains(address)),
        Allowed::Everybody | Allowed::Nobody => false,
    };
    let may_have = |address: Ipv4Addr| match purpose {
        Purpose::Within(_) => listed(address),
        Purpose::Open(_) | Purpose::Everything => listed(address) || rules::is_public(address),
    };
    let mut message = found;
    message.additionals.clear();
    // Drop records for unrelated names, which could otherwise pin arbitrary addresses.
    let names = aliases(&message, &question.query.name);
    message.answers.retain(|record| names.contains(&record.name.to_lowercase()));
    let had_addresses = message.answers.iter().any(|record| matches!(record.data, RData::A(_)));
    message.answers.retain(|record| match &record.data {
        RData::A(address) => may_have(address.0),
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
    let opens = match purpose {
        Purpose::Open(_) => addresses.into_iter().filter(|address| !listed(*address)).collect(),
        Purpose::Within(_) | Purpose::Everything => Vec::new(),
    };
    Some(Sifted { message, opens })
}

/// Returns the queried name and its CNAME chain, in lowercase.
fn aliases(message: &Message, asked: &Name) -> BTreeSet<Name> {
    let mut names = BTreeSet::from([asked.to_lowercase()]);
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
