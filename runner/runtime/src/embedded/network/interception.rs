//! Connections that the node carries itself, instead of the host's routes. The firewall turns them to a port of the gateway, where they
//! wait to be accepted.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::net::sockopt::ip_original_dst;
use tokio::net::{TcpListener, TcpStream};

use super::layout::Layout;
use crate::runtime::RuntimeError;

/// Of the gateway. No sandbox can connect to it by this number.
pub(super) const PORT: u16 = 1443;

pub(super) struct Interception {
    gateway: Ipv4Addr,
    listener: Mutex<Option<Arc<TcpListener>>>,
}

pub(super) struct Intercepted {
    pub(super) from: Ipv4Addr,
    /// Where the sandbox wanted to go.
    pub(super) to: SocketAddrV4,
    pub(super) stream: TcpStream,
}

impl Interception {
    pub(super) fn new(layout: &Layout) -> Interception {
        Interception { gateway: layout.gateway(), listener: Mutex::default() }
    }

    /// Listens, unless it does already. Without it, only sandboxes with intercepted ports miss something.
    pub(super) async fn ensure(&self) {
        if self.listener().is_some() {
            return;
        }
        match TcpListener::bind((self.gateway, PORT)).await {
            Ok(listener) => *self.lock() = Some(Arc::new(listener)),
            Err(error) => {
                tracing::warn!(%error, gateway = %self.gateway, port = PORT, "sandboxes' secrets do not work: cannot listen");
            }
        }
    }

    pub(super) fn stop(&self) {
        *self.lock() = None;
    }

    pub(super) async fn next(&self) -> Result<Intercepted, RuntimeError> {
        let listener = self.listener().ok_or_else(|| {
            RuntimeError::Host(format!(
                "nothing listens on {} port {PORT} for sandboxes' secrets",
                self.gateway
            ))
        })?;
        loop {
            let (stream, from) = listener.accept().await.map_err(|error| {
                RuntimeError::Host(format!("cannot accept an intercepted connection: {error}"))
            })?;
            // Somebody on this host who came here without the firewall has wanted to go nowhere else.
            if let (SocketAddr::V4(from), Ok(to)) = (from, ip_original_dst(&stream)) {
                return Ok(Intercepted { from: *from.ip(), to, stream });
            }
        }
    }

    fn listener(&self) -> Option<Arc<TcpListener>> {
        self.lock().clone()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Arc<TcpListener>>> {
        self.listener.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
