//! Relays the runner's connections to loopback ports when the runner cannot enter the sandbox's network
//! stack. See [`atoll_api::daemon::relay`] for the protocol.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use atoll_api::daemon::relay::{CONNECTED, NESTED_LISTENERS, QUERY, RUNNER, SANDBOX};
use atoll_linger::{OnReset, ServerStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::ports;
use crate::sys::kernel;

/// Longer than the runner's own timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
const BUFFER_BYTES: usize = 32 * 1024;
const HANDOVERS_MAX: usize = 64;
/// Connections to all ports wait here. With the default of 128, a burst loses SYNs and exceeds the runner's timeout.
const BACKLOG: u32 = 1024;

/// Receives the runner's connections to the daemon's own port, which need no second connection.
#[derive(Clone)]
struct Toolbox {
    port: u16,
    connections: mpsc::Sender<TcpStream>,
}

/// Starts the relay if the sandbox has the relay's address. It runs until the process exits. Returns the
/// runner's connections to `toolbox_port`.
pub async fn start(toolbox_port: u16) -> io::Result<mpsc::Receiver<TcpStream>> {
    let (connections, receiver) = mpsc::channel(HANDOVERS_MAX);
    if kernel::may_have_own_network_stack() {
        match listen(toolbox_port) {
            Ok(listener) => drop(tokio::spawn(serve(listener, Toolbox { port: toolbox_port, connections }))),
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            Err(error) => return Err(error),
        }
    }
    Ok(receiver)
}

fn listen(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((SANDBOX, port).into())?;
    socket.listen(BACKLOG)
}

/// Accepts connections from the runner. The node limits their number per sandbox.
async fn serve(listener: TcpListener, toolbox: Toolbox) -> Infallible {
    let mut relays = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((runner, from)) if from.ip() == RUNNER => drop(relays.spawn(relay(runner, toolbox.clone()))),
            // Containers have their own loopback interface and must not reach the sandbox's.
            Ok(_) => {}
            Err(_) => sleep(ACCEPT_BACKOFF).await,
        }
        while relays.try_join_next().is_some() {}
    }
}

async fn relay(mut runner: TcpStream, toolbox: Toolbox) -> io::Result<()> {
    runner.set_nodelay(true)?;
    let port = timeout(CONNECT_TIMEOUT, runner.read_u16()).await??;
    if port == QUERY {
        return match ports::has_nested_listeners() {
            true => runner.write_u8(NESTED_LISTENERS).await,
            false => Ok(()),
        };
    }
    if port == toolbox.port {
        runner.write_u8(CONNECTED).await?;
        return toolbox.connections.send(runner).await.map_err(io::Error::other);
    }
    let upstream = timeout(CONNECT_TIMEOUT, connect(port)).await??;
    upstream.set_nodelay(true)?;
    runner.write_u8(CONNECTED).await?;
    let mut upstream = ServerStream::new(upstream, OnReset::Eof);
    copy_bidirectional_with_sizes(&mut runner, &mut upstream, BUFFER_BYTES, BUFFER_BYTES).await.map(drop)
}

async fn connect(port: u16) -> io::Result<TcpStream> {
    match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
        Ok(upstream) => Ok(upstream),
        Err(_) => TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOOLBOX_PORT: u16 = 1;

    /// Requests `port` from a relay. Returns the runner's end, and the connections for the toolbox.
    async fn request(port: u16) -> (TcpStream, mpsc::Receiver<TcpStream>) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut runner = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (connections, receiver) = mpsc::channel(1);
        let (accepted, _) = listener.accept().await.unwrap();
        tokio::spawn(relay(accepted, Toolbox { port: TOOLBOX_PORT, connections }));
        runner.write_u16(port).await.unwrap();
        (runner, receiver)
    }

    #[tokio::test]
    async fn toolbox_connections_are_handed_over() {
        let (mut runner, mut toolbox) = request(TOOLBOX_PORT).await;

        assert_eq!(runner.read_u8().await.unwrap(), CONNECTED);
        runner.write_u8(7).await.unwrap();
        assert_eq!(toolbox.recv().await.unwrap().read_u8().await.unwrap(), 7);
    }

    #[tokio::test]
    async fn a_response_is_relayed_after_a_half_close() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (mut runner, _toolbox) = request(server.local_addr().unwrap().port()).await;
        assert_eq!(runner.read_u8().await.unwrap(), CONNECTED);
        let (mut upstream, _) = server.accept().await.unwrap();

        runner.shutdown().await.unwrap();

        assert_eq!(upstream.read(&mut [0]).await.unwrap(), 0);
        upstream.write_u8(7).await.unwrap();
        assert_eq!(runner.read_u8().await.unwrap(), 7);
    }
}
