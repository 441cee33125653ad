//! Tests that a compromised node process cannot abuse the runner, which runs as root.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use atoll_images::ImageSource;
use atoll_runtime::{Incarnation, MountDir, Runtime};

use crate::Rule;
use crate::host::{Host, IMAGE};
use crate::world::{incarnation, spec};

pub const RULES: &[Rule] = &[
    ("files_linked_by_node_are_rejected", linked),
    ("unresponsive_node_does_not_block_runner", deaf),
];

const NODE: u32 = 4711;
const SECRET: &str = "root's alone";

/// A sandbox's mount directory, owned by the node's user.
struct Folder<'a>(&'a Path);

impl Folder<'_> {
    fn new(path: &Path) -> Folder<'_> {
        std::fs::create_dir_all(path.join("run")).unwrap();
        for dir in [path, &path.join("run")] {
            chown(dir, Some(NODE), Some(NODE)).unwrap();
        }
        Folder(path)
    }

    fn own_config(&self) {
        let path = self.0.join("run/config.json");
        let _ = std::fs::remove_file(&path);
        std::fs::write(&path, "{}").unwrap();
        chown(&path, Some(NODE), Some(NODE)).unwrap();
    }

    fn own_socket(&self) -> UnixListener {
        let path = self.0.join("run/hello.sock");
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).unwrap();
        chown(&path, Some(NODE), Some(NODE)).unwrap();
        listener
    }
}

async fn created(host: &Host, folder: &Folder<'_>) -> (std::sync::Arc<dyn Runtime>, Incarnation) {
    let runtime = host.runtime();
    runtime.prepare().await.unwrap();
    let image = host.images.resolve(IMAGE).await.unwrap();
    let mut blobs = Vec::new();
    for blob in runtime.missing_blobs(&image).await.unwrap() {
        blobs.push((blob, host.images.open(&blob).await.unwrap()));
    }
    runtime.import(&image, blobs).await.unwrap();
    let mount_dir = MountDir::open(folder.0).unwrap();
    runtime.create(incarnation(1, 1), &spec(IMAGE), &image, &mount_dir).await.unwrap();
    (runtime, incarnation(1, 1))
}

/// Creating a hard link does not require read access to its target, unless `fs.protected_hardlinks` is on.
fn linked(host: &Host) {
    let secret = host.folder.path().join("shadow");
    std::fs::write(&secret, SECRET).unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    let engine = host.folder.path().join("engine.sock");
    let _of_root = UnixListener::bind(&engine).unwrap();
    let path = host.folder.path().join("node/mount");
    let folder = Folder::new(&path);
    host.tokio.block_on(async {
        let (runtime, which) = created(host, &folder).await;
        let run = path.join("run");

        let _listener = folder.own_socket();
        std::fs::hard_link(&secret, run.join("config.json")).unwrap();
        let refusal = runtime.start(which).await.unwrap_err().to_string();
        assert!(refusal.contains("belongs to uid 0"), "{refusal}");

        folder.own_config();
        std::fs::remove_file(run.join("hello.sock")).unwrap();
        std::fs::hard_link(&engine, run.join("hello.sock")).unwrap();
        let refusal = runtime.start(which).await.unwrap_err().to_string();
        assert!(refusal.contains("belongs to uid 0"), "{refusal}");

        std::fs::remove_file(run.join("hello.sock")).unwrap();
        std::os::unix::fs::symlink(&engine, run.join("hello.sock")).unwrap();
        assert!(runtime.start(which).await.is_err());

        std::fs::rename(&run, path.join("before")).unwrap();
        std::os::unix::fs::symlink("/run", &run).unwrap();
        assert!(runtime.start(which).await.is_err());

        // Files owned by the node are accepted.
        std::fs::remove_file(&run).unwrap();
        std::fs::rename(path.join("before"), &run).unwrap();
        let _listener = folder.own_socket();
        runtime.start(which).await.unwrap();
    });
}

fn deaf(host: &Host) {
    let path = host.folder.path().join("node/mount");
    let folder = Folder::new(&path);
    host.tokio.block_on(async {
        let (runtime, which) = created(host, &folder).await;
        folder.own_config();
        let listener = folder.own_socket();
        rustix::net::listen(&listener, 0).unwrap();
        // Fill the listen backlog.
        let address = rustix::net::SocketAddrUnix::new(path.join("run/hello.sock")).unwrap();
        let mut waiting = Vec::new();
        loop {
            let one = rustix::net::socket_with(
                rustix::net::AddressFamily::UNIX,
                rustix::net::SocketType::STREAM,
                rustix::net::SocketFlags::NONBLOCK,
                None,
            );
            let one = one.unwrap();
            match rustix::net::connect(&one, &address) {
                Ok(()) => waiting.push(UnixStream::from(one)),
                Err(error) => break assert_eq!(error, rustix::io::Errno::AGAIN),
            }
        }

        let began = Instant::now();
        assert!(runtime.start(which).await.is_err());
        assert!(began.elapsed() < Duration::from_secs(5));
        // A FIFO in place of the configuration must not block either.
        let config = path.join("run/config.json");
        std::fs::remove_file(&config).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(&config).status().unwrap().success());
        chown(&config, Some(NODE), Some(NODE)).unwrap();
        assert!(runtime.start(which).await.is_err());
        assert!(began.elapsed() < Duration::from_secs(5));
    });
}
