//! Anonymous network namespaces, which are freed with their descriptors even if a test is killed.

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::sched::{CloneFlags, setns, unshare};
use tokio::net::{TcpListener, UdpSocket};

pub const ECHO: u16 = 7;

/// Runs `body` on a thread in a new network namespace; threads and processes that it starts are in there too.
pub fn in_new_namespace<T: Send>(body: impl FnOnce() -> T + Send) -> T {
    run_on_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET).expect("these tests need root");
        body()
    })
}

pub struct Namespace(pub OwnedFd);

impl Namespace {
    pub fn new() -> Namespace {
        in_new_namespace(|| Namespace(File::open("/proc/thread-self/ns/net").unwrap().into()))
    }

    pub fn current() -> Namespace {
        Namespace(File::open("/proc/thread-self/ns/net").unwrap().into())
    }

    pub fn run<T: Send>(&self, body: impl FnOnce() -> T + Send) -> T {
        run_on_thread(|| {
            setns(self.0.as_fd(), CloneFlags::CLONE_NEWNET).unwrap();
            body()
        })
    }

    /// Moves a device from the current namespace into this one.
    pub fn adopt(&self, device: &str) {
        ip(&format!("link set {device} netns /proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()));
    }

    /// Echoes on port 7, TCP and UDP, until the test ends.
    pub fn echo(&self, address: &str) {
        self.echo_on(&format!("{address}:{ECHO}"));
    }

    pub fn echo_on(&self, address: &str) {
        let address: SocketAddr = address.parse().unwrap();
        let (tcp, udp) = self.run(|| {
            (std::net::TcpListener::bind(address).unwrap(), std::net::UdpSocket::bind(address).unwrap())
        });
        echo(tcp, udp);
    }
}

pub fn echo(tcp: std::net::TcpListener, udp: std::net::UdpSocket) {
    tcp.set_nonblocking(true).unwrap();
    udp.set_nonblocking(true).unwrap();
    let (tcp, udp) = (TcpListener::from_std(tcp).unwrap(), UdpSocket::from_std(udp).unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            tokio::spawn(async move {
                let (mut from, mut to) = stream.split();
                let _ = tokio::io::copy(&mut from, &mut to).await;
            });
        }
    });
    tokio::spawn(async move {
        let mut bytes = [0; 2048];
        while let Ok((length, from)) = udp.recv_from(&mut bytes).await {
            let _ = udp.send_to(&bytes[..length], from).await;
        }
    });
}

fn run_on_thread<T: Send>(body: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        scope.spawn(body).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Runs `ip`, and panics with its stderr on failure.
pub fn ip(arguments: &str) -> String {
    command("ip", arguments)
}

pub fn command(program: &str, arguments: &str) -> String {
    let output = std::process::Command::new(program).args(arguments.split_whitespace()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}
