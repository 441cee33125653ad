//! The per-test node: its directories, runtime and image, and helpers to run commands in sandboxes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::Target;
use atoll_api::ids::{Generation, NodeId};
use atoll_images::store::BlobWriter;
use atoll_images::{EngineImages, ImageSource};
use atoll_reconciler::RunnerHandle;
use atoll_runtime::embedded::gvisor::GvisorConfig;
use atoll_runtime::embedded::network::{Layout, NetworkConfig};
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use atoll_runtime::{CommittedImage, Compression, Digest, Image, ImageConfig, Layer, LayerTar, RuntimeError};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::world::{Harness, TestDir, sandbox};

pub const ZYGOTE_MODE: &str = "embedded-runtime-zygote";
pub const BUCKET_MODE: &str = "embedded-runtime-bucket";
pub const IMAGE: &str = "busybox";

pub struct Host {
    pub dir: TestDir,
    pub config: EmbeddedConfig,
    pub images: Arc<Busybox>,
    pub tokio: tokio::runtime::Runtime,
    pub daemon: Bytes,
}

impl Host {
    /// Creates a node, with gVisor enabled if `gvisor` is given.
    pub fn new(gvisor: Option<GvisorConfig>) -> Host {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        assert!(Path::new("/bin/busybox").exists(), "this test needs the package busybox-static");
        let daemon = daemon_binary();
        let dir = TestDir::new();
        let node_id = NodeId((u64::from(number) << 56) | (u64::from(std::process::id()) << 24));
        // Pick one of 1024 subnets, so that concurrent tests rarely collide.
        let subnet = (std::process::id().wrapping_mul(37) + number) % 1024;
        let range = format!("10.{}.{}.0/20", 192 + subnet / 16, subnet % 16 * 16).parse().unwrap();
        let config = EmbeddedConfig {
            cgroup_parent: None,
            node_id,
            state_dir: dir.path().join("state"),
            layers_dir: dir.path().join("layers"),
            gate: None,
            bucket_client: vec![std::env::current_exe().unwrap().into(), BUCKET_MODE.into()],
            bucket_networks: vec!["127.0.0.0/8".parse().unwrap()],
            zygote: vec![std::env::current_exe().unwrap().into(), ZYGOTE_MODE.into()],
            daemon_binary: daemon.clone(),
            uid_base: (1 << 30) + (number % 16) * (1 << 26),
            network: NetworkConfig { range, ..NetworkConfig::new(node_id) },
            slots_max: 1000,
            pids_max: 256,
            disk_bytes_per_s: None,
            user_namespaces: false,
            pin_cpus: true,
            attach_layers: false,
            parked: 2,
            gvisor,
            vm: None,
            layers_budget_bytes: 1 << 30,
            idle_after: Duration::from_secs(60),
        };
        let images = Arc::new(Busybox::new(dir.path()));
        let tokio =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        Host { dir, config, images, tokio, daemon }
    }

    pub fn runtime(&self) -> Arc<EmbeddedRuntime> {
        Arc::new(EmbeddedRuntime::open(self.config.clone()).unwrap())
    }

    pub async fn harness(&self, runtime: Arc<EmbeddedRuntime>) -> Harness {
        let config = self.dir.config(self.daemon.clone());
        Harness::start_with(config, runtime, self.images.clone()).await.unwrap()
    }

    /// Returns the host PID of the only running sandbox's init process.
    pub fn init_pid(&self) -> i64 {
        self.init_pids()[0]
    }

    /// Returns the host PIDs of all running sandboxes' init processes.
    pub fn init_pids(&self) -> Vec<i64> {
        self.records().iter().filter_map(|record| record["run"]["pid"].as_i64()).collect()
    }

    fn records(&self) -> Vec<serde_json::Value> {
        let dirs = std::fs::read_dir(self.config.state_dir.join("sandboxes")).unwrap();
        let records = dirs.map(|dir| std::fs::read(dir.unwrap().path().join("record.json")).unwrap());
        records.map(|record| serde_json::from_slice(&record).unwrap()).collect()
    }

    /// The writable layers of all sandboxes, as the host sees them.
    pub fn uppers(&self) -> Vec<PathBuf> {
        let dirs = std::fs::read_dir(self.config.state_dir.join("sandboxes")).unwrap();
        dirs.map(|dir| dir.unwrap().path().join("fs/upper")).collect()
    }

    /// The writable layer of the one sandbox, as the host sees it.
    pub fn upper(&self) -> PathBuf {
        self.uppers().remove(0)
    }

