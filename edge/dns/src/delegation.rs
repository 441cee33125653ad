//! Checks whether the domain is delegated to the cluster.
//!
//! The check asks the parent zone's servers first. Asking a resolver about a name that does not exist yet would make it
//! cache that answer, often for an hour.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use atoll_api::cluster_domain::{DNS_PORT, DomainName};
use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::respond::QUERY_BYTES_MAX;
use crate::zone::{NameServer, absolute_name, host_name};

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for finding and asking the parent zone's servers.
const PARENT_TIMEOUT: Duration = Duration::from_secs(6);
/// The most resolvers, and the most servers of the parent zone, that a check tries.
const SERVERS_MAX: usize = 3;
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The delegation that the cluster expects.
#[derive(Debug, Clone)]
pub struct Check {
    pub domain: DomainName,
    /// See [`crate::Zone::serial`].
    pub serial: u32,
    pub name_servers: Vec<NameServer>,
    /// Whether the check ends if the parent zone has no delegation. Otherwise a resolver may still know the domain,
    /// through a private forwarding rule.
    pub requires_parent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// Whether this machine's resolver gets its answers from the cluster.
    pub works: bool,
    /// The records that the operator must change. Some may be wrong even if the delegation works.
    pub problems: Vec<String>,
}

/// The parent zone's NS records for the domain, each with its glue.
type Referral = BTreeMap<String, Vec<IpAddr>>;

impl Check {
    pub fn run(self) -> Pin<Box<dyn Future<Output = Verdict> + Send>> {
        Box::pin(async move {
            let resolvers = resolvers(&tokio::fs::read_to_string(RESOLV_CONF).await.unwrap_or_default());
            let domain = &self.domain;
            let parent = timeout(PARENT_TIMEOUT, ask_parent(&resolvers, domain)).await.ok().flatten();
            let mut problems = match &parent {
                Some((zone, referral)) if referral.is_empty() => {
                    let problems =
                        vec![format!("the zone {zone} has no NS records for {domain}; create them")];
                    let works = !self.requires_parent && self.is_resolved(&resolvers).await;
                    return Verdict { works, problems: if works { Vec::new() } else { problems } };
                }
                Some((zone, referral)) => differences(zone, referral, &self.name_servers),
                None => Vec::new(),
            };
            let works = self.is_resolved(&resolvers).await;
            if !works {
                problems.push(format!(
                    "this node's resolver gets no answer from the cluster for {domain}; check the records, open port \
                     53 for UDP and TCP, and wait for cached answers to expire"
                ));
            }
            Verdict { works, problems }
        })
    }

    async fn is_resolved(&self, resolvers: &[IpAddr]) -> bool {
        let is_own = |record: &Record| matches!(&record.data, RData::SOA(soa) if soa.serial == self.serial);
        let response = resolve(resolvers, self.domain.as_str(), RecordType::SOA).await;
        response.is_some_and(|response| response.answers.iter().any(is_own))
    }
}

fn resolvers(resolv_conf: &str) -> Vec<IpAddr> {
    let addresses =
        resolv_conf.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    addresses.filter_map(|address| address.parse().ok()).take(SERVERS_MAX).collect()
}

/// Returns the parent zone's name and its referral, or `None` if none of its servers gives a clear answer.
async fn ask_parent(resolvers: &[IpAddr], domain: &DomainName) -> Option<(String, Referral)> {
    let mut zone = domain.as_str();
    let servers = loop {
        zone = zone.split_once('.')?.1;
        let servers = referral(&resolve(resolvers, zone, RecordType::NS).await?, zone);
        if !servers.is_empty() {
            break servers;
        }
    };
    for server in servers.keys().take(SERVERS_MAX) {
        let Some(address) = resolve_host(resolvers, server).await else { continue };
        let Some(query) = query(domain.as_str(), RecordType::NS) else { continue };
        let Some(response) = exchange(address, &query).await else { continue };
        let referral = referral(&response, domain.as_str());
        if !referral.is_empty() || response.metadata.authoritative {
            return Some((zone.to_owned(), referral));
        }
    }
    None
}

fn referral(response: &Message, zone: &str) -> Referral {
    let records = response.answers.iter().chain(&response.authorities);
    let servers =
        records.filter(|record| host_name(&record.name) == zone).filter_map(|record| match &record.data {
            RData::NS(server) => Some(host_name(&server.0)),
            _ => None,
        });
    let with_glue = |server: String| {
        let glue = response.additionals.iter().filter(|record| host_name(&record.name) == server);
        let glue: Vec<IpAddr> = glue.filter_map(address).collect();
        (server, glue)
    };
    servers.map(with_glue).collect()
}

