//! The join protocol, in which a new machine uses a token to ask any node for a certificate.
//!
//! A join is one request and one response on a dedicated connection. The token's CA fingerprint authenticates
//! the server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use atoll_api::ids::{NodeId, RegionName, RegionOrdinal};
use atoll_api::sandbox::Resources;
use atoll_certs::ca::{CaCertificate, CaFingerprint, NODE_SERVER_NAME};
use atoll_certs::identity::{IdentityError, NodeIdentity, NodeKey};
use atoll_certs::join_token::{JoinSecret, JoinToken};
use atoll_certs::seal::ClusterSecret;
use atoll_certs::tls;
use futures_util::future::try_join_all;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, TransportErrorCode, VarInt};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tracing::{debug, info};
use uuid::Uuid;

use crate::dial_back::{DialBack, wildcard_for};
use crate::endpoint::MeshConfig;
use crate::quic::bytes::QuicStream;
use crate::quic::transport::{Role, transport};
use crate::quic::{ALPN_JOIN, CloseCode, reason_text};
use crate::stream::{StreamError, read_message, respond};

const REQUEST_BYTES_MAX: usize = 64 * 1024;
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The handshake time limit for each address.
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// How long the server waits for the request.
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);
/// How long the server waits for the cluster's decision.
const DECISION_DEADLINE: Duration = Duration::from_secs(20);
/// How long the client waits for the response. Longer than `DECISION_DEADLINE`.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(25);
/// How long each side waits for the connection to close cleanly.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The request of any release must decode, so that the cluster can refuse an unsupported node with a reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub token_secret: JoinSecret,
    /// PKCS#10, DER. The node's id is derived from its key.
    pub csr_der: Vec<u8>,
    pub name: String,
    pub region: RegionName,
    /// Failure domain inside the region; empty if there is none.
    pub zone: String,
    pub addresses: NodeAddresses,
    pub capacity: NodeCapacity,
    /// The highest state command version that this node supports.
    pub command_version: u32,
    pub software_version: String,
    /// Set if the node is restoring its region from a backup of the cluster with this ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<Uuid>,
    /// The region's ordinal in that backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_ordinal: Option<RegionOrdinal>,
    /// Set if the node responds to probes at its mesh address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dial_back: Option<DialBack>,
    /// The cluster-wide settings that the node sets explicitly, as TOML.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<String>,
    /// Asks for [`JoinRefusal::ProbeFirst`] instead of admission.
    #[serde(default)]
    pub probes_members: bool,
}

/// The addresses at which other machines reach the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddresses {
    pub mesh: String,
    /// The mesh address for other regions, if it differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_mesh: Option<String>,
    pub http: String,
    pub https: Option<String>,
    pub ssh: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCapacity {
    pub total: Resources,
    pub sandboxes_max: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    /// The node's certificate, then the CA's.
    pub node_chain_pem: String,
    pub ca_pem: String,
    pub cluster_secret: ClusterSecret,
    pub cluster_id: Uuid,
    /// The current members, which the new node dials first.
    pub peers: Vec<JoinPeer>,
    /// Whether the node is the first one of its region.
    #[serde(rename = "is_founder")]
    pub bootstraps_region: bool,
    /// The cluster's default for `runtime.denied_networks`.
    pub denies_private_networks: bool,
    /// The cluster-wide settings for the node to inherit, as TOML.
    pub settings: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinPeer {
    pub node_id: NodeId,
    /// `host:port` of its mesh endpoint.
    pub mesh: String,
}

impl JoinResponse {
    /// Builds the new node's identity. The response is trusted because the connection was verified against
    /// the token's pinned CA.
    pub fn identity(&self, key: NodeKey, now: SystemTime) -> Result<NodeIdentity, IdentityError> {
        let identity = key.certify(&self.node_chain_pem, now)?;
        let same_ca = CaCertificate::from_pem(&self.ca_pem).is_ok_and(|ca| ca == *identity.ca());
        if same_ca {
            Ok(identity)
        } else {
            Err(IdentityError::BadChain("it chains to a different CA".into()))
        }
    }
}

/// The reason why the cluster rejected a node. Shown to the operator of the joining machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    #[error("the cluster does not know this join token, or has revoked it")]
    TokenUnknown,
    #[error("the join token has expired; create a new one with `atoll cluster token create`")]
    TokenExpired,
    #[error("the join token has been used up; create a new one with `atoll cluster token create`")]
    TokenUsedUp,
    /// The request is invalid, for example because of a duplicate name, an unknown region or an unsupported
    /// key.
    #[error("the node cannot join: {0}")]
    Unacceptable(String),
    /// A transient failure. The same request may succeed later.
    #[error("the cluster cannot take a node now: {0}")]
    NotNow(String),
    /// These members reach the node. It must check that it reaches them too, and then ask again.
    #[error("the node must first check that it reaches the other nodes")]
    ProbeFirst(Vec<MemberAddress>),
}

