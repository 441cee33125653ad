//! The runner's interface for the rest of the node. One task owns the state behind it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::ids::{Generation, SandboxId};
use atoll_images::ImageSource;
use atoll_runtime::{ByteStream, Finding, Incarnation, Kept, Outgoing, Runtime, RuntimeError, blocking};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::actor::{Actor, Leave, Orders, WantedList};
use crate::assignment::{Assignment, CheckpointPolicy, CheckpointTaken, Report};
use crate::causes::Causes;
use crate::dialing::{DialTargets, NotGranted};
use crate::durations::Durations;
use crate::last_boot::LastBoot;
use crate::mount::Mounts;
use crate::operations::Operations;
use crate::probe::keep_probing;
use crate::reconcile::{AfterRestart, Counts, PROVIDE_DEADLINE, Quiesce};

/// For preparing the host (engine, network, firewall rules), and again for listing its sandboxes.
pub const PREPARE_DEADLINE: Duration = Duration::from_secs(60);
/// For what is being done to a sandbox that is to be released, such as a checkpoint.
const AT_REST_WITHIN: Duration = Duration::from_secs(10);
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(5);
pub const TEARDOWN_DEADLINE: Duration = Duration::from_secs(120);
/// Sandboxes that were used and whose checkpoints are not planned anew yet. Those beyond it keep to their interval.
const USED_MAX: usize = 1024;

#[derive(Debug, Clone)]
pub struct RunnerConfig {
    /// Absolute. The runner owns `sandboxes/`, `daemon/` and `boot-id` below it. Must not be on a `noexec` file system.
    pub data_dir: PathBuf,
    /// The static binary that runs inside every sandbox as its first process.
    pub daemon_binary: Bytes,
    /// Creates, starts, stops and removals at once, at least 1. More of them only slow each other down.
    pub operations_max: usize,
    /// Connections into one sandbox at once. Further ones fail with [`RunnerDialError::Overloaded`].
    pub connections_per_sandbox_max: usize,
    /// For one dial, preamble included.
    pub dial_deadline: Duration,
    pub after_restart: AfterRestart,
    /// Certificates of the authorities that the world trusts. Sandboxes with secrets get them if their image has none.
    pub roots_pem: Arc<str>,
    /// Of the sandbox that tries whether this machine works again, after several have failed.
    pub probe_image: String,
}

impl RunnerConfig {
    pub fn new(data_dir: PathBuf, daemon_binary: Bytes) -> RunnerConfig {
        RunnerConfig {
            data_dir,
            daemon_binary,
            operations_max: 16,
            connections_per_sandbox_max: 1024,
            dial_deadline: Duration::from_secs(10),
            after_restart: AfterRestart::default(),
            roots_pem: "".into(),
            probe_image: String::new(),
        }
    }
}

/// Why a dial failed, by who must act.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RunnerDialError {
    /// The sandbox is not placed on this node, or the caller knows of a newer placement than this node does.
    #[error("the sandbox is not on this node")]
    NotHere,
    /// The caller's placement is older than this node's.
    #[error("the sandbox has moved on to generation {current}")]
    Stale { current: Generation },
    #[error("the sandbox is not running")]
    NotRunning,
    /// It runs again soon, here or on another node.
    #[error("the sandbox is frozen, because its node is partitioned or out of disk space")]
    Returning,
    /// Nobody listens on the port inside.
    #[error("nothing listens on that port of the sandbox")]
    PortClosed,
    #[error("the sandbox did not take the connection in time")]
    TimedOut,
    #[error("too many connections to the sandbox are open")]
    Overloaded,
    /// The operator must act.
    #[error("{0}")]
    Host(String),
}

/// What goes with a sandbox to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carried {
    Disk,
    /// The memory only if the runtime can write it to disk.
    DiskAndMemory,
}