/// Describes how the parent zone's records differ from the cluster's name servers.
fn differences(zone: &str, referral: &Referral, expected: &[NameServer]) -> Vec<String> {
    let mut problems = Vec::new();
    for NameServer { name, addresses } in expected {
        let Some(glue) = referral.get(name) else {
            problems.push(format!("the zone {zone} has no NS record that names {name}; create it"));
            continue;
        };
        for missing in addresses.iter().filter(|address| !glue.contains(address)) {
            problems.push(format!("the zone {zone} has no glue record {missing} for {name}; create it"));
        }
        // The addresses of a node that is down may be unknown.
        for stale in glue.iter().filter(|address| !addresses.is_empty() && !addresses.contains(address)) {
            problems.push(format!("the zone {zone} has the wrong glue record {stale} for {name}; delete it"));
        }
    }
    for name in referral.keys().filter(|name| expected.iter().all(|server| server.name != **name)) {
        problems
            .push(format!("the zone {zone} names {name}, which is not one of the cluster's name servers"));
    }
    problems
}

fn address(record: &Record) -> Option<IpAddr> {
    match &record.data {
        RData::A(address) => Some(address.0.into()),
        RData::AAAA(address) => Some(address.0.into()),
        _ => None,
    }
}

async fn resolve_host(resolvers: &[IpAddr], host: &str) -> Option<IpAddr> {
    for kind in [RecordType::A, RecordType::AAAA] {
        if let Some(address) = resolve(resolvers, host, kind).await?.answers.iter().find_map(address) {
            return Some(address);
        }
    }
    None
}

async fn resolve(resolvers: &[IpAddr], host: &str, kind: RecordType) -> Option<Message> {
    let mut query = query(host, kind)?;
    query.metadata.recursion_desired = true;
    for resolver in resolvers {
        if let Some(response) = exchange(*resolver, &query).await {
            return Some(response);
        }
    }
    None
}

fn query(host: &str, kind: RecordType) -> Option<Message> {
    let (mut query, mut edns) = (Message::query(), Edns::new());
    edns.set_max_payload(QUERY_BYTES_MAX);
    query.add_query(Query::query(absolute_name(host)?, kind)).set_edns(edns);
    Some(query)
}

/// Returns the server's response, unless it is an error, truncated or late.
async fn exchange(server: IpAddr, query: &Message) -> Option<Message> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await.ok()?;
    socket.connect(SocketAddr::new(server, DNS_PORT)).await.ok()?;
    socket.send(&query.to_vec().ok()?).await.ok()?;
    let mut buffer = vec![0; QUERY_BYTES_MAX.into()];
    let length = timeout(QUERY_TIMEOUT, socket.recv(&mut buffer)).await.ok()?.ok()?;
    let response = Message::from_vec(&buffer[..length]).ok()?;
    let metadata = response.metadata;
    let is_answer = metadata.id == query.metadata.id
        && metadata.message_type == MessageType::Response
        && !metadata.truncation
        && matches!(metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
    is_answer.then_some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_stale_and_foreign_records_are_reported() {
        let ip = |last: u8| IpAddr::from([192, 0, 2, last]);
        let expected =
            [1, 2, 3].map(|n| NameServer { name: format!("ns{n}.box.example"), addresses: vec![ip(n)] });
        let referral = Referral::from([
            ("ns1.box.example".to_owned(), vec![ip(1)]),
            ("ns2.box.example".to_owned(), vec![ip(9)]),
            ("old.example".to_owned(), vec![]),
        ]);

        assert_eq!(
            differences("example", &referral, &expected),
            [
                "the zone example has no glue record 192.0.2.2 for ns2.box.example; create it",
                "the zone example has the wrong glue record 192.0.2.9 for ns2.box.example; delete it",
                "the zone example has no NS record that names ns3.box.example; create it",
                "the zone example names old.example, which is not one of the cluster's name servers",
            ]
        );
    }

    #[test]
    fn resolvers_are_read_from_resolv_conf() {
        let text =
            "# nameserver 192.0.2.9\nsearch example\nnameserver\t192.0.2.1 # first\nnameserver 2001:db8::1\n";

        assert_eq!(resolvers(text), ["192.0.2.1", "2001:db8::1"].map(|text| text.parse::<IpAddr>().unwrap()));
    }
}
