//! Spreads transfers over several connections to a peer.
//!
//! Each connection has its own congestion window, so a loss slows one transfer and no keystroke. Each also has its own
//! source port, because clouds limit the rate of a single flow.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::NodeId;
use parking_lot::Mutex;

use super::dial::Dialer;
use super::{Shared, open_on};
use crate::dial::ByteStream;
use crate::link::LinkError;
use crate::quic::{CloseCode, transport};
use crate::stream::{StreamClass, StreamHeader};

pub(super) const CONNECTIONS: u8 = 4;
/// How long a transfer waits for its connection before it uses the shared connection.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(20);

/// The endpoints that dial transfer connections. They are bound on first use, and accept no connections.
#[derive(Default)]
pub(super) struct TransferSockets(Mutex<HashMap<u8, quinn::Endpoint>>);

impl TransferSockets {
    pub(super) fn close(&self) {
        for endpoint in self.0.lock().values() {
            endpoint.close(CloseCode::Stopping.into(), b"the node is stopping");
        }
    }
}

/// Returns the endpoint that dials connections of this class. Call this on the drivers' runtime.
pub(super) fn endpoint_for(shared: &Shared, class: StreamClass) -> io::Result<quinn::Endpoint> {
    let ip = shared.config.listen.ip();
    let index = match class {
        // Loopback has no limit per flow, and there only the port tells nodes apart in a firewall rule.
        StreamClass::Transfer(index) if !ip.is_loopback() => index,
        _ => return Ok(shared.endpoint.clone()),
    };
    let mut endpoints = shared.transfer_sockets.0.lock();
    if let Some(endpoint) = endpoints.get(&index) {
        return Ok(endpoint.clone());
    }
    let config = transport::endpoint_config(&shared.identity.read());
    let socket = transport::socket(SocketAddr::new(ip, 0))?;
    let endpoint = quinn::Endpoint::new(config, None, socket, Arc::new(quinn::TokioRuntime))?;
    endpoints.insert(index, endpoint.clone());
    Ok(endpoint)
}

/// Opens a stream on the transfer connection that has the fewest streams.
pub(super) async fn open(
    shared: &Arc<Shared>,
    peer: NodeId,
    header: &StreamHeader,
) -> Result<ByteStream, LinkError> {
    if Dialer::is_distant(shared, peer) {
        // A handshake outlasts `WAIT_MAX`, so connect ahead of the next transfers.
        for index in 0..CONNECTIONS {
            drop(shared.usage.acquire(peer, StreamClass::Transfer(index)));
            Dialer::connect_ahead(shared, peer, StreamClass::Transfer(index));
        }
    }
    let (class, usage) = shared.usage.acquire_transfer(peer);
    let connection = Dialer::connection(shared, peer, class).await?;
    let stream = open_on(&connection, peer, header, &shared.backlog).await?;
    Ok(Box::new(stream.with_usage(usage)))
}