/// A sandbox that is about to go to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Released {
    /// `None`: nothing has changed since the last checkpoint.
    pub disk: Option<CheckpointTaken>,
    /// For [`Assignment::memory`].
    pub memory: Option<Kept>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct RunnerStatus {
    pub counts: Counts,
    /// Whether it is known what runs here. Until then nothing is started, dialled or reported.
    pub has_looked: bool,
    /// What keeps the runtime from working, as of the last check (every half minute). `None` when all is well.
    pub host_problem: Option<String>,
}

impl RunnerStatus {
    /// Why no sandbox can be created here now, for operators.
    pub fn obstacle(&self) -> Option<String> {
        let looking = || "the runner is still discovering existing sandboxes".to_owned();
        self.host_problem.clone().or_else(|| (!self.has_looked).then(looking))
    }
}

/// Starts the runner and returns its [`RunnerHandle`].
#[derive(Debug)]
pub struct Runner;

impl Runner {
    /// Prepares the host, finds what runs already, and begins with the first wanted list. A host that cannot run
    /// sandboxes is checked again until it can: see [`RunnerHandle::until_looked`] and [`RunnerStatus`].
    /// `reports` may have a small capacity, because reports that do not fit are sent again.
    ///
    /// Errors: [`RuntimeError::Host`] when `config.data_dir` cannot be used.
    pub async fn start(
        config: RunnerConfig,
        runtime: Arc<dyn Runtime>,
        images: Arc<dyn ImageSource>,
        reports: mpsc::Sender<Report>,
    ) -> Result<RunnerHandle, RuntimeError> {
        let mounts = {
            let (data_dir, binary) = (config.data_dir.clone(), config.daemon_binary.clone());
            blocking(move || Mounts::open(&data_dir, &binary)).await?.with_roots(config.roots_pem.clone())
        };
        let (used, used_rx) = mpsc::channel(USED_MAX);
        let doors =
            Arc::new(DialTargets::new(config.connections_per_sandbox_max, config.dial_deadline, used));
        let (wanted, wanted_rx) = watch::channel(None);
        let (fenced, fenced_rx) = watch::channel(false);
        let (leaving, leaving_rx) = mpsc::channel(1);
        let (saving, saving_rx) = mpsc::channel(1);
        let (status_tx, status) = watch::channel(RunnerStatus::default());
        let (stopping, tasks) = (CancellationToken::new(), TaskTracker::new());
        let operations =
            Operations::new(runtime.clone(), images, mounts.clone(), doors.clone(), config.dial_deadline);
        let actor = Actor::new(
            config.operations_max.max(1),
            operations.clone(),
            Orders {
                wanted: wanted_rx,
                fenced: fenced_rx,
                leaving: leaving_rx,
                saving: saving_rx,
                used: used_rx,
            },
            reports,
            status_tx,
            stopping.clone(),
            tasks.clone(),
        );
        let last_boot = LastBoot::look(config.data_dir.join("boot-id"));
        tasks.spawn(actor.run(mounts.clone(), last_boot, config.after_restart));
        let (probing, folders, stop) = (operations.clone(), mounts.clone(), stopping.clone());
        tasks.spawn(async move {
            stop.run_until_cancelled(keep_probing(&probing, folders, &config.probe_image)).await
        });
        Ok(RunnerHandle {
            runtime,
            operations,
            mounts,
            doors,
            wanted: Arc::new(wanted),
            fenced: Arc::new(fenced),
            leaving,
            saving,
            status,
            stopping,
            tasks,
        })
    }
}

/// Cheap to clone. Dropping all of them leaves sandboxes running and stops the runner.
#[derive(Clone)]
pub struct RunnerHandle {
    runtime: Arc<dyn Runtime>,
    operations: Operations,
    mounts: Mounts,
    doors: Arc<DialTargets>,
    wanted: Arc<watch::Sender<WantedList>>,
    fenced: Arc<watch::Sender<bool>>,
    leaving: mpsc::Sender<Leave>,
    saving: mpsc::Sender<Incarnation>,
    status: watch::Receiver<RunnerStatus>,
    stopping: CancellationToken,
    tasks: TaskTracker,
}

