//! Tests that a compromised node process cannot abuse the runner, which runs as root.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use atoll_images::ImageSource;
use atoll_runtime::{Incarnation, MountDir, Runtime};

use crate::TestCase;
use crate::host::{Host, IMAGE};
use crate::world::{incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("files_linked_by_node_are_rejected", linked_files),
    ("unresponsive_node_does_not_block_runner", unresponsive_node),
];

const NODE: u32 = 4711;
const SECRET: &str = "root's alone";

/// A sandbox's mount directory, owned by the node's user.
struct NodeDir<'a>(&'a Path);

impl NodeDir<'_> {
    fn new(path: &Path) -> NodeDir<'_> {
        std::fs::create_dir_all(path.join("run")).unwrap();
        for dir in [path, &path.join("run")] {
            chown(dir, Some(NODE), Some(NODE)).unwrap();
        }
        NodeDir(path)
    }

    fn write_config(&self) {
        let path = self.0.join("run/config.json");
        let _ = std::fs::remove_file(&path);
        std::fs::write(&path, "{}").unwrap();
        chown(&path, Some(NODE), Some(NODE)).unwrap();
    }

    fn bind_socket(&self) -> UnixListener {
        let path = self.0.join("run/hello.sock");
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).unwrap();
        chown(&path, Some(NODE), Some(NODE)).unwrap();
        listener
    }
}

async fn create_sandbox(host: &Host, dir: &NodeDir<'_>) -> (std::sync::Arc<dyn Runtime>, Incarnation) {
    let runtime = host.runtime();
    runtime.prepare().await.unwrap();
    let image = host.images.resolve(IMAGE).await.unwrap();
    let mut blobs = Vec::new();
    for blob in runtime.missing_blobs(&image).await.unwrap() {
        blobs.push((blob, host.images.open(&blob).await.unwrap()));
    }
    runtime.import(&image, blobs).await.unwrap();
    let mount_dir = MountDir::open(dir.0).unwrap();
    runtime.create(incarnation(1, 1), &spec(IMAGE), &image, &[], &mount_dir).await.unwrap();
    (runtime, incarnation(1, 1))
}

/// Creating a hard link does not require read access to its target, unless `fs.protected_hardlinks` is on.
fn linked_files(host: &Host) {
    let secret = host.dir.path().join("shadow");
    std::fs::write(&secret, SECRET).unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    let engine = host.dir.path().join("engine.sock");
    let _root_listener = UnixListener::bind(&engine).unwrap();
    let path = host.dir.path().join("node/mount");
    let dir = NodeDir::new(&path);
    host.tokio.block_on(async {
        let (runtime, id) = create_sandbox(host, &dir).await;
        let run = path.join("run");

        let _listener = dir.bind_socket();
        std::fs::hard_link(&secret, run.join("config.json")).unwrap();
        let error = runtime.start(id).await.unwrap_err().to_string();
        assert!(error.contains("is owned by uid 0"), "{error}");

        dir.write_config();
        std::fs::remove_file(run.join("hello.sock")).unwrap();
        std::fs::hard_link(&engine, run.join("hello.sock")).unwrap();
        let error = runtime.start(id).await.unwrap_err().to_string();
        assert!(error.contains("is owned by uid 0"), "{error}");

        std::fs::remove_file(run.join("hello.sock")).unwrap();
        std::os::unix::fs::symlink(&engine, run.join("hello.sock")).unwrap();
        assert!(runtime.start(id).await.is_err());

        std::fs::rename(&run, path.join("before")).unwrap();
        std::os::unix::fs::symlink("/run", &run).unwrap();
        assert!(runtime.start(id).await.is_err());

        // Files owned by the node are accepted.
        std::fs::remove_file(&run).unwrap();
        std::fs::rename(path.join("before"), &run).unwrap();
        let _listener = dir.bind_socket();
        runtime.start(id).await.unwrap();
    });
}

fn unresponsive_node(host: &Host) {
    let path = host.dir.path().join("node/mount");
    let dir = NodeDir::new(&path);
    host.tokio.block_on(async {
        let (runtime, id) = create_sandbox(host, &dir).await;
        dir.write_config();
        let listener = dir.bind_socket();
        rustix::net::listen(&listener, 0).unwrap();
        // Fill the listen backlog.
        let address = rustix::net::SocketAddrUnix::new(path.join("run/hello.sock")).unwrap();
        let mut waiting = Vec::new();
        loop {
            let socket = rustix::net::socket_with(
                rustix::net::AddressFamily::UNIX,
                rustix::net::SocketType::STREAM,
                rustix::net::SocketFlags::NONBLOCK,
                None,
            );
            let socket = socket.unwrap();
            match rustix::net::connect(&socket, &address) {
                Ok(()) => waiting.push(UnixStream::from(socket)),
                Err(error) => break assert_eq!(error, rustix::io::Errno::AGAIN),
            }
        }

        let start = Instant::now();
        assert!(runtime.start(id).await.is_err());
        assert!(start.elapsed() < Duration::from_secs(5));
        // A FIFO in place of the configuration must not block either.
        let config = path.join("run/config.json");
        std::fs::remove_file(&config).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(&config).status().unwrap().success());
        chown(&config, Some(NODE), Some(NODE)).unwrap();
        assert!(runtime.start(id).await.is_err());
        assert!(start.elapsed() < Duration::from_secs(5));
    });
}
