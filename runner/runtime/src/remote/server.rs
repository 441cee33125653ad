//! The runner's server. It handles one call per connection, from root and the node's user only. The node is
//! trusted with its own sandboxes but nothing else on the host: files arrive as open descriptors, and
//! directories are validated.

use std::fs::File;
use std::future::pending;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::egress::EgressLog;
use atoll_api::wire::{decode, encode};
use parking_lot::Mutex;
use rustix::fs::{FileType, fstat};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::capabilities::{Changes, Outgoing, Unsupported};
use crate::image::{Digest, Image};
use crate::keyed_mutex::AsyncKeyedMutex;
use crate::mount_dir::MountDir;
use crate::remote::lease::Lease;
use crate::remote::wire::{Call, Diagnostic, FoundSandbox, Reply, Request};
use crate::remote::{frames, layer};
use crate::runtime::{Incarnation, LayerTar, Runtime, RuntimeError};

/// The image store takes configurations of up to 4 MiB. The rest is for the specification and the list of layers.
const REQUEST_BYTES_MAX: usize = 6 << 20;
/// Time allowed between connecting and sending the complete request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Short, because a rejection always fits in the empty socket buffer.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause after a failed accept, for example because no descriptor is left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Rate-limits the logging of rejections, because any local user can connect.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct ServeConfig {
    /// Directories mounted into sandboxes must be under this path and belong to `node_uid`.
    pub node_dir: PathBuf,
    /// The user allowed to connect, in addition to root.
    pub node_uid: u32,
    /// Maximum concurrent calls, at least 1. Every running sandbox takes one (its `wait`). Further calls get
    /// [`RuntimeError::Overloaded`].
    pub connections_max: usize,
    /// A marker file that records across restarts whether leases are in use. If `None`, the runner always
    /// starts without a lease.
    pub lease_marker: Option<PathBuf>,
}

impl ServeConfig {
    pub fn new(node_dir: PathBuf, node_uid: u32) -> ServeConfig {
        ServeConfig { node_dir, node_uid, connections_max: 4096, lease_marker: None }
    }
}

/// Serves calls until `cancel` fires, which aborts calls in progress. Sandboxes keep running.
pub async fn serve(
    listener: UnixListener,
    runtime: Arc<dyn Runtime>,
    config: ServeConfig,
    cancel: CancellationToken,
) {
    let permits = Arc::new(Semaphore::new(config.connections_max.max(1)));
    let lease = Arc::new(Lease::new(runtime.clone(), config.lease_marker.clone()));
    let server = Arc::new(Server {
        runtime,
        config,
        locks: AsyncKeyedMutex::default(),
        lease,
        rejection_logged_at: Mutex::default(),
    });
    let tasks = TaskTracker::new();
    let (lease, stop) = (server.lease.clone(), cancel.clone());
    tasks.spawn(async move { stop.run_until_cancelled(lease.watch()).await });
    loop {
        let accepted = tokio::select! {
            biased;
            () = cancel.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if let Err(error) = server.authorize(&stream) {
            reject(&stream, error).await;
            continue;
        }
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            reject(&stream, RuntimeError::Overloaded).await;
            continue;
        };
        let (server, cancel) = (server.clone(), cancel.clone());
        tasks.spawn(async move {
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = server.handle_connection(stream) => {}
            }
            drop(permit);
        });
    }
    tasks.close();
    tasks.wait().await;
}

async fn reject(stream: &UnixStream, error: RuntimeError) {
    let _ = tokio::time::timeout(REJECTION_TIMEOUT, send(stream, &Reply::Failed(error.into()), None)).await;
}

struct Server {
    runtime: Arc<dyn Runtime>,
    config: ServeConfig,
    /// Serializes mutating calls per sandbox, even if the node cancels one and sends another before the runner
    /// notices.
    locks: AsyncKeyedMutex<Incarnation>,
    lease: Arc<Lease>,
    rejection_logged_at: Mutex<Option<Instant>>,
}

/// A call's reply and any attachment.
enum CallOutput {
    Reply(Reply),
    /// A reply with a connected socket.
    Connected(Reply, OwnedFd),
    /// A reply followed by a layer stream.
    Layer(Reply, LayerTar),
}

