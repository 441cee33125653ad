//! The interface to what runs sandboxes: `embedded`, `docker`, either of them behind `remote`, and `fake` for tests.

use std::fs::File;
use std::net::SocketAddrV4;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::buckets::BucketMount;
use atoll_api::ids::{Generation, RegionOrdinal, SandboxId};
use atoll_api::sandbox::{Egress, Resources, SandboxSpec};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::image::{Digest, Image, Kept};
use crate::mount_dir::MountDir;

pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
pub type ByteStream = Box<dyn Duplex>;
/// A tar that is still being written. End of file means that it is complete.
pub type LayerTar = Box<dyn AsyncRead + Send + Unpin>;

/// What a disk has changed since a checkpoint, as [`Runtime::changes`] returns it.
pub struct Changes {
    pub layer: LayerTar,
    /// Names this checkpoint in later calls, if the layer is kept.
    pub mark: u64,
    /// How many of the layers since the sandbox's image, uppermost first, this one takes the place of. `None`: of all.
    pub replaces: Option<u32>,
}

/// A sandbox under one ownership. A runtime labels everything that it makes with both fields. Ordered by sandbox, then
/// generation, so that older incarnations of a sandbox come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation {
    pub sandbox_id: SandboxId,
    pub generation: Generation,
}

impl Incarnation {
    /// An incarnation that runs a step of a build and is nobody's sandbox. No placement ever reaches its generation.
    pub fn of_build(random: [u8; 14]) -> Incarnation {
        let region = RegionOrdinal::new(0).expect("the first of many");
        Incarnation { sandbox_id: SandboxId::new(region, random), generation: BUILD_GENERATION }
    }

