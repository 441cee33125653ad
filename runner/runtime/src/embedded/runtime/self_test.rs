//! Tests the host by running a temporary sandbox whose image has no programs. This module takes the node's part in
//! the daemon's handshake.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::DAEMON_PORT;
use atoll_api::daemon::{DaemonConfig, preamble};
use atoll_api::isolation::Isolation;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Resources, SandboxSpec};
use atoll_daemon_client::{Limits, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;

use super::EmbeddedRuntime;
use crate::blocking::blocking;
use crate::capabilities::SelfTest;
use crate::embedded::sandbox::stderr_log::StderrLog;
use crate::image::{Compression, Digest, Image, ImageConfig, Layer};
use crate::mount_dir::MountDir;
use crate::runtime::{Incarnation, Runtime, RuntimeError, host};

const RESOURCES: Resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
/// How long the daemon may take to start and to respond.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(30);
const VERSION_LIMITS: Limits = Limits { timeout: DAEMON_TIMEOUT, body_bytes_max: 4096 };
const FREEZE_HINT: &str = "before Linux 6.12.2, a kernel thread of KVM cannot be frozen: upgrade the kernel, or boot with \
    kvm.nx_huge_pages=never if the CPU is not affected by iTLB multihit";

#[async_trait]
impl SelfTest for EmbeddedRuntime {
    async fn run(&self, isolation: Isolation) -> Result<(), RuntimeError> {
        // Spawn so that the sandbox is removed even if the caller is cancelled.
        let testing = tokio::spawn(run_and_clean_up(self.clone(), isolation));
        testing
            .await
            .unwrap_or_else(|error| Err(RuntimeError::Host(format!("the test was interrupted: {error}"))))
    }
}

async fn run_and_clean_up(runtime: EmbeddedRuntime, isolation: Isolation) -> Result<(), RuntimeError> {
    // The first `prepare` must have finished, because it calls `remove_leftovers`.
    let is_initialized = *runtime.shared.initialized.lock().await;
    if !is_initialized || !runtime.shared.firewall_ready.load(Ordering::Acquire) {
        runtime.prepare().await?;
    }
    let incarnation = Incarnation::for_self_test(rand::random());
    let name = dir_name(incarnation);
    let dir = runtime.shared.context.config.state_dir.join("trash").join(&name);
    let tar = layer_tar(&name).map_err(host("create an image"))?;
    let digest = Digest::of(&tar);

    let tested = test(&runtime, incarnation, isolation, &dir, tar).await;

    let removed = runtime.remove(incarnation).await;
    let discarded = runtime.discard_layers(vec![digest]).await;
    let _ = fs::remove_dir_all(dir);
    tested.and(removed).and(discarded)
}

/// Removes the sandboxes of tests that the exit of an earlier process interrupted. No test may be running.
pub(super) async fn remove_leftovers(runtime: &EmbeddedRuntime) -> Result<(), RuntimeError> {
    let sandboxes = runtime.shared.all();
    for (incarnation, sandbox) in sandboxes.iter() {
        if incarnation.is_build() && sandbox.record().mount_dir.path.ends_with(dir_name(*incarnation)) {
            let blobs: Vec<Digest> = sandbox.record().image.layers.iter().map(|layer| layer.blob).collect();
            runtime.remove(*incarnation).await?;
            runtime.discard_layers(blobs).await?;
        }
    }
    Ok(())
}

fn dir_name(incarnation: Incarnation) -> String {
    format!("self-test-{}", incarnation.sandbox_id)
}

async fn test(
    runtime: &EmbeddedRuntime,
    incarnation: Incarnation,
    isolation: Isolation,
    dir: &Path,
    tar: Vec<u8>,
) -> Result<(), RuntimeError> {
    let digest = Digest::of(&tar);
    let layer =
        Layer { diff_id: digest, blob: digest, blob_bytes: tar.len() as u64, compression: Compression::None };
    let image = Image {
        reference: "self-test".into(),
        id: Some(digest),
        layers: vec![layer],
        config: ImageConfig::default(),
    };
    let mut spec = RunnerSpec::from(SandboxSpec::new(&image.reference, "root", RESOURCES));
    (spec.isolation, spec.egress.block_all) = (isolation, true);
    let config = DaemonConfig {
        sandbox_id: incarnation.sandbox_id.to_string(),
        secret: hex::encode(rand::random::<[u8; 32]>()),
        user: spec.user.clone(),
        env: Default::default(),
        entrypoint: Vec::new(),
        services: None,
        work_dir: None,
        trust: None,
        docker: false,
        allow_sudo: false,
    };
    let (task_dir, task_config) = (dir.to_owned(), config.clone());
    let write = move || write_files(&task_dir, &task_config, &tar).map_err(host("write the sandbox's files"));
    let (blob, hello) = blocking(write).await?;

    runtime.import(&image, vec![(digest, blob)]).await?;
    runtime.create(incarnation, &spec, &image, &[], &MountDir::open(dir)?).await?;
    runtime.start(incarnation).await?;
    let live = runtime.running(incarnation).await.ok();
    let reached =
        tokio::time::timeout(DAEMON_TIMEOUT, reach_daemon(runtime, incarnation, &hello, &config.secret));
    let reached = reached.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    reached.map_err(|error| {
        let stderr =
            live.and_then(|live| live.stderr_log.as_ref().map(StderrLog::read)?.ok()).unwrap_or_default();
        let last_line = stderr.lines().last().map(|line| format!(" ({line})")).unwrap_or_default();
        RuntimeError::Host(format!("the sandbox's daemon does not respond: {error}{last_line}"))
    })?;

    let live = runtime.running(incarnation).await?;
    if live.run.kernel.properties().is_guest {
        // Every save of a running sandbox needs a freeze.
        runtime
            .pause(incarnation)
            .await
            .map_err(|error| RuntimeError::Host(format!("{error}; {FREEZE_HINT}")))?;
        runtime.resume(incarnation).await?;
    }
    let network = &runtime.shared.context.network;
    let netns = || live.handles.clone_network().map_err(host("hold a network namespace"));
    if live.run.own_network_stack {
        network.reclaim_address(live.run.slot, netns()?).await?;
    }
    network.check_dns(netns()?, incarnation.sandbox_id).await
}

/// Returns a layer with a few directories. The one called `name` keeps concurrent tests from sharing the layer.
fn layer_tar(name: &str) -> io::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, mode) in [("etc", 0o755), ("root", 0o700), ("tmp", 0o1777), (name, 0o755)] {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(0);
        builder.append_data(&mut header, path, io::empty())?;
    }
    builder.into_inner()
}