    /// Lists this node's remaining mounts, cgroups, loop devices and network links.
    pub fn leftovers(&self) -> Vec<String> {
        let node = format!("atoll-{}", self.config.node_id);
        let state = self.config.state_dir.display().to_string();
        let mut leftovers = Vec::new();
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        leftovers.extend(mounts.lines().filter(|line| line.contains(&state)).map(str::to_owned));
        for hierarchy in std::fs::read_dir("/sys/fs/cgroup").unwrap() {
            let group = hierarchy.unwrap().path().join(&node);
            if group.exists() {
                leftovers.push(group.display().to_string());
            }
        }
        let loops = Command::new("losetup").args(["-l", "-n", "-O", "BACK-FILE"]).output().unwrap();
        let loops = String::from_utf8_lossy(&loops.stdout).into_owned();
        leftovers.extend(loops.lines().filter(|line| line.contains(&state)).map(str::to_owned));
        let links = Command::new("ip").args(["-br", "link"]).output().unwrap();
        let links = String::from_utf8_lossy(&links.stdout).into_owned();
        let device = Layout::new(self.config.node_id, self.config.network.range).unwrap().anchor();
        leftovers.extend(links.lines().filter(|line| line.starts_with(&device)).map(str::to_owned));
        leftovers
    }

    /// Removes the test's leftovers, so that the next test finds a clean host.
    pub fn clean_up(self) {
        // Stop the background tasks that refill pools, as a process exit would.
        self.tokio.shutdown_timeout(Duration::from_secs(5));
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            if let Ok(runtime) = EmbeddedRuntime::open(self.config.clone()) {
                use atoll_runtime::Runtime;
                let _ = runtime.prepare().await;
                if let Err(error) = runtime.teardown().await {
                    eprintln!("cleaning up: {error}");
                }
            }
        });
    }
}

/// The result of a command in a sandbox.
#[derive(Debug)]
pub struct CommandOutput {
    pub exit_code: i64,
    pub output: String,
}

/// Runs a shell command inside through the daemon, as the sandbox's user.
pub async fn run(runner: &RunnerHandle, number: u8, command: &str) -> CommandOutput {
    try_run(runner, number, command)
        .await
        .unwrap_or_else(|error| panic!("run {command} in {number}: {error}"))
}

pub async fn try_run(runner: &RunnerHandle, number: u8, command: &str) -> Result<CommandOutput, String> {
    let request = serde_json::json!({ "command": command, "timeout": 60 });
    let json = post(runner, number, "/process/execute", request).await?;
    Ok(CommandOutput {
        exit_code: json["exitCode"].as_i64().unwrap_or(-1),
        output: json["result"].as_str().unwrap_or_default().to_owned(),
    })
}

/// Sends a POST request to the daemon. Returns the JSON body (null if empty), or the raw response on an error
/// status.
pub async fn post(
    runner: &RunnerHandle,
    number: u8,
    path: &str,
    body: serde_json::Value,
) -> Result<serde_json::Value, String> {
    let body = body.to_string();
    let dialled = runner.dial(sandbox(number), Generation(1), Target::Daemon).await;
    let mut stream = dialled.map_err(|error| error.to_string())?;
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: daemon\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.map_err(|error| error.to_string())?;
    let response = String::from_utf8_lossy(&response).into_owned();
    let (head, body) = response.split_once("\r\n\r\n").ok_or("no response")?;
    if !head.starts_with("HTTP/1.1 2") {
        return Err(response);
    }
    if body.is_empty() {
        return Ok(serde_json::Value::Null);
    }
    serde_json::from_str(body).map_err(|error| format!("{error}: {body}"))
}

fn daemon_binary() -> Bytes {
    // Relative to Cargo's test directory, so that any target directory works.
    let built = concat!(env!("CARGO_TARGET_TMPDIR"), "/../debug/atoll-daemon");
    let path = std::env::var_os("ATOLL_DAEMON_BINARY").map_or_else(|| PathBuf::from(built), PathBuf::from);
    std::fs::read(path).expect("the daemon is missing; run `cargo build --workspace`").into()
}

/// Builds the probe once with `cc`. It is static because the image has no libc.
fn probe() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/embedded/probe.c");
        let built = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("probe-{}", std::process::id()));
        let output =
            Command::new("cc").args(["-static", "-O1", "-o"]).arg(&built).arg(source).output().unwrap();
        assert!(output.status.success(), "build the probe: {}", String::from_utf8_lossy(&output.stderr));
        built
    })
}

/// Single-layer test images with BusyBox, the probe, the users `root` and `user` (1000), and a setuid-root
/// program.
pub struct Busybox {
    images: Mutex<BTreeMap<String, (Image, PathBuf)>>,
}

