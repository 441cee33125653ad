//! The [`Runtime`] trait, implemented by `embedded`, `docker`, the `remote` client, and `fake` for tests.

use std::fs::File;
use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::buckets::BucketMount;
use atoll_api::egress::{EgressEvent, EgressLog};
use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
use atoll_api::isolation::Isolation;
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Resources;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::daemon_sample::DaemonSample;
use crate::image::{CommittedImage, Digest, Image, Layer};
use crate::layer_part::{LayerEvent, LayerPart, ObjectId};
use crate::layer_tar::LayerError;
use crate::mount_dir::MountDir;

pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
pub type ByteStream = Box<dyn Duplex>;
/// A streaming tar archive. EOF means that it is complete.
pub type LayerTar = Box<dyn AsyncRead + Send + Unpin>;

/// A disk's changes since a checkpoint, returned by [`Runtime::changes`].
pub struct Changes {
    pub layer: LayerTar,
    /// Identifies this checkpoint in later calls, if the caller stores the layer.
    pub mark: u64,
    /// Number of topmost checkpoint layers that this layer replaces. `None` replaces all layers above the
    /// image.
    pub replaces: Option<u32>,
}

/// One placement of a sandbox on a node. Runtimes label their resources with both fields. Sorts by sandbox
/// ID, then by generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation {
    pub sandbox_id: SandboxId,
    pub generation: Generation,
}

impl Incarnation {
    /// Returns an incarnation for an image build step. It uses a generation that no real placement reaches.
    pub fn for_build(random: [u8; 14]) -> Incarnation {
        let region = RegionOrdinal::new(0).expect("0 is a valid region ordinal");
        Incarnation { sandbox_id: SandboxId::new(region, random), generation: BUILD_GENERATION }
    }

    pub fn is_build(&self) -> bool {
        self.generation == BUILD_GENERATION
    }
}

const BUILD_GENERATION: Generation = Generation(u64::MAX);

/// A sandbox that exists on this node, as [`Runtime::list`] returns it. A restarted node adopts these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub incarnation: Incarnation,
    pub state: FoundState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FoundState {
    Running,
    /// See [`Runtime::pause`] and [`Runtime::suspend`].
    Paused,
    /// `exit_code` is `None` if the sandbox was never started.
    Stopped {
        exit_code: Option<i64>,
    },
}