impl Server {
    fn authorize(&self, stream: &UnixStream) -> Result<(), RuntimeError> {
        let uid = stream.peer_cred().map(|peer| peer.uid());
        let served = self.config.node_uid;
        match uid {
            Ok(uid) if uid == 0 || uid == served => Ok(()),
            uid => {
                let mut last = self.rejection_logged_at.lock();
                if last.is_none_or(|last| last.elapsed() > REJECTION_LOG_INTERVAL) {
                    *last = Some(Instant::now());
                    tracing::warn!(?uid, served, "rejected a connection from an unauthorized user");
                }
                Err(RuntimeError::Host(format!(
                    "the runner serves uid {served} and root only; run the node as that user, or set \
                     `runtime.node_user` to the node's user"
                )))
            }
        }
    }

    async fn handle_connection(&self, stream: UnixStream) {
        if let Err(error) = self.try_handle_connection(&stream).await {
            tracing::debug!(%error, "a call was interrupted");
        }
    }

    async fn try_handle_connection(&self, stream: &UnixStream) -> io::Result<()> {
        let received =
            tokio::time::timeout(REQUEST_TIMEOUT, frames::receive(stream, REQUEST_BYTES_MAX)).await;
        let Some(frame) = received.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?? else {
            return Ok(());
        };
        let Request { version, call } = match decode(&frame.payload) {
            Ok(request) => request,
            Err(error) => {
                let text = format!(
                    "the runner (version {}) cannot parse the node's request ({error}); the node and the \
                     runner must run the same version of atoll",
                    env!("CARGO_PKG_VERSION")
                );
                return send(stream, &Reply::Failed(RuntimeError::Host(text).into()), None).await;
            }
        };
        drop(frame.payload);
        let name = call.name();
        tracing::trace!(name, version, "received a call");
        let output = tokio::select! {
            biased;
            () = wait_for_disconnect(stream) => {
                tracing::debug!(name, "the node cancelled the call");
                return Ok(());
            }
            output = self.dispatch(call, frame.fds) => output,
        };
        match output {
            Ok(CallOutput::Reply(reply)) => send(stream, &reply, None).await,
            Ok(CallOutput::Connected(reply, socket)) => send(stream, &reply, Some(socket)).await,
            Ok(CallOutput::Layer(reply, tar)) => send_layer(stream, &reply, tar).await,
            Err(error) => send(stream, &Reply::Failed(error.into()), None).await,
        }
    }