/// A member's name, and its mesh address for the joining node's region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddress {
    pub name: String,
    pub mesh: String,
}

/// Handles join requests. An accepted node must be admitted before the response is returned.
#[async_trait]
pub trait JoinHandler: Send + Sync + 'static {
    async fn join(&self, request: JoinRequest) -> Result<JoinResponse, JoinRefusal>;
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The address is wrong, or the node is down or behind a firewall.
    #[error("{peer} cannot be reached over QUIC (UDP): {cause}")]
    Unreachable { peer: String, cause: String },
    /// The address belongs to another cluster, the token is stale, or the connection was intercepted.
    #[error("{peer} does not belong to the cluster of this join token (CA fingerprint {pinned})")]
    PinMismatch { peer: String, pinned: CaFingerprint },
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
    /// The cluster took too long. It may have admitted the node: joining again with the same key is safe.
    #[error("{peer} did not respond in time")]
    TimedOut { peer: String },
    /// A bug, or incompatible versions.
    #[error("unexpected response from {peer}: {cause}; check that it runs 0.5.0 or later")]
    Protocol { peer: String, cause: String },
}

impl JoinError {
    /// Returns whether a node of the cluster was reached but could not decide, as during a leader election.
    pub fn is_transient(&self) -> bool {
        matches!(self, JoinError::Refused(JoinRefusal::NotNow(_)) | JoinError::TimedOut { .. })
    }
}

#[derive(Serialize, Deserialize)]
enum JoinResult {
    Joined(Box<JoinResponse>),
    Refused(JoinRefusal),
}

/// Requests to join the cluster through the node at `peer` (`host:port`).
pub async fn join(peer: &str, token: &JoinToken, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    let members = match ask(peer, token, request).await {
        Err(JoinError::Refused(JoinRefusal::ProbeFirst(members))) => members,
        decided => return decided,
    };
    let mut probes = Vec::new();
    for member in &members {
        probes.push(probe(&request.name, member, token.ca_fingerprint()));
    }
    try_join_all(probes).await?;
    ask(peer, token, &JoinRequest { probes_members: false, ..request.clone() }).await
}

/// Checks that this machine, called `own_name`, gets a response to a handshake with `member`.
async fn probe(own_name: &str, member: &MemberAddress, pin: CaFingerprint) -> Result<(), JoinRefusal> {
    let MemberAddress { name, mesh } = member;
    let refusal = |cause: String| {
        JoinRefusal::Unacceptable(format!(
            "{own_name} cannot reach {name} at {mesh} over UDP ({cause}). Open that UDP port, or set addresses on \
             {name}: advertise.mesh for its own region, and advertise.public_mesh for other regions"
        ))
    };
    let addresses = tokio::net::lookup_host(mesh.as_str()).await.map_err(|e| refusal(e.to_string()))?;
    let mut last_cause = "the name has no address".to_owned();
    for address in addresses {
        match connect(mesh, address, pin).await {
            Err(JoinError::Unreachable { cause, .. }) => last_cause = cause,
            // During a rotation, a member's certificate may not match the pin.
            Ok(_) | Err(_) => return Ok(()),
        }
    }
    Err(refusal(last_cause))
}

async fn ask(peer: &str, token: &JoinToken, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    let unreachable = |cause: String| JoinError::Unreachable { peer: peer.into(), cause };
    let addresses = tokio::net::lookup_host(peer).await.map_err(|e| unreachable(e.to_string()))?;
    let mut last_error = unreachable("the name has no address".into());
    for address in addresses {
        let (endpoint, connection) = match connect(peer, address, token.ca_fingerprint()).await {
            Ok(connected) => connected,
            // Another address of the same name may be up.
            Err(error @ JoinError::Unreachable { .. }) => {
                last_error = error;
                continue;
            }
            Err(error) => return Err(error),
        };
        let response = match timeout(RESPONSE_DEADLINE, send_request(peer, &connection, request)).await {
            Ok(response) => response,
            Err(_) => Err(JoinError::TimedOut { peer: peer.into() }),
        };
        connection.close(CloseCode::Done.into(), b"");
        let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
        return check_pin(peer, token, response?);
    }
    Err(last_error)
}

/// Checks that the CA in the response matches the token's pin, in case the peer is faulty.
fn check_pin(peer: &str, token: &JoinToken, response: JoinResponse) -> Result<JoinResponse, JoinError> {
    let ca = CaCertificate::from_pem(&response.ca_pem)
        .map_err(|e| JoinError::Protocol { peer: peer.into(), cause: e.to_string() })?;
    if ca.fingerprint() != token.ca_fingerprint() {
        return Err(JoinError::PinMismatch { peer: peer.into(), pinned: token.ca_fingerprint() });
    }
    Ok(response)
}

