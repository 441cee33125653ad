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

/// Timeout for preparing the host (engine, network, firewall rules), and separately for listing its
/// sandboxes.
pub const PREPARE_DEADLINE: Duration = Duration::from_secs(60);
/// How long a migration waits for the sandbox's current operation, such as a checkpoint.
const AT_REST_WITHIN: Duration = Duration::from_secs(10);
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(5);
pub const TEARDOWN_DEADLINE: Duration = Duration::from_secs(120);
/// Capacity of the activity channel. If it overflows, the affected sandboxes keep their regular checkpoint
/// interval.
const USED_MAX: usize = 1024;

#[derive(Debug, Clone)]
pub struct RunnerConfig {
    /// An absolute path, under which the runner owns `sandboxes/`, `daemon/` and `boot-id`. Must not be on a
    /// `noexec` file system.
    pub data_dir: PathBuf,
    /// The static binary that runs inside every sandbox as its first process.
    pub daemon_binary: Bytes,
    /// Maximum concurrent creates, starts, stops and removals; at least 1. Higher concurrency only adds
    /// contention.
    pub operations_max: usize,
    /// Maximum concurrent connections per sandbox. Further dials fail with [`RunnerDialError::Overloaded`].
    pub connections_per_sandbox_max: usize,
    /// Timeout for one dial, including the preamble.
    pub dial_deadline: Duration,
    pub after_restart: AfterRestart,
    /// Public root CA certificates. Sandboxes with secrets get them if their image has none.
    pub roots_pem: Arc<str>,
    /// Image for the probe sandbox that checks whether this node has recovered from repeated failures.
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

/// Dial errors, grouped by who can fix them.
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
    /// The sandbox will run again soon, on this node or another.
    #[error("the sandbox is frozen, because its node is partitioned or out of disk space")]
    Returning,
    #[error("nothing listens on that port of the sandbox")]
    PortClosed,
    #[error("the sandbox did not take the connection in time")]
    TimedOut,
    #[error("too many connections to the sandbox are open")]
    Overloaded,
    /// A problem on the node that the operator must fix.
    #[error("{0}")]
    Host(String),
}

/// The state that a migration transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carried {
    Disk,
    /// Memory is included only if the runtime can write it to disk.
    DiskAndMemory,
}

/// The saved state of a sandbox that is about to migrate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Released {
    /// `None` if nothing changed since the last checkpoint.
    pub disk: Option<CheckpointTaken>,
    /// The memory image for [`Assignment::memory`].
    pub memory: Option<Kept>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct RunnerStatus {
    pub counts: Counts,
    /// Whether the initial scan for existing sandboxes has finished. Until then nothing is started, dialled
    /// or reported.
    pub has_looked: bool,
    /// The runtime's error at the last check, which runs every 30 seconds. `None` if the runtime is healthy.
    pub host_problem: Option<String>,
}

impl RunnerStatus {
    /// Returns the reason, if any, why sandboxes cannot be created on this node.
    pub fn obstacle(&self) -> Option<String> {
        let looking = || "the runner is still discovering existing sandboxes".to_owned();
        self.host_problem.clone().or_else(|| (!self.has_looked).then(looking))
    }
}

/// Starts the runner and returns its [`RunnerHandle`].
#[derive(Debug)]
pub struct Runner;

impl Runner {
    /// Starts the runner, which prepares the host, discovers existing sandboxes, and reconciles once it has
    /// its first assignments. The host is rechecked until it can run sandboxes; see
    /// [`RunnerHandle::wait_until_scanned`] and [`RunnerStatus`]. `reports` may have a small capacity,
    /// because dropped reports are resent.
    ///
    /// Returns [`RuntimeError::Host`] if `config.data_dir` cannot be used.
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

/// A cheaply cloneable handle. Dropping all handles stops the runner but leaves the sandboxes running.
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

