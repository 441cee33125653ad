//! Endpoints that list the sandbox's listening TCP ports.

use std::net::Ipv6Addr;

use axum::Json;
use axum::extract::{Path, State};
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use crate::http::errors::ApiError;
use crate::sys::socket_table::listening;

/// The ports that can be queried individually.
const QUERYABLE_PORTS: std::ops::RangeInclusive<u16> = 3000..=9999;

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
