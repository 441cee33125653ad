//! Tests of the answers, from a query's bytes to a response's bytes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use atoll_api::cluster_domain::DnsChallenge;
use atoll_api::ids::{RegionOrdinal, SandboxId};
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, RecordType};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use crate::respond::{AMPLIFICATION_MAX, Transport, respond};
use crate::server::CONNECTIONS_PER_NETWORK_MAX;
use crate::{DnsServer, HealthyNode, NameServer, Zone};

const APEX: &str = "box.example";
const CHALLENGE: &str = "_acme-challenge.preview.box.example";
const UDP: Transport = Transport::Udp { budget: usize::MAX };

fn ip(last: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, last])
}

fn ordinal(number: u16) -> RegionOrdinal {
    RegionOrdinal::new(number).unwrap()
}

/// Returns a zone with nodes 1 and 2 in `eu`, and node 3 in `us`.
fn zone() -> Zone {
    let node = |last, region: &str| HealthyNode {
        region: region.parse().unwrap(),
        addresses: vec![ip(last)],
        is_cordoned: false,
        unreachable_regions: BTreeSet::new(),
        serves_ssh: true,
    };
    Zone {
        domain: APEX.parse().unwrap(),
        serial: 7,
        name_servers: vec![NameServer { name: "ns1.box.example".into(), addresses: vec![ip(1)] }],
        regions: [(ordinal(0), "eu".parse().unwrap()), (ordinal(1), "us".parse().unwrap())].into(),
        nodes: vec![node(1, "eu"), node(2, "eu"), node(3, "us")],
        has_quorum: true,
        challenges: vec![DnsChallenge::new("*.preview.box.example", "v".repeat(43))],
    }
}

fn preview(region: u16) -> String {
    format!("8000-{}.preview.{APEX}", SandboxId::new(ordinal(region), [1; 14]))
}

fn query(host: &str, kind: RecordType) -> Message {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(format!("{host}.")).unwrap(), kind)).set_edns(Edns::new());
    query
}

fn send(zone: &Zone, query: &Message, transport: Transport) -> Message {
    Message::from_vec(&respond(zone, &query.to_vec().unwrap(), transport, 0).unwrap()).unwrap()
}

fn ask(zone: &Zone, host: &str, kind: RecordType) -> Message {
    let response = send(zone, &query(host, kind), UDP);
    assert!(!response.metadata.truncation && !response.metadata.recursion_available, "{response}");
    response
}

/// Returns the last byte of each IPv4 address of `host`, or the error code.
fn nodes(zone: &Zone, host: &str) -> Result<Vec<u8>, ResponseCode> {
    let response = ask(zone, host, RecordType::A);
    let last_bytes = response.answers.iter().map(|record| match &record.data {
        RData::A(address) => address.0.octets()[3],
        other => panic!("{other:?}"),
    });
    match response.metadata.response_code {
        ResponseCode::NoError => Ok(last_bytes.collect()),
        code => Err(code),
    }
}

#[test]
fn previews_and_region_names_prefer_their_region() {
    let zone = zone();
    for (host, expected) in [
        (APEX.to_owned(), vec![1, 2, 3]),
        (format!("ssh.{APEX}"), vec![1, 2, 3]),
        (format!("api.preview.{APEX}"), vec![1, 2, 3]),
        (format!("us.region.{APEX}"), vec![3]),
        (preview(0), vec![1, 2]),
        (preview(1), vec![3]),
        (preview(5), vec![1, 2, 3]),
        (format!("80-01aaaaaaaaaaaaaa.preview.{APEX}"), vec![3]),
        (format!("tcp-80-01aaaaaaaaaaaaaa.preview.{APEX}"), vec![3]),
        (format!("ns1.{APEX}"), vec![1]),
    ] {
        assert_eq!(nodes(&zone, &host), Ok(expected), "{host}");
    }
    let response = ask(&zone, APEX, RecordType::A);
    assert!(response.metadata.authoritative && response.answers.iter().all(|record| record.ttl == 5));
}

#[test]
fn cordoned_nodes_are_the_last_resort() {
    let mut zone = zone();
    zone.nodes[2].is_cordoned = true;
    assert_eq!((nodes(&zone, APEX), nodes(&zone, &preview(1))), (Ok(vec![1, 2]), Ok(vec![1, 2])));

    zone.nodes.iter_mut().for_each(|node| node.is_cordoned = true);
    assert_eq!((nodes(&zone, APEX), nodes(&zone, &preview(1))), (Ok(vec![1, 2, 3]), Ok(vec![3])));
}

