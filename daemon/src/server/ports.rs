//! Endpoints that list the sandbox's listening TCP ports, read from the kernel's socket table.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use axum::Json;
use axum::extract::{Path, State};
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use crate::http::errors::ApiError;

/// The ports that can be queried individually.
const QUERYABLE_PORTS: std::ops::RangeInclusive<u16> = 3000..=9999;
const LISTEN: &str = "0A";

/// The ports on which the daemon listens.
#[derive(Clone, Copy)]
pub struct OwnPorts {
    pub toolbox: u16,
    /// `None` if the web terminal is not running.
    pub web_terminal: Option<u16>,
}

pub async fn list(State(own): State<OwnPorts>) -> Json<Value> {
    let mut ports = listening();
    // Hide the daemon's own ports.
    ports.retain(|port| *port != own.toolbox && Some(*port) != own.web_terminal);
    Json(json!({ "ports": ports }))
}

pub async fn is_in_use(Path(port): Path<String>) -> Result<Json<Value>, ApiError> {
    let port = port.parse().ok().filter(|port| QUERYABLE_PORTS.contains(port));
    let port = port.ok_or_else(|| ApiError::bad_request("port must be a number from 3000 to 9999"))?;
    Ok(Json(json!({ "isInUse": listening().contains(&port) })))
}

/// Returns whether a program listens in another network namespace. Only for gVisor, whose socket table lists
/// all namespaces without telling them apart: such a port is listed although it is free in this namespace.
pub fn has_nested_listeners() -> bool {
    // A dual-stack wildcard address without SO_REUSEADDR conflicts with every listener on the port.
    let is_free = |port: u16| {
        TcpSocket::new_v6().and_then(|socket| socket.bind((Ipv6Addr::UNSPECIFIED, port).into())).is_ok()
    };
    // List the ports again, because the listener may have closed in the meantime.
    listening().into_iter().any(|port| is_free(port) && listening().contains(&port))
}

pub fn listening() -> BTreeSet<u16> {
    ["/proc/self/net/tcp", "/proc/self/net/tcp6"]
        .iter()
        // The `tcp6` table is missing if IPv6 is disabled.
        .filter_map(|table| std::fs::read_to_string(table).ok())
        .flat_map(|table| parse(&table))
        .collect()
}

/// Parses lines of `sl local_address rem_address st …`, where addresses and ports are hexadecimal.
fn parse(table: &str) -> Vec<u16> {
    let line = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let local = fields.next()?;
        if fields.nth(1)? != LISTEN {
            return None;
        }
        u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok()
    };
    table.lines().skip(1).filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn only_listening_sockets_are_listed() {
        let table = "  sl  local_address rem_address   st tx_queue\n   0: 0100007F:0BB8 00000000:0000 0A 0:0\n   1: 0100007F:0BB9 0100007F:0001 01 0:0\n";

        assert_eq!(parse(table), [3000]);
    }
}
