//! The optional capabilities of a [`Runtime`]. A runtime implements all of a trait or does not offer it, and the caller
//! decides what to do without it.

use std::fs::File;
use std::net::SocketAddrV4;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::buckets::BucketMount;
use atoll_api::egress::{EgressEvent, EgressLog};
use atoll_api::ids::SandboxId;
use atoll_api::isolation::Isolation;
#[cfg(doc)]
use atoll_api::runner::RunnerEgress;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use crate::image::{CommittedImage, Digest, Image, Layer, LayerFormat};
use crate::layer_part::{LayerEvent, LayerPart, ObjectId};
#[cfg(doc)]
use crate::runtime::Runtime;
use crate::runtime::{Incarnation, LayerTar, RuntimeError};
use crate::sync_counter::SyncCount;

/// Saves a disk incrementally.
#[async_trait]
pub trait Checkpoints: Send + Sync {
    /// Returns whether the disk has changed since the checkpoint `since`. This is cheap if it has not. The virtual
    /// machines that write to the disk are flushed first.
    async fn has_changed(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        flush: Flush,
    ) -> Result<bool, RuntimeError>;
    /// Returns a count of the disk's syncs such that the checkpoint `mark` has all writes that they made durable, if one
    /// is known.
    async fn saved_syncs(
        &self,
        incarnation: Incarnation,
        mark: u64,
    ) -> Result<Option<SyncCount>, RuntimeError>;
    /// Returns a number for each disk, which changes whenever the disk does, or `None` if the disk has no such number.
    /// This is much cheaper than [`Checkpoints::has_changed`], but the number may also change without a write.
    async fn write_stamps(&self, disks: Vec<Incarnation>) -> Result<Vec<Option<u64>>, RuntimeError>;
    /// Makes every change to the disk survive a power cut.
    async fn sync_disk(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Returns the size of the next layer after the checkpoint `since` if it is known to exceed `bytes_max`. This is
    /// cheap if the changes are small, or if the whole disk is within the limit.
    async fn oversized_changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        bytes_max: u64,
    ) -> Result<Option<u64>, RuntimeError>;
    /// Pre-copies most of the changes since the checkpoint `since` while the sandbox runs. Returns
    /// `None` if they are small. Call [`Checkpoints::has_changed`] immediately before.
    ///
    /// The result is a consistent checkpoint only if [`Checkpoints::has_changed`] then reports no changes since
    /// its mark. Otherwise, take another checkpoint relative to that mark.
    async fn read_ahead(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<Option<Changes>, RuntimeError>;
    /// Returns the disk's changes since the checkpoint `since`, or all changes if that checkpoint is unknown.
    /// The sandbox must be stopped or paused until the layer has been read. If reading fails, a retry with
    /// `None` may succeed.
    async fn changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<Changes, RuntimeError>;
}

/// Saves and restores a sandbox's memory.
#[async_trait]
pub trait MemoryImages: Send + Sync {
    /// Like [`Runtime::pause`], but if supported, saves the memory to disk and frees it, which breaks open
    /// connections. Does nothing if the memory is already saved. Fails with [`RuntimeError::MemoryKept`] if
    /// a gVisor sandbox could only be frozen.
    async fn suspend(&self, incarnation: Incarnation, cause: SuspendCause) -> Result<(), RuntimeError>;
    /// Returns a suspended sandbox's memory as an uncompressed OCI layer, or `None` if the memory is not on
    /// disk.
    async fn memory(&self, incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError>;
    /// Like [`MemoryImages::memory`], but also works for a running sandbox, which stays paused until
    /// [`Runtime::resume`], possibly even after an error. The layer may be read after the resume. For a
    /// shared-kernel sandbox, does nothing and returns `None`.
    async fn copy_memory(&self, incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError>;
    /// Loads saved memory into a sandbox that has never been started, leaving it paused.
    ///
    /// `memory` is an imported single-layer image from [`MemoryImages::memory`] or [`MemoryImages::copy_memory`]. It
    /// must come from an earlier incarnation or the fork's parent, with the same disk contents.
    async fn import_memory(&self, incarnation: Incarnation, memory: &Image) -> Result<(), RuntimeError>;
}

/// Stores layers file by file, so that a sandbox can start before its image is complete.
#[async_trait]
pub trait IndexedLayers: Send + Sync {
    /// Returns the image's layers that [`IndexedLayers::import_part`] can add or complete.
    async fn importable_layers(&self, image: &Image) -> Result<Vec<Layer>, RuntimeError>;
    /// Verifies and stores a part of an indexed layer. Returns the objects that should be prefetched.
    async fn import_part(
        &self,
        layer: Layer,
        part: LayerPart,
        file: File,
    ) -> Result<Vec<ObjectId>, RuntimeError>;
    /// Streams a part of a layer, or returns `None` unless the layer is indexed and complete.
    async fn export_part(&self, layer: Layer, part: LayerPart) -> Result<Option<LayerTar>, RuntimeError>;
    /// Returns the images of this node's sandboxes that have incomplete layers, with only those layers.
    async fn incomplete_images(&self) -> Result<Vec<Image>, RuntimeError>;
    /// Returns the `diff_id` of every indexed layer on this host.
    async fn list_indexed(&self) -> Result<Vec<Digest>, RuntimeError>;
    /// Verifies the objects of an indexed layer, and returns the number of corrupt ones. If there are any, the layer
    /// becomes incomplete. Returns 0 for any other layer.
    async fn verify_layer(&self, diff_id: Digest) -> Result<u64, RuntimeError>;
    /// Waits for the next events in sandboxes whose image is incomplete.
    async fn layer_events(&self) -> Result<Vec<LayerEvent>, RuntimeError>;
}

/// Intercepts and logs the outbound connections of sandboxes.
#[async_trait]
pub trait EgressTraffic: Send + Sync {
    /// Waits for a sandbox's next connection to one of its [`RunnerEgress::intercepted_ports`], or to an
    /// address that it may reach only by name.
    async fn outgoing(&self) -> Result<Outgoing, RuntimeError>;
    /// Returns the sandbox's egress events after the given time. The log lasts until the sandbox is removed.
    async fn egress_log(&self, sandbox_id: SandboxId, after_us: u64) -> Result<EgressLog, RuntimeError>;
    /// Appends events from the node's proxy to the egress logs.
    async fn record_egress(&self, events: Vec<(SandboxId, EgressEvent)>) -> Result<(), RuntimeError>;
}

/// Mounts buckets in sandboxes.
#[async_trait]
pub trait BucketMounts: Send + Sync {
    /// Provides the credentials for the sandbox's bucket mounts. They are kept only in memory, so call this
    /// before each start.
    async fn open_buckets(
        &self,
        incarnation: Incarnation,
        buckets: &[BucketMount],
    ) -> Result<(), RuntimeError>;
    /// Waits until the files that have been written so far are in their buckets, and returns what remains after
    /// `timeout`.
    async fn wait_for_uploads(
        &self,
        scope: UploadScope,
        timeout: Duration,
    ) -> Result<Vec<PendingUploads>, RuntimeError>;
}

/// The files for which [`BucketMounts::wait_for_uploads`] waits. All sandboxes of a node share a bucket's write cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UploadScope {
    All,
    /// The files of these volumes, except those that a sandbox still has open or keeps changing.
    ClosedFiles(Vec<SandboxId>),
}

/// The files of one volume that are only in this node's write cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingUploads {
    pub volume: SandboxId,
    pub files: usize,
    /// False if the bucket's client has exited. The next mount starts another, which resumes the uploads.
    pub is_retrying: bool,
    pub last_error: Option<String>,
}

/// Freezes sandboxes that write while the host's disk is nearly full.
#[async_trait]
pub trait DiskPressure: Send + Sync {
    /// Waits until the sandboxes that are frozen for lack of disk space differ from `known`, and returns them in
    /// order.
    async fn frozen_for_disk(&self, known: Vec<Incarnation>) -> Result<Vec<Incarnation>, RuntimeError>;
}

/// Saves disks in a container engine, which cannot export them with [`Runtime::commit`].
#[async_trait]
pub trait EngineCommits: Send + Sync {
    /// Stores the disk as an image in the runtime's own engine, called `name` there. Returns `None` if the runtime
    /// behind a socket has no engine; then use [`Runtime::commit`]. The sandbox must be stopped or paused.
    async fn commit_image(
        &self,
        incarnation: Incarnation,
        name: &str,
    ) -> Result<Option<CommittedImage>, RuntimeError>;
}

/// Tests the host with a temporary sandbox.
#[async_trait]
pub trait SelfTest: Send + Sync {
    /// Starts a temporary sandbox, reaches its daemon, resolves a name from its network, and removes it. The error
    /// names the step that failed. Other sandboxes are not affected.
    async fn run(&self, isolation: Isolation) -> Result<(), RuntimeError>;
}

/// The connection to a runner in another process. Only [`crate::remote`] has one.
#[async_trait]
pub trait RunnerConnection: Send + Sync {
    /// Returns how long calls have been unable to connect to the runner, or `None` if the last one connected.
    fn unreachable_for(&self) -> Option<Duration>;
    /// Renews the node's lease for `ttl`, or indefinitely if `None`. Returns whether any sandboxes were
    /// frozen since the previous lease.
    ///
    /// On expiry, all sandboxes except `spared` are frozen and cannot start or resume until the next renewal.
    /// The runner enforces this on behalf of the runtime that it serves.
    async fn lease(&self, ttl: Option<Duration>, spared: Vec<Incarnation>) -> Result<bool, RuntimeError>;
}

/// Why a sandbox is suspended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SuspendCause {
    /// The sandbox can stay in memory, and does if it holds a file lock on a volume.
    #[default]
    Pause,
    /// The sandbox must leave this host's memory, for a move or a shutdown.
    Evacuation,
}