    pub fn is_of_build(&self) -> bool {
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
    /// `exit_code` is `None` for one that was never started.
    Stopped {
        exit_code: Option<i64>,
    },
}

/// All verbs are idempotent and bounded in time, except `wait`, which lasts as long as the sandbox runs. None touches
/// the sandboxes of another node. Dropping a future may interrupt its verb at any point; `list` finds what that leaves
/// behind, and `remove` removes it.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Creates what the node's sandboxes share (network, firewall rules) if it is missing. Called before anything else
    /// and then periodically, to restore rules that somebody flushed.
    async fn prepare(&self) -> Result<(), RuntimeError>;
    /// The blobs of `image` that [`Runtime::import`] must be given before [`Runtime::create`] can use it; none when the
    /// runtime has the image.
    async fn missing_blobs(&self, image: &Image) -> Result<Vec<Digest>, RuntimeError>;
    /// Takes the blobs that [`Runtime::missing_blobs`] named, each open for reading at its beginning. Checks every
    /// layer against its `diff_id`.
    async fn import(&self, image: &Image, blobs: Vec<(Digest, File)>) -> Result<(), RuntimeError>;
    /// Creates the sandbox without starting it, unless it exists. `mount_dir` appears read-only inside.
    async fn create(
        &self,
        incarnation: Incarnation,
        spec: &SandboxSpec,
        image: &Image,
        mount_dir: &MountDir,
    ) -> Result<(), RuntimeError>;
    /// Gives what the sandbox's next start needs to mount its buckets. It is kept in memory only, so call it before each start.
    async fn open_buckets(
        &self,
        _incarnation: Incarnation,
        _buckets: &[BucketMount],
    ) -> Result<(), RuntimeError> {
        Err(RuntimeError::Spec("this runtime mounts no buckets: use nodes with the embedded runtime".into()))
    }
    /// Fails with [`RuntimeError::Host`] while the network's firewall rules are not known to be in place.
    async fn start(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Freezes all processes until [`Runtime::resume`]. Their memory stays. Does nothing if the sandbox is paused.
    async fn pause(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// Like [`Runtime::pause`], for longer: where the runtime can, it writes the memory to disk and gives it back to the host. Connections
    /// break then. Does nothing if the sandbox is paused. One with a kernel of its own that is only frozen fails with [`RuntimeError::MemoryKept`].
    async fn suspend(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.pause(incarnation).await
    }
    /// Does nothing if the sandbox is not paused. Fails with [`RuntimeError::MemoryLost`] if it was suspended and cannot go on. Then it is
    /// stopped.
    async fn resume(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    /// What a suspended sandbox has in memory, as an uncompressed OCI layer. `None` if its memory is not on disk.
    async fn memory(&self, _incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError> {
        Ok(None)
    }
    /// Holds a running sandbox still until [`Runtime::resume`], and returns what it has in memory, as [`Runtime::memory`] does of one that is
    /// suspended, which this also answers for. The layer may be read after the resume. `None`, and nothing has happened, if the sandbox shares the
    /// host's kernel. After an error it may stand still, too.
    async fn copy_memory(&self, _incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError> {
        Ok(None)
    }
    /// Gives a sandbox that was created and never started what [`Runtime::memory`] or [`Runtime::copy_memory`] has returned of an earlier
    /// incarnation of it, or of its parent, with the same disk: the one layer of `memory`, which the runtime has. It is paused then.
    async fn recall(&self, _incarnation: Incarnation, _memory: &Image) -> Result<(), RuntimeError> {
        Err(RuntimeError::Spec("this runtime keeps the memory of paused sandboxes".into()))
    }
    /// Returns the changes to the sandbox's image as an uncompressed OCI layer. The sandbox must be stopped or paused;
    /// if it runs, this fails with `Spec`. Later errors are returned by the reader.
    async fn commit(&self, incarnation: Incarnation) -> Result<LayerTar, RuntimeError>;
    /// Whether the sandbox has changed its disk since the checkpoint `since`. Costs next to nothing if it has not; otherwise the
    /// changes are on disk afterwards, so that reading them is quick. Always false if the runtime makes no checkpoints.
    async fn has_changed(
        &self,
        _incarnation: Incarnation,
        _since: Option<u64>,
    ) -> Result<bool, RuntimeError> {
        Ok(false)
    }
    /// Most of what a running sandbox has changed since the checkpoint `since`, so that it need not stand still for that; `None` if it is
    /// little. This is no checkpoint until [`Runtime::has_changed`] says that nothing has changed since; otherwise, take the next one since this
    /// mark. Ask [`Runtime::has_changed`] just before.
    async fn read_ahead(
        &self,
        _incarnation: Incarnation,
        _since: Option<u64>,
    ) -> Result<Option<Changes>, RuntimeError> {
        Ok(None)
    }
    /// Returns the changes to the disk since the checkpoint `since`; all of them if the runtime does not know it. The sandbox must be
    /// stopped or paused until the layer has been read. If reading fails, it may work with `None`.
    async fn changes(&self, _incarnation: Incarnation, _since: Option<u64>) -> Result<Changes, RuntimeError> {
        Err(RuntimeError::Spec("this runtime makes no checkpoints".into()))
    }
    /// The image that the sandbox was made from, and to which [`Runtime::commit`] returns the changes.
    async fn base(&self, incarnation: Incarnation) -> Result<Image, RuntimeError>;
    /// Stores the disk as an image in the runtime's own engine, called `name` there. Returns `None` if the runtime has
    /// no such engine; then use [`Runtime::commit`]. The sandbox must be stopped or paused.
    async fn commit_image(
        &self,
        _incarnation: Incarnation,
        _name: &str,
    ) -> Result<Option<Kept>, RuntimeError> {
        Ok(None)
    }
    /// Replaces what the sandbox may reach, at once if it runs, and for later starts.
    async fn set_egress(&self, incarnation: Incarnation, egress: &Egress) -> Result<(), RuntimeError>;
    /// Replaces what the sandbox may use, at once if it runs, and for later starts. A disk never shrinks. It grows only
    /// while the sandbox is stopped; otherwise growing it fails with `Spec` and changes nothing.
    async fn resize(&self, incarnation: Incarnation, resources: &Resources) -> Result<(), RuntimeError>;
    /// Sends SIGTERM, and SIGKILL after `grace_ms`, also to a paused sandbox. Keeps the disk. No error if it is
    /// stopped.
    async fn stop(&self, incarnation: Incarnation, grace_ms: u64) -> Result<(), RuntimeError>;
    /// Removes the sandbox and its disk. Not an error if there is none.
    async fn remove(&self, incarnation: Incarnation) -> Result<(), RuntimeError>;
    async fn list(&self) -> Result<Vec<Found>, RuntimeError>;
    /// Waits until the sandbox's first process has ended and returns how. One that is suspended has not ended. Fails with `NotFound` if the
    /// sandbox is gone.
    async fn wait(&self, incarnation: Incarnation) -> Result<Exit, RuntimeError>;
    /// How long the sandboxes may run on, as far as the node knows; `None`: without end. What then still runs is frozen, except `spared`, and
    /// nothing starts or resumes before the next lease. Returns whether sandboxes have been frozen since the last lease. Only [`crate::remote`] keeps the
    /// time, for whatever runtime it serves.
    async fn lease(
        &self,
        _until_over: Option<Duration>,
        _spared: Vec<Incarnation>,
    ) -> Result<bool, RuntimeError> {
        Ok(false)
    }
    /// Connects to a port on the sandbox's own loopback, from inside its network namespace. Returns the socket itself,
    /// so that it can be passed to another process.
    async fn dial(&self, incarnation: Incarnation, port: u16) -> Result<TcpStream, RuntimeError>;
    /// The next connection that a sandbox has opened to one of its [`Egress::intercepted_ports`]. Waits for one; a runtime that cannot
    /// intercept any waits for ever.
    async fn outgoing(&self) -> Result<Outgoing, RuntimeError> {
        std::future::pending().await
    }
    /// Checks what the runtime needs (engine, images, free disk space). Returns one finding for each thing that an
    /// operator must do or know. An error means that not even checking was possible.
    async fn check(&self) -> Result<Vec<Finding>, RuntimeError>;
    /// Removes every sandbox of this node and what [`Runtime::prepare`] made.
    async fn teardown(&self) -> Result<(), RuntimeError>;
}

/// A connection that the node has to carry to where the sandbox wanted to go.
#[derive(Debug)]
pub struct Outgoing {
    pub incarnation: Incarnation,
    pub to: SocketAddrV4,
    pub stream: TcpStream,
}

/// One thing that [`Runtime::check`] found. The text says what it is and what to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// Sandboxes cannot run, or not safely, until the operator has acted.
    Fault(String),
    /// Sandboxes run, but a feature that people may expect is not available on this host.
    Limitation(String),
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
    /// The sandbox exists but does not run.
    #[error("the sandbox is not running")]
    NotRunning,
    /// The user's image or spec is at fault.
    #[error("{0}")]
    Spec(String),
    /// The operator must act: engine down, disk full, image missing.
    #[error("{0}")]
    Host(String),
    #[error("timed out: {0}")]
    TimedOut(String),
    /// What a suspended sandbox had in memory cannot be brought back. The text says why.
    #[error("{0}")]
    MemoryLost(String),
    /// The sandbox is paused, but its memory could not be written to disk. The text says why.
    #[error("{0}")]
    MemoryKept(String),
    /// This node may not run sandboxes now: others may be about to start them.
    #[error("this node has lost contact with its region")]
    Unleased,
    /// Too many requests at once. Nothing was done.
    #[error("too many connection attempts are queued")]
    Overloaded,
}