#[test]
fn the_ssh_name_leaves_out_nodes_with_another_port() {
    let mut zone = zone();
    zone.nodes[0].serves_ssh = false;

    assert_eq!(nodes(&zone, "ssh.box.example"), Ok(vec![2, 3]));
}

#[test]
fn previews_avoid_nodes_that_cannot_reach_their_region() {
    let mut zone = zone();
    let us = zone.nodes.remove(2).region;

    zone.nodes[0].unreachable_regions.insert(us.clone());
    assert_eq!(nodes(&zone, &preview(1)), Ok(vec![2]));

    zone.nodes[1].unreachable_regions.insert(us);
    assert_eq!(nodes(&zone, &preview(1)), Err(ResponseCode::ServFail));
    assert_eq!(nodes(&zone, &preview(0)), Ok(vec![1, 2]));
}

#[test]
fn a_partitioned_server_fails_instead_of_guessing() {
    let mut zone = zone();
    zone.nodes.drain(..2);
    assert_eq!(nodes(&zone, &preview(0)), Ok(vec![3]), "with a quorum, another region forwards requests");

    zone.has_quorum = false;
    assert_eq!(
        (nodes(&zone, &preview(0)), nodes(&zone, &preview(1))),
        (Err(ResponseCode::ServFail), Ok(vec![3]))
    );
    assert_eq!(ask(&zone, CHALLENGE, RecordType::TXT).metadata.response_code, ResponseCode::ServFail);

    zone.nodes.clear();
    assert_eq!(
        (nodes(&zone, APEX), nodes(&zone, "ns1.box.example")),
        (Err(ResponseCode::ServFail), Ok(vec![1]))
    );
}

#[test]
fn answers_of_a_large_cluster_rotate_through_all_nodes_and_both_families() {
    let mut zone = zone();
    let addresses = |n: u8| vec![ip(n), IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(n)])];
    zone.nodes = (1..=50).map(|n| HealthyNode { addresses: addresses(n), ..zone.nodes[0].clone() }).collect();

    for kind in [RecordType::A, RecordType::AAAA] {
        let (query, mut seen) = (query(APEX, kind).to_vec().unwrap(), BTreeSet::new());
        for rotation in 0..50 {
            let response = Message::from_vec(&respond(&zone, &query, UDP, rotation).unwrap()).unwrap();
            assert!((2..=4).contains(&response.answers.len()), "{response}");
            assert!(response.answers.iter().all(|record| record.record_type() == kind));
            seen.insert(response.answers[0].data.to_string());
        }
        assert_eq!(seen.len(), 50);
    }
}

#[test]
fn negative_answers_expire_quickly_and_ancestors_of_names_exist() {
    let zone = zone();
    for (host, kind, code) in [
        ("preview.box.example", RecordType::NS, ResponseCode::NoError),
        ("region.box.example", RecordType::NS, ResponseCode::NoError),
        ("_acme-challenge.box.example", RecordType::TXT, ResponseCode::NoError),
        (CHALLENGE, RecordType::A, ResponseCode::NoError),
        (APEX, RecordType::CAA, ResponseCode::NoError),
        (APEX, RecordType::AAAA, ResponseCode::NoError),
        ("mars.region.box.example", RecordType::A, ResponseCode::NXDomain),
        ("ns2.box.example", RecordType::A, ResponseCode::NXDomain),
    ] {
        let response = ask(&zone, host, kind);

        assert_eq!((response.metadata.response_code, response.answers.len()), (code, 0), "{host} {kind}");
        let soa = &response.authorities[0];
        assert!(matches!(&soa.data, RData::SOA(data) if data.minimum == 5) && soa.ttl == 5, "{response}");
        assert_eq!(soa.name.to_ascii(), "box.example.");
    }
}

#[test]
fn the_letter_case_of_the_question_is_ignored_and_echoed() {
    let host = "_AcMe-chalLenge.PREview.bOx.exAMple";

    let response = ask(&zone(), host, RecordType::TXT);

    assert_eq!(response.queries[0].name().to_ascii(), format!("{host}."));
    assert_eq!(response.answers[0].data.to_string(), "v".repeat(43));
    assert_eq!(nodes(&zone(), &preview(1).to_uppercase()), Ok(vec![3]));
}

