//! Tells clients how to enable Docker, if the image includes it but the sandbox was created without it.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::{REJECT_TIMEOUT, SOCKET, bind, reject};

pub(super) const NOT_ENABLED: &str =
    "Docker needs the isolation level gvisor: create the sandbox with the label atoll/docker=true";
const ENGINES: [&str; 3] = ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd"];
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(3);

pub(super) fn is_engine_installed() -> bool {
    ENGINES.iter().any(|engine| Path::new(engine).exists())
}

/// Rejects every client with [`NOT_ENABLED`]. A `dockerd` that the user starts replaces the socket before it
/// fails, so this binds the socket again whenever nothing listens on it.
pub async fn serve() -> io::Result<()> {
    if !is_engine_installed() {
        return Ok(());
    }
    let mut socket = listen()?;
    loop {
        match timeout(SOCKET_CHECK_INTERVAL, socket.accept()).await {
            Ok(accepted) => drop(timeout(REJECT_TIMEOUT, reject(accepted?.0.into_std()?, NOT_ENABLED)).await),
            Err(_) if is_socket_abandoned().await => socket = listen()?,
            Err(_) => {}
        }
    }
}

fn listen() -> io::Result<UnixListener> {
    let socket = bind()?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(socket)
}

async fn is_socket_abandoned() -> bool {
    let connected = UnixStream::connect(SOCKET).await;
    connected.is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}