async fn connect(
    peer: &str,
    address: SocketAddr,
    pin: CaFingerprint,
) -> Result<(quinn::Endpoint, quinn::Connection), JoinError> {
    let unreachable = |cause: String| JoinError::Unreachable { peer: peer.into(), cause };
    let any = wildcard_for(address);
    let endpoint = quinn::Endpoint::client(any).map_err(|e| unreachable(e.to_string()))?;
    let crypto = QuicClientConfig::try_from(tls::join_client_config(pin, ALPN_JOIN))
        .map_err(|e| unreachable(e.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport(&MeshConfig::listening_on(any), Role::Dialing));
    let connecting =
        endpoint.connect_with(config, address, NODE_SERVER_NAME).map_err(|e| unreachable(e.to_string()))?;
    match timeout(CONNECT_DEADLINE, connecting).await {
        Ok(Ok(connection)) => Ok((endpoint, connection)),
        Ok(Err(error)) => Err(connect_error(peer, pin, &error)),
        Err(_) => Err(unreachable("no response".into())),
    }
}

fn connect_error(peer: &str, pin: CaFingerprint, error: &ConnectionError) -> JoinError {
    match error {
        ConnectionError::TransportError(e)
            if e.code == TransportErrorCode::crypto(tls::pin_mismatch_alert()) =>
        {
            JoinError::PinMismatch { peer: peer.into(), pinned: pin }
        }
        other => JoinError::Unreachable { peer: peer.into(), cause: other.to_string() },
    }
}

async fn send_request(
    peer: &str,
    connection: &quinn::Connection,
    request: &JoinRequest,
) -> Result<JoinResponse, JoinError> {
    let broken = |e: StreamError| match (connection.close_reason(), e) {
        (Some(ConnectionError::ApplicationClosed(close)), _)
            if close.error_code == VarInt::from(CloseCode::Busy) =>
        {
            JoinError::Refused(JoinRefusal::NotNow(reason_text(&close.reason)))
        }
        (Some(closed), _) => JoinError::Unreachable { peer: peer.into(), cause: closed.to_string() },
        (None, e) => JoinError::Protocol { peer: peer.into(), cause: e.to_string() },
    };
    let (send, recv) = connection.open_bi().await.map_err(|e| broken(StreamError::Io(e.into())))?;
    let mut stream = QuicStream::new(send, recv);
    respond(&mut stream, request).await.map_err(broken)?;
    match read_message(&mut stream, RESPONSE_BYTES_MAX).await.map_err(broken)? {
        JoinResult::Joined(response) => Ok(*response),
        JoinResult::Refused(refusal) => Err(JoinError::Refused(refusal)),
    }
}

/// The server side of [`send_request`]: handles one request, then closes the connection.
pub(crate) async fn serve(connection: quinn::Connection, handler: &dyn JoinHandler) {
    let from = connection.remote_address();
    let request = async {
        let (send, recv) = connection.accept_bi().await.map_err(|e| e.to_string())?;
        let mut stream = QuicStream::new(send, recv);
        let request = read_message(&mut stream, REQUEST_BYTES_MAX).await.map_err(|e| e.to_string())?;
        Ok::<_, String>((stream, request))
    };
    let (mut stream, request) = match timeout(REQUEST_DEADLINE, request).await {
        Ok(Ok(received)) => received,
        Ok(Err(cause)) => {
            debug!(%from, %cause, "cannot read the join request");
            return connection.close(CloseCode::ProtocolError.into(), b"the join request was not understood");
        }
        Err(_) => return connection.close(CloseCode::ProtocolError.into(), b"no join request came in time"),
    };
    let decision = match timeout(DECISION_DEADLINE, handler.join(request)).await {
        Ok(Ok(response)) => JoinResult::Joined(Box::new(response)),
        Ok(Err(refusal)) => JoinResult::Refused(refusal),
        Err(_) => JoinResult::Refused(JoinRefusal::NotNow("the cluster did not decide in time".into())),
    };
    match &decision {
        JoinResult::Joined(_) => info!(%from, "a node joined"),
        JoinResult::Refused(JoinRefusal::ProbeFirst(_)) => debug!(%from, "a joining node probes the members"),
        JoinResult::Refused(refusal) => info!(%from, %refusal, "rejected a joining node"),
    }
    if let Err(error) = respond(&mut stream, &decision).await {
        debug!(%from, %error, "the joining node disconnected before the response");
    }
    // The joining node closes the connection once it has read the response.
    let _ = timeout(CLOSE_TIMEOUT, connection.closed()).await;
    connection.close(CloseCode::Done.into(), b"");
}