    /// Nodes send calls for capabilities that the runtime may lack, and every release depends on the responses: a query
    /// finds nothing, a wait never ends, and a call that cannot do without the capability fails.
    async fn dispatch(&self, call: Call, fds: Vec<OwnedFd>) -> Result<CallOutput, RuntimeError> {
        let runtime = &self.runtime;
        if !fds.is_empty() && !matches!(call, Call::Import { .. } | Call::ImportPart { .. }) {
            return Err(RuntimeError::Host("a call included unexpected file descriptors".into()));
        }
        let _guard = match mutated_sandbox(&call) {
            Some(incarnation) => Some(self.locks.lock(incarnation).await),
            None => None,
        };
        let reply = match call {
            Call::Prepare => done(runtime.prepare().await),
            Call::MissingBlobs { image } => {
                Ok(Reply::Blobs { digests: runtime.missing_blobs(&image).await? })
            }
            Call::Import { image, blobs } => done(self.import(image, blobs, fds).await),
            Call::ImportableLayers { image } => match runtime.indexed_layers() {
                Some(indexed) => Ok(Reply::Layers { layers: indexed.importable_layers(&image).await? }),
                None => Ok(Reply::Layers { layers: Vec::new() }),
            },
            Call::ImportPart { layer, part } => {
                let file = regular_files(fds, 1)?.remove(0);
                let indexed = runtime.indexed_layers().ok_or(Unsupported::IndexedLayers)?;
                Ok(Reply::Objects { objects: indexed.import_part(layer, part, file).await? })
            }
            Call::ExportPart { layer, part } => match runtime.indexed_layers() {
                Some(indexed) => return Ok(optional_layer(indexed.export_part(layer, part).await?)),
                None => Ok(Reply::Done),
            },
            Call::IncompleteImages => match runtime.indexed_layers() {
                Some(indexed) => Ok(Reply::Images { images: indexed.incomplete_images().await? }),
                None => Ok(Reply::Images { images: Vec::new() }),
            },
            Call::DiscardLayers { blobs } => done(runtime.discard_layers(blobs).await),
            Call::IndexedLayers => match runtime.indexed_layers() {
                Some(indexed) => Ok(Reply::Blobs { digests: indexed.list_indexed().await? }),
                None => Ok(Reply::Blobs { digests: Vec::new() }),
            },
            Call::VerifyLayer { diff_id } => {
                let indexed = runtime.indexed_layers().ok_or(Unsupported::IndexedLayers)?;
                Ok(Reply::Verified { corrupt: indexed.verify_layer(diff_id).await? })
            }
            Call::LayerEvents => match runtime.indexed_layers() {
                Some(indexed) => Ok(Reply::LayerEvents { events: indexed.layer_events().await? }),
                None => pending().await,
            },
            Call::Create { which, spec, image, volume_images, mount_dir } => {
                let mount_dir = MountDir::beneath(&self.config.node_dir, &mount_dir, self.config.node_uid)?;
                done(runtime.create(which.into(), &spec, &image, &volume_images, &mount_dir).await)
            }
            Call::OpenBuckets { which, buckets } => {
                let mounts = runtime.bucket_mounts().ok_or(Unsupported::BucketMounts)?;
                done(mounts.open_buckets(which.into(), &buckets).await)
            }
            Call::WaitForUploads { scope, timeout } => match runtime.bucket_mounts() {
                Some(mounts) => {
                    Ok(Reply::PendingUploads { volumes: mounts.wait_for_uploads(scope, timeout).await? })
                }
                None => Ok(Reply::PendingUploads { volumes: Vec::new() }),
            },
            Call::Start { which } => {
                self.lease.ensure(which.into())?;
                runtime.start(which.into()).await?;
                done(self.freeze_unleased(which.into()).await)
            }
            Call::Pause { which } => done(runtime.pause(which.into()).await),
            Call::Suspend { which, cause } => match runtime.memory_images() {
                Some(images) => done(images.suspend(which.into(), cause).await),
                None => done(runtime.pause(which.into()).await),
            },
            Call::Memory { which } => match runtime.memory_images() {
                Some(images) => return Ok(optional_layer(images.memory(which.into()).await?)),
                None => Ok(Reply::Done),
            },
            Call::CopyMemory { which } => match runtime.memory_images() {
                Some(images) => return Ok(optional_layer(images.copy_memory(which.into()).await?)),
                None => Ok(Reply::Done),
            },
            Call::Recall { which, memory } => {
                let images = runtime.memory_images().ok_or(Unsupported::MemoryImages)?;
                done(images.import_memory(which.into(), &memory).await)
            }
            Call::Resume { which } => {
                self.lease.ensure(which.into())?;
                runtime.resume(which.into()).await?;
                done(self.freeze_unleased(which.into()).await)
            }
            Call::Lease { ms, spared } => {
                let spared = spared.into_iter().map(Incarnation::from).collect();
                Ok(Reply::Leased { had_ended: self.lease.set(ms.map(Duration::from_millis), spared).await? })
            }
            Call::Commit { which } => {
                return Ok(CallOutput::Layer(Reply::Layer, runtime.commit(which.into()).await?));
            }
            Call::ReleaseStandby => done(runtime.release_standby().await),
            Call::Refusal => Ok(Reply::Refusal { reason: runtime.refusal().await? }),
            Call::HasChanged { which, since, flush } => match runtime.checkpoints() {
                Some(checkpoints) => {
                    let changed = checkpoints.has_changed(which.into(), since, flush).await?;
                    Ok(Reply::HasChanged { changed })
                }
                None => Ok(Reply::HasChanged { changed: false }),
            },
            Call::SavedSyncs { which, mark } => match runtime.checkpoints() {
                Some(checkpoints) => {
                    Ok(Reply::SavedSyncs { count: checkpoints.saved_syncs(which.into(), mark).await? })
                }
                None => Ok(Reply::SavedSyncs { count: None }),
            },
            Call::WriteStamps { disks } => {
                let checkpoints = runtime.checkpoints().ok_or(Unsupported::Checkpoints)?;
                let stamps =
                    checkpoints.write_stamps(disks.into_iter().map(Incarnation::from).collect()).await?;
                Ok(Reply::WriteStamps { stamps })
            }
            Call::SyncDisk { which } => {
                done(runtime.checkpoints().ok_or(Unsupported::Checkpoints)?.sync_disk(which.into()).await)
            }
            Call::OversizedChanges { which, since, bytes_max } => match runtime.checkpoints() {
                Some(checkpoints) => {
                    let bytes = checkpoints.oversized_changes(which.into(), since, bytes_max).await?;
                    Ok(Reply::Size { bytes })
                }
                None => Ok(Reply::Size { bytes: None }),
            },
            Call::Changes { which, since, format } => {
                let checkpoints = runtime.checkpoints().ok_or(Unsupported::Checkpoints)?;
                return Ok(changes_output(checkpoints.changes(which.into(), since, format).await?));
            }
            Call::ReadAhead { which, since, format } => match runtime.checkpoints() {
                Some(checkpoints) => match checkpoints.read_ahead(which.into(), since, format).await? {
                    Some(changes) => return Ok(changes_output(changes)),
                    None => Ok(Reply::Done),
                },
                None => Ok(Reply::Done),
            },
            Call::Base { which } => Ok(Reply::Base { image: Box::new(runtime.base(which.into()).await?) }),
            Call::CommitImage { which, name } => match runtime.engine_commits() {
                Some(engine) => Ok(Reply::Kept { image: engine.commit_image(which.into(), &name).await? }),
                None => Ok(Reply::Kept { image: None }),
            },
            Call::SetEgress { which, egress } => done(runtime.set_egress(which.into(), &egress).await),
            Call::Resize { which, resources } => done(runtime.resize(which.into(), &resources).await),
            Call::Stop { which, grace_ms } => done(runtime.stop(which.into(), grace_ms).await),
            Call::Remove { which } => done(runtime.remove(which.into()).await),
            Call::List => {
                let sandboxes = runtime.list().await?.into_iter().map(FoundSandbox::from).collect();
                Ok(Reply::Found { sandboxes })
            }
            Call::Wait { which } => Ok(Reply::from(runtime.wait(which.into()).await?)),
            Call::SampleDaemon { which } => {
                Ok(Reply::DaemonSample(runtime.sample_daemon(which.into()).await?))
            }
            Call::FrozenForDisk { known } => {
                let Some(pressure) = runtime.disk_pressure() else { return pending().await };
                let frozen =
                    pressure.frozen_for_disk(known.into_iter().map(Incarnation::from).collect()).await?;
                Ok(Reply::Frozen { sandboxes: frozen.into_iter().map(Into::into).collect() })
            }
            Call::Dial { which, port } => {
                let stream = runtime.dial(which.into(), port).await?;
                return Ok(CallOutput::Connected(Reply::Connected, into_fd(stream)?));
            }
            Call::RequireEgressPolicies | Call::RequireVolumeVersions => Ok(Reply::Done),
            Call::EgressLog { sandbox_id, after_us } => match runtime.egress_traffic() {
                Some(traffic) => traffic.egress_log(sandbox_id, after_us).await.map(Reply::EgressLog),
                None => Ok(Reply::EgressLog(EgressLog::default())),
            },
            Call::RecordEgress { events } => match runtime.egress_traffic() {
                Some(traffic) => done(traffic.record_egress(events).await),
                None => Ok(Reply::Done),
            },
            Call::Outgoing => {
                let Some(traffic) = runtime.egress_traffic() else { return pending().await };
                let Outgoing { incarnation, to, names, stream } = traffic.outgoing().await?;
                return Ok(CallOutput::Connected(
                    Reply::Outgoing { which: incarnation.into(), to, names },
                    into_fd(stream)?,
                ));
            }
            Call::Check => {
                let findings = runtime.check().await?.into_iter().map(Diagnostic::from).collect();
                Ok(Reply::Findings { findings })
            }
            Call::SelfTest { isolation } => {
                let test = runtime.self_test().ok_or(Unsupported::SelfTest)?;
                done(test.run(isolation).await)
            }
            Call::Teardown => done(runtime.teardown().await),
        };
        reply.map(CallOutput::Reply)
    }