    /// Grants a lease for `ttl`, or indefinitely if it is `None`. On expiry, all sandboxes except `exempt`
    /// are frozen, even if this process has died.
    ///
    /// Waits until sandboxes that may no longer run are frozen, and returns whether any were frozen since the
    /// previous lease.
    pub async fn lease(
        &self,
        until_over: Option<Duration>,
        spared: Vec<Incarnation>,
    ) -> Result<bool, RuntimeError> {
        self.runtime.lease(until_over, spared).await
    }

    /// Sets whether this node has lost its lease. A fenced node neither serves nor modifies its sandboxes.
    /// Before unfencing, the caller must renew the lease and provide assignments that are newer than its
    /// loss.
    pub fn set_fenced(&self, fenced: bool) {
        self.fenced.send_if_modified(|now| std::mem::replace(now, fenced) != fenced);
    }

    pub fn is_fenced(&self) -> bool {
        *self.fenced.borrow()
    }

    /// Returns whether the circuit breaker is open: creates and starts have failed repeatedly, and no probe
    /// has succeeded since.
    pub fn is_failing(&self) -> bool {
        self.operations.breaker.is_open()
    }

    /// Returns the operation latency metrics.
    pub fn durations(&self) -> &Durations {
        &self.operations.durations
    }

    /// Returns the registry that links a sandbox's operations to the trace of the request that creates it.
    pub fn causes(&self) -> &Causes {
        &self.operations.causes
    }

    /// Prepares a migration: pauses a running sandbox and saves its disk changes since the last checkpoint.
    /// The sandbox stays paused until it is unassigned or [`RunnerHandle::cancel_release`] is called. The
    /// error is operator-facing.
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
        // While the sandbox is still running, flush its changes to disk and pre-copy them if they are large.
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
        // If nothing changed after the pre-copy, that is the final checkpoint.
        let disk = taken.or_else(|| ahead.last.filter(|last| wish.last.as_ref() != Some(last)));
        let memory = match with {
            Carried::Disk => None,
            Carried::DiskAndMemory => {
                let kept = self.operations.keep_memory(incarnation, &wish.name).await;
                // Migrate the disk even if the memory cannot be saved.
                kept.unwrap_or_else(|error| {
                    tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "moving the sandbox without its memory");
                    None
                })
            }
        };
        Ok(Released { disk, memory })
    }

    /// Requests an immediate checkpoint if the disk has changed since mark `since`. Returns whether it has
    /// changed.
    pub async fn save(&self, incarnation: Incarnation, since: Option<u64>) -> Result<bool, RuntimeError> {
        let has_changed = self.runtime.has_changed(incarnation, since).await?;
        if has_changed && self.saving.send(incarnation).await.is_err() {
            return Err(RuntimeError::Host("the node is stopping".into()));
        }
        Ok(has_changed)
    }

    /// Returns whether the disk has changed since the checkpoint with this mark.
    pub async fn has_changed(&self, incarnation: Incarnation, mark: u64) -> Result<bool, RuntimeError> {
        self.runtime.has_changed(incarnation, Some(mark)).await
    }

    /// Cancels a [`RunnerHandle::release`] and resumes the sandbox.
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
            // The initial scan has not finished, so the sandbox may still turn out to be here.
            Err(RunnerDialError::NotHere) if !self.status.borrow().has_looked => {
                Err(self.status().host_problem.map_or(RunnerDialError::NotHere, RunnerDialError::Host))
            }
            dialled => dialled,
        }
    }

    /// Accepts the next outbound sandbox connection for the node to proxy. See [`Runtime::outgoing`].
    pub async fn outgoing(&self) -> Result<Outgoing, RuntimeError> {
        self.runtime.outgoing().await
    }

    /// Fetches and unpacks an image in advance, so that creates do not have to wait for it.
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

    /// Waits until the initial scan has finished or the runner has stopped.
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

    /// Stops the runner and removes all of this node's sandboxes, networks, firewall rules and directories.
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
