//! Runs the image's Docker Engine by socket activation, as systemd would.
//!
//! The socket exists before the sandbox reports readiness, so the first `docker` command waits for the engine
//! instead of failing. If the engine exits or is installed later, the next connection starts it.

pub mod relay;

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::exec::environment::Variables;
use crate::exec::launch::{Launch, Launcher};
use crate::sys::async_fd;

const SOCKET: &str = "/var/run/docker.sock";
const START_SCRIPT: &str = include_str!("docker/start.sh");
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);
const NO_ENGINE: &str = "dockerd does not start in this sandbox: see /var/log/dockerd.log";
const NOT_ENABLED: &str =
    "Docker needs the isolation level gvisor: create the sandbox with the label atoll/docker=true";
const ENGINES: [&str; 3] = ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd"];

pub struct Docker {
    socket: UnixListener,
    /// A duplicate of `socket`, used to wait for clients without accepting them.
    clients: AsyncFd<OwnedFd>,
    as_root: Launcher,
    env: Variables,
}

impl Docker {
    /// Binds the Docker socket, which every user in the sandbox may access.
    pub fn listen(as_root: Launcher, env: Variables) -> io::Result<Docker> {
        let socket = bind()?;
        let clients = async_fd::descriptor(socket.try_clone()?.into())?;
        Ok(Docker { socket, clients, as_root, env })
    }

    /// Runs the engine. The first start is eager, because it takes several seconds.
    pub async fn run(self) -> Infallible {
        loop {
            if let Err(error) = self.run_engine().await {
                tracing::warn!(%error, "cannot start dockerd");
            }
            self.reject_pending().await;
            if let Ok(mut ready) = self.clients.readable().await {
                ready.clear_ready();
            }
        }
    }

    async fn run_engine(&self) -> io::Result<()> {
        let args =
            ["-c", START_SCRIPT, "start-dockerd", &outbound_address()?.to_string()].map(str::to_owned).into();
        let launch =
            Launch { program: "/bin/sh".into(), arg0: None, args, env: self.env.clone(), cwd: "/".into() };
        self.as_root.start_on_socket(launch, self.socket.try_clone()?.into())?.exited().await;
        Ok(())
    }

    /// Rejects the waiting clients with an error that `docker` displays.
    async fn reject_pending(&self) {
        if let Ok(Ok(mut ready)) = timeout(Duration::ZERO, self.clients.readable()).await {
            ready.clear_ready();
        }
        while let Ok((client, _)) = self.socket.set_nonblocking(true).and_then(|()| self.socket.accept()) {
            let _ = timeout(REJECT_TIMEOUT, reject(client, NO_ENGINE)).await;
        }
    }
}

/// Tells clients how to enable Docker, if the image includes it but the sandbox was created without it.
pub async fn serve_disabled_error() -> io::Result<()> {
    if !ENGINES.iter().any(|engine| Path::new(engine).exists()) {
        return Ok(());
    }
    let socket = bind()?;
    socket.set_nonblocking(true)?;
    let socket = tokio::net::UnixListener::from_std(socket)?;
    loop {
        let (client, _) = socket.accept().await?;
        let _ = timeout(REJECT_TIMEOUT, reject(client.into_std()?, NOT_ENABLED)).await;
    }
}

fn bind() -> io::Result<UnixListener> {
    fs::create_dir_all("/var/run")?;
    let _ = fs::remove_file(SOCKET);
    let socket = UnixListener::bind(SOCKET)?;
    fs::set_permissions(SOCKET, Permissions::from_mode(0o666))?;
    Ok(socket)
}

/// Returns the source address of outbound traffic, without sending a packet.
fn outbound_address() -> io::Result<IpAddr> {
    const REMOTE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((REMOTE_ADDRESS, 9))?;
    Ok(socket.local_addr()?.ip())
}

async fn reject(client: std::os::unix::net::UnixStream, message: &str) -> io::Result<()> {
    client.set_nonblocking(true)?;
    let mut client = UnixStream::from_std(client)?;
    // Read the request first, because clients discard an unsolicited response.
    let _ = client.read(&mut [0; 4096]).await?;
    let length = message.len();
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{message}"
    );
    client.write_all(response.as_bytes()).await
}
