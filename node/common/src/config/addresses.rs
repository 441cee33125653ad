//! Settings for the addresses that a node binds and advertises.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use atoll_consensus::state::cluster::NodeAddresses;
use serde::{Deserialize, Serialize};

use super::{Config, NodeUrl};
use crate::files::write_public;

/// Addresses this node binds, as `ip:port`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    /// API, toolbox, registry and previews over plain HTTP. Default: `127.0.0.1:9100`, so other machines must use `https`.
    #[serde(default = "default_http")]
    pub http: SocketAddr,
    /// The same services over TLS. Default: disabled.
    #[serde(default)]
    pub https: Option<SocketAddr>,
    /// SSH into sandboxes.
    pub ssh: SocketAddr,
    /// QUIC between nodes: a UDP port that every other node must reach.
    pub mesh: SocketAddr,
}

fn default_http() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 9100))
}

/// The addresses given to clients and other nodes. They default to `[listen]`, so set them if you listen on `0.0.0.0`
/// or are behind NAT.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Advertise {
    /// Base URL, such as `http://10.0.0.5:9100`.
    pub http: Option<NodeUrl>,
    /// Base URL, such as `https://n1.example.org:9101`.
    pub https: Option<NodeUrl>,
    /// `host:port`.
    pub ssh: Option<String>,
    /// `host:port`.
    pub mesh: Option<String>,
    /// `host:port` for the nodes of other regions, if they cannot reach `mesh`.
    pub public_mesh: Option<String>,
}

impl Config {
    /// Records the advertised mesh IP if this machine has it. `atoll doctor` needs that to distinguish a changed
    /// address from NAT.
    pub fn record_own_address(&self) {
        if let Ok(address) = self.addresses().mesh.parse::<SocketAddr>()
            && self.recorded_own_address() != Some(address.ip())
            && UdpSocket::bind((address.ip(), 0)).is_ok()
            && let Err(error) =
                write_public(&self.layout().own_address(), address.ip().to_string().as_bytes())
        {
            tracing::warn!(%error, "cannot record this machine's address");
        }
    }

    pub fn recorded_own_address(&self) -> Option<IpAddr> {
        std::fs::read_to_string(self.layout().own_address()).ok()?.parse().ok()
    }

    pub fn addresses(&self) -> NodeAddresses {
        let Advertise { http, https, ssh, mesh, public_mesh } = self.advertise.clone();
        let (http, https) = (http.map(String::from), https.map(String::from));
        let https = https.or_else(|| self.listen.https.map(|address| format!("https://{address}")));
        // Other machines cannot use a loopback listener, so they are sent to HTTPS.
        let is_https_only = self.listen.http.ip().is_loopback()
            && self.listen.https.is_some_and(|address| !address.ip().is_loopback());
        let http = http.or_else(|| https.clone().filter(|_| is_https_only));
        NodeAddresses {
            mesh: mesh.unwrap_or_else(|| self.listen.mesh.to_string()),
            public_mesh,
            http: http.unwrap_or_else(|| format!("http://{}", self.listen.http)),
            https,
            ssh: ssh.unwrap_or_else(|| self.listen.ssh.to_string()),
        }
    }
}
