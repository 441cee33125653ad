//! Translates a sandbox's [`Ruleset`] into firewall set elements. Performs no I/O.

use std::net::Ipv4Addr;

use atoll_api::egress::{Network, Ruleset, Verdict};
use atoll_api::public_address::is_public_or_documentation;
use ipnet::Ipv4Net;

/// The networks that a sandbox can reach without resolving a name: `allowed` minus `blocked`.
pub(super) struct Networks {
    pub(super) allowed: Vec<Ipv4Net>,
    pub(super) blocked: Vec<Ipv4Net>,
}

impl Networks {
    /// Chooses the shorter representation, because the complement of a single address is 32 networks.
    pub(super) fn of(ruleset: &Ruleset) -> Networks {
        let aggregate = |networks: Vec<Network>| {
            let networks = networks.iter().map(|it| Ipv4Net::new_assert(it.address(), it.prefix_bits()));
            Ipv4Net::aggregate(&networks.collect())
        };
        let (allowed, blocked) = ruleset.partition();
        let (allowed, blocked) = (aggregate(allowed), aggregate(blocked));
        // After a rollback, an earlier release adopts the elements of allow lists and ignores `blocked`.
        match blocked.len() < allowed.len() && !ruleset.has_allowlists() {
            true => Networks { allowed: vec![Ipv4Net::default()], blocked },
            false => Networks { allowed, blocked: Vec::new() },
        }
    }
}

/// Returns whether `name` may resolve to `address`. A name never grants access to a private address.
pub(super) fn permits(ruleset: &Ruleset, name: &str, address: Ipv4Addr) -> bool {
    ruleset.connection(Some(name), address).verdict != Verdict::Deny
        && (is_public_or_documentation(address) || ruleset.allows_address(address))
}

/// Returns whether the address may be reached only through the proxy.
pub(super) fn is_proxy_only(ruleset: &Ruleset, name: &str, address: Ipv4Addr) -> bool {
    ruleset.connection(Some(name), address).verdict == Verdict::Inspect
}
