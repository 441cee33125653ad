//! Tests which set elements a reload of the rules deletes.
//!
//! Linux 6.1 and 6.12 mismatch packets while a transaction deletes an element and adds it again. Newer kernels do not,
//! so these tests watch the transactions instead of the traffic.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use atoll_api::egress::{Action, EgressPolicy};
use atoll_api::ids::{RegionOrdinal, SandboxId};
use atoll_api::runner::RunnerEgress;
use atoll_api::sandbox::Link;
use atoll_runtime::embedded::network::{Denied, Network, NetworkConfig};
use netlink_packet_core::{NetlinkBuffer, NlasIterator, parse_string};
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};
use tokio::time::sleep;

use crate::dns::{NAMESERVER, look_up, serve};
use crate::domains::ZONE;
use crate::interception::intercepted;
use crate::world::*;

const NFNLGRP_NFTABLES: u32 = 7;
/// `NFT_MSG_DELSETELEM` in the subsystem `NFNL_SUBSYS_NFTABLES`.
const DELETE_ELEMENT: u16 = 0x0a0e;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;

fn new_network(denied: &[&str], mesh_port: u16) -> Network {
    let networks = denied.iter().map(|network| network.parse().unwrap()).collect();
    let denied = Denied { networks, exceptions: Vec::new(), mesh_ports: vec![mesh_port] };
    let nameservers = vec![NAMESERVER.parse().unwrap()];
    Network::new(NetworkConfig { nameservers, denied, ..config(1, "10.88.0.0/16") }).unwrap()
}

/// Gives the sandbox in slot 0 an element in every set, once it has resolved www.a.org.
fn egress() -> RunnerEgress {
    let rules = ["deny DELETE www.a.org", "deny 192.0.2.1", "deny 192.0.2.128/25"];
    let policy = EgressPolicy::parse(&rules, Action::Allow, true).unwrap().non_empty();
    intercepted(RunnerEgress { policy, ..RunnerEgress::default() })
}

fn register(network: &Network) {
    let id = |slot| SandboxId::new(RegionOrdinal::new(0).unwrap(), [slot; 14]);
    network.register(0, id(0), None).unwrap();
    network.register(1, id(1), Some(&Link { to: id(0), to_name: "app".into(), name: "db".into() })).unwrap();
    network.expect_interception(0, &egress()).unwrap();
}

async fn populate(network: &Network) -> Namespace {
    register(network);
    network.prepare().await.unwrap();
    let sandbox = Namespace::for_sandbox(network, 0, &egress()).await;
    assert_eq!(look_up(&sandbox, "www.a.org.").await, Ok(vec![SITE.into()]));
    sandbox
}

/// Returns the sorted names of the sets that lose an element while `network` reloads its rules.
async fn sets_with_deletions(network: &Network) -> Vec<String> {
    let mut socket = Socket::new(NETLINK_NETFILTER).unwrap();
    socket.bind_auto().unwrap();
    socket.add_membership(NFNLGRP_NFTABLES).unwrap();
    socket.set_non_blocking(true).unwrap();

    network.prepare().await.unwrap();

    let mut sets = BTreeSet::new();
    loop {
        let datagram = match socket.recv_from_full() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return sets.into_iter().collect(),
            received => received.unwrap().0,
        };
        let mut rest = &datagram[..];
        while let Ok(message) = NetlinkBuffer::new_checked(rest) {
            if message.message_type() == DELETE_ELEMENT {
                // The attributes follow a header of four bytes.
                let mut attributes = NlasIterator::new(&message.payload()[4..]).map(Result::unwrap);
                let name = attributes.find(|it| it.kind() == NFTA_SET_ELEM_LIST_SET).unwrap();
                sets.insert(parse_string(name.value()).unwrap());
            }
            rest = &rest[message.length() as usize..];
        }
    }
}

async fn stop(network: Network) {
    drop(network);
    // The resolver's tasks release their port.
    sleep(Duration::from_millis(100)).await;
}

#[test]
#[ignore = "needs root"]
fn reload_and_restart_delete_no_element() {
    const DENIED: [&str; 3] = ["10.0.0.0/8", "172.16.0.0/12", "192.0.2.9/32"];
    with_world(|world| async move {
        let _queries = serve(&world.internet, ZONE);
        let network = new_network(&DENIED, 9000);
        let _sandbox = populate(&network).await;
        assert_eq!(sets_with_deletions(&network).await, [""; 0]);

        stop(network).await;
        let network = new_network(&DENIED, 9000);
        register(&network);
        assert_eq!(sets_with_deletions(&network).await, [""; 0]);
    });
}

#[test]
#[ignore = "needs root"]
fn restart_deletes_outdated_elements() {
    with_world(|world| async move {
        let _queries = serve(&world.internet, ZONE);
        let network = new_network(&["10.0.0.0/8"], 9000);
        let _sandbox = populate(&network).await;

        stop(network).await;
        assert_eq!(
            sets_with_deletions(&new_network(&["10.0.0.0/7"], 9001)).await,
            ["blocked1", "denied", "intercepted1", "linked1", "logged1", "mesh_ports", "proxy_only1"]
        );
    });
}
