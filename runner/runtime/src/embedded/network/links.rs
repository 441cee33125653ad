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
    present: BTreeMap<Ipv4Addr, Present>,
}

#[derive(Debug)]
struct Present {
    sandbox_id: SandboxId,
    link: Option<Link>,
}

impl Links {
    pub(super) fn enter(&mut self, address: Ipv4Addr, sandbox_id: SandboxId, link: Option<&Link>) {
        self.present.insert(address, Present { sandbox_id, link: link.cloned() });
    }

    pub(super) fn leave(&mut self, address: Ipv4Addr) {
        self.present.remove(&address);
    }

    /// All pairs that share a network, in both directions.
    pub(super) fn pairs(&self) -> BTreeSet<Pair> {
        // The usual case, checked first because this runs at every start.
        if self.present.values().all(|present| present.link.is_none()) {
            return BTreeSet::new();
        }
        let mut networks: BTreeMap<SandboxId, Vec<Ipv4Addr>> = BTreeMap::new();
        for (address, present) in &self.present {
            networks.entry(present.network()).or_default().push(*address);
        }
        let mut pairs = BTreeSet::new();
        for addresses in networks.values() {
            for one in addresses {
                pairs.extend(addresses.iter().filter(|other| *other != one).map(|other| (*one, *other)));
            }
        }
        pairs
    }

    /// Resolves a lowercase sandbox name or ID within the private network of `source`.
    pub(super) fn find(&self, asking: Ipv4Addr, name: &str) -> Option<Ipv4Addr> {
        let network = self.present.get(&asking)?.network();
        let members = || self.present.iter().filter(move |(_, present)| present.network() == network);
        let named = members().find_map(|(_, present)| {
            let link = present.link.as_ref()?;
            let is_named = |own: &str| own.eq_ignore_ascii_case(name);
            // The link target has no link itself, so its name comes from the other members' links.
            let to = is_named(&link.to_name).then_some(link.to);
            is_named(&link.name).then_some(present.sandbox_id).or(to)
        });
        let meant = named.or_else(|| name.parse().ok())?;
        members().find(|(_, present)| present.sandbox_id == meant).map(|(address, _)| *address)
    }
}

impl Present {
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

    fn at(n: u8) -> Ipv4Addr {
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
            links.enter(at(n), id(n), link.as_ref());
        }
        links
    }

    #[test]
    fn those_that_are_linked_to_the_same_one_share_a_network_with_it_and_with_nobody_else() {
        let mut links = links();
        let both_ways = |pairs: &[(u8, u8)]| -> BTreeSet<Pair> {
            pairs.iter().flat_map(|(one, other)| [(at(*one), at(*other)), (at(*other), at(*one))]).collect()
        };

        assert_eq!(links.pairs(), both_ways(&[(1, 2), (1, 3), (2, 3), (4, 5)]));
        links.leave(at(1));
        assert_eq!(links.pairs(), both_ways(&[(2, 3), (4, 5)]));
        links.enter(at(9), id(1), None);
        assert_eq!(links.pairs(), both_ways(&[(9, 2), (9, 3), (2, 3), (4, 5)]));
    }

    #[test]
    fn names_and_ids_lead_to_who_has_them_in_the_askers_own_network() {
        let links = links();

        for (asking, name, found) in [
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
            assert_eq!(links.find(at(asking), name), found.map(at), "{asking} {name}");
        }
        assert_eq!(links.find(at(1), &id(2).to_string()), Some(at(2)));
        assert_eq!(links.find(at(3), &id(1).to_string()), Some(at(1)));
        assert_eq!(links.find(at(3), &id(5).to_string()), None);
    }
}
