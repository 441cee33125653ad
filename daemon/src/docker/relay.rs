//! Relays the runner's connections to loopback ports when the runner cannot enter the sandbox's network
//! stack. See [`atoll_api::daemon::relay`] for the protocol.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use atoll_api::daemon::relay::{CONNECTED, RUNNER};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Longer than the runner's own timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
const BUFFER_BYTES: usize = 32 * 1024;

/// Accepts connections from the runner. The node limits their number per sandbox.
pub async fn serve(listener: TcpListener) -> Infallible {
    let mut relays = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((runner, from)) if from.ip() == RUNNER => drop(relays.spawn(relay(runner))),
            // Containers have their own loopback interface and must not reach the sandbox's.
            Ok(_) => {}
            Err(_) => sleep(ACCEPT_BACKOFF).await,
        }
        while relays.try_join_next().is_some() {}
    }
}

async fn relay(mut runner: TcpStream) -> io::Result<()> {
    let mut upstream = timeout(CONNECT_TIMEOUT, connect(&mut runner)).await??;
    runner.set_nodelay(true)?;
    upstream.set_nodelay(true)?;
    runner.write_u8(CONNECTED).await?;
    copy_bidirectional_with_sizes(&mut runner, &mut upstream, BUFFER_BYTES, BUFFER_BYTES).await.map(drop)
}

async fn connect(runner: &mut TcpStream) -> io::Result<TcpStream> {
    let port = runner.read_u16().await?;
    match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
        Ok(upstream) => Ok(upstream),
        Err(_) => TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await,
    }
}