    /// Freezes the sandbox if the lease expired while it was starting.
    async fn freeze_unleased(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let leased = self.lease.ensure(incarnation);
        if leased.is_err() {
            self.runtime.pause(incarnation).await?;
        }
        leased
    }

    async fn import(&self, image: Image, blobs: Vec<Digest>, fds: Vec<OwnedFd>) -> Result<(), RuntimeError> {
        let files = regular_files(fds, blobs.len())?;
        self.runtime.import(&image, blobs.into_iter().zip(files).collect()).await
    }
}

fn regular_files(fds: Vec<OwnedFd>, count: usize) -> Result<Vec<File>, RuntimeError> {
    if fds.len() != count {
        return Err(RuntimeError::Host(format!("received {} files for {count} blobs", fds.len())));
    }
    for fd in &fds {
        // Reading any other file type could block forever.
        let stat = fstat(fd).map_err(|error| host_error("stat a blob", &error.into()))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Err(RuntimeError::Host("a blob is not a file".into()));
        }
    }
    Ok(fds.into_iter().map(File::from).collect())
}

/// Returns the sandbox that a call changes, if any.
fn mutated_sandbox(call: &Call) -> Option<Incarnation> {
    match call {
        Call::Create { which, .. }
        | Call::Start { which }
        | Call::Pause { which }
        | Call::Suspend { which, .. }
        | Call::Recall { which, .. }
        | Call::CopyMemory { which }
        | Call::Resume { which }
        | Call::SetEgress { which, .. }
        | Call::Resize { which, .. }
        | Call::Stop { which, .. }
        | Call::Remove { which } => Some((*which).into()),
        Call::Prepare
        | Call::MissingBlobs { .. }
        | Call::Import { .. }
        | Call::ImportableLayers { .. }
        | Call::ImportPart { .. }
        | Call::ExportPart { .. }
        | Call::IncompleteImages
        | Call::DiscardLayers { .. }
        | Call::IndexedLayers
        | Call::VerifyLayer { .. }
        | Call::LayerEvents
        | Call::Commit { .. }
        | Call::Memory { .. }
        | Call::Refusal
        | Call::ReleaseStandby
        | Call::HasChanged { .. }
        | Call::SavedSyncs { .. }
        | Call::WriteStamps { .. }
        | Call::SyncDisk { .. }
        | Call::OversizedChanges { .. }
        | Call::Changes { .. }
        | Call::ReadAhead { .. }
        | Call::Base { .. }
        | Call::CommitImage { .. }
        | Call::List
        | Call::Wait { .. }
        | Call::FrozenForDisk { .. }
        | Call::SampleDaemon { .. }
        | Call::Dial { .. }
        | Call::Check
        | Call::SelfTest { .. }
        | Call::Lease { .. }
        | Call::Outgoing
        | Call::RequireEgressPolicies
        | Call::RequireVolumeVersions
        | Call::EgressLog { .. }
        | Call::RecordEgress { .. }
        | Call::OpenBuckets { .. }
        | Call::WaitForUploads { .. }
        | Call::Teardown => None,
    }
}

