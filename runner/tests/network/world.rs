//! A simulated host, internet and sandboxes, each in a network namespace. The test runs in the host
//! namespace, so the real machine is never modified.
//!
//! ```text
//!   sandboxes ── host 198.51.100.2 ── 198.51.100.1 internet: 203.0.113.10 to .13, 169.254.169.254
//! ```
//! The internet has no route to sandbox addresses, so connections only work through NAT. Port 7 echoes.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_api::runner::RunnerEgress;
use atoll_runtime::embedded::network::{Layout, Network, NetworkConfig, link};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::timeout;

pub use crate::namespace::*;

/// A generous bound: allowed traffic arrives within milliseconds even on a busy machine.
const REACH_TIMEOUT: Duration = Duration::from_secs(5);
pub const HOST: &str = "198.51.100.2";
pub const SITE: &str = "203.0.113.10";
pub const OTHER_SITE: &str = "203.0.113.11";

/// These addresses exist only in the test's own network namespaces, which have no route out.
pub const METADATA: [&str; 3] = ["169.254.169.254", "168.63.129.16", "100.100.100.200"];

pub fn layout(node: u64, range: &str) -> Layout {
    Layout::new(node_id(node), range.parse().unwrap()).unwrap()
}

fn node_id(node: u64) -> NodeId {
    NodeId(node << 32 | node)
}

pub fn config(node: u64, range: &str) -> NetworkConfig {
    NetworkConfig { range: range.parse().unwrap(), ..NetworkConfig::new(node_id(node)) }
}

/// Runs `body` in the host namespace, connected to a simulated internet.
pub fn with_world<F: Future<Output = ()>>(body: impl FnOnce(World) -> F + Send) {
    in_new_namespace(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let world = World::new().await;
            body(world).await;
        });
    });
}

pub struct World {
    pub internet: Namespace,
}

impl World {
    async fn new() -> World {
        let internet = Namespace::new();
        // Otherwise the setting is inherited from the real machine.
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
        ip("link set lo up");
        ip("link add up0 type veth peer name down0");
        internet.adopt("down0");
        ip("address add 198.51.100.2/24 dev up0");
        ip("link set up0 up");
        internet.run(|| {
            ip("link set lo up");
            ip("address add 198.51.100.1/24 dev down0");
            ip("link set down0 up");
            for site in 10..=13 {
                ip(&format!("address add 203.0.113.{site}/32 dev lo"));
            }
            for address in METADATA {
                ip(&format!("address add {address}/32 dev lo"));
            }
        });
        ip("route add default via 198.51.100.1");
        // Bind each address separately, so that UDP replies have the correct source address.
        for address in
            [SITE, OTHER_SITE, "203.0.113.12", "203.0.113.13", "198.51.100.1"].into_iter().chain(METADATA)
        {
            internet.echo(address);
        }
        World { internet }
    }
}

impl Namespace {
    pub fn attach(&self, layout: &Layout, slot: u16) -> link::Lease {
        link::attach(layout, slot, self.0.as_fd()).unwrap()
    }

    /// Creates a sandbox in `slot` with the given egress policy.
    pub async fn for_sandbox(network: &Network, slot: u16, egress: &RunnerEgress) -> Namespace {
        let namespace = Namespace::new();
        network.set_egress(slot, egress).await.unwrap();
        network.attach(slot, namespace.0.try_clone().unwrap()).await.unwrap();
        namespace
    }

    pub async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let address: SocketAddr = address.parse().unwrap();
        let socket = self.run(TcpSocket::new_v4)?;
        timeout(REACH_TIMEOUT, socket.connect(address)).await?
    }

    /// Returns whether a TCP echo on port 7 succeeds.
    pub async fn reaches(&self, address: &str) -> bool {
        self.reaches_port(&format!("{address}:{ECHO}")).await
    }

    pub async fn reaches_port(&self, address: &str) -> bool {
        match self.connect(address).await {
            Ok(mut stream) => still_echoes(&mut stream).await,
            Err(_) => false,
        }
    }

    /// Connects to port 7 and echoes in place of the node's proxy. Returns `None` unless the connection is intercepted.
    pub async fn connect_through_proxy(&self, network: &Network, address: &str) -> Option<TcpStream> {
        let stream = self.connect(&format!("{address}:{ECHO}")).await.ok()?;
        let (_, to, mut accepted) = timeout(REACH_TIMEOUT, network.accept_intercepted()).await.ok()?.unwrap();
        assert_eq!(to.to_string(), format!("{address}:{ECHO}"));
        tokio::spawn(async move {
            let (mut from, mut to) = accepted.split();
            let _ = tokio::io::copy(&mut from, &mut to).await;
        });
        Some(stream)
    }

    pub async fn reaches_through_proxy(&self, network: &Network, address: &str) -> bool {
        match self.connect_through_proxy(network, address).await {
            Some(mut stream) => still_echoes(&mut stream).await,
            None => false,
        }
    }

    pub async fn reaches_by_udp(&self, address: &str) -> bool {
        self.echoes_datagram(address, b"line\n").await
    }

    pub async fn echoes_datagram(&self, address: &str, datagram: &[u8]) -> bool {
        let socket = self.run(|| std::net::UdpSocket::bind("0.0.0.0:0").unwrap());
        udp_echoes(socket, &format!("{address}:{ECHO}"), datagram).await
    }
}

/// Whether this connection still carries bytes both ways.
pub async fn still_echoes(stream: &mut TcpStream) -> bool {
    let round_trip = async {
        stream.write_all(b"line\n").await?;
        let mut reply = [0; 5];
        stream.read_exact(&mut reply).await?;
        Ok::<_, io::Error>(reply == *b"line\n")
    };
    matches!(timeout(REACH_TIMEOUT, round_trip).await, Ok(Ok(true)))
}

async fn udp_echoes(socket: std::net::UdpSocket, address: &str, datagram: &[u8]) -> bool {
    socket.set_nonblocking(true).unwrap();
    let socket = UdpSocket::from_std(socket).unwrap();
    let round_trip = async {
        socket.connect(address).await?;
        socket.send(datagram).await?;
        let mut reply = [0; 16];
        let length = socket.recv(&mut reply).await?;
        Ok::<_, io::Error>(reply[..length] == *datagram)
    };
    matches!(timeout(REACH_TIMEOUT, round_trip).await, Ok(Ok(true)))
}

pub fn allow_all() -> RunnerEgress {
    RunnerEgress::default()
}

pub fn block_all() -> RunnerEgress {
    RunnerEgress { block_all: true, ..RunnerEgress::default() }
}

pub fn allow_only(cidrs: &[&str], domains: &[&str]) -> RunnerEgress {
    let owned = |list: &[&str]| list.iter().map(|entry| (*entry).to_owned()).collect();
    RunnerEgress { cidrs: owned(cidrs), domains: owned(domains), ..RunnerEgress::default() }
}