impl Busybox {
    fn new(base_dir: &Path) -> Busybox {
        let root = base_dir.join("root");
        for dir in ["bin", "etc", "tmp", "home/user", "root", "var"] {
            std::fs::create_dir_all(root.join(dir)).unwrap();
        }
        std::fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
        std::fs::copy(probe(), root.join("bin/probe")).unwrap();
        let listed = Command::new("/bin/busybox").arg("--list").output().unwrap();
        for name in String::from_utf8_lossy(&listed.stdout).lines().filter(|name| *name != "busybox") {
            std::os::unix::fs::symlink("busybox", root.join("bin").join(name)).unwrap();
        }
        write(
            &root.join("etc/passwd"),
            "root::0:0:root:/root:/bin/sh\nuser:x:1000:1000::/home/user:/bin/sh\n",
        );
        write(&root.join("etc/group"), "root:x:0:\ntty:x:5:\nuser:x:1000:\n");
        std::fs::copy("/bin/busybox", root.join("bin/busybox-suid")).unwrap();
        let shell = format!(
            "chmod 1777 {0}/tmp; chown 1000:1000 {0}/home/user; chmod 4755 {0}/bin/busybox-suid; mkdir -p {0}/usr/bin; cp -p {0}/bin/busybox-suid {0}/usr/bin/sudo",
            root.display()
        );
        assert!(Command::new("sh").args(["-c", &shell]).status().unwrap().success());
        let busybox = Busybox { images: Mutex::default() };
        busybox.pack(base_dir, IMAGE);
        busybox
    }

    /// Adds an image consisting of `base` and one more layer.
    pub fn extend(&self, base: &str, reference: &str, layer: Layer) -> Image {
        let mut images = self.images.lock();
        let (mut image, path) = images[base].clone();
        image.reference = reference.to_owned();
        image.id = Some(layer.diff_id);
        image.layers.push(layer);
        images.insert(reference.to_owned(), (image.clone(), path));
        image
    }

    /// Adds an image consisting of `base` and these tars.
    pub fn stack(&self, base: &str, reference: &str, tars: &[Vec<u8>]) {
        let mut images = self.images.lock();
        let (mut image, path) = images[base].clone();
        image.reference = reference.to_owned();
        for tar in tars {
            let blob = Digest::of(tar);
            std::fs::write(layer_path(&path, &blob), tar).unwrap();
            let compression = Compression::None;
            image.layers.push(Layer { diff_id: blob, blob, blob_bytes: tar.len() as u64, compression });
        }
        images.insert(reference.to_owned(), (image, path));
    }

    /// Adds a modified copy of the base image, and returns its reference.
    pub fn variant(&self, dir: &Path, reference: &str, change: impl FnOnce(&Path)) -> String {
        let root = dir.join("root");
        let saved = dir.join("saved-root");
        let copy = |from: &Path, to: &Path| {
            let copied = Command::new("cp").arg("-a").args([from, to]).status();
            assert!(copied.unwrap().success());
        };
        copy(&root, &saved);
        change(&root);
        self.pack(dir, reference);
        std::fs::remove_dir_all(&root).unwrap();
        std::fs::rename(saved, root).unwrap();
        reference.to_owned()
    }

    fn pack(&self, dir: &Path, reference: &str) {
        let blob = dir.join(format!("{reference}.tar"));
        let packed = Command::new("tar")
            .args(["--numeric-owner", "-cf"])
            .arg(&blob)
            .arg("-C")
            .arg(dir.join("root"))
            .arg(".")
            .status();
        assert!(packed.unwrap().success());
        let bytes = std::fs::read(&blob).unwrap();
        let digest = Digest::of(&bytes);
        let layer = Layer {
            diff_id: digest,
            blob: digest,
            blob_bytes: bytes.len() as u64,
            compression: Compression::None,
        };
        let image = Image {
            reference: reference.into(),
            id: Some(digest),
            layers: vec![layer],
            config: ImageConfig {
                env: vec!["PATH=/bin".into(), "FROM_IMAGE=yes".into()],
                labels: BTreeMap::new(),
                ..ImageConfig::default()
            },
        };
        self.images.lock().insert(reference.to_owned(), (image, blob));
    }
}

fn layer_path(image: &Path, blob: &Digest) -> PathBuf {
    image.with_file_name(format!("{}.layer", blob.hex()))
}

fn write(path: &Path, text: &str) {
    File::create(path).unwrap().write_all(text.as_bytes()).unwrap();
}

#[async_trait]
impl ImageSource for Busybox {
    async fn resolve(&self, reference: &str) -> Result<Image, RuntimeError> {
        Ok(self.images.lock()[reference].0.clone())
    }

    async fn open(&self, blob: &Digest) -> Result<File, RuntimeError> {
        let images = self.images.lock();
        let base = images.values().find(|(image, _)| image.layers[0].blob == *blob);
        let path = match base {
            Some((_, path)) => path.clone(),
            None => layer_path(&images.values().next().unwrap().1, blob),
        };
        File::open(path).map_err(|error| RuntimeError::Host(error.to_string()))
    }

    async fn read_layer(&self, layer: LayerTar) -> Result<BlobWriter, RuntimeError> {
        EngineImages::default().read_layer(layer).await
    }

    async fn stack(
        &self,
        base: &Image,
        below: &[Layer],
        layer: BlobWriter,
        name: &str,
    ) -> Result<CommittedImage, RuntimeError> {
        EngineImages::default().stack(base, below, layer, name).await
    }
}
