//! In-memory handshake tests for the configs in [`super`]: peer authentication and disabled resumption.

use std::time::{Duration, SystemTime};

use rustls::{ClientConnection, ServerConnection};
use uuid::Uuid;

use super::*;
use crate::ca::{ClusterCa, NODE_CERTIFICATE_VALIDITY, NODE_SERVER_NAME};
use crate::identity::NodeKey;

const ALPN: &[u8] = b"test/1";

fn ca() -> ClusterCa {
    ClusterCa::generate(Uuid::from_u128(7), SystemTime::now())
}

fn member_issued_at(ca: &ClusterCa, since: SystemTime) -> NodeIdentity {
    let key = NodeKey::generate();
    let chain = ca.sign_node(&key.csr(), key.node_id(), since).unwrap();
    key.certify(&chain, since).unwrap()
}

fn member(ca: &ClusterCa) -> NodeIdentity {
    member_issued_at(ca, SystemTime::now())
}

/// Runs a handshake to completion. On failure, returns the error from the side that rejected it.
fn handshake(client: ClientConfig, server: ServerConfig) -> Result<ServerConnection, String> {
    let name = ServerName::try_from(NODE_SERVER_NAME).unwrap();
    let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap();
    while client.is_handshaking() || server.is_handshaking() || client.wants_write() || server.wants_write() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        server.read_tls(&mut &wire[..]).unwrap();
        server.process_new_packets().map_err(|e| format!("server: {e}"))?;
        wire.clear();
        server.write_tls(&mut wire).unwrap();
        client.read_tls(&mut &wire[..]).unwrap();
        client.process_new_packets().map_err(|e| format!("client: {e}"))?;
    }
    assert_eq!(client.handshake_kind(), Some(rustls::HandshakeKind::Full));
    assert_eq!(client.tls13_tickets_received(), 0);
    Ok(server)
}

fn assert_rejected(client: ClientConfig, server: ServerConfig, expected: &str) {
    let error = handshake(client, server).map(|_| ()).unwrap_err();
    assert!(error.contains(expected), "{error:?} should contain {expected:?}");
}

fn server(identity: &NodeIdentity) -> ServerConfig {
    mesh_server_config(identity, &[ALPN]).unwrap()
}

fn client(identity: &NodeIdentity, peer: &NodeIdentity) -> ClientConfig {
    mesh_client_config(identity, peer.node_id(), ALPN).unwrap()
}

