//! Tracks private networks, each made up of one sandbox and the sandboxes linked to it. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Link;

/// A sandbox's address, and the address of another one that it may reach.
pub(super) type Pair = (Ipv4Addr, Ipv4Addr);

/// All running sandboxes, because others may be linked to any of them.
#[derive(Debug, Default)]
pub(super) struct Links {
    members: BTreeMap<Ipv4Addr, Member>,
}

#[derive(Debug)]
struct Member {
    sandbox_id: SandboxId,
    link: Option<Link>,
}

impl Links {
    pub(super) fn insert(&mut self, address: Ipv4Addr, sandbox_id: SandboxId, link: Option<&Link>) {
        self.members.insert(address, Member { sandbox_id, link: link.cloned() });
    }

    pub(super) fn remove(&mut self, address: Ipv4Addr) {
        self.members.remove(&address);
    }

    pub(super) fn sandbox_at(&self, address: Ipv4Addr) -> Option<SandboxId> {
        self.members.get(&address).map(|member| member.sandbox_id)
    }

    /// All pairs that share a network, in both directions.
    pub(super) fn pairs(&self) -> BTreeSet<Pair> {
        // The usual case, checked first because this runs at every start.
        if self.members.values().all(|member| member.link.is_none()) {
            return BTreeSet::new();
        }
        let mut networks: BTreeMap<SandboxId, Vec<Ipv4Addr>> = BTreeMap::new();
        for (address, member) in &self.members {
            networks.entry(member.network()).or_default().push(*address);
        }
        let mut pairs = BTreeSet::new();
        for addresses in networks.values() {
            for first in addresses {
                pairs.extend(addresses.iter().filter(|other| *other != first).map(|other| (*first, *other)));
            }
        }
        pairs
    }

    /// Resolves a lowercase sandbox name or ID within the private network of `source`.
    pub(super) fn find(&self, source: Ipv4Addr, name: &str) -> Option<Ipv4Addr> {
        let network = self.members.get(&source)?.network();
        let members = || self.members.iter().filter(move |(_, member)| member.network() == network);
        let named = members().find_map(|(_, member)| {
            let link = member.link.as_ref()?;
            let is_named = |candidate: &str| candidate.eq_ignore_ascii_case(name);
            // The link target has no link itself, so its name comes from the other members' links.
            let to = is_named(&link.to_name).then_some(link.to);
            is_named(&link.name).then_some(member.sandbox_id).or(to)
        });
        let target = named.or_else(|| name.parse().ok())?;
        members().find(|(_, member)| member.sandbox_id == target).map(|(address, _)| *address)
    }
}

impl Member {
    /// A network is identified by the sandbox that the others are linked to.
    fn network(&self) -> SandboxId {
        self.link.as_ref().map_or(self.sandbox_id, |link| link.to)
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;

    use super::*;

    fn id(n: u8) -> SandboxId {
        SandboxId::new(RegionOrdinal::new(0).unwrap(), [n; 14])
    }

    fn address(n: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 88, 0, n)
    }

    fn link(to: u8, name: &str) -> Link {
        Link { to: id(to), to_name: "App".into(), name: name.into() }
    }

    /// 1 is linked with 2 and 3, and 4 with 5; 6 is alone.
    fn links() -> Links {
        let mut links = Links::default();
        for (n, link) in [
            (1, None),
            (2, Some(link(1, "db"))),
            (3, Some(link(1, "cache"))),
            (4, None),
            (5, Some(link(4, "db"))),
            (6, None),
        ] {
            links.insert(address(n), id(n), link.as_ref());
        }
        links
    }

    #[test]
    fn only_sandboxes_with_the_same_link_target_are_paired() {
        let mut links = links();
        let both_ways = |pairs: &[(u8, u8)]| -> BTreeSet<Pair> {
            pairs
                .iter()
                .flat_map(|(first, other)| {
                    [(address(*first), address(*other)), (address(*other), address(*first))]
                })
                .collect()
        };

        assert_eq!(links.pairs(), both_ways(&[(1, 2), (1, 3), (2, 3), (4, 5)]));
        links.remove(address(1));
        assert_eq!(links.pairs(), both_ways(&[(2, 3), (4, 5)]));
        links.insert(address(9), id(1), None);
        assert_eq!(links.pairs(), both_ways(&[(9, 2), (9, 3), (2, 3), (4, 5)]));
    }

    #[test]
    fn names_and_ids_resolve_within_the_source_network() {
        let links = links();

        for (source, name, found) in [
            (2, "app", Some(1)),
            (2, "cache", Some(3)),
            (1, "db", Some(2)),
            (4, "db", Some(5)),
            (5, "app", Some(4)),
            (4, "cache", None),
            (6, "db", None),
            (6, "app", None),
            (7, "app", None),
        ] {
            assert_eq!(links.find(address(source), name), found.map(address), "{source} {name}");
        }
        assert_eq!(links.find(address(1), &id(2).to_string()), Some(address(2)));
        assert_eq!(links.find(address(3), &id(1).to_string()), Some(address(1)));
        assert_eq!(links.find(address(3), &id(5).to_string()), None);
    }
}
