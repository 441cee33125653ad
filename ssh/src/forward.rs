//! Local forwarding (`-L`, `-W`, ProxyJump) to a sandbox port, or through the daemon to another host or a
//! Unix socket.

use std::net::IpAddr;
use std::sync::Arc;

use atoll_api::access::{DAEMON_PORT, Target};
use atoll_api::channel::{ChannelProgram, FrameKind};
use atoll_daemon_client::channel::{FrameReader, FrameWriter};
use atoll_mesh::dial::ByteStream;
use bytes::BytesMut;
use russh::ChannelOpenFailure;
use russh::server::ChannelOpenHandle;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tracing::debug;

use crate::access::{Access, new_request_id};
use crate::input::InputEvent;
use crate::program::{self, ClientEnd, pump_input};
use crate::refusal::Refusal;
use crate::reverse::socket_path;

const CHUNK_BYTES: usize = 64 * 1024;
const HOST_BYTES_MAX: usize = 255;

/// The destination that the client requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// A port of the sandbox.
    Local { port: u16 },
    /// A host as seen from inside the sandbox.
    Remote { host: String, port: u16 },
    /// A Unix socket in the sandbox.
    Socket { path: String },
}

impl Destination {
    pub(crate) fn parse(host: &str, port: u32) -> Result<Destination, Refusal> {
        let number = u16::try_from(port).ok().filter(|port| *port != 0).ok_or(Refusal::BadPort(port))?;
        // Block the port for every hostname, because only the node may send commands to the daemon.
        if number == DAEMON_PORT {
            return Err(Refusal::DaemonPort);
        }
        if is_loopback(host) {
            return Ok(Destination::Local { port: number });
        }
        if host.is_empty() || host.len() > HOST_BYTES_MAX || host.bytes().any(|b| b <= b' ' || b == 0x7f) {
            return Err(Refusal::Daemon("not a host name".into()));
        }
        Ok(Destination::Remote { host: host.to_owned(), port: number })
    }

    pub(crate) fn socket(path: &str) -> Result<Destination, Refusal> {
        Ok(Destination::Socket { path: socket_path(path)? })
    }
}

fn is_loopback(host: &str) -> bool {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    bare.eq_ignore_ascii_case("localhost")
        || bare.parse::<IpAddr>().is_ok_and(|address| {
            let address = address.to_canonical();
            address.is_loopback() || address.is_unspecified()
        })
}

/// Connects, responds to the channel open request, and copies data until both directions reach EOF. The
/// caller cancels this when the client closes the channel.
pub(crate) async fn run(
    access: Arc<Access>,
    destination: Destination,
    reply: ChannelOpenHandle,
    client: ClientEnd,
) {
    match connect(&access, &destination).await {
        Ok(connection) => {
            reply.accept().await;
            match connection {
                Connection::Plain(stream) => pump_plain(stream, &client).await,
                Connection::Framed(reader, writer) => pump_framed(reader, writer, &client).await,
            }
            // This fails only when the session has ended.
            let _ = client.output.close().await;
        }
        Err(refusal) => {
            debug!(%refusal, ?destination, "forwarding refused");
            reply.reject(open_failure(&refusal)).await;
        }
    }
}

pub(crate) fn open_failure(refusal: &Refusal) -> ChannelOpenFailure {
    let kind = match refusal {
        Refusal::DaemonPort | Refusal::BadPort(_) | Refusal::BadSocketPath => {
            ChannelOpenFailure::AdministrativelyProhibited
        }
        Refusal::TooManySessions | Refusal::TooManyTunnels => ChannelOpenFailure::ResourceShortage,
        _ => ChannelOpenFailure::ConnectFailed,
    };
    ChannelOpenFailure::Other { code: kind.code(), reason: refusal.to_string() }
}

enum Connection {
    Plain(ByteStream),
    Framed(FrameReader, FrameWriter),
}

