//! The node's client for the runner. Each call uses a new connection and is retried briefly if the runner is
//! unavailable.

mod capabilities;

use std::fs::File;
use std::io;
use std::net;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Resources;
use atoll_api::wire::{decode, encode};
use parking_lot::Mutex;
use rustix::fs::{SeekFrom, seek};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::Instant;

use crate::capabilities::{
    BucketMounts, Checkpoints, DiskPressure, EgressTraffic, EngineCommits, IndexedLayers, MemoryImages,
    RunnerConnection, SelfTest,
};
use crate::daemon_sample::DaemonSample;
use crate::image::{Digest, Image};
use crate::mount_dir::MountDir;
use crate::remote::layer::RemoteLayer;
use crate::remote::wire::{Call, Reply, Request, runtime_error};
use crate::remote::{address, frames};
use crate::runtime::{Exit, Finding, Found, HaltMode, Incarnation, LayerTar, Runtime, RuntimeError};

/// The largest reply lists all of a node's sandboxes, at a few hundred bytes each.
const REPLY_BYTES_MAX: usize = 16 << 20;
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(20);
const RETRY_BACKOFF_MAX: Duration = Duration::from_millis(250);
/// How long to retry while the runner is unavailable, for example during a restart.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct RemoteConfig {
    /// Where the runner listens.
    pub socket: PathBuf,
    /// The node's data directory. The runner may see it under a different path.
    pub data_dir: PathBuf,
}

/// A [`Runtime`] served by `atoll runner`. It reconnects for every call, so runner restarts are transparent.
#[derive(Debug)]
pub struct RemoteRuntime {
    config: RemoteConfig,
    /// When connections began to fail. The node's long polls, such as [`IndexedLayers::layer_events`], keep this
    /// current.
    unreachable_since: Mutex<Option<Instant>>,
}

struct Response {
    reply: Reply,
    fds: Vec<OwnedFd>,
    stream: UnixStream,
}

enum Failure {
    /// There was no reply, because the runner is not running or exited during the call.
    Unavailable(io::Error),
    Fatal(RuntimeError),
}

impl RemoteRuntime {
    /// Does not connect yet.
    pub fn new(config: RemoteConfig) -> RemoteRuntime {
        RemoteRuntime { config, unreachable_since: Mutex::default() }
    }

    async fn call(&self, call: Call) -> Result<Response, RuntimeError> {
        self.call_with(call, &[]).await
    }

