//! Gives the unprivileged node sockets on the ports of the cluster's domain.
//!
//! The node sends the runner a line such as `udp 192.0.2.1:53`. The runner binds the socket, and responds with an error
//! number, or with 0 and the descriptor. It binds no other ports, so the node needs no capability.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use atoll_api::cluster_domain::{DNS_PORT, HTTPS_PORT};
use atoll_common::config::Config;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};
use tracing::debug;

const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_BYTES_MAX: u64 = 128;
const BACKLOG: i32 = 1024;
/// The pause after a failed accept, such as for a lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Tcp,
    Udp,
}

/// Returns the path of the Unix socket on which the runner takes requests.
pub(crate) fn socket_path(config: &Config) -> PathBuf {
    config.socket().with_extension("ports")
}

/// The node's side. It binds a socket itself if it may, and otherwise asks the runner. All sockets are non-blocking.
pub struct LowPorts {
    runner: PathBuf,
}

impl LowPorts {
    pub fn new(config: &Config) -> LowPorts {
        LowPorts { runner: socket_path(config) }
    }

    pub async fn tcp(&self, address: SocketAddr) -> io::Result<TcpListener> {
        self.bind(Protocol::Tcp, address).await.map(TcpListener::from)
    }

    pub async fn udp(&self, address: SocketAddr) -> io::Result<UdpSocket> {
        self.bind(Protocol::Udp, address).await.map(UdpSocket::from)
    }

    async fn bind(&self, protocol: Protocol, address: SocketAddr) -> io::Result<OwnedFd> {
        match bind(protocol, address) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            bound => return bound,
        }
        let exchange =
            async { request(atoll_runtime::remote::connect(&self.runner).await?, protocol, address).await };
        let response =
            timeout(EXCHANGE_TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        response.map_err(|error| {
            io::Error::other(format!("the runner does not provide the port ({error}); restart atoll-runner"))
        })?
    }
}

fn bind(protocol: Protocol, address: SocketAddr) -> io::Result<OwnedFd> {
    let socket: OwnedFd = match protocol {
        Protocol::Udp => UdpSocket::bind(address)?.into(),
        Protocol::Tcp => {
            let listener = TcpListener::bind(address)?;
            rustix::net::listen(&listener, BACKLOG)?;
            listener.into()
        }
    };
    rustix::io::ioctl_fionbio(&socket, true)?;
    Ok(socket)
}

/// The outer error is that of the exchange, and the inner error is that of the runner's `bind`.
async fn request(
    mut stream: UnixStream,
    protocol: Protocol,
    address: SocketAddr,
) -> io::Result<io::Result<OwnedFd>> {
    let protocol = if protocol == Protocol::Tcp { "tcp" } else { "udp" };
    stream.write_all(format!("{protocol} {address}").as_bytes()).await?;
    stream.shutdown().await?;
    stream.async_io(Interest::READABLE, || receive_response(&stream)).await
}

fn receive_response(stream: &UnixStream) -> io::Result<io::Result<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (mut control, mut code) = (RecvAncillaryBuffer::new(&mut space), [0; 4]);
    let received = recvmsg(stream, &mut [IoSliceMut::new(&mut code)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let socket = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
        _ => None,
    });
    match (socket, i32::from_be_bytes(code)) {
        (Some(socket), _) => Ok(Ok(socket)),
        (None, number) if number != 0 && received.bytes == code.len() => {
            Ok(Err(io::Error::from_raw_os_error(number)))
        }
        (None, _) => Err(ErrorKind::UnexpectedEof.into()),
    }
}

/// The runner's side. Serves the node's user, one request at a time, until the future is dropped.
pub(crate) async fn serve(listener: UnixListener, node_uid: u32) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        if stream.peer_cred().is_ok_and(|peer| peer.uid() == node_uid)
            && let Ok(Err(error)) = timeout(EXCHANGE_TIMEOUT, respond(stream)).await
        {
            debug!(%error, "cannot respond to a request for a port");
        }
    }
}

async fn respond(mut stream: UnixStream) -> io::Result<()> {
    let mut line = String::new();
    (&mut stream).take(REQUEST_BYTES_MAX).read_to_string(&mut line).await?;
    let bound = match parse_request(&line) {
        Some((protocol, address)) => bind(protocol, address),
        None => Err(io::Error::from_raw_os_error(libc::EACCES)),
    };
    stream.async_io(Interest::WRITABLE, || send_response(&stream, &bound)).await
}

/// Returns `None` if the request is malformed or asks for another port.
fn parse_request(line: &str) -> Option<(Protocol, SocketAddr)> {
    let (protocol, address) = line.split_once(' ')?;
    let address: SocketAddr = address.parse().ok()?;
    match (protocol, address.port()) {
        ("udp", DNS_PORT) => Some((Protocol::Udp, address)),
        ("tcp", DNS_PORT | HTTPS_PORT) => Some((Protocol::Tcp, address)),
        _ => None,
    }
}

fn send_response(stream: &UnixStream, bound: &io::Result<OwnedFd>) -> io::Result<()> {
    let sockets: Vec<_> = bound.iter().map(AsFd::as_fd).collect();
    let code = bound.as_ref().err().map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO));
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !sockets.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(&sockets));
    }
    sendmsg(stream, &[IoSlice::new(&code.to_be_bytes())], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ports_of_the_domain_are_granted() {
        for line in ["udp 192.0.2.1:53", "tcp 192.0.2.1:53", "tcp [2001:db8::1]:443"] {
            assert!(parse_request(line).is_some(), "{line}");
        }
        for line in
            ["tcp 192.0.2.1:22", "udp 192.0.2.1:443", "tcp 192.0.2.1:0", "raw 192.0.2.1:53", "tcp", ""]
        {
            assert_eq!(parse_request(line), None, "{line}");
        }
    }

    #[tokio::test]
    async fn a_refusal_reaches_the_node_as_an_error() {
        let (node, runner) = UnixStream::pair().unwrap();

        let (response, served) =
            tokio::join!(request(node, Protocol::Tcp, "127.0.0.1:0".parse().unwrap()), respond(runner));

        served.unwrap();
        assert_eq!(response.unwrap().unwrap_err().kind(), ErrorKind::PermissionDenied);
    }

    #[tokio::test]
    async fn a_bound_socket_reaches_the_node() {
        let (node, runner) = UnixStream::pair().unwrap();
        let socket = UdpSocket::from(bind(Protocol::Udp, "127.0.0.1:0".parse().unwrap()).unwrap());
        let address = socket.local_addr().unwrap();

        send_response(&runner, &Ok(socket.into())).unwrap();

        let received = UdpSocket::from(receive_response(&node).unwrap().unwrap());
        assert_eq!(received.local_addr().unwrap(), address);
    }
}
