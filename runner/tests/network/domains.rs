//! Tests DNS resolution and domain allowlists.

use atoll_runtime::embedded::network::{Network, NetworkConfig};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

use crate::dns::*;
use crate::world::*;

pub const ZONE: &[(&str, &[&str])] = &[
    ("www.a.org", &[SITE]),
    ("other.org", &[OTHER_SITE]),
    ("inner.a.org", &["10.1.2.3"]),
    ("metadata.a.org", &["169.254.169.254"]),
];

pub async fn prepared() -> Network {
    let nameservers = vec![NAMESERVER.parse().unwrap()];
    let network = Network::new(NetworkConfig { nameservers, ..config(1, "10.88.0.0/16") }).unwrap();
    network.prepare().await.unwrap();
    network
}

#[test]
#[ignore = "needs root"]
fn unrestricted_sandbox_resolves_all_names() {
    with_world(|world| async move {
        let queries = serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        assert_eq!(network.resolv_conf(), "nameserver 10.88.0.1\n");

        assert_eq!(look_up(&sandbox, "www.a.org.").await, Ok(vec![SITE.into()]));
        assert_eq!(look_up_by_tcp(&sandbox, "Other.ORG.").await, Ok(vec![OTHER_SITE.into()]));
        assert_eq!(look_up(&sandbox, "none.org.").await, Err(ResponseCode::NXDomain));
        assert_eq!(queries.take(), ["www.a.org.", "other.org.", "none.org."]);
        let ipv6 = send_query(&sandbox, "www.a.org.", RecordType::AAAA).await;
        assert!(ipv6.metadata.response_code == ResponseCode::NoError && ipv6.answers.is_empty());
        assert!(queries.take().is_empty());
    });
}

#[test]
#[ignore = "needs root"]
fn resolving_allowed_name_allows_only_its_address() {
    with_world(|world| async move {
        let queries = serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_only(&[], &["*.a.org"])).await;
        let neighbour = Namespace::for_sandbox(&network, 1, &allow_only(&[], &["*.a.org"])).await;

        // The address is blocked until its name has been resolved.
        assert!(!sandbox.reaches(SITE).await);
        assert_eq!(look_up(&sandbox, "www.a.org.").await, Ok(vec![SITE.into()]));
        assert!(sandbox.reaches_through_proxy(&network, SITE).await && sandbox.reaches_by_udp(SITE).await);
        assert!(!neighbour.reaches(SITE).await);
        queries.take();

        assert_eq!(look_up(&sandbox, "other.org.").await, Err(ResponseCode::NXDomain));
        assert_eq!(look_up(&sandbox, "a.org.").await, Err(ResponseCode::NXDomain));
        // Denied queries are not forwarded upstream.
        assert!(queries.take().is_empty());
        assert!(!sandbox.reaches(OTHER_SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn address_of_an_allowed_name_gets_neither_quic_nor_direct_tcp() {
    const QUIC_INITIALS: [&[u8]; 2] = [b"\xc0\x00\x00\x00\x01", b"\xd0\x6b\x33\x43\xcf"];
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        let mut direct = sandbox.connect(&format!("{SITE}:7")).await.unwrap();

        network.set_egress(0, &allow_only(&["203.0.113.11/32"], &["*.a.org"])).await.unwrap();
        look_up(&sandbox, "www.a.org.").await.unwrap();

        assert!(!still_echoes(&mut direct).await && sandbox.reaches(OTHER_SITE).await);
        for initial in QUIC_INITIALS {
            assert!(!sandbox.echoes_datagram(SITE, initial).await);
            assert!(sandbox.echoes_datagram(OTHER_SITE, initial).await);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn revoked_name_is_blocked_immediately() {
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox =
            Namespace::for_sandbox(&network, 0, &allow_only(&[], &["www.a.org", "other.org"])).await;
        for name in ["www.a.org.", "other.org."] {
            look_up(&sandbox, name).await.unwrap();
        }
        let mut revoked = sandbox.connect_through_proxy(&network, SITE).await.unwrap();
        let mut allowed = sandbox.connect_through_proxy(&network, OTHER_SITE).await.unwrap();
        assert!(still_echoes(&mut revoked).await && still_echoes(&mut allowed).await);

        network.set_egress(0, &allow_only(&[], &["other.org"])).await.unwrap();

        assert!(!still_echoes(&mut revoked).await && sandbox.connect(&format!("{SITE}:7")).await.is_err());
        assert!(
            still_echoes(&mut allowed).await && sandbox.reaches_through_proxy(&network, OTHER_SITE).await
        );
        assert_eq!(look_up(&sandbox, "www.a.org.").await, Err(ResponseCode::NXDomain));
    });
}

#[test]
#[ignore = "needs root"]
fn allowed_name_cannot_resolve_to_private_address() {
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_only(&[], &["*.a.org"])).await;

        assert_eq!(look_up(&sandbox, "inner.a.org.").await, Err(ResponseCode::NXDomain));
        assert_eq!(look_up(&sandbox, "metadata.a.org.").await, Err(ResponseCode::NXDomain));
        assert!(!command("nft", "list ruleset").contains("10.1.2.3"));
    });
}

#[test]
#[ignore = "needs root"]
fn block_all_refuses_dns_queries() {
    with_world(|world| async move {
        let queries = serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &block_all()).await;

        assert_eq!(look_up(&sandbox, "www.a.org.").await, Err(ResponseCode::NXDomain));
        assert_eq!(look_up_by_tcp(&sandbox, "www.a.org.").await, Err(ResponseCode::NXDomain));
        assert!(queries.take().is_empty());
        // Other nameservers are also unreachable.
        assert!(!sandbox.reaches_port(NAMESERVER).await);
    });
}

