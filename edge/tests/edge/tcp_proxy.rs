//! TCP proxying, selected by the TLS server name.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_edge::EdgeLimits;
use atoll_mesh::dial::DialError;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::tls::{connect_with_alpn, server};
use crate::world::*;

/// Starts a server that sends a greeting first, like MySQL, and reports the number of bytes received at EOF.
async fn byte_counting_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut tcp, _) = listener.accept().await.unwrap();
            tcp.write_all(b"hello ").await.unwrap();
            let bytes = tokio::io::copy(&mut tcp, &mut tokio::io::sink()).await.unwrap();
            tcp.write_all(bytes.to_string().as_bytes()).await.unwrap();
        }
    });
    address
}

on_both_paths!(signed_link_proxies_any_protocol);
async fn signed_link_proxies_any_protocol(via: ProxyPath) {
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    world.dial.set(PRIVATE, 3000, Ok(byte_counting_server().await));

    for protocols in [&[][..], &["postgresql"], &["h2", "other"]] {
        let mut tls =
            connect_with_alpn(&world, &format!("tcp-3000-{SIGNED}.{DOMAIN}"), protocols).await.unwrap();
        assert_eq!(tls.get_ref().1.alpn_protocol(), protocols.first().map(|first| first.as_bytes()));
        let (mut greeting, mut count) = ([0; 6], String::new());
        timeout(TIMEOUT, tls.read_exact(&mut greeting)).await.unwrap().unwrap();
        tls.write_all(&vec![0; 3_000_000]).await.unwrap();
        tls.shutdown().await.unwrap();
        timeout(TIMEOUT, tls.read_to_string(&mut count)).await.unwrap().unwrap();

        assert_eq!((&greeting, count.as_str()), (b"hello ", "3000000"));
    }
    let access = &world.access_log.wait_for(1).await[0];
    assert_eq!(
        (access.status, access.sent_bytes, access.sandbox_id),
        (Some(101), 13, Some(sandbox_id(PRIVATE)))
    );
}

on_both_paths!(revoking_link_closes_connection);
async fn revoking_link_closes_connection(via: ProxyPath) {
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    world.dial.set(PRIVATE, 3000, Ok(byte_counting_server().await));
    let mut tls = connect_with_alpn(&world, &format!("tcp-3000-{SIGNED}.{DOMAIN}"), &[]).await.unwrap();

    world.directory.signed_links_revoked.store(true, Ordering::SeqCst);

    assert!(timeout(TIMEOUT, tls.read_to_end(&mut Vec::new())).await.is_ok());
}

on_both_paths!(other_clients_get_access_denied);
async fn other_clients_get_access_denied(via: ProxyPath) {
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;

    for (case, label, protocols) in [
        ("a public sandbox", format!("3000-{}", sandbox_id(PUBLIC)), &[][..]),
        ("another port", format!("3001-{SIGNED}"), &[]),
        ("another port of a public sandbox", format!("3001-{SIGNED_FOR_PUBLIC}"), &[]),
        ("an expired link", format!("3000-{SIGNED_EXPIRED}"), &[]),
        ("an unknown link", "3000-00eeeeeeeeeeeeee".to_owned(), &[]),
        ("the daemon", format!("2280-{SIGNED_FOR_DAEMON}"), &[]),
        ("a browser", format!("3000-{SIGNED}"), &["h2", "http/1.1"]),
    ] {
        let error = connect_with_alpn(&world, &format!("tcp-{label}.{DOMAIN}"), protocols).await.unwrap_err();

        assert!(error.to_string().contains("AccessDenied"), "{case}: {error}");
    }
    assert!(world.dial.dialed.lock().is_empty());
}

on_both_paths!(closed_port_gets_internal_error);
async fn closed_port_gets_internal_error(via: ProxyPath) {
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    world.dial.set(PRIVATE, 3000, Err(DialError::PortClosed { port: 3000 }));

    let error = connect_with_alpn(&world, &format!("tcp-3000-{SIGNED}.{DOMAIN}"), &[]).await.unwrap_err();

    assert!(error.to_string().contains("InternalError"), "{error}");
    assert_eq!(world.access_log.wait_for(1).await[0].status, Some(502));
}

on_both_paths!(stalled_or_invalid_client_hello_is_closed);
async fn stalled_or_invalid_client_hello_is_closed(via: ProxyPath) {
    let limits = EdgeLimits { handshake_timeout: Duration::from_millis(300), ..EdgeLimits::default() };
    let world = World::with(via, Some(server()), limits).await;
    let record = [&[22, 3, 1, 0x40, 0, 1, 0xff, 0xff, 0xff][..], &[0; 0x4000 - 4]].concat();

    for sent in [&record[..20], &record.repeat(64), b"GET / HTTP/1.1\r\n\r\n"] {
        let mut tcp = TcpStream::connect(world.https.unwrap()).await.unwrap();
        let _ = tcp.write_all(sent).await;

        assert!(timeout(TIMEOUT, tcp.read_to_end(&mut Vec::new())).await.is_ok());
    }
}
