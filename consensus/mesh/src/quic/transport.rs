//! QUIC transport tuning for connections between nodes.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use atoll_certs::identity::NodeIdentity;
use quinn::{
    ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig,
    VarInt,
};

use crate::endpoint::{MeshConfig, SegmentationOffload};
use crate::quic::stream_limit::StreamLimit;

/// The per-stream receive window, which allows 30 MB/s at a 100 ms round trip. A much larger window is unsafe:
/// quinn closes a connection when a burst of losses leaves more than 1,024 gaps in one stream.
const STREAM_WINDOW_BYTES: u32 = 3 * 1024 * 1024;
/// The per-connection receive window. It is twice what `backlog` allows, because all streams stall when it is
/// exhausted.
const CONNECTION_WINDOW_BYTES: u32 = 512 * STREAM_WINDOW_BYTES;
/// The maximum unacknowledged data per connection.
const SEND_WINDOW_BYTES: u64 = 64 * 1024 * 1024;
/// The upper bound for MTU discovery, reached on networks with jumbo frames. quinn sends batches of ten
/// datagrams, which must fit in 64 KiB.
const DATAGRAM_BYTES_MAX: u16 = 6_400;
/// The initial RTT estimate. A lost first packet is retransmitted after three times this.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// The requested socket buffer size. The kernel may cap it at `net.core.rmem_max`.
const SOCKET_BUFFER_BYTES: usize = 8 * 1024 * 1024;

pub(crate) enum Role {
    /// Opens streams, and accepts only the welcome stream.
    Dialing,
    /// Accepts streams and requests to raise the stream limit.
    Accepting,
}

pub(crate) fn transport(config: &MeshConfig, role: Role) -> Arc<TransportConfig> {
    let mut transport = TransportConfig::default();
    let (bidirectional, unidirectional) = match role {
        Role::Dialing => (0, 1),
        Role::Accepting => (StreamLimit::initial(config.streams_per_connection_max), 1),
    };
    // The dialing side's keep-alives reset both timers, so the accepting side normally sends none.
    let keep_alive_interval = match role {
        Role::Dialing => config.keep_alive_interval,
        Role::Accepting => config.keep_alive_interval * 3 / 2,
    };
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(DATAGRAM_BYTES_MAX);
    transport
        .mtu_discovery_config(Some(discovery))
        .max_concurrent_bidi_streams(VarInt::from_u32(bidirectional))
        .max_concurrent_uni_streams(VarInt::from_u32(unidirectional))
        .keep_alive_interval(Some(keep_alive_interval))
        .max_idle_timeout(IdleTimeout::try_from(config.idle_timeout).ok())
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .initial_rtt(INITIAL_RTT)
        .datagram_receive_buffer_size(None)
        .enable_segmentation_offload(match config.segmentation_offload {
            SegmentationOffload::On => true,
            SegmentationOffload::Off => false,
        });
    Arc::new(transport)
}

/// Sends a packet that the peer must acknowledge. quinn has no ping, but it announces a window that has grown.
pub(crate) fn probe(connection: &quinn::Connection) {
    connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES - 1));
    connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES));
}

/// Builds a config that lets a restarted node send stateless resets, so peers need not wait for the idle
/// timeout. The reset key survives restarts, and connection IDs do not depend on any key.
pub(crate) fn endpoint_config(identity: &NodeIdentity) -> EndpointConfig {
    let reset_key = identity.derive_secret("quic stateless reset");
    let mut config = EndpointConfig::new(Arc::new(ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &reset_key)));
    config.max_udp_payload_size(DATAGRAM_BYTES_MAX).expect("QUIC allows that size");
    config.cid_generator(|| Box::new(RandomIds));
    config
}

struct RandomIds;

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; 8]>())
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

pub(crate) fn socket(listen: SocketAddr) -> io::Result<UdpSocket> {
    use rustix::net::sockopt;
    let socket = UdpSocket::bind(listen)?;
    // Best effort: smaller buffers only reduce throughput under load.
    if sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_BYTES).is_err() {
        let _ = sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES);
    }
    if sockopt::set_socket_send_buffer_size_force(&socket, SOCKET_BUFFER_BYTES).is_err() {
        let _ = sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_BYTES);
    }
    Ok(socket)
}
