//! Tests CIDR allowlists and block-all, set before a sandbox starts or while it runs.

use std::time::{Duration, Instant};

use atoll_runtime::RuntimeError;
use atoll_runtime::embedded::network::{Network, link};

use crate::world::*;

const SLOTS: u16 = 200;

async fn prepared() -> Network {
    let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
    network.prepare().await.unwrap();
    network
}

#[test]
#[ignore = "needs root"]
fn allowlist_and_block_all_are_enforced() {
    with_world(|_world| async {
        let network = prepared().await;
        let overlapping = allow_only(&["203.0.113.10/32", "203.0.113.8/30", "203.0.113.10/31"], &[]);
        let listed = Namespace::for_sandbox(&network, 0, &overlapping).await;
        let blocked = Namespace::for_sandbox(&network, 1, &block_all()).await;

        assert!(listed.reaches(SITE).await && listed.reaches_by_udp(OTHER_SITE).await);
        assert!(!listed.reaches("203.0.113.12").await && !listed.reaches_by_udp("203.0.113.12").await);
        assert!(!blocked.reaches(SITE).await && !blocked.reaches_by_udp(SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn policy_change_applies_to_established_connections() {
    with_world(|_world| async {
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        let mut connection = sandbox.connect(&format!("{SITE}:7")).await.unwrap();
        let mut other = sandbox.connect(&format!("{OTHER_SITE}:7")).await.unwrap();
        assert!(still_echoes(&mut connection).await && still_echoes(&mut other).await);

        network.set_egress(0, &allow_only(&["203.0.113.10/32"], &[])).await.unwrap();
        assert!(still_echoes(&mut connection).await && !still_echoes(&mut other).await);
        network.set_egress(0, &allow_only(&["203.0.113.0/24"], &[])).await.unwrap();
        assert!(still_echoes(&mut connection).await && sandbox.reaches(OTHER_SITE).await);
        network.set_egress(0, &block_all()).await.unwrap();
        assert!(!still_echoes(&mut connection).await && !sandbox.reaches(SITE).await);
        network.set_egress(0, &allow_all()).await.unwrap();
        assert!(sandbox.reaches(SITE).await && sandbox.reaches(OTHER_SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn blocked_connection_is_refused_immediately() {
    with_world(|_world| async {
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &block_all()).await;

        let refused = sandbox.connect(&format!("{SITE}:7")).await.unwrap_err();

        // A silent drop would cause a timeout instead.
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    });
}

#[test]
#[ignore = "needs root"]
fn inbound_packets_from_blocked_peer_are_dropped() {
    with_world(|world| async move {
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        let inside = sandbox.run(|| std::net::UdpSocket::bind("0.0.0.0:9").unwrap());
        let outside = world.internet.run(|| std::net::UdpSocket::bind((SITE, 9)).unwrap());
        let timeout = Some(Duration::from_secs(5));
        inside.set_read_timeout(timeout).unwrap();
        outside.set_read_timeout(timeout).unwrap();
        let mut bytes = [0; 16];
        inside.send_to(b"subscribe", (SITE, 9)).unwrap();
        let (_, subscriber) = outside.recv_from(&mut bytes).unwrap();
        outside.send_to(b"news", subscriber).unwrap();
        assert_eq!(inside.recv(&mut bytes).unwrap(), 4);

        network.set_egress(0, &block_all()).await.unwrap();

        outside.send_to(b"more", subscriber).unwrap();
        network.set_egress(0, &allow_all()).await.unwrap();
        outside.send_to(b"after", subscriber).unwrap();
        let length = inside.recv(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], b"after");
    });
}

#[test]
#[ignore = "needs root"]
fn restrictions_survive_restart() {
    with_world(|_world| async {
        let crashed = prepared().await;
        let blocked = Namespace::for_sandbox(&crashed, 0, &block_all()).await;
        let listed = Namespace::for_sandbox(&crashed, 1, &allow_only(&["203.0.113.10/32"], &[])).await;
        let open = Namespace::for_sandbox(&crashed, 2, &allow_all()).await;
        drop(crashed);

        let network = prepared().await;

        assert!(open.reaches(SITE).await && !blocked.reaches(SITE).await);
        assert!(listed.reaches(SITE).await && !listed.reaches(OTHER_SITE).await);
        assert_eq!(link::attached(&network.layout()).unwrap(), [0, 1, 2]);
        network.set_egress(1, &allow_only(&["203.0.113.11/32"], &[])).await.unwrap();
        assert!(!listed.reaches(SITE).await && listed.reaches(OTHER_SITE).await);
        network.detach(0).await.unwrap();
        let next = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        assert!(next.reaches(SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn invalid_policy_is_rejected_without_effect() {
    with_world(|_world| async {
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &block_all()).await;

        for (egress, expected) in
            [(allow_only(&["10.0.0.0/33"], &[]), "10.0.0.0/33"), (allow_only(&[], &["a b\"; flush"]), "a b")]
        {
            match network.set_egress(0, &egress).await {
                Err(RuntimeError::Spec(message)) => assert!(message.contains(expected), "{message}"),
                other => panic!("{other:?}"),
            }
        }
        assert!(!sandbox.reaches(SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn set_egress_fails_before_prepare() {
    with_world(|_world| async {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();

        assert!(matches!(network.set_egress(0, &block_all()).await, Err(RuntimeError::Host(_))));
    });
}

#[test]
#[ignore = "needs root"]
fn overlapping_range_is_rejected() {
    with_world(|_world| async {
        ip("link add podman0 type bridge");
        ip("address add 10.88.0.1/16 dev podman0");
        ip("link set podman0 up");

        let refused = Network::new(config(1, "10.88.0.0/16")).unwrap().prepare().await;

        let Err(RuntimeError::Host(message)) = refused else { panic!("{refused:?}") };
        assert!(message.contains("10.88.0.0/16 on podman0"), "{message}");
    });
}

#[test]
#[ignore = "needs root"]
fn two_hundred_restricted_slots_leak_no_rules() {
    with_world(|_world| async {
        let network = prepared().await;
        let before = command("nft", "list ruleset");
        let egress = allow_only(&["203.0.113.10/32", "10.0.0.0/8"], &["*.a.org"]);

        let mut latencies = Vec::new();
        for slot in 0..SLOTS {
            let start = Instant::now();
            network.set_egress(slot, &egress).await.unwrap();
            latencies.push(start.elapsed());
        }
        latencies.sort();
        println!(
            "restrict: median {:?}, p99 {:?}",
            latencies[latencies.len() / 2],
            latencies[latencies.len() * 99 / 100]
        );
        assert_ne!(command("nft", "list ruleset"), before);
        for slot in 0..SLOTS {
            network.detach(slot).await.unwrap();
        }

        assert_eq!(command("nft", "list ruleset"), before);
    });
}
