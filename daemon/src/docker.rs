//! Runs the image's Docker Engine by socket activation, as systemd would.
//!
//! The socket exists before the sandbox reports readiness, so the first `docker` command waits for the engine
//! instead of failing. If the engine exits or is installed later, the next connection starts it.

pub mod disabled;
pub mod status;

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::time::Duration;

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::child::environment::ProgramEnv;
use crate::child::launch::{Launch, Launcher};
use crate::sys::{async_fd, kernel};
use status::EngineState;

const SOCKET: &str = "/var/run/docker.sock";
const GVISOR_SCRIPT: &str = include_str!("docker/start.sh");
const LINUX_SCRIPT: &str = include_str!("docker/start-linux.sh");
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);
const PING_INTERVAL: Duration = Duration::from_millis(200);
const NO_ENGINE: &str = "dockerd does not start in this sandbox: see /var/log/dockerd.log";

pub struct Docker {
    socket: UnixListener,
    /// A duplicate of `socket`, used to wait for clients without accepting them.
    clients: AsyncFd<OwnedFd>,
    as_root: Launcher,
    env: ProgramEnv,
    state: watch::Sender<EngineState>,
}

impl Docker {
    /// Binds the Docker socket, which every user in the sandbox may access.
    pub fn listen(
        as_root: Launcher,
        env: ProgramEnv,
        state: watch::Sender<EngineState>,
    ) -> io::Result<Docker> {
        let socket = bind()?;
        // Programs written for dind images start their own `dockerd`, which would replace the socket and then
        // fail on gVisor. A mount point cannot be unlinked, so that `dockerd` exits before it changes anything.
        if let Err(error) = rustix::mount::mount_bind(SOCKET, SOCKET) {
            tracing::warn!(%error, "cannot protect Docker's socket");
        }
        state.send_replace(EngineState::Starting);
        let clients = async_fd::descriptor(socket.try_clone()?.into())?;
        Ok(Docker { socket, clients, as_root, env, state })
    }

    /// Runs the engine. The first start is eager, because it takes several seconds.
    pub async fn run(self) -> Infallible {
        loop {
            if let Err(error) = self.run_engine().await {
                tracing::warn!(%error, "cannot start dockerd");
            }
            self.state.send_replace(EngineState::Exited);
            self.reject_pending().await;
            match self.clients.readable().await {
                Ok(mut ready) if !ready.ready().is_read_closed() => ready.clear_ready(),
                // A socket that was shut down stays ready, but no client can connect to it.
                Ok(_) | Err(_) => {
                    tracing::warn!("Docker's socket was shut down; restart the sandbox to use Docker again");
                    return std::future::pending().await;
                }
            }
            self.state.send_replace(EngineState::Starting);
        }
    }

    async fn run_engine(&self) -> io::Result<()> {
        let script = if kernel::runs_unmodified_docker() { LINUX_SCRIPT } else { GVISOR_SCRIPT };
        let args =
            ["-c", script, "start-dockerd", &outbound_address()?.to_string()].map(str::to_owned).into();
        let launch =
            Launch { program: "/bin/sh".into(), arg0: None, args, env: self.env.clone(), cwd: "/".into() };
        let mut engine = self.as_root.start_on_socket(launch, self.socket.try_clone()?.into()).await?;
        tokio::select! {
            _ = engine.exited() => Ok(()),
            never = self.report_readiness() => match never {},
        }
    }

    async fn report_readiness(&self) -> Infallible {
        while !ping().await.unwrap_or(false) {
            sleep(PING_INTERVAL).await;
        }
        self.state.send_replace(EngineState::Ready);
        std::future::pending().await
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

/// Returns whether the engine is healthy. The connection waits in the backlog while the engine starts.
async fn ping() -> io::Result<bool> {
    let mut engine = UnixStream::connect(SOCKET).await?;
    engine.write_all(b"GET /_ping HTTP/1.0\r\n\r\n").await?;
    let mut status_line = [0; "HTTP/1.0 200".len()];
    engine.read_exact(&mut status_line).await?;
    Ok(status_line.ends_with(b" 200"))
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