/// Runs the sandboxes of one node.
///
/// All operations are idempotent and bounded in time, except `wait`, which lasts as long as the sandbox runs.
/// None affects another node's sandboxes. Dropping a future may interrupt its operation at any point; `list`
/// finds any leftovers and `remove` cleans them up.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Returns the directory of the memory cgroup that contains all sandboxes, if this process manages one.
    fn memory_cgroup(&self) -> Option<&std::path::Path> {
        None
    }

    /// Returns how long calls have been unable to connect to the runner, or `None` if the last one connected. Only
    /// [`crate::remote`] has a connection that can fail.
    fn unreachable_for(&self) -> Option<Duration> {
        None
    }

    /// Creates any missing shared resources, such as the network and firewall rules. Called first, and then
    /// periodically to restore rules that were flushed externally.
    async fn prepare(&self) -> Result<(), RuntimeError>;
    /// Returns the blobs that must be passed to [`Runtime::import`] before [`Runtime::create`] can use
    /// `image`.
    async fn missing_blobs(&self, image: &Image) -> Result<Vec<Digest>, RuntimeError>;
    /// Imports the blobs listed by [`Runtime::missing_blobs`] and verifies each layer against its `diff_id`.
    /// Each file must be positioned at its start.
    async fn import(&self, image: &Image, blobs: Vec<(Digest, File)>) -> Result<(), RuntimeError>;
    /// Removes the layers that were imported from these blobs, now or as soon as no sandbox on this host uses them.
    async fn discard_layers(&self, blobs: Vec<Digest>) -> Result<(), RuntimeError>;
    /// Returns the image's layers that [`Runtime::import_part`] can add or complete. Always empty for runtimes
    /// without indexed layers.
    async fn importable_layers(&self, _image: &Image) -> Result<Vec<Layer>, RuntimeError> {
        Ok(Vec::new())
    }
    /// Verifies and stores a part of an indexed layer. Returns the objects that should be prefetched.
    async fn import_part(
        &self,
        _layer: Layer,
        _part: LayerPart,
        _file: File,
    ) -> Result<Vec<ObjectId>, RuntimeError> {
        Err(RuntimeError::Host("this runtime does not support indexed layers".into()))
    }
    /// Streams a part of a layer, or returns `None` unless the layer is indexed and complete.
    async fn export_part(&self, _layer: Layer, _part: LayerPart) -> Result<Option<LayerTar>, RuntimeError> {
        Ok(None)
    }
    /// Returns the images of this node's sandboxes that have incomplete layers, with only those layers.
    async fn incomplete_images(&self) -> Result<Vec<Image>, RuntimeError> {
        Ok(Vec::new())
    }
    /// Returns the `diff_id` of every indexed layer on this host.
    async fn indexed_layers(&self) -> Result<Vec<Digest>, RuntimeError> {
        Ok(Vec::new())
    }
    /// Verifies the objects of an indexed layer, and returns the number of corrupt ones. If there are any, the layer
    /// becomes incomplete. Returns 0 for any other layer.
    async fn verify_layer(&self, _diff_id: Digest) -> Result<u64, RuntimeError> {
        Err(RuntimeError::Host("this runtime does not support indexed layers".into()))
    }
    /// Waits for the next events in sandboxes whose image is incomplete.
    async fn layer_events(&self) -> Result<Vec<LayerEvent>, RuntimeError> {
        std::future::pending().await
    }
    /// Returns why [`Runtime::create`] would refuse any sandbox now, such as a lack of disk space.
    async fn refusal(&self) -> Result<Option<String>, RuntimeError>;
    /// Creates the sandbox without starting it, unless it exists. `mount_dir` appears read-only inside.
    async fn create(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        image: &Image,
        mount_dir: &MountDir,
    ) -> Result<(), RuntimeError>;
    /// Provides the credentials for the sandbox's bucket mounts. They are kept only in memory, so call this
    /// before each start.
    async fn open_buckets(
        &self,
        _incarnation: Incarnation,
        _buckets: &[BucketMount],
    ) -> Result<(), RuntimeError> {
        Err(RuntimeError::Spec(
            "this runtime cannot mount buckets; use nodes with the embedded runtime".into(),
        ))
    }
    /// Starts the sandbox. Fails with [`RuntimeError::Host`] unless the firewall rules are known to be in
    /// place.
    async fn start(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Freezes all processes in memory until [`Runtime::resume`]. Does nothing if the sandbox is already
    /// paused.
    async fn pause(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Like [`Runtime::pause`], but if supported, saves the memory to disk and frees it, which breaks open
    /// connections. Does nothing if the sandbox is already paused. Fails with [`RuntimeError::MemoryKept`] if
    /// a gVisor sandbox could only be frozen.
    async fn suspend(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.pause(incarnation).await
    }
    /// Resumes the sandbox if it is paused. If its saved memory cannot be restored, fails with
    /// [`RuntimeError::MemoryLost`] and leaves it stopped.
    async fn resume(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Returns a suspended sandbox's memory as an uncompressed OCI layer, or `None` if the memory is not on
    /// disk.
    async fn memory(&self, _incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError> {
        Ok(None)
    }
    /// Like [`Runtime::memory`], but also works for a running sandbox, which stays paused until
    /// [`Runtime::resume`], possibly even after an error. The layer may be read after the resume. For a
    /// shared-kernel sandbox, does nothing and returns `None`.
    async fn copy_memory(&self, _incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError> {
        Ok(None)
    }
    /// Loads saved memory into a sandbox that has never been started, leaving it paused.
    ///
    /// `memory` is an imported single-layer image from [`Runtime::memory`] or [`Runtime::copy_memory`]. It
    /// must come from an earlier incarnation or the fork's parent, with the same disk contents.
    async fn import_memory(&self, _incarnation: Incarnation, _memory: &Image) -> Result<(), RuntimeError> {
        Err(RuntimeError::Spec("this runtime cannot import saved memory".into()))
    }
    /// Returns the changes to the sandbox's image as an uncompressed OCI layer. The sandbox must be stopped or paused;
    /// if it runs, this fails with `Spec`. Later errors are returned by the reader.
    async fn commit(&self, incarnation: Incarnation) -> Result<LayerTar, RuntimeError>;
    /// Returns whether the disk has changed since the checkpoint `since`. This is cheap if it has not.
    /// Otherwise the changes are synced, so that reading them is fast. Always false for runtimes without
    /// checkpoints.
    async fn has_changed(
        &self,
        _incarnation: Incarnation,
        _since: Option<u64>,
    ) -> Result<bool, RuntimeError> {
        Ok(false)
    }
    /// Returns the size of the next layer after the checkpoint `since` if it is known to exceed `bytes_max`. This is
    /// cheap if the changes are small, or if the whole disk is within the limit.
    async fn oversized_changes(
        &self,
        _incarnation: Incarnation,
        _since: Option<u64>,
        _bytes_max: u64,
    ) -> Result<Option<u64>, RuntimeError> {
        Ok(None)
    }
    /// Pre-copies most of the changes since the checkpoint `since` while the sandbox runs. Returns
    /// `None` if they are small. Call [`Runtime::has_changed`] immediately before.
    ///
    /// The result is a consistent checkpoint only if [`Runtime::has_changed`] then reports no changes since
    /// its mark. Otherwise, take another checkpoint relative to that mark.
    async fn read_ahead(
        &self,
        _incarnation: Incarnation,
        _since: Option<u64>,
    ) -> Result<Option<Changes>, RuntimeError> {
        Ok(None)
    }
    /// Returns the disk's changes since the checkpoint `since`, or all changes if that checkpoint is unknown.
    /// The sandbox must be stopped or paused until the layer has been read. If reading fails, a retry with
    /// `None` may succeed.
    async fn changes(&self, _incarnation: Incarnation, _since: Option<u64>) -> Result<Changes, RuntimeError> {
        Err(RuntimeError::Spec("this runtime does not support checkpoints".into()))
    }
    /// Returns the sandbox's base image, to which the layer from [`Runtime::commit`] applies.
    async fn base(&self, incarnation: Incarnation) -> Result<Image, RuntimeError>;
    /// Stores the disk as an image in the runtime's own engine, called `name` there. Returns `None` if the runtime has
    /// no such engine; then use [`Runtime::commit`]. The sandbox must be stopped or paused.
    async fn commit_image(
        &self,
        _incarnation: Incarnation,
        _name: &str,
    ) -> Result<Option<CommittedImage>, RuntimeError> {
        Ok(None)
    }
    /// Replaces the egress policy, both immediately and for later starts.
    async fn set_egress(&self, incarnation: Incarnation, egress: &RunnerEgress) -> Result<(), RuntimeError>;
    /// Replaces the resource limits, both immediately and for later starts. A disk never shrinks. Growing it
    /// fails with `Spec`, and changes nothing, unless the sandbox is stopped.
    async fn resize(&self, incarnation: Incarnation, resources: &Resources) -> Result<(), RuntimeError>;
    /// Sends SIGTERM, then SIGKILL after `grace_ms`, even if the sandbox is paused. Keeps the disk. Succeeds
    /// if it is already stopped.
    async fn stop(&self, incarnation: Incarnation, grace_ms: u64) -> Result<(), RuntimeError>;
    /// Removes the sandbox and its disk. Not an error if there is none.
    async fn remove(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    async fn list(&self) -> Result<Vec<Found>, RuntimeError>;
    /// Waits for the sandbox's init process to exit and returns its status. A suspend does not count as an
    /// exit. Fails with `NotFound` if the sandbox is gone.
    async fn wait(&self, incarnation: Incarnation) -> Result<Exit, RuntimeError>;
    /// Waits until the sandboxes that are frozen for lack of disk space differ from `known`, and returns them in
    /// order. Never completes if the runtime does not freeze sandboxes for that reason.
    async fn frozen_for_disk(&self, _known: Vec<Incarnation>) -> Result<Vec<Incarnation>, RuntimeError> {
        std::future::pending().await
    }
    /// Renews the node's lease for `ttl`, or indefinitely if `None`. Returns whether any sandboxes were
    /// frozen since the previous lease.
    ///
    /// On expiry, all sandboxes except `spared` are frozen and cannot start or resume until the next renewal.
    /// Only [`crate::remote`] enforces leases, on behalf of the runtime that it serves.
    async fn lease(&self, _ttl: Option<Duration>, _spared: Vec<Incarnation>) -> Result<bool, RuntimeError> {
        Ok(false)
    }
    /// Connects to a port on the sandbox's own loopback, from inside its network namespace. Returns the socket itself,
    /// so that it can be passed to another process.
    async fn dial(&self, incarnation: Incarnation, port: u16) -> Result<TcpStream, RuntimeError>;
    /// Samples the host threads that run the sandbox's daemon. Needs no cooperation from the sandbox.
    async fn sample_daemon(&self, incarnation: Incarnation) -> Result<DaemonSample, RuntimeError>;
    /// Waits for a sandbox's next connection to one of its [`RunnerEgress::intercepted_ports`]. Never completes if
    /// the runtime cannot intercept connections.
    async fn outgoing(&self) -> Result<Outgoing, RuntimeError> {
        std::future::pending().await
    }
    /// Returns the sandbox's egress events after the given time. The log lasts until the sandbox is removed.
    async fn egress_log(&self, _sandbox_id: SandboxId, _after_us: u64) -> Result<EgressLog, RuntimeError> {
        Ok(EgressLog::default())
    }
    /// Appends events from the node's proxy to the egress logs.
    async fn record_egress(&self, _events: Vec<(SandboxId, EgressEvent)>) -> Result<(), RuntimeError> {
        Ok(())
    }
    /// Checks the runtime's requirements, such as the engine, images and free disk space, and returns
    /// findings for the operator. An error means that the checks could not run.
    async fn check(&self) -> Result<Vec<Finding>, RuntimeError>;
    /// Starts a temporary sandbox, reaches its daemon, resolves a name from its network, and removes it. The error
    /// names the step that failed. Other sandboxes are not affected.
    async fn self_test(&self, _isolation: Isolation) -> Result<(), RuntimeError> {
        Err(RuntimeError::Host("this runtime cannot start a test sandbox".into()))
    }
    /// Removes all of this node's sandboxes and the resources that [`Runtime::prepare`] created.
    async fn teardown(&self) -> Result<(), RuntimeError>;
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

/// A problem reported by [`Runtime::check`]. The text describes it and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// Sandboxes cannot run, or not safely, until the operator has acted.
    Fault(String),
    /// Sandboxes can run, but a feature is unavailable on this host.
    Limitation(String),
    /// The limitation that images cannot be loaded lazily.
    NoLazyImages(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// `None` if it is unknown.
    pub code: Option<i64>,
    pub out_of_memory: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuntimeError {
    /// Nothing listens on the port.
    #[error("connection refused")]
    Refused,
    #[error("no such sandbox here")]
    NotFound,
    /// The sandbox exists but is not running.
    #[error("the sandbox is not running")]
    NotRunning,
    /// The user's image or spec is at fault.
    #[error("{0}")]
    Spec(String),
    /// The operator must act: engine down, image missing.
    #[error("{0}")]
    Host(String),
    /// A blob or layer does not fit on the node's disk. Nothing of it was kept.
    #[error("{0}")]
    DiskFull(String),
    /// The host is too low on memory or disk space for another sandbox. Nothing was created.
    #[error("{0}")]
    Exhausted(String),
    #[error("timed out: {0}")]
    TimedOut(String),
    /// A suspended sandbox's memory cannot be restored.
    #[error("{0}")]
    MemoryLost(String),
    /// The sandbox is paused, but its memory could not be saved to disk.
    #[error("{0}")]
    MemoryKept(String),
    /// Every slot for running sandboxes is taken. Nothing was started, and a slot may be free later.
    #[error("{0}")]
    NoSlot(String),
    /// The node's lease has expired, so its sandboxes may be failing over to other nodes.
    #[error("this node has lost contact with its region")]
    Unleased,
    /// Too many requests at once. Nothing was done.
    #[error("too many connection attempts are queued")]
    Overloaded,
}

impl RuntimeError {
    pub fn disk_full(cause: &dyn std::fmt::Display) -> RuntimeError {
        RuntimeError::DiskFull(format!("{cause}; free disk space on the node, or lower its disk budgets"))
    }
}

impl From<LayerError> for RuntimeError {
    fn from(error: LayerError) -> RuntimeError {
        match error {
            LayerError::Bad(_) => RuntimeError::Spec(error.to_string()),
            LayerError::Io(ref cause) if cause.kind() == io::ErrorKind::StorageFull => {
                RuntimeError::disk_full(&error)
            }
            LayerError::Io(_) => RuntimeError::Host(error.to_string()),
        }
    }
}
