//! Keeps ports 53 and 443 open on exactly the addresses that the domain needs.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use atoll_api::cluster_domain::{DNS_PORT, HTTPS_PORT};
use atoll_dns::DnsServer;
use atoll_edge::EdgeDomain;
use atoll_process::low_ports::LowPorts;
use tokio_util::task::AbortOnDropHandle;

use super::addresses::LocalAddresses;

#[derive(Default)]
pub(super) struct HttpsSockets(BTreeMap<IpAddr, Arc<TcpListener>>);

impl HttpsSockets {
    /// Passes the edge a listener for each address that `listen` does not cover. Returns a fault, if there is one.
    pub(super) async fn reconcile(
        &mut self,
        local: &LocalAddresses,
        listen: Option<SocketAddr>,
        ports: &LowPorts,
        edge: &EdgeDomain,
    ) -> Result<(), String> {
        let listen = listen.ok_or("it has no TLS listener; set listen.https")?;
        let mut wanted = local.clone()?;
        wanted.retain(|ip| !covers(listen, *ip));
        let before: Vec<IpAddr> = self.0.keys().copied().collect();
        self.0.retain(|ip, _| wanted.contains(ip));
        let mut result = Ok(());
        for ip in wanted.into_iter().filter(|ip| !before.contains(ip)) {
            let address = SocketAddr::new(ip, HTTPS_PORT);
            match ports.tcp(address).await {
                Ok(listener) => {
                    self.0.insert(ip, Arc::new(listener));
                }
                Err(error) => result = Err(bind_fault(address, &error)),
            }
        }
        if !self.0.keys().eq(&before) {
            edge.set_listeners(self.0.values().cloned().collect());
        }
        result
    }
}

/// Returns whether a listener on `listen` already serves port 443 of `ip`.
fn covers(listen: SocketAddr, ip: IpAddr) -> bool {
    let is_wildcard = listen.ip().is_unspecified() && (listen.is_ipv6() || ip.is_ipv4());
    listen.port() == HTTPS_PORT && (is_wildcard || listen.ip() == ip)
}

#[derive(Default)]
pub(super) struct DnsSockets(BTreeMap<IpAddr, AbortOnDropHandle<()>>);

impl DnsSockets {
    /// Serves DNS on each address. Returns a fault, if there is one.
    pub(super) async fn reconcile(
        &mut self,
        local: &LocalAddresses,
        server: &DnsServer,
        ports: &LowPorts,
    ) -> Result<(), String> {
        let mut wanted = local.clone()?;
        self.0.retain(|ip, task| !task.is_finished() && wanted.remove(ip));
        let mut result = Ok(());
        for ip in wanted {
            let address = SocketAddr::new(ip, DNS_PORT);
            match serve_dns(address, server, ports).await {
                Ok(task) => {
                    self.0.insert(ip, task);
                }
                Err(error) => result = Err(bind_fault(address, &error)),
            }
        }
        result
    }
}

async fn serve_dns(
    address: SocketAddr,
    server: &DnsServer,
    ports: &LowPorts,
) -> io::Result<AbortOnDropHandle<()>> {
    let udp = tokio::net::UdpSocket::from_std(ports.udp(address).await?)?;
    let tcp = tokio::net::TcpListener::from_std(ports.tcp(address).await?)?;
    Ok(AbortOnDropHandle::new(tokio::spawn(server.clone().serve(udp, tcp))))
}

fn bind_fault(address: SocketAddr, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => {
            format!("another program listens on {address}; stop it, or bind it to another address")
        }
        _ => format!("it cannot listen on {address}: {error}"),
    }
}