impl RunnerHandle {
    /// Sets the list of all sandboxes that are placed on this node. Only call it once the node's replica has caught up,
    /// because sandboxes that are not on the list are destroyed. Never blocks; the newest list wins.
    pub fn set_wanted(&self, wanted: Vec<Arc<Assignment>>) {
        self.wanted.send_replace(Some(Arc::new(wanted)));
    }

    /// Lets this node's sandboxes run for this long, or, with `None`, without end. After that they are frozen, except `spared`, whatever becomes
    /// of this process. Returns when those that may not run any more are frozen, and whether any were since the last lease.
    pub async fn lease(
        &self,
        until_over: Option<Duration>,
        spared: Vec<Incarnation>,
    ) -> Result<bool, RuntimeError> {
        self.runtime.lease(until_over, spared).await
    }

    /// Whether this node has lost its lease: then it serves no sandbox, and leaves them as they are. Before it goes on, it must have been
    /// given a wanted list from after the loss, and its runner a lease.
    pub fn set_fenced(&self, fenced: bool) {
        self.fenced.send_if_modified(|now| std::mem::replace(now, fenced) != fenced);
    }

    pub fn is_fenced(&self) -> bool {
        *self.fenced.borrow()
    }

    /// Whether creates and starts have failed here again and again, and no probe has succeeded since.
    pub fn is_failing(&self) -> bool {
        self.operations.breaker.is_open()
    }

    /// How long operations on sandboxes have taken since this process started.
    pub fn durations(&self) -> &Durations {
        &self.operations.durations
    }

    /// Where to note the traced request that a sandbox is about to be made for.
    pub fn causes(&self) -> &Causes {
        &self.operations.causes
    }

