//! The UDP and TCP loops.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::budget::{Budget, network};
use crate::respond::{QUERY_BYTES_MAX, Transport, respond};
use crate::zone::Zone;

/// The most TCP connections on one address. Further connections are closed at once.
const CONNECTIONS_MAX: usize = 256;
pub(crate) const CONNECTIONS_PER_NETWORK_MAX: usize = 32;
/// The time limit for receiving a query and sending its response, including the idle time before it.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
const QUERIES_PER_CONNECTION_MAX: usize = 100;
/// The pause after a socket error, such as a lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(50);

/// A handle to the zone and the UDP budget, which all of a node's sockets share.
#[derive(Clone)]
pub struct DnsServer {
    zone: Arc<Mutex<Arc<Zone>>>,
    budget: Arc<Mutex<Budget>>,
}

impl DnsServer {
    pub fn new(zone: Zone) -> DnsServer {
        let budget = Arc::new(Mutex::new(Budget::new(Instant::now())));
        DnsServer { zone: Arc::new(Mutex::new(Arc::new(zone))), budget }
    }

    pub fn set_zone(&self, zone: Zone) {
        *self.zone.lock() = Arc::new(zone);
    }

    /// Answers queries until the future is dropped. `udp` must be bound to one address, so that responses come from
    /// the address that the client asked.
    pub fn serve(self, udp: UdpSocket, tcp: TcpListener) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            // Separate tasks keep a flood of datagrams from delaying the TCP fallback.
            let mut loops = JoinSet::new();
            loops.spawn(self.clone().serve_udp(udp));
            loops.spawn(self.serve_tcp(tcp));
            loops.join_next().await;
        })
    }

    fn respond(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let zone = self.zone.lock().clone();
        respond(&zone, query, transport, rand::random::<u16>().into())
    }

    async fn serve_udp(self, socket: UdpSocket) {
        let mut buffer = [0; QUERY_BYTES_MAX as usize];
        loop {
            let (length, client) = match socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    debug!(%error, "cannot receive a DNS query");
                    sleep(ERROR_PAUSE).await;
                    continue;
                }
            };
            let budget = self.budget.lock().remaining(client.ip(), Instant::now());
            let Some(response) = self.respond(&buffer[..length], Transport::Udp { budget }) else { continue };
            self.budget.lock().spend(client.ip(), response.len().saturating_sub(length));
            // The client retries if the response is lost.
            let _ = socket.send_to(&response, client).await;
        }
    }

    async fn serve_tcp(self, listener: TcpListener) {
        let mut connections: JoinSet<io::Result<()>> = JoinSet::new();
        let mut networks: HashMap<tokio::task::Id, IpAddr> = HashMap::new();
        loop {
            let accepted = tokio::select! {
                biased;
                Some(closed) = connections.join_next_with_id() => {
                    networks.remove(&closed.map_or_else(|error| error.id(), |(id, _)| id));
                    continue;
                }
                accepted = listener.accept() => accepted,
            };
            let (stream, client) = match accepted {
                Ok((stream, client)) => (stream, network(client.ip())),
                Err(error) => {
                    debug!(%error, "cannot accept a DNS connection");
                    sleep(ERROR_PAUSE).await;
                    continue;
                }
            };
            let of_network = networks.values().filter(|network| **network == client).count();
            if networks.len() < CONNECTIONS_MAX && of_network < CONNECTIONS_PER_NETWORK_MAX {
                networks.insert(connections.spawn(self.clone().serve_connection(stream)).id(), client);
            }
        }
    }

    async fn serve_connection(self, mut stream: TcpStream) -> io::Result<()> {
        for _ in 0..QUERIES_PER_CONNECTION_MAX {
            timeout(EXCHANGE_TIMEOUT, self.exchange(&mut stream)).await??;
        }
        Ok(())
    }

    async fn exchange(&self, stream: &mut TcpStream) -> io::Result<()> {
        let length = stream.read_u16().await?;
        if length > QUERY_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut query = vec![0; length.into()];
        stream.read_exact(&mut query).await?;
        let response = self.respond(&query, Transport::Tcp).ok_or(io::ErrorKind::InvalidData)?;
        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        stream.write_all(&[length.to_be_bytes().as_slice(), response.as_slice()].concat()).await
    }
}
