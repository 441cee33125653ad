//! Tracks the firewall set elements of restricted sandboxes and computes the changes between policies.
//! Performs no I/O. Unrestricted sandboxes need no elements.
//!
//! A sandbox must be restricted before it runs, because its `Restricted` element is what enables default
//! deny.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use serde_json::Value;

use super::elements::{Change, Element, Set};
use super::listing::Listing;
use super::rules::PIN_TTL_S;

/// Maximum number of DNS-resolved addresses allowed for one sandbox at a time.
const PINS_PER_SANDBOX_MAX: usize = 512;

#[derive(Default)]
pub(super) struct Ledger {
    restricted: BTreeMap<Ipv4Addr, Allowlist>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Allowlist {
    networks: BTreeSet<Ipv4Net>,
    pins: BTreeMap<Ipv4Addr, Pin>,
}

#[derive(Debug, PartialEq, Eq)]
struct Pin {
    name: String,
    expires_at: Instant,
}

impl Ledger {
    /// Rebuilds the ledger from the kernel's sets, which a previous process may have filled. Fails closed by
    /// returning changes that remove unrecognized elements.
    pub(super) fn adopt(&mut self, listing: &Listing, now: Instant) -> Vec<Change> {
        let known = std::mem::take(&mut self.restricted);
        let mut changes = Vec::new();
        for element in listing.elements(&Set::Restricted.name()) {
            match element.value.as_str().and_then(|address| address.parse().ok()) {
                Some(address) => drop(self.restricted.entry(address).or_default()),
                None => {
                    tracing::warn!(%element.value, "unrecognized element in the restricted set")
                }
            }
        }
        for element in listing.elements(&Set::Allowed.name()) {
            let Some((from, to)) = parse_pair(element.value) else {
                tracing::warn!(%element.value, "unrecognized element in the allowed set; flushing the set");
                self.restricted.values_mut().for_each(|allowlist| allowlist.networks.clear());
                changes.push(Change::Flush(Set::Allowed));
                break;
            };
            self.restricted.entry(from).or_default().networks.insert(to);
        }
        for element in listing.elements(&Set::Pinned.name()) {
            let Some((from, to)) = parse_pair(element.value).filter(|(_, to)| to.prefix_len() == 32) else {
                tracing::warn!(%element.value, "unrecognized element in the pinned set; flushing the set");
                self.restricted.values_mut().for_each(|allowlist| allowlist.pins.clear());
                changes.push(Change::Flush(Set::Pinned));
                break;
            };
            let to = to.addr();
            let known =
                known.get(&from).and_then(|allowlist| allowlist.pins.get(&to)).map(|pin| pin.name.clone());
            match element.comment.map(str::to_owned).or(known) {
                Some(name) => {
                    let expires_at = now + Duration::from_secs(element.expires_s.unwrap_or(0));
                    self.restricted.entry(from).or_default().pins.insert(to, Pin { name, expires_at });
                }
                None => changes.push(Change::Delete(pinned(from, to, ""))),
            }
        }
        changes
    }

    /// Returns the changes that refill empty sets. Pins return too, because clients cache DNS responses.
    pub(super) fn refill(&self) -> Vec<Change> {
        let mut elements = Vec::new();
        for (from, Allowlist { networks, pins }) in &self.restricted {
            elements.push(Element::Restricted(*from));
            elements.extend(networks.iter().map(|network| Element::Allowed(*from, *network)));
            elements.extend(pins.iter().map(|(to, pin)| pinned(*from, *to, &pin.name)));
        }
        elements.into_iter().map(Change::Add).collect()
    }

    pub(super) fn restricted(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.restricted.keys().copied()
    }

    /// Returns the sandbox's pinned addresses, each with the name that last resolved to it.
    pub(super) fn pins(&self, address: Ipv4Addr) -> impl Iterator<Item = (Ipv4Addr, &str)> {
        let pins = self.restricted.get(&address).into_iter().flat_map(|allowlist| &allowlist.pins);
        pins.map(|(to, pin)| (*to, pin.name.as_str()))
    }

