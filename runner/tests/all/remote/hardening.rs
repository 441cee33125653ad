//! Tests the runner socket against unauthorized and misbehaving clients, which must not crash the runner or
//! leak memory or descriptors.

use std::io::{IoSlice, Read};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream as Blocking;
use std::sync::Arc;

use atoll_runtime::fake::{FakeCall, FakeDaemon, FakeRuntime};
use atoll_runtime::remote::{RemoteConfig, RemoteRuntime};
use atoll_runtime::{Image, MountDir, Runtime, RuntimeError};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::seam::Server;
use crate::world::{TestDir, eventually, incarnation, spec};

struct Host {
    fake: FakeRuntime,
    dir: TestDir,
    server: Server,
}

impl Host {
    fn with_max_connections(connections_max: usize) -> Host {
        let (fake, dir) = (FakeRuntime::new(), TestDir::new());
        let socket = dir.path().join("r.sock");
        let server = Server::start_at(socket, Arc::new(fake.clone()), &dir, |config| {
            config.connections_max = connections_max;
        });
        Host { fake, dir, server }
    }

    fn runtime(&self) -> RemoteRuntime {
        RemoteRuntime::new(self.server.client())
    }
}

/// Prefixes `payload` with its length.
fn frame(payload: &[u8]) -> Vec<u8> {
    let mut bytes = (payload.len() as u32).to_le_bytes().to_vec();
    bytes.extend_from_slice(payload);
    bytes
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn other_user_is_rejected_with_message() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root to act as two users");
    let host = Host::with_max_connections(8);
    let socket = host.server.socket.clone();
    // Relax the socket permissions to test the second line of defense, the peer credential check.
    std::fs::set_permissions(&socket, std::fs::Permissions::from_mode(0o777)).unwrap();

    let as_nobody = move || {
        let nobody = rustix::process::Uid::from_raw(65_534);
        // Changes the UID of this short-lived thread only.
        rustix::thread::set_thread_res_uid(nobody, nobody, nobody).unwrap();
        let mut response = Vec::new();
        let mut stream = Blocking::connect(socket).unwrap();
        stream.read_to_end(&mut response).unwrap();
        String::from_utf8_lossy(&response).into_owned()
    };
    let response =
        tokio::task::spawn_blocking(|| std::thread::spawn(as_nobody).join().unwrap()).await.unwrap();

    assert!(response.contains("the runner serves uid 0 and root only"), "{response}");
    assert_eq!(host.runtime().list().await, Ok(Vec::new()));
    assert_eq!(host.fake.calls(FakeCall::List), 1);
}

#[tokio::test]
async fn malformed_request_closes_only_its_connection() {
    let host = Host::with_max_connections(8);
    let (invalid, truncated) = (frame(&[0xc1; 300]), frame(b"\x81\xa4call"));
    let garbage: [&[u8]; 5] = [b"GET / HTTP/1.1\r\n\r\n", &[0xff; 4096], &[0; 64], &invalid, &truncated];

    for bytes in garbage {
        let mut stream = UnixStream::connect(&host.server.socket).await.unwrap();
        // The server may close the connection after the first bytes.
        let _ = stream.write_all(bytes).await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        assert_eq!(host.runtime().list().await, Ok(Vec::new()), "after {bytes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_and_partial_requests_time_out() {
    let host = Host::with_max_connections(3);
    let mut held = Vec::new();
    for partial in [&b""[..], b"\x10\x00", b"\x10\x00\x00\x00half"] {
        let mut stream = UnixStream::connect(&host.server.socket).await.unwrap();
        stream.write_all(partial).await.unwrap();
        held.push(stream);
    }

    for mut stream in held {
        // The client stays open, so this returns only if the server closes the connection.
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
    }
    assert_eq!(host.runtime().list().await, Ok(Vec::new()));
}

#[tokio::test]
async fn connection_limit_is_enforced_and_released() {
    let host = Host::with_max_connections(16);
    let mut idle = Vec::new();
    for _ in 0..1000 {
        match UnixStream::connect(&host.server.socket).await {
            Ok(stream) => idle.push(stream),
            // The backlog is full until the server task runs.
            Err(_) => tokio::task::yield_now().await,
        }
    }
    assert!(idle.len() > 500, "{}", idle.len());

    assert_eq!(host.runtime().list().await, Err(RuntimeError::Overloaded));
    drop(idle);

    eventually("connections are accepted again", async || host.runtime().list().await.is_ok()).await;
}

#[tokio::test]
async fn abandoned_wait_releases_its_connection() {
    let host = Host::with_max_connections(1);
    let mount = host.dir.path().join("data/mount");
    std::fs::create_dir_all(mount.join("run")).unwrap();
    let config = r#"{"sandboxId":"x","secret":"x","user":"x","env":{}}"#;
    std::fs::write(mount.join("run/config.json"), config).unwrap();
    host.fake.set_daemon(FakeDaemon::Silent);
    let (runtime, id) = (host.runtime(), incarnation(1, 1));
    let mount_dir = MountDir::open(&mount).unwrap();
    // Retry, because a response may arrive before the server releases its connection slot.
    let created =
        async || runtime.create(id, &spec("image"), &Image::named("image"), &[], &mount_dir).await.is_ok();
    eventually("the sandbox is created", created).await;
    eventually("it starts", async || runtime.start(id).await.is_ok()).await;

    let waiting = tokio::spawn({
        let runtime = host.runtime();
        async move { runtime.wait(id).await }
    });
    let overloaded = async || runtime.list().await == Err(RuntimeError::Overloaded);
    eventually("the only connection slot is in use", overloaded).await;
    waiting.abort();

    eventually("the connection slot is released", async || runtime.list().await.is_ok()).await;
}

#[tokio::test]
async fn unexpected_descriptors_are_closed() {
    let host = Host::with_max_connections(8);
    let stream = UnixStream::connect(&host.server.socket).await.unwrap();
    let (read, write) = rustix::pipe::pipe().unwrap();
    {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let fds = [write.as_fd()];
        assert!(control.push(SendAncillaryMessage::ScmRights(&fds)));
        let request = frame(b"\x81\xa4call\xa4List");
        sendmsg(&stream, &[IoSlice::new(&request)], &mut control, SendFlags::NOSIGNAL).unwrap();
    }
    drop(write);

    let eof = tokio::task::spawn_blocking(move || std::fs::File::from(read).read(&mut [0; 1]).unwrap());

    assert_eq!(eof.await.unwrap(), 0, "the last writing end is closed");
    assert_eq!(host.fake.calls(FakeCall::List), 0);
    assert_eq!(host.runtime().list().await, Ok(Vec::new()));
}

#[tokio::test]
async fn mount_outside_data_dir_is_rejected() {
    let host = Host::with_max_connections(8);
    let outside = host.dir.path().join("outside");
    std::fs::create_dir_all(outside.join("mount")).unwrap();
    std::fs::create_dir_all(host.dir.path().join("data")).unwrap();
    std::os::unix::fs::symlink(&outside, host.dir.path().join("data/outside")).unwrap();
    // The client claims that the whole test directory is its data directory.
    let config = RemoteConfig { data_dir: host.dir.path().to_owned(), ..host.server.client() };
    let (runtime, mount_dir) = (RemoteRuntime::new(config), MountDir::open(&outside.join("mount")).unwrap());

    let created =
        runtime.create(incarnation(1, 1), &spec("image"), &Image::named("image"), &[], &mount_dir).await;

    assert!(
        matches!(&created, Err(RuntimeError::Host(text)) if text.contains("symbolic link")),
        "{created:?}"
    );
    assert_eq!(host.fake.existing(), []);
}
