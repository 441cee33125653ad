//! Binds one `SO_REUSEPORT` listener per worker thread, and fails if another process uses the port.

use std::net::{SocketAddr, TcpListener};

use anyhow::Context;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

const BACKLOG: i32 = 1024;

/// Binds `count` listeners to one address, and the kernel balances connections across them. With port 0, all
/// listeners share one ephemeral port.
///
/// # Errors
///
/// Fails if the port is in use by any user, or if binding it is not permitted.
pub fn listeners(address: SocketAddr, count: usize) -> anyhow::Result<Vec<TcpListener>> {
    // With SO_REUSEPORT, binding succeeds even if another process of this user shares the port, and takes half of its
    // connections. So the port is first bound without it.
    let probe = bind(address, Sharing::Exclusive).with_context(|| format!("listen on {address}"))?;
    let address = probe.local_addr().context("read the listening address")?;
    drop(probe);
    (0..count)
        .map(|_| bind(address, Sharing::Shared).with_context(|| format!("listen on {address}")))
        .collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sharing {
    Exclusive,
    Shared,
}

fn bind(address: SocketAddr, sharing: Sharing) -> anyhow::Result<TcpListener> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    // Connections from the previous process may still be in TIME_WAIT.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, sharing == Sharing::Shared)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(TcpListener::from(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: &str = "127.0.0.1:0";

    #[test]
    fn every_listener_has_the_same_port() {
        let listeners = listeners(ANY.parse().unwrap(), 3).unwrap();

        let ports: std::collections::HashSet<u16> =
            listeners.iter().map(|l| l.local_addr().unwrap().port()).collect();
        assert_eq!((listeners.len(), ports.len()), (3, 1));
    }

    #[test]
    fn port_used_by_another_edge_is_rejected() {
        let first = listeners(ANY.parse().unwrap(), 2).unwrap();

        let error = listeners(first[0].local_addr().unwrap(), 2).unwrap_err();

        assert!(format!("{error:#}").contains("listen on 127.0.0.1:"), "{error:#}");
    }
}
