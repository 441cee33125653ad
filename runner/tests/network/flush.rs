//! Tests `nft flush ruleset`, which a reload of the host's firewall runs.

use std::net::UdpSocket;
use std::time::Duration;

use atoll_runtime::embedded::network::Network;
use tokio::time::{sleep, timeout};

use crate::dns::{look_up, serve};
use crate::domains::{ZONE, prepared};
use crate::world::*;

/// Returns whether a datagram arrives. An echo would miss a leak in one direction.
fn delivers(from: &Namespace, source: &str, to: &Namespace, destination: &str) -> bool {
    let receiver = to.run(|| UdpSocket::bind((destination, 0)).unwrap());
    receiver.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let sender = from.run(|| UdpSocket::bind((source, 0)).unwrap());
    sender.send_to(b"line", receiver.local_addr().unwrap()).unwrap();
    receiver.recv(&mut [0; 4]).is_ok()
}

#[test]
#[ignore = "needs root"]
fn flush_without_a_runner_connects_nothing() {
    const BLOCKED: &str = "10.88.0.2";
    const OPEN: &str = "10.88.0.3";
    const SPOOFED: &str = "192.0.2.8";
    with_world(|world| async move {
        let (host, internet) = (Namespace::current(), &world.internet);
        let network = prepared().await;
        let blocked = Namespace::for_sandbox(&network, 0, &block_all()).await;
        let open = Namespace::for_sandbox(&network, 1, &allow_all()).await;
        blocked.run(|| ip(&format!("address add {SPOOFED}/32 dev eth0")));
        internet.run(|| ip(&format!("route add default via {HOST}")));
        assert!(open.reaches(SITE).await);
        drop(network);
        // The resolver's tasks release their port.
        sleep(Duration::from_millis(100)).await;

        command("nft", "flush ruleset");

        for (from, source, to, destination) in [
            (&blocked, BLOCKED, &open, OPEN),
            (&open, OPEN, &blocked, BLOCKED),
            (&blocked, BLOCKED, internet, SITE),
            (&blocked, SPOOFED, internet, SITE),
            (&blocked, BLOCKED, &host, HOST),
            (internet, SITE, &open, OPEN),
        ] {
            assert!(!delivers(from, source, to, destination), "{source} to {destination}");
        }
        assert!(delivers(internet, SITE, &host, HOST));

        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.expect_interception(0, &block_all()).unwrap();
        network.prepare().await.unwrap();
        assert!(delivers(&open, OPEN, internet, SITE) && !delivers(&blocked, BLOCKED, internet, SITE));
    });
}

#[test]
#[ignore = "needs root"]
fn allowed_traffic_returns_after_each_flush() {
    with_world(|world| async move {
        let _queries = serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_only(&[], &["*.a.org"])).await;
        assert_eq!(look_up(&sandbox, "www.a.org.").await, Ok(vec![SITE.into()]));

        let flushes = async {
            for _ in 0..3 {
                command("nft", "flush ruleset");
                while timeout(Duration::from_millis(100), sandbox.reaches_through_proxy(&network, SITE)).await
                    != Ok(true)
                {}
                assert!(!sandbox.reaches(OTHER_SITE).await);
            }
        };

        tokio::select! {
            // The first flush precedes the watcher's subscription.
            biased;
            finished = timeout(Duration::from_secs(10), flushes) => finished.expect("the rules are restored"),
            () = network.watch_table() => panic!("cannot watch the table"),
        }
    });
}
