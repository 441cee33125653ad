//! The [`Runtime`] trait, implemented by `embedded`, `docker`, the `remote` client, and `fake` for tests.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Resources;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::capabilities::{
    BucketMounts, Checkpoints, DiskPressure, EgressTraffic, EngineCommits, IndexedLayers, MemoryImages,
    RunnerConnection, SelfTest,
};
use crate::daemon_sample::DaemonSample;
use crate::image::{Digest, Image};
use crate::layer_tar::LayerError;
use crate::mount_dir::MountDir;

pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
pub type ByteStream = Box<dyn Duplex>;
/// A streaming tar archive. EOF means that it is complete.
pub type LayerTar = Box<dyn AsyncRead + Send + Unpin>;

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

    /// Returns an incarnation for the sandbox of a self-test. It counts as a build, so that the reconciler ignores it.
    pub fn for_self_test(random: [u8; 14]) -> Incarnation {
        let region = RegionOrdinal::new(SELF_TEST_ORDINAL).expect("the ordinal is in range");
        Incarnation { sandbox_id: SandboxId::new(region, random), generation: BUILD_GENERATION }
    }

    /// Returns whether this is the sandbox of a self-test, which only the runtime may remove.
    pub fn is_self_test(&self) -> bool {
        self.is_build() && self.sandbox_id.region().value() == SELF_TEST_ORDINAL
    }
}

const BUILD_GENERATION: Generation = Generation(u64::MAX);
/// Distinguishes the IDs of self-tests from those of build steps.
const SELF_TEST_ORDINAL: u16 = 1;

/// A sandbox that exists on this node, as [`Runtime::list`] returns it. A restarted node adopts these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub incarnation: Incarnation,
    pub state: FoundState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FoundState {
    Running,
    /// See [`Runtime::pause`] and [`MemoryImages::suspend`].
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
///
/// Each optional capability, such as [`Checkpoints`], has an accessor that returns `None` unless the runtime offers
/// it. No method has a default, so an implementation that omits one does not compile.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    fn checkpoints(&self) -> Option<&dyn Checkpoints>;
    fn memory_images(&self) -> Option<&dyn MemoryImages>;
    fn indexed_layers(&self) -> Option<&dyn IndexedLayers>;
    fn egress_traffic(&self) -> Option<&dyn EgressTraffic>;
    fn bucket_mounts(&self) -> Option<&dyn BucketMounts>;
    fn disk_pressure(&self) -> Option<&dyn DiskPressure>;
    fn engine_commits(&self) -> Option<&dyn EngineCommits>;
    fn self_test(&self) -> Option<&dyn SelfTest>;
    fn connection(&self) -> Option<&dyn RunnerConnection>;
    /// Returns the directory of the memory cgroup that contains all sandboxes, if this process manages one.
    fn memory_cgroup(&self) -> Option<&Path>;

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
    /// Destroys the kernels that were booted ahead of time for new sandboxes. Later creates boot new ones.
    async fn release_standby(&self) -> Result<(), RuntimeError>;
    /// Returns why [`Runtime::create`] would refuse any sandbox now, such as a lack of disk space.
    async fn refusal(&self) -> Result<Option<String>, RuntimeError>;
    /// Creates the sandbox without starting it, unless it exists. `mount_dir` appears read-only inside.
    /// `volume_images` are the imported images of `spec.volume_versions`, in that order.
    async fn create(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        image: &Image,
        volume_images: &[Image],
        mount_dir: &MountDir,
    ) -> Result<(), RuntimeError>;
    /// Starts the sandbox. Fails with [`RuntimeError::Host`] unless the firewall rules are known to be in
    /// place.
    async fn start(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Freezes all processes in memory until [`Runtime::resume`]. Does nothing if the sandbox is already
    /// paused.
    async fn pause(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Resumes the sandbox if it is paused. If its saved memory cannot be restored, fails with
    /// [`RuntimeError::MemoryLost`] and leaves it stopped.
    async fn resume(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Returns the changes to the sandbox's image as an uncompressed OCI layer. The sandbox must be stopped or paused;
    /// if it runs, this fails with `Spec`. Later errors are returned by the reader.
    async fn commit(&self, incarnation: Incarnation) -> Result<LayerTar, RuntimeError>;
    /// Returns the sandbox's base image, to which the layer from [`Runtime::commit`] applies.
    async fn base(&self, incarnation: Incarnation) -> Result<Image, RuntimeError>;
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
    /// Connects to a port on the sandbox's own loopback, from inside its network namespace. Returns the socket itself,
    /// so that it can be passed to another process.
    async fn dial(&self, incarnation: Incarnation, port: u16) -> Result<TcpStream, RuntimeError>;
    /// Samples the host threads that run the sandbox's daemon. Needs no cooperation from the sandbox.
    async fn sample_daemon(&self, incarnation: Incarnation) -> Result<DaemonSample, RuntimeError>;
    /// Checks the runtime's requirements, such as the engine, images and free disk space, and returns
    /// findings for the operator. An error means that the checks could not run.
    async fn check(&self) -> Result<Vec<Finding>, RuntimeError>;
    /// Ends the processes of all sandboxes before the machine shuts down, and keeps their disks. Only the runner
    /// calls this, and exits afterwards. Optional steps are cut short so that it ends within `timeout`.
    async fn halt(&self, mode: HaltMode, timeout: Duration) -> Result<(), RuntimeError>;
    /// Removes all of this node's sandboxes and the resources that [`Runtime::prepare`] created.
    async fn teardown(&self) -> Result<(), RuntimeError>;
}

/// What [`Runtime::halt`] does with a running sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HaltMode {
    /// Save its memory to disk if possible, and otherwise stop it.
    Suspend,
    Stop,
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
    /// The limitation that a save reads all of each changed file.
    NoWriteTracking(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// `None` if it is unknown.
    pub code: Option<i64>,
    pub out_of_memory: bool,
    /// Whether the guest's kernel has panicked.
    pub kernel_panic: bool,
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

/// Returns a function that wraps an I/O error as a host error: "cannot {action}: …".
pub(crate) fn host(action: &str) -> impl FnOnce(io::Error) -> RuntimeError + use<> {
    let action = action.to_owned();
    move |error| RuntimeError::Host(format!("cannot {action}: {error}"))
}
