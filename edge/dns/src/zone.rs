//! The records of the cluster's domain, as a pure function of one node's view of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use atoll_api::cluster_domain::{DnsChallenge, DomainName, PREVIEW_LABEL, REGION_LABEL, SSH_LABEL};
use atoll_api::ids::{RegionName, RegionOrdinal};
use atoll_api::preview_host::{PreviewHost, PreviewSubject};
use hickory_proto::rr::rdata::{A, AAAA, NS, SOA, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

/// The TTL of addresses, challenges and negative answers. It is part of the failover time.
const TTL_S: u32 = 5;
/// The TTL of the name servers' own records, which do not depend on health.
const NAME_SERVER_TTL_S: u32 = 300;
/// The most addresses in one answer. Each answer has a different selection.
const ADDRESSES_MAX: usize = 4;

/// One name server's view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone {
    pub domain: DomainName,
    /// The SOA serial. There are no secondary servers, so it identifies the cluster instead of a version.
    pub serial: u32,
    pub name_servers: Vec<NameServer>,
    pub regions: BTreeMap<RegionOrdinal, RegionName>,
    pub nodes: Vec<HealthyNode>,
    /// Whether this name server reaches the leader of the `cluster` group. If not, it may be partitioned from nodes
    /// that are healthy.
    pub has_quorum: bool,
    pub challenges: Vec<DnsChallenge>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameServer {
    pub name: String,
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthyNode {
    pub region: RegionName,
    pub addresses: Vec<IpAddr>,
    pub is_cordoned: bool,
    /// The regions to which the node cannot forward requests.
    pub unreachable_regions: BTreeSet<RegionName>,
    /// Whether the node serves SSH on the port that SSH commands name.
    pub serves_ssh: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The name exists. The list is empty if it has no record of the requested type.
    Records(Vec<Record>),
    NoSuchName,
    /// This server cannot tell. Resolvers then ask another name server, and do not cache a wrong answer.
    Unknown,
    OtherZone,
}

/// The nodes that a name stands for.
#[derive(Clone, Copy)]
enum Target<'a> {
    Cluster,
    Region(&'a RegionName),
    Ssh,
}

impl Zone {
    /// Answers a question. `rotation` selects the first of several equivalent addresses.
    pub(crate) fn answer(&self, name: &Name, kind: RecordType, rotation: usize) -> Answer {
        let host = host_name(name);
        if !self.domain.contains(&host) {
            return Answer::OtherZone;
        }
        let is_apex = host == self.domain.as_str();
        let records = |ttl: u32, data: Vec<RData>| {
            Answer::Records(
                data.into_iter().map(|data| Record::from_rdata(name.clone(), ttl, data)).collect(),
            )
        };
        if let Some(server) = self.name_servers.iter().find(|server| server.name == host) {
            return match server.addresses.is_empty() {
                true => Answer::Unknown,
                false => records(NAME_SERVER_TTL_S, address_data(server.addresses.iter(), kind)),
            };
        }
        // These names exist even without a challenge, because resolvers cache NXDOMAIN for every record type.
        if host.starts_with('_') {
            let challenges = self.challenges.iter().filter(|challenge| challenge.name == host);
            return match kind {
                RecordType::TXT if !self.has_quorum => Answer::Unknown,
                RecordType::TXT => records(TTL_S, challenges.filter_map(txt_data).collect()),
                _ => Answer::Records(Vec::new()),
            };
        }
        let Some(target) = self.target(&host) else { return Answer::NoSuchName };
        match kind {
            RecordType::SOA if is_apex => Answer::Records(self.soa(name).into_iter().collect()),
            RecordType::NS if is_apex => {
                let names = self.name_servers.iter().filter_map(|server| absolute_name(&server.name));
                records(NAME_SERVER_TTL_S, names.map(|name| RData::NS(NS(name))).collect())
            }
            RecordType::A | RecordType::AAAA => {
                let nodes = self.select(target);
                if nodes.is_empty() {
                    return Answer::Unknown;
                }
                let mut data = address_data(nodes.iter().flat_map(|node| &node.addresses), kind);
                let first = rotation.checked_rem(data.len()).unwrap_or(0);
                data.rotate_left(first);
                data.truncate(ADDRESSES_MAX);
                records(TTL_S, data)
            }
            _ => Answer::Records(Vec::new()),
        }
    }

    /// Returns the SOA record for a name in the zone. Its names reuse the letter case of `name`, so that they compress.
    pub(crate) fn soa(&self, name: &Name) -> Option<Record> {
        let apex = name.trim_to(self.domain.as_str().split('.').count());
        let primary = self.name_servers.first()?.name.split('.').next()?;
        let (primary, mailbox) = (apex.prepend_label(primary).ok()?, apex.prepend_label("hostmaster").ok()?);
        let soa = SOA::new(primary, mailbox, self.serial, 3600, 600, 86_400, TTL_S);
        Some(Record::from_rdata(apex, TTL_S, RData::SOA(soa)))
    }

    /// Returns `None` if the name does not exist. Most names do, as with a wildcard record, so that names that the
    /// operator used before the delegation still reach the nodes.
    fn target(&self, host: &str) -> Option<Target<'_>> {
        let (first, parent) = host.split_once('.')?;
        match self.domain.child_label(host) {
            None => Some(Target::Cluster),
            Some(PREVIEW_LABEL | REGION_LABEL) if parent == self.domain.as_str() => Some(Target::Cluster),
            Some(REGION_LABEL) => {
                let is_region_name =
                    parent.split_once('.').is_some_and(|(_, rest)| rest == self.domain.as_str());
                let region = self.regions.values().find(|region| is_region_name && region.as_str() == first);
                region.map(Target::Region)
            }
            Some(SSH_LABEL) => Some(Target::Ssh),
            Some(label) if label.strip_prefix("ns").is_some_and(|number| number.parse::<u8>().is_ok()) => {
                None
            }
            Some(_) => Some(self.preview_region(first).map_or(Target::Cluster, Target::Region)),
        }
    }

    /// Reads the region from the sandbox ID or token in a preview's label. The answer does not reveal whether the
    /// sandbox exists.
    fn preview_region(&self, label: &str) -> Option<&RegionName> {
        let (port, subject) = label.strip_prefix("tcp-").unwrap_or(label).split_once('-')?;
        let ordinal = match PreviewHost::from_parts(port, subject).ok()?.subject {
            PreviewSubject::Sandbox(sandbox_id) => sandbox_id.region(),
            PreviewSubject::Signed(token) => token.region(),
        };
        self.regions.get(&ordinal)
    }

    /// Returns the best nodes for a name. Cordoned nodes are the last resort, because the operator needs the API to
    /// uncordon them.
    fn select(&self, target: Target<'_>) -> Vec<&HealthyNode> {
        let mut nodes: Vec<&HealthyNode> = self.nodes.iter().collect();
        let mut region = None;
        match target {
            Target::Cluster => {}
            Target::Ssh => nodes.retain(|node| node.serves_ssh),
            Target::Region(name) => region = Some(name),
        }
        nodes.retain(|node| region.is_none_or(|region| !node.unreachable_regions.contains(region)));
        let is_remote = |node: &HealthyNode| region.is_some_and(|region| node.region != *region);
        // The nodes on this side of a partition could not forward requests to the region.
        if !self.has_quorum && nodes.iter().copied().all(is_remote) {
            return Vec::new();
        }
        let rank = |node: &HealthyNode| (node.is_cordoned, is_remote(node));
        let best = nodes.iter().copied().map(rank).min();
        nodes.retain(|node| Some(rank(node)) == best);
        nodes
    }
}

/// Returns `None` for a value above 255 bytes, which no ACME challenge has.
fn txt_data(challenge: &DnsChallenge) -> Option<RData> {
    TXT::try_new([challenge.value.as_bytes()].into_iter()).ok().map(RData::TXT)
}

/// Returns the distinct addresses of the family that `kind` asks for.
fn address_data<'a>(addresses: impl Iterator<Item = &'a IpAddr>, kind: RecordType) -> Vec<RData> {
    let mut addresses: Vec<IpAddr> = addresses.copied().collect();
    addresses.sort();
    addresses.dedup();
    let data = addresses.into_iter().filter_map(|address| match (address, kind) {
        (IpAddr::V4(address), RecordType::A) => Some(RData::A(A(address))),
        (IpAddr::V6(address), RecordType::AAAA) => Some(RData::AAAA(AAAA(address))),
        _ => None,
    });
    data.collect()
}

/// Returns the name in lower case, without a trailing dot. Bytes that no host name has become `?`, so that a dot
/// within a label cannot pass for a separator.
pub(crate) fn host_name(name: &Name) -> String {
    let character = |byte: &u8| match byte.is_ascii_alphanumeric() || matches!(*byte, b'-' | b'_') {
        true => char::from(byte.to_ascii_lowercase()),
        false => '?',
    };
    let labels: Vec<String> = name.iter().map(|label| label.iter().map(character).collect()).collect();
    labels.join(".")
}

pub(crate) fn absolute_name(host: &str) -> Option<Name> {
    Name::from_ascii(format!("{host}.")).ok()
}