    /// Restricts the sandbox to `networks` and to the pinned addresses of names that are still allowed.
    pub(super) fn restrict(
        &mut self,
        address: Ipv4Addr,
        networks: &[Ipv4Net],
        still_allowed: impl Fn(&str, Ipv4Addr) -> bool,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        let allowlist = self.restricted.entry(address).or_default();
        changes.push(Change::Add(Element::Restricted(address)));
        // Interval sets reject overlapping elements.
        let networks: BTreeSet<Ipv4Net> = Ipv4Net::aggregate(&networks.to_vec()).into_iter().collect();
        for network in allowlist.networks.difference(&networks) {
            changes.push(Change::Delete(Element::Allowed(address, *network)));
        }
        for network in &networks {
            changes.push(Change::Add(Element::Allowed(address, *network)));
        }
        allowlist.networks = networks;
        allowlist.pins.retain(|to, pin| {
            let keep = still_allowed(&pin.name, *to);
            if !keep {
                changes.push(Change::Delete(pinned(address, *to, "")));
            }
            keep
        });
        changes
    }

    /// Removes all of the sandbox's restrictions.
    pub(super) fn unrestrict(&mut self, address: Ipv4Addr) -> Vec<Change> {
        let mut changes = Vec::new();
        let Some(allowlist) = self.restricted.remove(&address) else { return changes };
        changes.push(Change::Delete(Element::Restricted(address)));
        for network in &allowlist.networks {
            changes.push(Change::Delete(Element::Allowed(address, *network)));
        }
        for to in allowlist.pins.keys() {
            changes.push(Change::Delete(pinned(address, *to, "")));
        }
        changes
    }

    /// Allows the addresses that `name` resolved to. Returns `None` if the sandbox is at its pin limit or is
    /// unrestricted.
    pub(super) fn pin(
        &mut self,
        address: Ipv4Addr,
        name: &str,
        targets: &[Ipv4Addr],
        now: Instant,
    ) -> Option<Vec<Change>> {
        let mut changes = Vec::new();
        let allowlist = self.restricted.get_mut(&address)?;
        let fresh = targets.iter().filter(|to| !allowlist.pins.contains_key(to)).count();
        if allowlist.pins.len() + fresh > PINS_PER_SANDBOX_MAX {
            // Checked before evicting, so that the ledger never forgets a pin that the kernel still has.
            if allowlist.pins.values().filter(|pin| pin.expires_at > now).count() + fresh
                > PINS_PER_SANDBOX_MAX
            {
                return None;
            }
            allowlist.pins.retain(|to, pin| {
                let keep = pin.expires_at > now;
                if !keep {
                    // Delete explicitly, because an active connection may have extended the kernel's timeout.
                    changes.push(Change::Delete(pinned(address, *to, "")));
                }
                keep
            });
        }
        let expires_at = now + Duration::from_secs(PIN_TTL_S.into());
        for to in targets {
            // Adding an element that exists would not extend its timeout.
            changes.push(Change::Delete(pinned(address, *to, "")));
            changes.push(Change::Add(pinned(address, *to, name)));
            allowlist.pins.insert(*to, Pin { name: name.to_owned(), expires_at });
        }
        Some(changes)
    }

    /// Returns whether the address is pinned for this name with enough time left that it needs no refresh.
    pub(super) fn is_pinned(&self, address: Ipv4Addr, name: &str, to: Ipv4Addr, now: Instant) -> bool {
        let threshold = now + Duration::from_secs(u64::from(PIN_TTL_S) / 2);
        let existing = self.restricted.get(&address).and_then(|existing| existing.pins.get(&to));
        existing.is_some_and(|pin| pin.name == name && pin.expires_at > threshold)
    }
}

fn pinned(from: Ipv4Addr, to: Ipv4Addr, name: &str) -> Element {
    Element::Pinned { from, to, name: name.to_owned(), timeout_s: PIN_TTL_S }
}

fn parse_pair(value: &Value) -> Option<(Ipv4Addr, Ipv4Net)> {
    let [from, to] = value["concat"].as_array()?.as_slice() else { return None };
    let network = match to.as_str() {
        Some(address) => Ipv4Net::from(address.parse::<Ipv4Addr>().ok()?),
        None => {
            let bits = u8::try_from(to["prefix"]["len"].as_u64()?).ok()?;
            Ipv4Net::new(to["prefix"]["addr"].as_str()?.parse().ok()?, bits).ok()?
        }
    };
    Some((from.as_str()?.parse().ok()?, network))
}

#[cfg(test)]
mod tests;
