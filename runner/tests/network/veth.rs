//! Tests veth pair configuration, cleanup and timing.

use std::fs::{self, File};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use atoll_runtime::embedded::network::link;

use crate::world::{Namespace, in_new_namespace, ip, layout};

const SLOTS: u16 = 200;

#[test]
#[ignore = "needs root"]
fn sandbox_has_address_loopback_and_no_external_ipv6() {
    in_new_namespace(|| {
        let (layout, sandbox) = (layout(1, "10.88.0.0/16"), Namespace::new());
        // This stands in for the device that a tunnel driver adds to every new namespace.
        sandbox.run(|| {
            ip("link add tunnel0 type bridge");
        });

        let lease = sandbox.attach(&layout, 7);

        assert_eq!(lease.address.to_string(), "10.88.0.9");
        sandbox.run(|| {
            let routes = ip("-4 route");
            assert_eq!(routes.trim(), "default via 10.88.0.1 dev eth0 proto static onlink");
            assert!(ip("-4 address show eth0").contains("inet 10.88.0.9/32"));
            assert!(!ip("-6 address show eth0").contains("inet6"));
            for loopback in ["127.0.0.1:80", "[::1]:81"] {
                let listener = TcpListener::bind(loopback).unwrap();
                TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            }
            assert_eq!(
                fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").unwrap().trim(),
                "0"
            );
        });
    });
}

#[test]
#[ignore = "needs root"]
fn first_packet_and_reply_are_not_dropped() {
    in_new_namespace(|| {
        let layout = layout(1, "10.88.0.0/16");
        ip("link add anchor type bridge");
        ip("address add 10.88.0.1/32 dev anchor");
        ip("link set anchor up");
        let host = UdpSocket::bind("10.88.0.1:53").unwrap();
        host.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let mut sandboxes = Vec::new();

        for slot in 0..SLOTS {
            let sandbox = Namespace::new();
            let lease = sandbox.attach(&layout, slot);
            sandbox.run(|| {
                let inside = UdpSocket::bind("0.0.0.0:0").unwrap();
                inside.send_to(b"hello", "10.88.0.1:53").unwrap();
                let (_, from) = host.recv_from(&mut [0; 16]).unwrap();
                assert_eq!(from.ip(), lease.address);
                // UDP does not retransmit, so a dropped packet fails the test.
                host.send_to(b"welcome", from).unwrap();
                inside.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
                inside.recv(&mut [0; 16]).unwrap_or_else(|error| panic!("slot {slot}: {error}"));
            });
            sandboxes.push(sandbox);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn stale_slot_is_reused() {
    in_new_namespace(|| {
        let layout = layout(1, "10.88.0.0/16");
        let (old, new) = (Namespace::new(), Namespace::new());
        old.attach(&layout, 3);

        let lease = new.attach(&layout, 3);

        assert!(new.run(|| ip("address show eth0")).contains(&lease.address.to_string()));
        assert!(!old.run(|| ip("link")).contains("eth0"));
        assert_eq!(link::attached(&layout).unwrap(), [3]);
    });
}

#[test]
#[ignore = "needs root"]
fn two_hundred_veth_pairs_leak_nothing() {
    in_new_namespace(|| {
        let layout = layout(1, "10.88.0.0/16");
        let before = ip("link");
        let mut latencies = Vec::new();
        let mut sandboxes = Vec::new();

        for slot in 0..SLOTS {
            let sandbox = Namespace::new();
            let start = Instant::now();
            sandbox.attach(&layout, slot);
            latencies.push(start.elapsed());
            sandboxes.push(sandbox);
        }
        assert_eq!(link::attached(&layout).unwrap().len(), usize::from(SLOTS));
        let start = Instant::now();
        for slot in 0..SLOTS / 2 {
            link::detach(&layout, slot).unwrap();
            link::detach(&layout, slot).unwrap();
        }
        let detaching = start.elapsed() / u32::from(SLOTS / 2);
        // The other half is removed with its namespaces.
        drop(sandboxes);
        let deadline = Instant::now() + Duration::from_secs(30);
        while ip("link") != before {
            assert!(Instant::now() < deadline, "{}", ip("link"));
            std::thread::yield_now();
        }

        latencies.sort();
        let (median, p99) = (latencies[latencies.len() / 2], latencies[latencies.len() * 99 / 100]);
        println!("attach: median {median:?}, p99 {p99:?}; detach: mean {detaching:?}");
        assert_eq!(ip("route"), "");
        assert_eq!(ip("neighbour"), "");
    });
}

#[test]
#[ignore = "needs root"]
fn out_of_range_slot_is_rejected() {
    let (layout, sandbox) = (layout(1, "10.88.0.0/24"), File::open("/proc/self/ns/net").unwrap());

    let error = link::attach(&layout, 253, sandbox.as_fd()).unwrap_err();

    assert_eq!(
        error.to_string(),
        "the network range 10.88.0.0/24 has no slot 253: give the node a wider range"
    );
}
