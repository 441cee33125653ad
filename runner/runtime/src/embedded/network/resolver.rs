//! The sandboxes' DNS resolver, on UDP and TCP port 53 of the gateway. It identifies a sandbox by its source
//! address, which cannot be spoofed.
//!
//! A sandbox with a domain allowlist can resolve only those domains. The resolved addresses are allowed in
//! the firewall ("pinned") before the response is sent, for longer than its TTL. Linked sandboxes can always
//! resolve each other, and those queries are never forwarded upstream.
//!
//! ```text
//!   query ─ identify ─ rate limit ─ policy ─▶ REFUSED or NODATA
//!                                     └─────▶ upstream ─ filter ─ pin ─▶ response
//! ```

mod limits;
pub(super) mod nameservers;
mod policy;
mod upstream;
mod wire;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

use self::limits::Limits;
use self::policy::{Sifted, Verdict};
use self::wire::{Question, Unfit};
use super::restrictions::Restrictions;

const PORT: u16 = 53;
/// The usual EDNS payload limit. Larger responses need TCP.
const UDP_BYTES_MAX: usize = 1232;
const TCP_QUESTIONS_MAX: usize = 64;
const TCP_IDLE: Duration = Duration::from_secs(10);

/// Serves until it is dropped.
pub(super) struct Resolver {
    serving: tokio::task::JoinHandle<()>,
}

impl Resolver {
    /// `gateway` must be an address of the host.
    pub(super) async fn start(
        gateway: Ipv4Addr,
        nameservers: Arc<RwLock<Vec<SocketAddr>>>,
        restrictions: Arc<Restrictions>,
    ) -> io::Result<Resolver> {
        let at = SocketAddr::from((gateway, PORT));
        let udp = UdpSocket::bind(at).await?;
        let tcp = TcpListener::bind(at).await?;
        let desk = Arc::new(Desk { nameservers, restrictions, limits: Mutex::default() });
        Ok(Resolver { serving: tokio::spawn(serve(desk, udp, tcp)) })
    }

    pub(super) fn is_running(&self) -> bool {
        !self.serving.is_finished()
    }
}

impl Drop for Resolver {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// State shared by all queries.
struct Desk {
    nameservers: Arc<RwLock<Vec<SocketAddr>>>,
    restrictions: Arc<Restrictions>,
    limits: Mutex<Limits>,
}

impl Desk {
    fn admit(self: &Arc<Self>, sandbox: Ipv4Addr) -> Option<Admitted> {
        let mut limits = self.limits.lock().unwrap_or_else(PoisonError::into_inner);
        limits.admit(sandbox, Instant::now()).then(|| Admitted { desk: self.clone(), sandbox })
    }
}

/// Counts a query or connection against the concurrency limits until dropped.
struct Admitted {
    desk: Arc<Desk>,
    sandbox: Ipv4Addr,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.desk.limits.lock().unwrap_or_else(PoisonError::into_inner).leave(self.sandbox);
    }
}

/// Serves queries. Dropping the future aborts all tasks that it spawned.
async fn serve(desk: Arc<Desk>, udp: UdpSocket, tcp: TcpListener) {
    let udp = Arc::new(udp);
    let mut answering = JoinSet::new();
    let mut bytes = [0; UDP_BYTES_MAX];
    loop {
        tokio::select! {
            received = udp.recv_from(&mut bytes) => match received {
                Ok((length, from)) => {
                    // Drop queries over the limit. The client retries, as for any lost packet.
                    let Some(admitted) = sandbox_of(from).and_then(|sandbox| desk.admit(sandbox)) else { continue };
                    let (udp, question) = (udp.clone(), bytes[..length].to_vec());
                    answering.spawn(async move {
                        if let Some(answer) = answer(&admitted, &question, UDP_BYTES_MAX).await {
                            let _ = udp.send_to(&answer, from).await;
                        }
                    });
                }
                // An undeliverable response shows up as an error on the next receive.
                Err(error) => tracing::debug!(%error, "cannot receive a DNS query"),
            },
            accepted = tcp.accept() => match accepted {
                Ok((stream, from)) => {
                    // An open connection counts as a query.
                    let Some(admitted) = sandbox_of(from).and_then(|sandbox| desk.admit(sandbox)) else { continue };
                    answering.spawn(async move {
                        let _ = converse(&admitted, stream).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "the sandboxes' resolver cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
            Some(_) = answering.join_next() => {}
        }
    }
}

fn sandbox_of(from: SocketAddr) -> Option<Ipv4Addr> {
    match from.ip() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

async fn converse(admitted: &Admitted, mut stream: TcpStream) -> io::Result<()> {
    for _ in 0..TCP_QUESTIONS_MAX {
        let read = async {
            let length = stream.read_u16().await?;
            let mut question = vec![0; usize::from(length)];
            stream.read_exact(&mut question).await?;
            Ok::<_, io::Error>(question)
        };
        let question = tokio::time::timeout(TCP_IDLE, read).await??;
        // Each query on the connection also counts against the limits.
        let Some(place) = admitted.desk.admit(admitted.sandbox) else { return Ok(()) };
        let Some(answer) = answer(&place, &question, usize::from(u16::MAX)).await else { return Ok(()) };
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        let framed = [&length.to_be_bytes()[..], &answer].concat();
        tokio::time::timeout(TCP_IDLE, stream.write_all(&framed)).await??;
    }
    Ok(())
}

/// Returns the encoded response, or `None` if `bytes` is not a DNS query.
async fn answer(admitted: &Admitted, bytes: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let question = match wire::parse(bytes) {
        Ok(question) => question,
        Err(Unfit::Noise) => return None,
        Err(Unfit::Refuse { id, op_code, code }) => {
            return wire::encode(&Message::error_msg(id, op_code, code), UDP_BYTES_MAX);
        }
    };
    let message = match resolve(admitted, &question).await {
        Ok(found) => question.answered(found),
        Err(code) => question.refused(code),
    };
    wire::encode(&message, bytes_max.min(question.bytes_max(bytes_max)))
}

async fn resolve(admitted: &Admitted, question: &Question) -> Result<Message, ResponseCode> {
    let Desk { nameservers, restrictions, .. } = &*admitted.desk;
    if let Some(address) = restrictions.find_linked(admitted.sandbox, &question.name) {
        return Ok(question.located(address));
    }
    let restriction = restrictions.wish_of(admitted.sandbox);
    let purpose = match policy::decide(question, restriction.as_ref()) {
        Verdict::Refuse => return Err(ResponseCode::Refused),
        Verdict::Nothing => return Ok(question.nothing()),
        Verdict::Ask(purpose) => purpose,
    };
    let nameservers = nameservers.read().unwrap_or_else(PoisonError::into_inner).clone();
    let found = upstream::ask(&nameservers, question).await.map_err(|error| {
        tracing::debug!(%error, "all upstream nameservers failed");
        ResponseCode::ServFail
    })?;
    let Sifted { message, opens } = policy::sift(found, question, &purpose).ok_or(ResponseCode::Refused)?;
    if !opens.is_empty() {
        // Pin before responding. Otherwise the client's connection could be rejected, and it might cache the
        // address as unreachable.
        restrictions.pin(admitted.sandbox, &question.name, &opens).await.map_err(|error| {
            tracing::warn!(%error, sandbox = %admitted.sandbox, "cannot allow the addresses of an allowlisted domain");
            ResponseCode::ServFail
        })?;
    }
    Ok(message)
}
