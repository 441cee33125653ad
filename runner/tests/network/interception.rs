//! Tests connections that are redirected to the node's proxy.

use std::time::Duration;

use atoll_api::runner::{Interception, RunnerEgress};
use atoll_runtime::embedded::network::Network;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::world::*;

pub const SITE_PORT: &str = "203.0.113.10:7";

/// Returns `egress` with the echo port intercepted.
pub fn intercepted(egress: RunnerEgress) -> RunnerEgress {
    RunnerEgress {
        interception: Some(Interception { ports: vec![7], authority_pem: String::new() }),
        ..egress
    }
}

async fn nothing_intercepted(network: &Network) -> bool {
    timeout(Duration::from_millis(200), network.accept_intercepted()).await.is_err()
}

#[test]
#[ignore = "needs root"]
fn intercepted_port_is_redirected_to_node() {
    with_world(|_world| async {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        let sandbox = Namespace::for_sandbox(&network, 3, &intercepted(allow_all())).await;
        let other = Namespace::for_sandbox(&network, 4, &allow_all()).await;

        let mut connection = sandbox.connect(SITE_PORT).await.unwrap();
        let (slot, to, mut stream) = network.accept_intercepted().await.unwrap();
        assert_eq!((slot, to.to_string().as_str()), (3, SITE_PORT));
        stream.write_all(b"line\n").await.unwrap();
        assert!(still_echoes(&mut connection).await);
        // UDP is blocked, because QUIC would bypass the proxy.
        assert!(!sandbox.reaches_by_udp(SITE).await && other.reaches_by_udp(SITE).await);
        assert!(other.reaches(SITE).await && nothing_intercepted(&network).await);
        // Interception survives a rule reload and a process restart.
        network.prepare().await.unwrap();
        let next = Network::new(config(1, "10.88.0.0/16")).unwrap();
        next.expect_interception(3, &intercepted(allow_all())).unwrap();
        drop(network);
        next.prepare().await.unwrap();
        let _connection = sandbox.connect(SITE_PORT).await.unwrap();
        assert_eq!(next.accept_intercepted().await.unwrap().0, 3);

        next.set_egress(3, &allow_all()).await.unwrap();
        assert!(sandbox.reaches(SITE).await && nothing_intercepted(&next).await);
    });
}

#[test]
#[ignore = "needs root"]
fn blocked_destinations_are_not_intercepted() {
    with_world(|_world| async {
        let network = Network::new(config(1, "10.88.0.0/16")).unwrap();
        network.prepare().await.unwrap();
        let listed = intercepted(allow_only(&["203.0.113.10/32"], &[]));
        let sandbox = Namespace::for_sandbox(&network, 0, &listed).await;
        let neighbour = Namespace::for_sandbox(&network, 1, &allow_all()).await;
        neighbour.run(|| ip("link set lo up"));

        let mut connection = sandbox.connect(SITE_PORT).await.unwrap();
        let (_, _, stream) = network.accept_intercepted().await.unwrap();
        let (mut read, mut write) = stream.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut read, &mut write).await });
        assert!(still_echoes(&mut connection).await);
        for closed in
            ["203.0.113.11:7", "169.254.169.254:7", "10.88.0.3:7", "198.51.100.2:7", "10.88.0.1:1443"]
        {
            assert!(sandbox.connect(closed).await.is_err(), "{closed}");
        }
        assert!(nothing_intercepted(&network).await);
        // A policy change also cuts established intercepted connections.
        network.set_egress(0, &intercepted(block_all())).await.unwrap();
        assert!(sandbox.connect(SITE_PORT).await.is_err() && nothing_intercepted(&network).await);
        assert!(!still_echoes(&mut connection).await);
        network.set_egress(0, &block_all()).await.unwrap();
        assert!(!still_echoes(&mut connection).await, "the connection stays blocked without interception");
        // The next sandbox in this slot inherits nothing.
        drop(sandbox);
        network.detach(0).await.unwrap();
        let next = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        assert!(next.reaches(SITE).await);
    });
}
