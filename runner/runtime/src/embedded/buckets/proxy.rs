//! The bucket client's only network egress. In the client's network namespace every address leads to this
//! proxy, which connects only to the bucket's service, even if that service redirects elsewhere.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use atoll_api::buckets::Endpoint;
use atoll_api::public_address::is_public;
use ipnet::IpNet;

use super::http_proxy::HttpProxy;
use super::last_error::LastError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The client normally uses about ten.
const CONNECTIONS_MAX: usize = 256;
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";

pub(super) struct ServiceProxy {
    pub(super) endpoint: Endpoint,
    /// Private networks in which the service is allowed.
    pub(super) allow: Vec<IpNet>,
    /// Used for services with public addresses.
    pub(super) http_proxy: Option<HttpProxy>,
    pub(super) last_error: Arc<LastError>,
}

/// Routes all addresses to loopback and listens on `port`. The calling thread must be in a new network
/// namespace.
pub(super) fn listen(port: u16) -> io::Result<TcpListener> {
    ip(&["link", "set", "lo", "up"])?;
    ip(&["route", "add", "local", "default", "dev", "lo"])?;
    // Some hosts have no IPv6.
    let _ = ip(&["-6", "route", "add", "local", "default", "dev", "lo"]);
    TcpListener::bind(("::", port)).or_else(|_| TcpListener::bind(("0.0.0.0", port)))
}

fn ip(args: &[&str]) -> io::Result<()> {
    let output = Command::new("ip").env("PATH", SYSTEM_PATH).args(args).stdin(Stdio::null()).output();
    let output =
        output.map_err(|error| io::Error::other(format!("cannot run ip (package iproute2): {error}")))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("ip: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

impl ServiceProxy {
    /// Accepts and forwards connections forever.
    pub(super) fn serve(self, listener: TcpListener) {
        let proxy = Arc::new(self);
        loop {
            let Ok((client, _)) = listener.accept() else {
                thread::sleep(Duration::from_millis(50));
                continue;
            };
            // Each open connection holds one reference.
            if Arc::strong_count(&proxy) > CONNECTIONS_MAX {
                continue;
            }
            let proxy = proxy.clone();
            // If the spawn fails, the connection is dropped.
            let _ = thread::Builder::new().name("way".into()).spawn(move || proxy.serve_connection(client));
        }
    }

    fn serve_connection(&self, client: TcpStream) {
        let service = match self.connect() {
            Ok(service) => service,
            Err(error) => return self.last_error.set_connect_error(Some(&error)),
        };
        self.last_error.set_connect_error(None);
        let (Ok(from_client), Ok(to_client)) = (client.try_clone(), client.try_clone()) else { return };
        let (Ok(from_service), Ok(to_service)) = (service.try_clone(), service.try_clone()) else { return };
        thread::scope(|scope| {
            let sending =
                thread::Builder::new().spawn_scoped(scope, move || forward(from_client, to_service));
            if sending.is_ok() {
                forward(from_service, to_client);
            }
            // Shut down both sockets, which also stops the other direction.
            let _ = (client.shutdown(Shutdown::Both), service.shutdown(Shutdown::Both));
        });
    }

    /// Resolves the host and connects only to addresses that passed validation, which prevents DNS rebinding.
    fn connect(&self) -> Result<TcpStream, String> {
        let Endpoint { host, port, .. } = &self.endpoint;
        let resolved =
            (host.as_str(), *port).to_socket_addrs().map_err(|error| format!("{host}: {error}"))?;
        if let Some(proxy) = &self.http_proxy
            && resolved.clone().all(|address| is_public(address.ip()))
        {
            let failed =
                |error| format!("{} cannot be reached through the HTTP proxy: {error}", self.endpoint);
            return proxy.tunnel(&self.endpoint).map_err(failed);
        }
        let permitted: Vec<SocketAddr> = resolved.filter(|address| permits(&self.allow, address)).collect();
        let mut error = format!(
            "{host} is not at a public address: the operator may allow its network in runtime.private_buckets"
        );
        for address in permitted {
            match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
                Ok(service) => {
                    let _ = service.set_nodelay(true);
                    return Ok(service);
                }
                Err(reason) => error = format!("{} cannot be reached: {reason}", self.endpoint),
            }
        }
        Err(error)
    }
}

fn permits(allow: &[IpNet], address: &SocketAddr) -> bool {
    let address = address.ip().to_canonical();
    allow.iter().any(|network| network.contains(&address)) || is_public(address)
}

fn forward(mut from: TcpStream, mut to: TcpStream) {
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Write);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_only_public_or_allowlisted_addresses() {
        let allow = ["10.1.0.0/16".parse().unwrap()];
        for (address, expected) in [
            ("8.8.8.8:443", true),
            ("10.1.2.3:9000", true),
            ("[::ffff:10.1.2.3]:9000", true),
            ("10.2.0.1:9000", false),
            ("127.0.0.1:80", false),
            ("169.254.169.254:80", false),
            ("[::1]:80", false),
            ("[::ffff:127.0.0.1]:80", false),
        ] {
            assert_eq!(permits(&allow, &address.parse().unwrap()), expected, "{address}");
        }
    }
}