#[test]
fn other_zones_transfers_classes_and_updates_are_refused() {
    let mut chaos = query(APEX, RecordType::TXT);
    chaos.queries[0].set_query_class(DNSClass::CH);
    let mut dotted = query(APEX, RecordType::A);
    dotted.queries[0].set_name(Name::from_labels([APEX.as_bytes()]).unwrap());
    let mut update = query(APEX, RecordType::SOA);
    update.metadata.op_code = OpCode::Update;
    for (query, code) in [
        (query("other.example", RecordType::A), ResponseCode::Refused),
        (query("sandbox.example", RecordType::A), ResponseCode::Refused),
        (query("example", RecordType::NS), ResponseCode::Refused),
        (query(APEX, RecordType::AXFR), ResponseCode::Refused),
        (query(APEX, RecordType::IXFR), ResponseCode::Refused),
        (chaos, ResponseCode::Refused),
        (dotted, ResponseCode::Refused),
        (update, ResponseCode::NotImp),
    ] {
        for transport in [UDP, Transport::Tcp] {
            let response = send(&zone(), &query, transport);
            assert_eq!(
                (response.metadata.response_code, response.all_sections().count()),
                (code, 0),
                "{query}"
            );
        }
    }
}

#[test]
fn a_spent_budget_sends_the_client_to_tcp() {
    let response = send(&zone(), &query(APEX, RecordType::A), Transport::Udp { budget: 0 });

    assert!(response.metadata.truncation && response.answers.is_empty());
}

/// Generates queries that are valid apart from a few changed bytes, and random packets.
fn any_packet() -> impl Strategy<Value = Vec<u8>> {
    let hosts =
        select(vec![APEX.to_owned(), CHALLENGE.to_owned(), preview(0), "eu.region.box.example".to_owned()]);
    let kinds = select(vec![1_u16, 2, 6, 16, 28, 41, 65, 251, 252, 255, 257]);
    let changes = vec((any::<Index>(), any::<u8>()), 0..4);
    let mutated = (hosts, kinds, any::<bool>(), changes).prop_map(|(host, kind, has_edns, changes)| {
        let mut query = query(&host, kind.into());
        query.metadata.id = 1;
        query.edns.take_if(|_| !has_edns);
        let mut packet = query.to_vec().unwrap();
        for (index, byte) in changes {
            *index.get_mut(&mut packet) = byte;
        }
        packet
    });
    prop_oneof![4 => mutated, 1 => vec(any::<u8>(), 0..600)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5_000))]

    #[test]
    fn no_packet_gets_a_malformed_or_amplified_response(packet in any_packet(), budget in select(vec![0, 20, 10_000])) {
        let zone = zone();
        if let Some(bytes) = respond(&zone, &packet, Transport::Udp { budget }, 0) {
            prop_assert!(bytes.len() <= (packet.len() + budget).min(packet.len() * AMPLIFICATION_MAX));
            prop_assert_eq!(&bytes[..2], &packet[..2]);
            let response = Message::from_vec(&bytes).unwrap();
            prop_assert_eq!(response.metadata.message_type, MessageType::Response);
            prop_assert!(response.all_sections().all(|record| Name::from_ascii("box.example.").unwrap().zone_of(&record.name)));
            prop_assert_eq!(respond(&zone, &bytes, Transport::Tcp, 0), None, "responses are never answered");
        }
    }
}

async fn ask_over_tcp(stream: &mut TcpStream) -> std::io::Result<Message> {
    let query = query(APEX, RecordType::A).to_vec().unwrap();
    stream.write_u16(query.len() as u16).await?;
    stream.write_all(&query).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(Message::from_vec(&response).unwrap())
}

#[tokio::test]
async fn sockets_serve_the_current_zone_and_limit_connections() {
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (udp_address, tcp_address) = (udp.local_addr().unwrap(), tcp.local_addr().unwrap());
    let server = DnsServer::new(zone());
    let serving = tokio::spawn(server.clone().serve(udp, tcp));

    let (client, mut buffer) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), [0; 512]);
    client.send_to(&query(APEX, RecordType::A).to_vec().unwrap(), udp_address).await.unwrap();
    let length = client.recv(&mut buffer).await.unwrap();
    assert_eq!(Message::from_vec(&buffer[..length]).unwrap().answers.len(), 3);

    server.set_zone(Zone { nodes: zone().nodes[..1].to_vec(), ..zone() });
    let mut streams = Vec::new();
    for _ in 0..=CONNECTIONS_PER_NETWORK_MAX {
        streams.push(TcpStream::connect(tcp_address).await.unwrap());
    }
    assert_eq!(ask_over_tcp(&mut streams[0]).await.unwrap().answers.len(), 1);
    assert!(ask_over_tcp(&mut streams[CONNECTIONS_PER_NETWORK_MAX]).await.is_err());
    serving.abort();
}
