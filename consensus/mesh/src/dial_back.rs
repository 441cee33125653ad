//! Verifies that a joining node is reachable at its advertised mesh address.
//!
//! The node has no certificate yet, so the check uses plain UDP. The admitting node sends from a new port, so that the
//! firewall or NAT state of the join connection cannot let the probe through.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::select_ok;
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;

const ATTEMPTS: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const MAX_ADDRESSES: usize = 4;
const NONCE_BYTES: usize = 16;

/// A pair of nonces, which distinguishes the joining node from any other program at that address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DialBack {
    request: [u8; NONCE_BYTES],
    response: [u8; NONCE_BYTES],
}

impl DialBack {
    pub fn generate() -> DialBack {
        DialBack { request: rand::random(), response: rand::random() }
    }

    /// Responds to probes on the joining node's mesh socket until the future is dropped.
    pub async fn respond(&self, socket: &UdpSocket) -> io::Result<Infallible> {
        loop {
            let sender = receive(socket, &self.request).await?;
            socket.send_to(&self.response, sender).await?;
        }
    }

    /// Probes `address` (`host:port`). Succeeds if the node responds at any IP address of that host.
    pub async fn probe(&self, address: &str) -> io::Result<()> {
        let addresses = tokio::net::lookup_host(address).await?.take(MAX_ADDRESSES);
        let probes: Vec<_> = addresses.map(|address| Box::pin(self.probe_one(address))).collect();
        if probes.is_empty() {
            return Err(io::Error::other("the name has no address"));
        }
        select_ok(probes).await.map(drop)
    }

    async fn probe_one(&self, address: SocketAddr) -> io::Result<()> {
        let socket = UdpSocket::bind(wildcard_for(address)).await?;
        for _ in 0..ATTEMPTS {
            socket.send_to(&self.request, address).await?;
            if let Ok(received) = tokio::time::timeout(RETRY_INTERVAL, receive(&socket, &self.response)).await
            {
                return received.map(drop);
            }
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "no response"))
    }
}

/// Returns the local address to bind in order to send to `remote`.
pub fn wildcard_for(remote: SocketAddr) -> SocketAddr {
    match remote {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Waits for a datagram with the nonce, and returns its sender.
async fn receive(socket: &UdpSocket, nonce: &[u8; NONCE_BYTES]) -> io::Result<SocketAddr> {
    let mut datagram = [0; NONCE_BYTES];
    loop {
        let (length, sender) = socket.recv_from(&mut datagram).await?;
        if datagram[..length] == *nonce {
            return Ok(sender);
        }
    }
}