    async fn call_with(&self, call: Call, fds: &[BorrowedFd<'_>]) -> Result<Response, RuntimeError> {
        let (name, timeout, retry_for) = (call.name(), call_timeout(&call), reconnect_timeout(&call));
        let request = Request { version: env!("CARGO_PKG_VERSION").to_owned(), call };
        let request = encode(&request).map_err(|error| RuntimeError::Host(error.to_string()))?;
        let response = self.call_with_retry(&request, fds, retry_for);
        match timeout {
            None => response.await,
            Some(timeout) => tokio::time::timeout(timeout, response).await.unwrap_or_else(|_| {
                Err(RuntimeError::TimedOut(format!("the runner did not {name} within {timeout:?}")))
            }),
        }
    }

    /// Retries calls that get no reply, which is safe because every operation is idempotent.
    async fn call_with_retry(
        &self,
        request: &[u8],
        fds: &[BorrowedFd<'_>],
        retry_for: Duration,
    ) -> Result<Response, RuntimeError> {
        let mut backoff = RETRY_BACKOFF_MIN;
        let mut unavailable_since = None;
        loop {
            match self.attempt(request, fds).await {
                Ok(response) => return Ok(response),
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Unavailable(error)) => {
                    let since = *unavailable_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= retry_for {
                        return Err(self.unavailable_error(&error));
                    }
                }
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(RETRY_BACKOFF_MAX);
            for fd in fds {
                // Rewind, because the last attempt may have read part of the file.
                seek(fd, SeekFrom::Start(0))
                    .map_err(|error| RuntimeError::Host(format!("read a blob: {error}")))?;
            }
        }
    }

    async fn attempt(&self, request: &[u8], fds: &[BorrowedFd<'_>]) -> Result<Response, Failure> {
        let connected = address::connect(&self.config.socket).await;
        self.record_connection(&connected);
        let stream = connected.map_err(|error| self.classify_error(error))?;
        let sent = frames::send(&stream, request, fds).await;
        // The runner refuses a caller without reading the request, so there may be a reply even if sending failed.
        let received = frames::receive(&stream, REPLY_BYTES_MAX).await;
        let frame = match (received, sent) {
            (Ok(Some(frame)), _) => frame,
            (Err(error), _) | (Ok(None), Err(error)) => return Err(self.classify_error(error)),
            (Ok(None), Ok(())) => return Err(Failure::Unavailable(io::ErrorKind::UnexpectedEof.into())),
        };
        match decode(&frame.payload) {
            Ok(Reply::Failed(error)) => Err(Failure::Fatal(runtime_error(error))),
            Ok(reply) => Ok(Response { reply, fds: frame.fds, stream }),
            Err(error) => Err(Failure::Fatal(RuntimeError::Host(format!(
                "cannot parse the runner's response ({error}); the node and the runner must run the same \
                 version of atoll"
            )))),
        }
    }

    fn record_connection(&self, connected: &io::Result<UnixStream>) {
        let mut since = self.unreachable_since.lock();
        *since = match connected.as_ref().map_err(io::Error::kind) {
            Err(io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                Some(since.unwrap_or_else(Instant::now))
            }
            _ => None,
        };
    }

    fn classify_error(&self, error: io::Error) -> Failure {
        use io::ErrorKind as Kind;
        match error.kind() {
            Kind::NotFound
            | Kind::ConnectionRefused
            | Kind::ConnectionReset
            | Kind::BrokenPipe
            | Kind::UnexpectedEof
            // The runner's listen backlog is full.
            | Kind::WouldBlock => Failure::Unavailable(error),
            Kind::PermissionDenied => Failure::Fatal(RuntimeError::Host(format!(
                "this process (uid {}) may not use the runner's socket {}; set `runtime.node_user` to the \
                 node's user and restart the runner",
                rustix::process::geteuid().as_raw(),
                self.config.socket.display()
            ))),
            _ => Failure::Fatal(RuntimeError::Host(format!(
                "cannot talk to the runner at {}: {error}",
                self.config.socket.display()
            ))),
        }
    }

    fn unavailable_error(&self, error: &io::Error) -> RuntimeError {
        RuntimeError::Host(format!(
            "no runner is listening at {} ({error}): start `atoll runner` with this node's configuration, as root \
             (`systemctl start atoll-runner`)",
            self.config.socket.display()
        ))
    }

    async fn call_optional_layer(&self, call: Call) -> Result<Option<LayerTar>, RuntimeError> {
        let Response { reply, mut fds, stream } = self.call(call).await?;
        match (reply, fds.pop()) {
            (Reply::Layer, Some(pipe)) => Ok(Some(layer(pipe, stream)?)),
            (Reply::Done, _) => Ok(None),
            (other, _) => Err(unexpected(&other)),
        }
    }

    /// Fails if the runner is too old to enforce the policy, whose fields it would silently ignore.
    async fn require_support_for(&self, egress: &RunnerEgress) -> Result<(), RuntimeError> {
        match egress.has_policy() {
            true => self.call_unit(Call::RequireEgressPolicies).await,
            false => Ok(()),
        }
    }

    async fn call_unit(&self, call: Call) -> Result<(), RuntimeError> {
        match self.call(call).await?.reply {
            Reply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}

fn call_timeout(call: &Call) -> Option<Duration> {
    let seconds = match call {
        Call::Wait { .. } | Call::Outgoing | Call::LayerEvents | Call::FrozenForDisk { .. } => return None,
        Call::Dial { .. } => 15,
        // The lease duration is relative, so late delivery would extend it. On timeout, the runner enforces
        // the previous lease.
        Call::Lease { .. } => 2,
        // These read whole layers, or copy a whole volume.
        Call::Import { .. } | Call::ImportPart { .. } | Call::VerifyLayer { .. } | Call::Create { .. } => {
            3600
        }
        Call::Stop { grace_ms, .. } => 120 + grace_ms.div_ceil(1000),
        // These save or load a sandbox's entire memory.
        Call::Suspend { .. } | Call::Resume { .. } | Call::Recall { .. } | Call::CopyMemory { .. } => 300,
        // The engine may have a large disk to read.
        Call::CommitImage { .. } => 600,
        Call::Teardown => 300,
        _ => 120,
    };
    Some(Duration::from_secs(seconds))
}

fn reconnect_timeout(call: &Call) -> Duration {
    match call {
        // Retry forever, because the sandbox keeps running while the runner is down.
        Call::Wait { .. } => Duration::MAX,
        // A retried lease would expire later than intended.
        Call::Check | Call::SelfTest { .. } | Call::Lease { .. } => Duration::ZERO,
        // The peer that asked can use another node.
        Call::ExportPart { .. } => Duration::ZERO,
        _ => RECONNECT_TIMEOUT,
    }
}

fn layer(pipe: OwnedFd, stream: UnixStream) -> Result<LayerTar, RuntimeError> {
    let layer = RemoteLayer::new(pipe, stream);
    Ok(Box::new(layer.map_err(|error| RuntimeError::Host(format!("cannot receive the layer: {error}")))?))
}

fn into_tcp_stream(socket: OwnedFd) -> Result<TcpStream, RuntimeError> {
    let stream = net::TcpStream::from(socket);
    let converted = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream));
    converted.map_err(|error| RuntimeError::Host(format!("cannot receive the connection: {error}")))
}

fn unexpected(reply: &Reply) -> RuntimeError {
    RuntimeError::Host(format!("unexpected response from the runner: {reply:?}"))
}

#[async_trait]
impl Runtime for RemoteRuntime {
    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }

    fn memory_images(&self) -> Option<&dyn MemoryImages> {
        Some(self)
    }

    fn indexed_layers(&self) -> Option<&dyn IndexedLayers> {
        Some(self)
    }

    fn egress_traffic(&self) -> Option<&dyn EgressTraffic> {
        Some(self)
    }

    fn bucket_mounts(&self) -> Option<&dyn BucketMounts> {
        Some(self)
    }

    fn disk_pressure(&self) -> Option<&dyn DiskPressure> {
        Some(self)
    }

    fn engine_commits(&self) -> Option<&dyn EngineCommits> {
        Some(self)
    }

    fn self_test(&self) -> Option<&dyn SelfTest> {
        Some(self)
    }

    fn connection(&self) -> Option<&dyn RunnerConnection> {
        Some(self)
    }

    fn memory_cgroup(&self) -> Option<&Path> {
        None
    }

    async fn prepare(&self) -> Result<(), RuntimeError> {
        self.call_unit(Call::Prepare).await
    }

    async fn missing_blobs(&self, image: &Image) -> Result<Vec<Digest>, RuntimeError> {
        match self.call(Call::MissingBlobs { image: image.clone() }).await?.reply {
            Reply::Blobs { digests } => Ok(digests),
            other => Err(unexpected(&other)),
        }
    }

    async fn import(&self, image: &Image, blobs: Vec<(Digest, File)>) -> Result<(), RuntimeError> {
        if blobs.len() > frames::FDS_MAX {
            return Err(RuntimeError::Spec(format!(
                "the image has {} layers; at most {} are supported",
                blobs.len(),
                frames::FDS_MAX
            )));
        }
        let call =
            Call::Import { image: image.clone(), blobs: blobs.iter().map(|(digest, _)| *digest).collect() };
        let fds: Vec<BorrowedFd<'_>> = blobs.iter().map(|(_, file)| file.as_fd()).collect();
        match self.call_with(call, &fds).await?.reply {
            Reply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    async fn discard_layers(&self, blobs: Vec<Digest>) -> Result<(), RuntimeError> {
        self.call_unit(Call::DiscardLayers { blobs }).await
    }

    async fn release_standby(&self) -> Result<(), RuntimeError> {
        self.call_unit(Call::ReleaseStandby).await
    }

    async fn refusal(&self) -> Result<Option<String>, RuntimeError> {
        match self.call(Call::Refusal).await?.reply {
            Reply::Refusal { reason } => Ok(reason),
            other => Err(unexpected(&other)),
        }
    }

    async fn create(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        image: &Image,
        volume_images: &[Image],
        mount_dir: &MountDir,
    ) -> Result<(), RuntimeError> {
        let (path, root) = (mount_dir.path(), &self.config.data_dir);
        let mount_dir = path.strip_prefix(root).map_err(|_| {
            RuntimeError::Host(format!(
                "{} is not below the node's directory {}",
                path.display(),
                root.display()
            ))
        })?;
        self.require_support_for(&spec.egress).await?;
        if !volume_images.is_empty() {
            self.call_unit(Call::RequireVolumeVersions).await?;
        }
        self.call_unit(Call::Create {
            which: incarnation.into(),
            spec: Box::new(spec.clone()),
            image: Box::new(image.clone()),
            volume_images: volume_images.to_vec(),
            mount_dir: mount_dir.to_owned(),
        })
        .await
    }

    async fn start(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.call_unit(Call::Start { which: incarnation.into() }).await
    }

    async fn pause(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.call_unit(Call::Pause { which: incarnation.into() }).await
    }

    async fn resume(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.call_unit(Call::Resume { which: incarnation.into() }).await
    }

    async fn commit(&self, incarnation: Incarnation) -> Result<LayerTar, RuntimeError> {
        let Response { reply, mut fds, stream } =
            self.call(Call::Commit { which: incarnation.into() }).await?;
        match (reply, fds.pop()) {
            (Reply::Layer, Some(pipe)) => layer(pipe, stream),
            (other, _) => Err(unexpected(&other)),
        }
    }

    async fn base(&self, incarnation: Incarnation) -> Result<Image, RuntimeError> {
        match self.call(Call::Base { which: incarnation.into() }).await?.reply {
            Reply::Base { image } => Ok(*image),
            other => Err(unexpected(&other)),
        }
    }

    async fn set_egress(&self, incarnation: Incarnation, egress: &RunnerEgress) -> Result<(), RuntimeError> {
        self.require_support_for(egress).await?;
        self.call_unit(Call::SetEgress { which: incarnation.into(), egress: egress.clone() }).await
    }

    async fn resize(&self, incarnation: Incarnation, resources: &Resources) -> Result<(), RuntimeError> {
        self.call_unit(Call::Resize { which: incarnation.into(), resources: *resources }).await
    }

    async fn stop(&self, incarnation: Incarnation, grace_ms: u64) -> Result<(), RuntimeError> {
        self.call_unit(Call::Stop { which: incarnation.into(), grace_ms }).await
    }

    async fn remove(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.call_unit(Call::Remove { which: incarnation.into() }).await
    }

    async fn list(&self) -> Result<Vec<Found>, RuntimeError> {
        match self.call(Call::List).await?.reply {
            Reply::Found { sandboxes } => Ok(sandboxes.into_iter().map(Found::from).collect()),
            other => Err(unexpected(&other)),
        }
    }

    async fn wait(&self, incarnation: Incarnation) -> Result<Exit, RuntimeError> {
        loop {
            match self.call(Call::Wait { which: incarnation.into() }).await {
                Ok(Response { reply: Reply::Exit { code, out_of_memory, kernel_panic }, .. }) => {
                    return Ok(Exit { code, out_of_memory, kernel_panic });
                }
                Ok(other) => return Err(unexpected(&other.reply)),
                // The runner is at its connection limit. The sandbox is unaffected.
                Err(RuntimeError::Overloaded) => tokio::time::sleep(RETRY_BACKOFF_MAX).await,
                Err(error) => return Err(error),
            }
        }
    }

    async fn sample_daemon(&self, incarnation: Incarnation) -> Result<DaemonSample, RuntimeError> {
        match self.call(Call::SampleDaemon { which: incarnation.into() }).await?.reply {
            Reply::DaemonSample(sample) => Ok(sample),
            other => Err(unexpected(&other)),
        }
    }

    async fn dial(&self, incarnation: Incarnation, port: u16) -> Result<TcpStream, RuntimeError> {
        let Response { reply, mut fds, .. } =
            self.call(Call::Dial { which: incarnation.into(), port }).await?;
        match (reply, fds.pop()) {
            (Reply::Connected, Some(socket)) => into_tcp_stream(socket),
            (other, _) => Err(unexpected(&other)),
        }
    }

    async fn check(&self) -> Result<Vec<Finding>, RuntimeError> {
        match self.call(Call::Check).await?.reply {
            Reply::Findings { findings } => Ok(findings.into_iter().map(Finding::from).collect()),
            other => Err(unexpected(&other)),
        }
    }

    async fn halt(&self, _mode: HaltMode, _timeout: Duration) -> Result<(), RuntimeError> {
        Err(RuntimeError::Host("only the runner can halt its sandboxes".into()))
    }

    async fn teardown(&self) -> Result<(), RuntimeError> {
        self.call_unit(Call::Teardown).await
    }
}