/// What happens if a virtual machine does not pass its dirty pages to the host in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Flush {
    /// The disk is read without them, as after a power loss.
    #[default]
    BestEffort,
    /// The call fails.
    Required,
}

/// A disk's changes since a checkpoint, returned by [`Checkpoints::changes`].
pub struct Changes {
    pub layer: LayerTar,
    /// Identifies this checkpoint in later calls, if the caller stores the layer.
    pub mark: u64,
    /// Number of topmost checkpoint layers that this layer replaces. `None` replaces all layers above the
    /// image.
    pub replaces: Option<u32>,
    /// Whether this layer has the whole disk because earlier checkpoints lack a write.
    pub is_repair: bool,
}

/// An intercepted connection that the node must proxy to its original destination.
#[derive(Debug)]
pub struct Outgoing {
    pub incarnation: Incarnation,
    pub to: SocketAddrV4,
    /// The names that the sandbox resolved to this address, newest first.
    pub names: Vec<String>,
    pub stream: TcpStream,
}

/// A capability that an operation requires and the runtime does not offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unsupported {
    Checkpoints,
    MemoryImages,
    IndexedLayers,
    BucketMounts,
    SelfTest,
}

impl From<Unsupported> for RuntimeError {
    fn from(capability: Unsupported) -> RuntimeError {
        match capability {
            Unsupported::Checkpoints => {
                RuntimeError::Spec("this runtime does not support checkpoints".into())
            }
            Unsupported::MemoryImages => RuntimeError::Spec("this runtime cannot import saved memory".into()),
            Unsupported::IndexedLayers => {
                RuntimeError::Host("this runtime does not support indexed layers".into())
            }
            Unsupported::BucketMounts => RuntimeError::Spec(
                "this runtime cannot mount buckets; use nodes with the embedded runtime".into(),
            ),
            Unsupported::SelfTest => RuntimeError::Host("this runtime cannot start a test sandbox".into()),
        }
    }
}