/// Writes the layer and the files that a node would provide. Returns the layer, and the socket for the daemon's hello.
fn write_files(dir: &Path, config: &DaemonConfig, tar: &[u8]) -> io::Result<(File, UnixListener)> {
    let run = dir.join("run");
    fs::create_dir_all(&run)?;
    fs::write(run.join("config.json"), serde_json::to_vec(config)?)?;
    fs::write(dir.join("layer.tar"), tar)?;
    // Socket paths are limited to 107 bytes.
    let run = File::open(run)?;
    let hello = UnixListener::bind(format!("/proc/self/fd/{}/hello.sock", run.as_raw_fd()))?;
    Ok((File::open(dir.join("layer.tar"))?, hello))
}

async fn reach_daemon(
    runtime: &EmbeddedRuntime,
    incarnation: Incarnation,
    hello: &UnixListener,
    secret: &str,
) -> io::Result<()> {
    let (mut greeting, _) = hello.accept().await?;
    greeting.read_u8().await.map_err(|_| io::Error::other("it exited before it was ready"))?;
    let mut stream = runtime.dial(incarnation, DAEMON_PORT).await.map_err(io::Error::other)?;
    stream.write_all(preamble(secret).as_bytes()).await?;
    let version = Request::get("/version", VERSION_LIMITS).text(Box::new(stream)).await;
    version.map(drop).map_err(io::Error::other)
}