    /// Pauses a running sandbox, and saves what its disk has changed since the last checkpoint. It stays paused until it is no longer wanted
    /// here, or until [`RunnerHandle::keep`]. The error is for the operator.
    pub async fn release(
        &self,
        incarnation: Incarnation,
        wish: &CheckpointPolicy,
        with: Carried,
    ) -> Result<Released, String> {
        let began = tokio::time::Instant::now();
        while !self.leave(incarnation, true).await {
            if began.elapsed() > AT_REST_WITHIN {
                return Err("another operation is in progress".to_owned());
            }
            tokio::time::sleep(LOOK_AGAIN_AFTER).await;
        }
        // Writes to disk what has changed so far, while it still runs, and saves it if it is much.
        let since = wish.last.as_ref().map(|last| last.mark);
        let text = |error: RuntimeError| error.to_string();
        let has_changed = self.runtime.has_changed(incarnation, since).await.map_err(text)?;
        let ahead = match has_changed {
            true => self.operations.read_ahead(incarnation, wish).await,
            false => wish.clone(),
        };
        match with {
            Carried::Disk => self.runtime.pause(incarnation).await.map_err(text)?,
            Carried::DiskAndMemory => match self.runtime.suspend(incarnation).await {
                Ok(()) | Err(RuntimeError::MemoryKept(_)) => {}
                Err(error) => return Err(text(error)),
            },
        }
        let taken = self.operations.checkpoint(incarnation, &ahead, Quiesce::Already).await;
        let taken = taken.map_err(|error| format!("its disk could not be read: {error:?}"))?;
        // If nothing has changed since, what was read ahead is all.
        let disk = taken.or_else(|| ahead.last.filter(|last| wish.last.as_ref() != Some(last)));
        let memory = match with {
            Carried::Disk => None,
            Carried::DiskAndMemory => {
                let kept = self.operations.keep_memory(incarnation, &wish.name).await;
                // Its files go all the same.
                kept.unwrap_or_else(|error| {
                    tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "moving the sandbox without its memory");
                    None
                })
            }
        };
        Ok(Released { disk, memory })
    }

    /// Takes the next checkpoint as soon as possible, if the disk has changed since the one with this mark. Returns whether it has.
    pub async fn save(&self, incarnation: Incarnation, since: Option<u64>) -> Result<bool, RuntimeError> {
        let has_changed = self.runtime.has_changed(incarnation, since).await?;
        if has_changed && self.saving.send(incarnation).await.is_err() {
            return Err(RuntimeError::Host("the node is stopping".into()));
        }
        Ok(has_changed)
    }

    /// Whether the disk has something that the checkpoint with this mark lacks.
    pub async fn has_changed(&self, incarnation: Incarnation, mark: u64) -> Result<bool, RuntimeError> {
        self.runtime.has_changed(incarnation, Some(mark)).await
    }

    /// Lets a sandbox go on that was to be released.
    pub async fn keep(&self, incarnation: Incarnation) {
        self.leave(incarnation, false).await;
    }

    async fn leave(&self, incarnation: Incarnation, leaves: bool) -> bool {
        let (is_at_rest, answer) = oneshot::channel();
        let told = self.leaving.send(Leave { incarnation, leaves, is_at_rest }).await;
        told.is_ok() && answer.await.unwrap_or(false)
    }

    /// Connects to the daemon, with the preamble already sent, or to a port on the sandbox's loopback.
    pub async fn dial(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        target: Target,
    ) -> Result<ByteStream, RunnerDialError> {
        let dialled = self.doors.dial(&*self.runtime, Incarnation { sandbox_id, generation }, target).await;
        match dialled {
            // The sandbox may be here, but that is not known yet.
            Err(RunnerDialError::NotHere) if !self.status.borrow().has_looked => {
                Err(self.status().host_problem.map_or(RunnerDialError::NotHere, RunnerDialError::Host))
            }
            dialled => dialled,
        }
    }

    /// The next connection out of a sandbox that the node has to carry. See [`Runtime::outgoing`].
    pub async fn outgoing(&self) -> Result<Outgoing, RuntimeError> {
        self.runtime.outgoing().await
    }

    /// Fetches what this node lacks of an image and unpacks it, so that no create has to wait for it.
    pub async fn provide(&self, image_reference: &str) -> Result<(), RuntimeError> {
        let provided = tokio::time::timeout(PROVIDE_DEADLINE, self.operations.provide(image_reference)).await;
        provided.unwrap_or_else(|_| {
            Err(RuntimeError::TimedOut(format!("{image_reference} could not be fetched in time")))
        })
    }

    /// Waits until the sandbox serves as specified, for this version of its desired state or a newer one, or has
    /// failed. Also waits for a sandbox that is not placed here yet, so the caller must set a deadline.
    pub async fn until_granted(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        desired_version: u64,
    ) -> Result<(), NotGranted> {
        self.doors.until_granted(Incarnation { sandbox_id, generation }, desired_version).await
    }

    /// Waits until it is known what runs here, or the runner has stopped.
    pub async fn until_looked(&self) {
        let _ = self.status.clone().wait_for(|status| status.has_looked).await;
    }

    pub fn status(&self) -> RunnerStatus {
        self.status.borrow().clone()
    }

    /// See [`Runtime::check`].
    pub async fn check(&self) -> Result<Vec<Finding>, RuntimeError> {
        self.runtime.check().await
    }

    /// Stops the runner and waits for its tasks. Sandboxes keep running, for a later runner to adopt.
    pub async fn shutdown(&self) {
        self.stopping.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Stops the runner and removes every sandbox, network, firewall rule and folder of this node.
    pub async fn destroy_all(&self) -> Result<(), RuntimeError> {
        self.shutdown().await;
        tokio::time::timeout(TEARDOWN_DEADLINE, self.runtime.teardown())
            .await
            .map_err(|_| RuntimeError::TimedOut("removing this node's sandboxes".into()))??;
        remove_unused_mounts(&self.mounts, Vec::new()).await
    }
}

pub(crate) async fn remove_unused_mounts(
    mounts: &Mounts,
    used: Vec<Incarnation>,
) -> Result<(), RuntimeError> {
    let mounts = mounts.clone();
    blocking(move || {
        for incarnation in mounts.list()?.into_iter().filter(|incarnation| !used.contains(incarnation)) {
            mounts.remove(incarnation)?;
        }
        Ok(())
    })
    .await
}