fn optional_layer(layer: Option<LayerTar>) -> CallOutput {
    match layer {
        Some(layer) => CallOutput::Layer(Reply::Layer, layer),
        None => CallOutput::Reply(Reply::Done),
    }
}

fn changes_output(Changes { layer, mark, replaces, is_repair }: Changes) -> CallOutput {
    CallOutput::Layer(Reply::Changes { mark, replaces, is_repair }, layer)
}

fn into_fd(stream: TcpStream) -> Result<OwnedFd, RuntimeError> {
    stream.into_std().map(OwnedFd::from).map_err(|error| host_error("hand over a connection", &error))
}

fn done(result: Result<(), RuntimeError>) -> Result<Reply, RuntimeError> {
    result.map(|()| Reply::Done)
}

fn host_error(action: &str, error: &io::Error) -> RuntimeError {
    RuntimeError::Host(format!("the runner cannot {action}: {error}"))
}

async fn send(stream: &UnixStream, reply: &Reply, fd: Option<OwnedFd>) -> io::Result<()> {
    let payload = encode(reply).map_err(io::Error::other)?;
    let fds: Vec<_> = fd.iter().map(AsFd::as_fd).collect();
    tokio::time::timeout(REPLY_TIMEOUT, frames::send(stream, &payload, &fds))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

async fn send_layer(stream: &UnixStream, reply: &Reply, tar: LayerTar) -> io::Result<()> {
    let (read, write) = match layer::pipe() {
        Ok(ends) => ends,
        Err(error) => {
            return send(stream, &Reply::Failed(host_error("create a pipe", &error).into()), None).await;
        }
    };
    send(stream, reply, Some(read)).await?;
    let pumped = tokio::select! {
        biased;
        () = wait_for_disconnect(stream) => return Ok(()),
        pumped = layer::pump(tar, write) => pumped,
    };
    let final_reply = match pumped {
        Ok(()) => Reply::Done,
        Err(error) => Reply::Failed(RuntimeError::Host(format!("the layer was interrupted: {error}")).into()),
    };
    send(stream, &final_reply, None).await
}

/// Waits until the node closes its end or sends more than its one request.
async fn wait_for_disconnect(stream: &UnixStream) {
    let mut byte = [0; 1];
    loop {
        if stream.readable().await.is_err() {
            return;
        }
        match stream.try_read(&mut byte) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            _ => return,
        }
    }
}
