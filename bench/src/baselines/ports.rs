//! Finds free loopback TCP ports for baseline servers.

use std::net::TcpListener;

use anyhow::{Context, Result};

/// Returns distinct ports that were free at the time of the call.
pub fn free<const COUNT: usize>() -> Result<[u16; COUNT]> {
    let listeners: Vec<TcpListener> = (0..COUNT)
        .map(|_| TcpListener::bind(("127.0.0.1", 0)).context("find a free port"))
        .collect::<Result<_>>()?;
    let mut ports = [0; COUNT];
    for (port, listener) in ports.iter_mut().zip(&listeners) {
        *port = listener.local_addr().context("read a port")?.port();
    }
    Ok(ports)
}
