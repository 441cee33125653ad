//! Accepts the outbound connections that the node proxies. The firewall redirects them to a port on the
//! gateway.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::net::sockopt::ip_original_dst;
use tokio::net::{TcpListener, TcpStream};

use super::layout::Layout;
use crate::runtime::RuntimeError;

/// The port on the gateway. Sandboxes cannot connect to it directly.
pub(super) const PORT: u16 = 1443;

pub(super) struct Interception {
    gateway: Ipv4Addr,
    listener: Mutex<Option<Arc<TcpListener>>>,
}

pub(super) struct Intercepted {
    pub(super) from: Ipv4Addr,
    /// The original destination.
    pub(super) to: SocketAddrV4,
    pub(super) stream: TcpStream,
}

impl Interception {
    pub(super) fn new(layout: &Layout) -> Interception {
        Interception { gateway: layout.gateway(), listener: Mutex::default() }
    }

    /// Binds the listener if needed. A failure is only logged, because it affects only sandboxes with
    /// secrets or rules for hosts.
    pub(super) async fn ensure(&self) {
        if self.listener().is_some() {
            return;
        }
        match TcpListener::bind((self.gateway, PORT)).await {
            Ok(listener) => *self.listener.lock() = Some(Arc::new(listener)),
            Err(error) => {
                tracing::warn!(%error, gateway = %self.gateway, port = PORT, "cannot listen for intercepted connections; secrets and allowed hosts are unavailable");
            }
        }
    }

    pub(super) fn stop(&self) {
        *self.listener.lock() = None;
    }

    pub(super) async fn accept(&self) -> Result<Intercepted, RuntimeError> {
        let listener = self.listener().ok_or_else(|| {
            RuntimeError::Host(format!("the egress proxy is not listening on {} port {PORT}", self.gateway))
        })?;
        loop {
            let (stream, from) = listener.accept().await.map_err(|error| {
                RuntimeError::Host(format!("cannot accept an intercepted connection: {error}"))
            })?;
            // Drop connections without an original destination, which came directly from this host.
            if let (SocketAddr::V4(from), Ok(to)) = (from, ip_original_dst(&stream)) {
                return Ok(Intercepted { from: *from.ip(), to, stream });
            }
        }
    }

    fn listener(&self) -> Option<Arc<TcpListener>> {
        self.listener.lock().clone()
    }
}
