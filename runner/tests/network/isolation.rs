//! Tests the baseline network isolation that applies to all sandboxes.

use std::time::Duration;

use atoll_runtime::Finding;
use atoll_runtime::embedded::network::{Denied, Network, NetworkConfig};

use crate::interception::{SITE_PORT, intercepted};
use crate::world::*;

#[test]
#[ignore = "needs root"]
fn sandbox_reaches_internet_through_nat() {
    with_world(|_world| async {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();

        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;

        assert!(sandbox.reaches(SITE).await);
        assert!(sandbox.reaches_by_udp(SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn sandboxes_cannot_reach_each_other() {
    with_world(|_world| async {
        let (here, there) = (
            Network::new(config(1, "10.88.0.0/16")).unwrap(),
            Network::new(config(2, "10.89.0.0/16")).unwrap(),
        );
        here.prepare().await.unwrap();
        there.prepare().await.unwrap();
        let first = Namespace::for_sandbox(&here, 0, &allow_all()).await;
        let second = Namespace::for_sandbox(&here, 1, &allow_all()).await;
        let foreign = Namespace::for_sandbox(&there, 0, &allow_only(&["0.0.0.0/0"], &[])).await;
        for sandbox in [&first, &second, &foreign] {
            sandbox.echo("0.0.0.0");
            assert!(sandbox.reaches(SITE).await);
        }

        for (from, to) in
            [(&first, "10.88.0.3"), (&second, "10.88.0.2"), (&first, "10.89.0.2"), (&foreign, "10.88.0.2")]
        {
            assert!(!from.reaches(to).await, "{to}");
            assert!(!from.reaches_by_udp(to).await, "{to}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn host_addresses_are_unreachable() {
    with_world(|_world| async {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        ip("link set lo up");
        let (host, addresses) = (Namespace::current(), [HOST, "10.88.0.1", "127.0.0.1"]);
        for address in addresses {
            host.echo(address);
            assert!(host.reaches(address).await && host.reaches_by_udp(address).await, "{address}");
        }

        for egress in [allow_all(), allow_only(&["0.0.0.0/0"], &[])] {
            let sandbox = Namespace::for_sandbox(&network, 0, &egress).await;
            assert!(sandbox.reaches(SITE).await);
            for address in addresses {
                assert!(!sandbox.reaches(address).await, "{address}");
                assert!(!sandbox.reaches_by_udp(address).await, "{address}");
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn metadata_and_denied_networks_are_unreachable() {
    with_world(|_world| async move {
        let denied = Denied {
            networks: vec!["203.0.113.0/24".parse().unwrap(), "10.0.0.0/8".parse().unwrap()],
            exceptions: vec![format!("{OTHER_SITE}/32").parse().unwrap()],
            mesh_ports: vec![ECHO],
        };
        let network = Network::new(NetworkConfig { denied, ..config(1, "10.88.0.0/16") }).unwrap();
        network.prepare().await.unwrap();
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_only(&["0.0.0.0/0"], &[])).await;
        let host = Namespace::current();

        for address in METADATA.into_iter().chain([SITE]) {
            assert!(host.reaches(address).await && !sandbox.reaches(address).await, "{address}");
        }
        assert!(sandbox.reaches(OTHER_SITE).await);
        assert!(host.reaches_by_udp(OTHER_SITE).await && !sandbox.reaches_by_udp(OTHER_SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn spoofed_source_is_dropped() {
    with_world(|world| async move {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        let blocked = Namespace::for_sandbox(&network, 0, &block_all()).await;
        let open = Namespace::for_sandbox(&network, 1, &allow_all()).await;
        let forged = ["10.88.0.3", "10.88.99.99", HOST, "192.0.2.8"];
        for forger in [&blocked, &open] {
            forger.run(|| forged.map(|address| ip(&format!("address replace {address}/32 dev eth0"))));
        }
        let arrived = world.internet.run(|| std::net::UdpSocket::bind((SITE, 9)).unwrap());

        for (forger, sources) in [(&blocked, &forged[..]), (&open, &forged[1..])] {
            for source in sources {
                let socket = forger.run(|| std::net::UdpSocket::bind((*source, 0)).unwrap());
                socket.send_to(source.as_bytes(), (SITE, 9)).unwrap();
            }
        }
        let honest = open.run(|| std::net::UdpSocket::bind("10.88.0.3:0").unwrap());
        honest.send_to(b"honest", (SITE, 9)).unwrap();

        let mut bytes = [0; 64];
        arrived.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
        let (length, _) = arrived.recv_from(&mut bytes).unwrap();
        assert_eq!(String::from_utf8_lossy(&bytes[..length]), "honest");
    });
}

#[test]
#[ignore = "needs root"]
fn container_bridge_is_blocked_unless_it_is_an_uplink() {
    with_world(|_world| async {
        let container = Namespace::new();
        ip("link add docker0 type bridge");
        ip("address add 172.17.0.1/16 dev docker0");
        ip("link set docker0 up");
        ip("link add port0 master docker0 type veth peer name ct0");
        ip("link set port0 up");
        container.adopt("ct0");
        container.run(|| {
            ip("address add 172.17.0.2/16 dev ct0");
            ip("link set ct0 up");
            ip("route add default via 172.17.0.1");
        });
        container.echo("0.0.0.0");
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        assert!(Namespace::current().reaches("172.17.0.2").await);

        assert!(!sandbox.reaches("172.17.0.2").await);
        // The bridge becomes an uplink as soon as a route leaves the host through it.
        let watcher = tokio::time::timeout(Duration::from_secs(20), network.watch_routes());
        let reaches = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            ip("route add 192.0.2.0/24 via 172.17.0.2");
            while !sandbox.reaches("172.17.0.2").await {}
        };
        tokio::select! {
            _ = watcher => panic!("the new route was not detected"),
            () = reaches => {}
        }
    });
}

#[test]
#[ignore = "needs root"]
fn inbound_connections_are_blocked() {
    with_world(|world| async move {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        sandbox.echo("0.0.0.0");
        world.internet.run(|| ip("route add 10.88.0.0/16 via 198.51.100.2"));

        assert!(!world.internet.reaches("10.88.0.2").await);
        assert!(!world.internet.reaches_by_udp("10.88.0.2").await);
        assert!(sandbox.reaches(SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn default_drop_firewall_is_opened_and_restored() {
    with_world(|_world| async {
        command("iptables", "-P FORWARD DROP");
        command("iptables", "-P INPUT DROP");
        let before = command("iptables", "-S");
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();

        network.prepare().await.unwrap();
        network.prepare().await.unwrap();

        assert_eq!(command("iptables", "-S").lines().count(), before.lines().count() + 5);
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        assert!(sandbox.reaches(SITE).await);
        let watched = Namespace::for_sandbox(&network, 1, &intercepted(allow_all())).await;
        assert!(
            watched.connect(SITE_PORT).await.is_ok() && network.accept_intercepted().await.unwrap().0 == 1
        );
        network.teardown().await.unwrap();
        assert_eq!(command("iptables", "-S"), before);
    });
}

#[test]
#[ignore = "needs root"]
fn flushed_rules_are_restored_and_teardown_is_clean() {
    with_world(|_world| async {
        let before = network_state();
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        let open = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        let blocked = Namespace::for_sandbox(&network, 1, &block_all()).await;
        let listed = Namespace::for_sandbox(&network, 2, &allow_only(&["203.0.113.10/32"], &[])).await;

        command("nft", "flush ruleset");
        assert!(!open.reaches(SITE).await);
        network.prepare().await.unwrap();

        assert!(open.reaches(SITE).await && !blocked.reaches(SITE).await);
        assert!(listed.reaches(SITE).await && !listed.reaches(OTHER_SITE).await);
        network.teardown().await.unwrap();
        network.teardown().await.unwrap();
        assert_eq!(network_state(), before);
    });
}

#[test]
#[ignore = "needs root"]
fn sandbox_cannot_poison_neighbour_table() {
    with_world(|_world| async {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        assert!(sandbox.reaches(SITE).await);
        let neighbours = || ip("neighbour show dev atl000000010000");
        let before = neighbours();
        assert!(before.contains("10.88.0.2") && before.contains("PERMANENT"), "{before}");

        // Without its static entry, the sandbox sends an ARP request, from which the host could learn the
        // spoofed address.
        sandbox.run(|| {
            ip("address add 10.88.7.7/32 dev eth0");
            ip("neighbour delete 10.88.0.1 dev eth0");
            let socket = std::net::UdpSocket::bind("10.88.7.7:0").unwrap();
            socket.send_to(b"who are you?", (SITE, ECHO)).unwrap();
        });

        assert!(!sandbox.reaches_by_udp(SITE).await);
        assert_eq!(neighbours(), before);
    });
}

#[test]
#[ignore = "needs root"]
fn sandbox_cannot_exhaust_conntrack_table() {
    with_world(|_world| async {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        // The default of 30 seconds could expire during this test on a busy machine.
        std::fs::write("/proc/sys/net/netfilter/nf_conntrack_udp_timeout", "600").unwrap();
        let greedy = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        let neighbour = Namespace::for_sandbox(&network, 1, &allow_all()).await;
        let tracked = || {
            let count = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").unwrap();
            count.trim().parse::<u32>().unwrap()
        };

        let outward = greedy.run(|| std::net::UdpSocket::bind("0.0.0.0:0").unwrap());
        for port in 1000..21_000 {
            let _ = outward.send_to(b"one more", (SITE, port));
        }
        assert!((7000..9000).contains(&tracked()), "{} outbound entries", tracked());
        // The resolver has a single port, so vary the source port to create entries.
        let dns_client = Namespace::for_sandbox(&network, 2, &allow_all()).await;
        dns_client.run(|| {
            for _ in 0..12_000 {
                let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
                let _ = socket.send_to(b"one more", ("10.88.0.1", 53));
            }
        });
        assert!((14_000..18_000).contains(&tracked()), "{} outbound and DNS entries", tracked());

        assert!(!greedy.reaches(OTHER_SITE).await);
        assert!(neighbour.reaches(SITE).await && neighbour.reaches_by_udp(SITE).await);

        // A released address loses its entries, and other addresses keep theirs.
        let before = tracked();
        network.detach(1).await.unwrap();
        assert!(tracked() < before);
        network.detach(0).await.unwrap();
        assert!((6000..9000).contains(&tracked()), "{} DNS entries", tracked());
        let successor = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        assert!(successor.reaches(OTHER_SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn check_reports_problems_without_side_effects() {
    with_world(|_world| async {
        let network = Network::new(NetworkConfig {
            nameservers: vec!["203.0.113.13:53".parse().unwrap()],
            ..config(1, "10.88.0.0/16")
        });
        let network = network.unwrap();
        let before = network_state();
        let describe = |findings: Vec<Finding>| {
            findings.into_iter().map(|finding| format!("{finding:?}")).collect::<Vec<_>>().join("\n")
        };

        let fresh = describe(network.check().await.unwrap());
        assert!(fresh.contains("IP forwarding is disabled") && !fresh.contains("Fault"), "{fresh}");
        assert_eq!(network_state(), before);
        network.prepare().await.unwrap();
        assert_eq!(describe(network.check().await.unwrap()), "");
        command("nft", "add table inet site");
        command("nft", "add chain inet site passing { type filter hook forward priority 0 ; policy drop ; }");
        ip("route delete default");
        let broken = describe(network.check().await.unwrap());
        assert!(broken.contains("inet site") && broken.contains("default route"), "{broken}");
    });
}

fn network_state() -> [String; 5] {
    [ip("-brief link"), ip("route"), ip("neighbour"), ip("xfrm policy"), command("nft", "list ruleset")].map(
        |output| {
            output
                .lines()
                .filter(|line| !line.contains("198.51.100."))
                .map(|line| format!("{line}\n"))
                .collect()
        },
    )
}

#[test]
#[ignore = "needs root"]
fn operator_blocks_are_preserved_with_catch_all_reject() {
    with_world(|_world| async {
        command("iptables", "-N DOCKER-USER");
        command("iptables", &format!("-A FORWARD -d {SITE} -j DROP"));
        command("iptables", "-A FORWARD -j DOCKER-USER");
        command("iptables", "-A FORWARD -j REJECT");
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        assert!(!sandbox.reaches(SITE).await && sandbox.reaches(OTHER_SITE).await);

        command("iptables", &format!("-A DOCKER-USER -d {OTHER_SITE} -j REJECT"));
        network.prepare().await.unwrap();

        assert!(!sandbox.reaches(OTHER_SITE).await && sandbox.reaches("203.0.113.12").await);
    });
}
