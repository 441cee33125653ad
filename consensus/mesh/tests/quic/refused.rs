//! Peers and headers that are refused.

use std::sync::Arc;
use std::time::Duration;

use atoll_certs::tls;
use atoll_mesh::link::{LinkError, RefusalKind};
use atoll_mesh::stream::{StreamHeader, encode_header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::world::*;

#[tokio::test]
async fn a_node_of_another_cluster_is_refused_by_both_sides() {
    let world = World::new();
    let (ours, theirs) = (world.node(), world.foreign().node());

    assert_refused(ours.ping(theirs.id, "hello").await, "invalid peer certificate");
    assert_refused(theirs.ping(ours.id, "hello").await, "invalid peer certificate");
}

#[tokio::test]
async fn rejected_certificate_has_clear_error() {
    let world = World::new();
    let b = world.node();
    let outsider = identity(&world.foreign().ca);
    // Make the outsider trust our CA, so that the rejection has to come from the server.
    let mut roots = rustls::RootCertStore::empty();
    roots.add(world.ca.certificate().der().clone()).unwrap();
    let provider = atoll_certs::crypto_provider::get();
    let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .unwrap();
    let mut tls = tls::mesh_client_config(&outsider, b.id, b"atoll-bulk/1").unwrap();
    tls.dangerous().set_certificate_verifier(verifier);

    let connection = raw(tls, b.address).await;

    let closed = timeout(TIMEOUT, connection.closed()).await.unwrap().to_string();
    assert!(closed.contains("invalid peer certificate"), "{closed}");
}

#[tokio::test]
async fn another_member_at_the_dialed_address_is_refused() {
    let world = World::new();
    let (a, b, c) = (world.node(), world.node(), world.node());
    world.addresses.lock().insert(b.id, c.address.to_string());

    let refused = a.ping(b.id, "hello").await;

    assert_refused(refused, &format!("the peer is node {}, not node {}", c.id, b.id));
}

#[tokio::test]
async fn removed_node_is_disconnected_and_rejected() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let mut stream = a.open(b.id, ECHO).await.unwrap();
    stream.write_all(b"x").await.unwrap();
    stream.read_exact(&mut [0]).await.unwrap();

    b.remove_member(a.id);

    let result =
        timeout(Duration::from_secs(1), stream.read(&mut [0])).await.expect("the stream fails immediately");
    assert!(result.unwrap_err().to_string().contains("not a member"));
    // Retry several times, because a resumed session would bypass the certificate check.
    for _ in 0..3 {
        assert_refused(
            a.ping(b.id, "hello").await,
            &format!("node {} is not a member of this cluster", a.id),
        );
    }
    let refused = a.ping(b.id, "hello").await;
    assert!(matches!(refused, Err(LinkError::Refused { kind: RefusalKind::Removed, .. })));
    assert!(b.mesh.connections().is_empty());
}

#[tokio::test]
async fn unknown_node_is_rejected_but_not_told_that_it_was_removed() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    b.lag_behind_join_of(a.id);

    let refused = a.ping(b.id, "hello").await;

    assert!(matches!(refused, Err(LinkError::Refused { kind: RefusalKind::NotAMember, .. })));
}

#[tokio::test]
async fn removed_node_is_not_dialed() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let mut stream = a.open(b.id, ECHO).await.unwrap();

    a.remove_member(b.id);

    let result =
        timeout(Duration::from_secs(1), stream.read(&mut [0])).await.expect("the stream fails immediately");
    assert!(result.is_err());
    assert_refused(a.ping(b.id, "hello").await, &format!("node {} is not a member of this cluster", b.id));
}

#[tokio::test]
async fn peer_without_certificate_can_only_join() {
    let world = World::new();
    let b = world.node();

    let connection = raw(tls::join_client_config(world.ca.fingerprint(), b"atoll-raft/1"), b.address).await;

    let closed = timeout(TIMEOUT, connection.closed()).await.unwrap().to_string();
    assert!(closed.contains("a node must show its certificate"), "{closed}");
}

#[tokio::test]
async fn malformed_header_resets_only_its_stream() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let connection = a.raw(&b, b"atoll-bulk/1").await;
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&encode_header(&ECHO).unwrap()).await.unwrap();
    send.write_all(b"x").await.unwrap();
    recv.read_exact(&mut [0]).await.unwrap();

    let oversized = [0xff; 4096].to_vec();
    let garbage = [&[0, 5][..], b"\xc1\xc1\xc1\xc1\xc1"].concat();
    let other_class = encode_header(&StreamHeader::Heartbeat).unwrap();
    for bytes in [oversized, garbage, other_class] {
        let (mut bad_send, mut bad_recv) = connection.open_bi().await.unwrap();
        bad_send.write_all(&bytes).await.unwrap();
        let end = timeout(TIMEOUT, bad_recv.read(&mut [0])).await.unwrap();
        assert!(matches!(end, Err(quinn::ReadError::Reset(_))), "{end:?}");
    }

    send.write_all(b"y").await.unwrap();
    recv.read_exact(&mut [0]).await.unwrap();
}
