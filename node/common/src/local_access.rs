//! How a process on a node's machine administers the cluster without a stored API key.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The socket in the data directory on which the node sends root a [`LocalAccess`], as one line of JSON. The key is
/// valid until the connection closes.
pub const ROOT_SOCKET: &str = "root.sock";

#[derive(Clone, Serialize, Deserialize)]
pub struct LocalAccess {
    /// The node's HTTP listener.
    pub http: SocketAddr,
    pub api_key: String,
}

impl LocalAccess {
    pub fn api_url(&self) -> String {
        format!("http://{}/api", self.http)
    }
}
