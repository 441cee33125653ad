//! Tests for misbehaving clients: malformed input, stalled handshakes and too many connections.

use std::sync::Arc;
use std::time::Duration;

use atoll_ssh::{SshConfig, SshLimits, SshServer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::world::{World, run, text, with_timeout};

/// Reads until the server closes the connection.
async fn read_until_closed(tcp: &mut TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    // Treat a reset as a close.
    let _ = with_timeout(tcp.read_to_end(&mut received)).await;
    received
}

fn short_login_deadline() -> SshLimits {
    SshLimits { login_deadline_ms: 300, ..SshLimits::default() }
}

#[tokio::test]
#[ignore = "needs OpenSSH"]
async fn malformed_input_closes_connection() {
    let world = World::with_limits(short_login_deadline()).await;
    let after_version = |tail: &[u8]| [b"SSH-2.0-x\r\n", tail].concat();
    let garbage = [
        vec![0; 70_000],
        vec![0xff; 70_000],
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        b"SSH-1.5-old\r\n".to_vec(),
        after_version(&[0xff; 64]),
        after_version(&[0, 0, 0, 0, 0, 0, 0, 0]),
        after_version(&[0, 0, 0, 12, 4, 20, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]),
        after_version(&[0x7f, 0xff, 0xff, 0xff, 1]),
        b"\r\n".repeat(30_000),
    ];

    for bytes in garbage {
        let mut tcp = TcpStream::connect(world.server.local_addr()).await.unwrap();
        let _ = tcp.write_all(&bytes).await;
        read_until_closed(&mut tcp).await;
    }

    let default_world = World::new().await;
    assert_eq!(text(&run(default_world.ssh(&[], "echo fine")).await.stdout), "fine\n");
}

#[tokio::test]
async fn stalled_login_times_out() {
    let world = World::with_limits(short_login_deadline()).await;
    for opening in [&b""[..], b"SSH-2.0-slow", b"SSH-2.0-slow\r\n"] {
        let mut tcp = TcpStream::connect(world.server.local_addr()).await.unwrap();
        tcp.write_all(opening).await.unwrap();

        let received = read_until_closed(&mut tcp).await;

        assert!(received.starts_with(b"SSH-2.0-Atoll_"), "{}", text(&received));
    }
}

#[tokio::test]
async fn per_address_limit_rejects_with_message() {
    let limits = SshLimits { connections_per_address_max: 2, ..SshLimits::default() };
    let world = World::with_limits(limits).await;
    let mut connections = Vec::new();
    for _ in 0..2 {
        let mut tcp = TcpStream::connect(world.server.local_addr()).await.unwrap();
        tcp.read_exact(&mut [0; 8]).await.unwrap();
        connections.push(tcp);
    }

    let mut third = TcpStream::connect(world.server.local_addr()).await.unwrap();
    assert!(text(&read_until_closed(&mut third).await).contains("from your address"));

    drop(connections);
    with_timeout(async {
        loop {
            let mut tcp = TcpStream::connect(world.server.local_addr()).await.unwrap();
            let mut start = [0; 8];
            if tcp.read_exact(&mut start).await.is_ok() && &start == b"SSH-2.0-" {
                return;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn start_fails_on_used_port() {
    let world = World::new().await;
    let config = SshConfig::new(world.server.local_addr(), [0; 32]);

    let second = SshServer::start(config, world.directory.clone(), Arc::clone(&world.sandbox) as _).await;

    assert!(second.is_err_and(|error| error.to_string().contains("listen for SSH on")));
}

#[tokio::test]
async fn host_key_is_derived_from_seed() {
    let (one, other) = (World::new().await, World::new().await);

    assert_eq!(one.server.host_key().openssh(), other.server.host_key().openssh());
    assert!(one.server.host_key().openssh().starts_with("ssh-ed25519 "));
}

#[tokio::test]
async fn shutdown_does_not_wait_for_silent_clients() {
    let world = World::new().await;
    let mut tcp = TcpStream::connect(world.server.local_addr()).await.unwrap();
    tcp.read_exact(&mut [0; 8]).await.unwrap();

    tokio::time::timeout(Duration::from_secs(10), world.server.shutdown(Duration::from_secs(5)))
        .await
        .unwrap();

    read_until_closed(&mut tcp).await;
}
