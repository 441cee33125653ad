//! Tests for the join protocol.

use std::time::SystemTime;

use atoll_api::ids::RegionName;
use atoll_api::wire;
use atoll_certs::ca::CaFingerprint;
use atoll_certs::identity::NodeKey;
use atoll_certs::join_token::{JoinSecret, JoinToken};
use atoll_certs::seal::ClusterSecret;
use atoll_certs::tls;
use atoll_mesh::join::{JoinError, JoinRefusal, JoinRequest, NodeAddresses, NodeCapacity, join};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::world::*;

#[tokio::test]
async fn node_joins_with_valid_token() {
    let world = World::new();
    let b = world.node();
    let (key, token) = (NodeKey::generate(), JoinToken::generate(world.ca.fingerprint()));

    let response =
        join(&b.address.to_string(), &token, &join_request(&key, &token, "welcome")).await.unwrap();

    assert_eq!(response.cluster_secret, ClusterSecret::from_bytes([7; 32]));
    let identity = response.identity(key, SystemTime::now()).unwrap();
    let joined = world.node_at(identity, "127.0.0.1:0".parse().unwrap(), |config| config);
    assert_eq!(joined.ping(b.id, "hello").await, Ok((joined.id, "hello".into())));
}

/// The cluster must read the request of an unsupported node to tell it why it is refused.
#[test]
fn a_request_with_only_the_original_fields_decodes() {
    #[derive(serde::Serialize)]
    struct Original {
        token_secret: JoinSecret,
        csr_der: Vec<u8>,
        name: String,
        region: RegionName,
        zone: String,
        addresses: NodeAddresses,
        capacity: NodeCapacity,
        command_version: u32,
        software_version: String,
    }
    let request = join_request(&NodeKey::generate(), &JoinToken::generate(CaFingerprint([1; 32])), "old");
    let original = Original {
        token_secret: request.token_secret.clone(),
        csr_der: request.csr_der.clone(),
        name: request.name.clone(),
        region: request.region.clone(),
        zone: request.zone.clone(),
        addresses: request.addresses.clone(),
        capacity: request.capacity,
        command_version: request.command_version,
        software_version: request.software_version.clone(),
    };

    assert_eq!(wire::decode::<JoinRequest>(&wire::encode(&original).unwrap()).unwrap(), request);
}

#[tokio::test]
async fn token_for_another_cluster_fails_pin_check() {
    let world = World::new();
    let b = world.node();
    let (key, token) = (NodeKey::generate(), JoinToken::generate(world.foreign().ca.fingerprint()));

    let result = join(&b.address.to_string(), &token, &join_request(&key, &token, "welcome")).await;

    let peer = b.address.to_string();
    assert_eq!(result, Err(JoinError::PinMismatch { peer, pinned: token.ca_fingerprint() }));
}

#[tokio::test]
async fn exhausted_token_is_rejected() {
    let world = World::new();
    let b = world.node();
    let (key, token) = (NodeKey::generate(), JoinToken::generate(world.ca.fingerprint()));

    let result = join(&b.address.to_string(), &token, &join_request(&key, &token, "anything")).await;

    assert_eq!(result, Err(JoinError::Refused(JoinRefusal::TokenUsedUp)));
    assert!(result.unwrap_err().to_string().contains("used up"));
}

#[tokio::test]
async fn absent_peer_is_unreachable() {
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let (key, token) = (NodeKey::generate(), JoinToken::generate(World::new().ca.fingerprint()));
    let request = join_request(&key, &token, "welcome");

    for peer in [free.as_str(), "no-port", "localhost:notaport"] {
        let result = join(peer, &token, &request).await;
        assert!(matches!(result, Err(JoinError::Unreachable { .. })), "{result:?}");
    }
}

#[tokio::test]
async fn an_oversized_or_malformed_join_request_is_refused() {
    let world = World::new();
    let b = world.node();

    for bytes in [u32::MAX.to_be_bytes().to_vec(), [&4u32.to_be_bytes()[..], b"\xc1\xc1\xc1\xc1"].concat()] {
        let connection =
            raw(tls::join_client_config(world.ca.fingerprint(), b"atoll-join/1"), b.address).await;
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        send.write_all(&bytes).await.unwrap();
        let closed = timeout(TIMEOUT, connection.closed()).await.unwrap().to_string();
        assert!(closed.contains("not understood"), "{closed}");
    }
}

#[tokio::test]
async fn concurrent_joins_succeed() {
    let world = World::new();
    let b = world.node();
    let token = JoinToken::generate(world.ca.fingerprint());

    let mut joins = JoinSet::new();
    for _ in 0..8 {
        let (token, address) = (token.clone(), b.address.to_string());
        joins.spawn(async move {
            let key = NodeKey::generate();
            join(&address, &token, &join_request(&key, &token, "welcome")).await
        });
    }

    assert!(joins.join_all().await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn a_join_names_the_member_that_it_cannot_reach() {
    let world = World::new();
    let (b, silent) = (world.node(), std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
    let (key, token) = (NodeKey::generate(), JoinToken::generate(world.ca.fingerprint()));
    let (peer, mut request) = (b.address.to_string(), join_request(&key, &token, "welcome"));
    request.probes_members = true;

    request.addresses.mesh = silent.local_addr().unwrap().to_string();
    let error = join(&peer, &token, &request).await.unwrap_err().to_string();
    assert!(error.contains("welcome cannot reach member at 127.0.0.1:"), "{error}");

    request.addresses.mesh = b.address.to_string();
    join(&peer, &token, &request).await.unwrap();
}