async fn connect(access: &Access, destination: &Destination) -> Result<Connection, Refusal> {
    let program = match destination {
        Destination::Local { port } => {
            return Ok(Connection::Plain(access.dial(Target::port(*port), &new_request_id()).await?));
        }
        Destination::Remote { host, port } => ChannelProgram::Connect { host: host.clone(), port: *port },
        Destination::Socket { path } => ChannelProgram::ConnectUnix { path: path.clone() },
    };
    let (reader, writer, _) = program::connect(access, program).await?;
    Ok(Connection::Framed(reader, writer))
}

/// Copies data in both directions, with support for half-close.
async fn pump_plain(stream: ByteStream, client: &ClientEnd) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let to_upstream = async {
        loop {
            match client.input.next(CHUNK_BYTES).await {
                InputEvent::Bytes(bytes) => {
                    writer.write_all(&bytes).await?;
                    writer.flush().await?;
                    client.consumed(bytes.len());
                }
                InputEvent::Eof => return writer.shutdown().await,
                // Session channel requests do not apply to forwarding.
                InputEvent::Resize(_) | InputEvent::Signal(_) => {}
            }
        }
    };
    let to_client = async {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK_BYTES);
            if reader.read_buf(&mut buffer).await? == 0 {
                client.input.mark_upstream_eof();
                return client.output.eof().await.map_err(std::io::Error::other);
            }
            client.output.data_bytes(buffer.split().freeze()).await.map_err(std::io::Error::other)?;
        }
    };
    tokio::pin!(to_upstream, to_client);
    // An error ends both directions, but EOF ends only one.
    let result = tokio::select! {
        // Still deliver the data that the upstream wrote before it stopped reading.
        _sent = &mut to_upstream => to_client.await,
        received = &mut to_client => match received {
            Ok(()) => to_upstream.await,
            Err(error) => Err(error),
        },
    };
    if let Err(error) = result {
        debug!(%error, "forwarded connection broke");
    }
}

/// Like [`pump_plain`], over daemon frames. The daemon reports when both directions have ended.
pub(crate) async fn pump_framed(mut reader: FrameReader, writer: FrameWriter, client: &ClientEnd) {
    let to_client = async {
        loop {
            let sent = match reader.next().await {
                Ok(Some((FrameKind::Stdout, bytes))) => client.output.data_bytes(bytes).await,
                Ok(Some((FrameKind::StdoutEof, _))) => {
                    client.input.mark_upstream_eof();
                    client.output.eof().await
                }
                _ => break,
            };
            if sent.is_err() {
                return;
            }
        }
        let _ = client.output.eof().await;
    };
    tokio::pin!(to_client);
    tokio::select! {
        () = &mut to_client => {}
        _lost = pump_input(writer, client) => to_client.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_hosts_are_local() {
        for host in [
            "localhost",
            "LOCALHOST",
            "127.0.0.1",
            "127.9.9.9",
            "::1",
            "[::1]",
            "::ffff:127.0.0.1",
            "0.0.0.0",
        ] {
            assert_eq!(Destination::parse(host, 80), Ok(Destination::Local { port: 80 }), "{host}");
        }
        let remote = Destination::Remote { host: "example.com".into(), port: 443 };
        assert_eq!(Destination::parse("example.com", 443), Ok(remote));
    }

    #[test]
    fn daemon_port_is_blocked_for_every_host() {
        for host in ["localhost", "::1", "10.0.0.5", "my-sandbox"] {
            assert_eq!(Destination::parse(host, 2280), Err(Refusal::DaemonPort), "{host}");
        }
    }

    #[test]
    fn invalid_port_or_host_is_rejected() {
        assert_eq!(Destination::parse("localhost", 0), Err(Refusal::BadPort(0)));
        assert_eq!(Destination::parse("localhost", 65_536), Err(Refusal::BadPort(65_536)));
        assert_eq!(Destination::parse("localhost", 65_536 + 2280), Err(Refusal::BadPort(67_816)));
        for host in ["", "a b", "a\nb", &"x".repeat(256)] {
            assert!(Destination::parse(host, 80).is_err(), "{host:?}");
        }
    }
}