#[test]
#[ignore = "needs root"]
fn cidr_allowlist_filters_dns_responses() {
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_only(&["203.0.113.10/32"], &[])).await;

        assert_eq!(look_up(&sandbox, "www.a.org.").await, Ok(vec![SITE.into()]));
        assert_eq!(look_up(&sandbox, "other.org.").await, Err(ResponseCode::NXDomain));
    });
}

#[test]
#[ignore = "needs root"]
fn truncated_response_is_complete_over_tcp_and_allowed() {
    with_world(|world| async move {
        let mut many: Vec<String> = (1..=150).map(|host| format!("192.0.2.{host}")).collect();
        many.push(SITE.into());
        let addresses: Vec<&str> = many.iter().map(String::as_str).collect();
        serve(&world.internet, &[("many.org", &addresses)]);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_only(&[], &["many.org"])).await;

        assert!(send_query(&sandbox, "many.org.", RecordType::A).await.metadata.truncation);
        assert_eq!(look_up_by_tcp(&sandbox, "many.org.").await, Ok(many));
        assert!(sandbox.reaches_through_proxy(&network, SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn resolved_addresses_survive_restart_until_revoked() {
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let egress = allow_only(&["203.0.113.12/32"], &["*.a.org"]);
        let crashed = prepared().await;
        let sandbox = Namespace::for_sandbox(&crashed, 0, &egress).await;
        look_up(&sandbox, "www.a.org.").await.unwrap();
        let mut connection = sandbox.connect_through_proxy(&crashed, SITE).await.unwrap();
        drop(crashed);
        tokio::task::yield_now().await;

        let network = prepared().await;
        // Until the policy is set again, allowed addresses stay allowed and no new ones are added.
        assert_eq!(look_up(&sandbox, "www.a.org.").await, Err(ResponseCode::Refused));
        assert!(still_echoes(&mut connection).await && !sandbox.reaches(OTHER_SITE).await);
        network.set_egress(0, &egress).await.unwrap();
        assert!(still_echoes(&mut connection).await && sandbox.reaches("203.0.113.12").await);
        assert_eq!(look_up(&sandbox, "www.a.org.").await, Ok(vec![SITE.into()]));

        network.set_egress(0, &allow_only(&["203.0.113.12/32"], &["b.org"])).await.unwrap();
        assert!(!still_echoes(&mut connection).await && sandbox.reaches("203.0.113.12").await);
    });
}

#[test]
#[ignore = "needs root"]
fn query_flood_does_not_affect_other_sandboxes() {
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let network = prepared().await;
        let flooding = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        let other = Namespace::for_sandbox(&network, 1, &allow_all()).await;

        let socket = flooding.run(|| std::net::UdpSocket::bind("0.0.0.0:0").unwrap());
        for _ in 0..20_000 {
            socket.send_to(b"no question at all, and there are many of it", "10.88.0.1:53").unwrap();
        }

        assert_eq!(look_up_by_tcp(&other, "www.a.org.").await, Ok(vec![SITE.into()]));
    });
}