#[test]
fn members_authenticate_each_other() {
    let ca = ca();
    let (a, b) = (member(&ca), member(&ca));

    let accepted = handshake(client(&a, &b), server(&b)).unwrap();

    assert_eq!(peer_node(accepted.peer_certificates().unwrap()), Ok(a.node_id()));
    assert_eq!(accepted.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
}

#[test]
fn no_session_is_resumed() {
    let ca = ca();
    let (a, b) = (member(&ca), member(&ca));
    let (client, server) = (client(&a, &b), server(&b));

    // `handshake` asserts that the handshake was a full one and that no ticket was issued.
    handshake(client.clone(), server.clone()).unwrap();
    handshake(client, server.clone()).unwrap();

    assert_eq!(server.send_tls13_tickets, 0);
    assert!(!server.ticketer.enabled());
    assert!(!server.session_storage.can_cache());
    assert_eq!(server.max_early_data_size, 0);
}

#[test]
fn peer_from_another_cluster_is_rejected() {
    let (ours, foreign) = (ca(), ca());
    let (a, b, outsider) = (member(&ours), member(&ours), member(&foreign));

    assert_rejected(client(&a, &outsider), server(&outsider), "client: invalid peer certificate");
    // Make the outsider trust our CA, so that the rejection has to come from our server.
    let joining = join_client_config(ours.fingerprint(), ALPN);
    let mut rogue = client(&outsider, &b);
    rogue.dangerous().set_certificate_verifier(Arc::new(PinnedCaVerifier { pinned: ours.fingerprint() }));
    assert_rejected(rogue, server(&b), "server: invalid peer certificate");
    handshake(joining, server(&b)).unwrap();
}

#[test]
fn unexpected_node_id_is_rejected() {
    let ca = ca();
    let (a, b, c) = (member(&ca), member(&ca), member(&ca));

    assert_rejected(
        client(&a, &c),
        server(&b),
        &format!("the peer is node {}, not node {}", b.node_id(), c.node_id()),
    );
}

#[test]
fn expired_certificate_is_rejected_by_both_sides() {
    let ca = ca();
    let long_ago = SystemTime::now() - NODE_CERTIFICATE_VALIDITY - Duration::from_secs(60);
    let (fresh, old) = (member(&ca), member_issued_at(&ca, long_ago));

    assert_rejected(
        client(&fresh, &old),
        server(&old),
        "client: invalid peer certificate: certificate expired",
    );
    assert_rejected(
        client(&old, &fresh),
        server(&fresh),
        "server: invalid peer certificate: certificate expired",
    );
}

#[test]
fn clock_skew_is_tolerated_up_to_an_hour() {
    let ca = ca();
    let (now, minutes) = (SystemTime::now(), Duration::from_secs(60));
    let (a, soon, later) =
        (member(&ca), member_issued_at(&ca, now + 50 * minutes), member_issued_at(&ca, now + 1440 * minutes));

    handshake(client(&a, &soon), server(&soon)).unwrap();
    assert_rejected(client(&a, &later), server(&later), "not valid yet");
}

#[test]
fn server_certificate_is_rejected_as_node_certificate() {
    let ca = ca();
    let (a, b) = (member(&ca), member(&ca));
    let public = ca.sign_server(&["localhost".parse().unwrap()], SystemTime::now()).unwrap();
    let mut as_server = server(&b);
    as_server.cert_resolver = crate::public_tls::PublicCertificates::new(public.clone()).unwrap();
    let mut as_client = client(&a, &b);
    as_client.client_auth_cert_resolver = Arc::new(rustls::sign::SingleCertAndKey::from(
        rustls::sign::CertifiedKey::from_der(
            public.chain().to_vec(),
            public.private_key(),
            &crypto_provider::get(),
        )
        .unwrap(),
    ));

    assert_rejected(client(&a, &b), as_server, "client: invalid peer certificate");
    assert_rejected(as_client, server(&b), "server: invalid peer certificate");
}

#[test]
fn joining_node_trusts_only_pinned_ca() {
    let (ours, foreign) = (ca(), ca());
    let (node, outsider) = (member(&ours), member(&foreign));
    let joining = || join_client_config(ours.fingerprint(), ALPN);

    let accepted = handshake(joining(), server(&node)).unwrap();

    assert!(accepted.peer_certificates().is_none());
    assert_rejected(joining(), server(&outsider), "ApplicationVerificationFailure");
}

#[test]
fn foreign_leaf_with_pinned_ca_in_chain_is_rejected() {
    let (ours, foreign) = (ca(), ca());
    let outsider = member(&foreign);
    let chain = vec![outsider.chain()[0].clone(), ours.certificate().der().clone()];
    let mut rogue = ServerConfig::builder_with_provider(crypto_provider::get())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, outsider.private_key())
        .unwrap();
    rogue.alpn_protocols = vec![ALPN.to_vec()];

    let joining = join_client_config(ours.fingerprint(), ALPN);

    assert_rejected(joining, rogue, "client: invalid peer certificate");
}

#[test]
fn old_ca_is_trusted_only_during_rotation() {
    let (old, new) = (ca(), ca());
    let (new_ca, old_ca) = (Some(new.certificate().clone()), Some(old.certificate().clone()));
    let (late, early) = (member(&old).with_other_ca(new_ca), member(&new).with_other_ca(old_ca));

    handshake(client(&late, &early), server(&early)).unwrap();
    handshake(client(&early, &late), server(&late)).unwrap();

    let done = early.with_other_ca(None);
    assert!(handshake(client(&late, &done), server(&done)).is_err());
    assert!(handshake(client(&done, &late), server(&late)).is_err());
}
