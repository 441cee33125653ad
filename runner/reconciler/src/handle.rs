//! The runner's interface for the rest of the node. One task owns the state behind it.

use std::collections::BTreeSet;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::egress::{EgressEvent, EgressLog};
use atoll_api::ids::{Generation, ImageRef, SandboxId};
use atoll_images::ImageSource;
use atoll_runtime::{
    ByteStream, CommittedImage, DaemonSample, Finding, Flush, Incarnation, Outgoing, PendingUploads, Runtime,
    RuntimeError, SuspendCause, SyncCount, Unsupported, UploadScope, blocking,
};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::actor::{Actor, AssignmentList, Inputs, MigrationRequest};
use crate::assignment::{Assignments, CheckpointPolicy, CheckpointTaken, Report};
use crate::dialing::{DialTargets, ReadyError};
use crate::durations::OperationMetrics;
use crate::last_boot::LastBoot;
use crate::liveness::Probes;
use crate::memory_image::MemoryFormat;
use crate::mount::Mounts;
use crate::operations::Operations;
use crate::parent_spans::ParentSpans;
use crate::probe::run_probe_loop;
use crate::reconcile::{AfterRestart, Counts, IMAGE_FETCH_DEADLINE, MAX_CONCURRENT_CAPTURES, Quiesce};

/// Timeout for preparing the host (engine, network, firewall rules), and separately for listing its
/// sandboxes.
pub const PREPARE_DEADLINE: Duration = Duration::from_secs(60);
/// A runner that is unreachable for this long has stopped, and is not merely restarting.
const RUNNER_RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a migration waits for the sandbox's current operation, such as a checkpoint.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(10);
const QUIESCE_POLL_INTERVAL: Duration = Duration::from_millis(5);
pub const TEARDOWN_DEADLINE: Duration = Duration::from_secs(120);
/// Capacity of the activity channel. If it overflows, the affected sandboxes keep their regular checkpoint
/// interval.
const ACTIVITY_CHANNEL_CAPACITY: usize = 1024;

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
    /// Maximum concurrent captures, and separately checkpoints; at least 1.
    pub captures_max: usize,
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
            captures_max: MAX_CONCURRENT_CAPTURES,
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
    Recovering,
    #[error("{}", atoll_api::daemon::Unresponsive)]
    Unresponsive,
    #[error("nothing listens on that port of the sandbox")]
    PortClosed,
    #[error("the sandbox did not accept the connection in time")]
    TimedOut,
    #[error("too many connections to the sandbox are open")]
    Overloaded,
    /// A problem on the node that the operator must fix.
    #[error("{0}")]
    Host(String),
}

/// The state that a migration transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationScope {
    Disk,
    /// The release fails unless the memory can be saved.
    DiskAndMemory,
}

/// The saved state of a sandbox that is about to migrate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Released {
    /// `None` if nothing changed since the last checkpoint.
    pub disk: Option<CheckpointTaken>,
    /// The memory image for [`crate::Assignment::memory`].
    pub memory: Option<CommittedImage>,
    /// See [`crate::ReportKind::Checkpointed`].
    pub taken_at_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct RunnerStatus {
    pub counts: Counts,
    /// Whether the initial scan for existing sandboxes has finished. Until then nothing is started, dialled
    /// or reported.
    #[serde(rename = "has_looked")]
    pub has_scanned: bool,
    /// The runtime's error at the last check, which runs every 30 seconds, or a note that the runner has stopped.
    /// `None` if the runtime is healthy.
    pub host_problem: Option<String>,
}

impl RunnerStatus {
    /// Returns the reason, if any, why sandboxes cannot be created on this node.
    pub fn unready_reason(&self) -> Option<String> {
        let scanning = || "the runner is still discovering existing sandboxes".to_owned();
        self.host_problem.clone().or_else(|| (!self.has_scanned).then(scanning))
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
        let (used, used_rx) = mpsc::channel(ACTIVITY_CHANNEL_CAPACITY);
        let (stopping, tasks) = (CancellationToken::new(), TaskTracker::new());
        let dial_targets = Arc::new(DialTargets::new(
            runtime.clone(),
            Probes::new(tasks.clone(), stopping.clone()),
            config.connections_per_sandbox_max,
            config.dial_deadline,
            used,
        ));
        let (assignments, assignments_rx) = watch::channel(None);
        let (fenced, fenced_rx) = watch::channel(false);
        let (migrations, migrations_rx) = mpsc::channel(1);
        let (save_requests, save_rx) = mpsc::channel(1);
        let (status_tx, status) = watch::channel(RunnerStatus::default());
        let operations = Operations::new(
            runtime.clone(),
            images,
            mounts.clone(),
            dial_targets.clone(),
            config.dial_deadline,
        );
        let actor = Actor::new(
            &config,
            operations.clone(),
            Inputs {
                assignments: assignments_rx,
                fenced: fenced_rx,
                migrations: migrations_rx,
                save_requests: save_rx,
                used: used_rx,
            },
            reports,
            status_tx,
            stopping.clone(),
            tasks.clone(),
        );
        let captures_max = config.captures_max.max(1);
        let boot_id_file = config.data_dir.join("boot-id");
        let last_boot = LastBoot::load(boot_id_file.clone());
        tasks.spawn(actor.run(mounts.clone(), last_boot, config.after_restart));
        let (probe_operations, probe_mounts, stop) = (operations.clone(), mounts.clone(), stopping.clone());
        tasks.spawn(async move {
            stop.run_until_cancelled(run_probe_loop(&probe_operations, probe_mounts, &config.probe_image))
                .await
        });
        Ok(RunnerHandle {
            boot_id_file: boot_id_file.into(),
            captures_max,
            runtime,
            operations,
            mounts,
            dial_targets,
            assignments: Arc::new(assignments),
            fenced: Arc::new(fenced),
            migrations,
            save_requests,
            status,
            stopping,
            tasks,
        })
    }
}

/// A cheaply cloneable handle. Dropping all handles stops the runner but leaves the sandboxes running.
#[derive(Clone)]
pub struct RunnerHandle {
    boot_id_file: Arc<Path>,
    captures_max: usize,
    runtime: Arc<dyn Runtime>,
    operations: Operations,
    mounts: Mounts,
    dial_targets: Arc<DialTargets>,
    assignments: Arc<watch::Sender<AssignmentList>>,
    fenced: Arc<watch::Sender<bool>>,
    migrations: mpsc::Sender<MigrationRequest>,
    save_requests: mpsc::Sender<Incarnation>,
    status: watch::Receiver<RunnerStatus>,
    stopping: CancellationToken,
    tasks: TaskTracker,
}

impl RunnerHandle {
    /// Sets the list of all sandboxes that are placed on this node. Only call it once the node's replica has caught up,
    /// because sandboxes that are not on the list are destroyed. Never blocks; the newest list wins.
    pub fn set_assignments(&self, assignments: impl Into<Assignments>) {
        self.assignments.send_replace(Some(Arc::new(assignments.into())));
    }

    /// Returns the latest [`Assignments::superseded`].
    pub fn superseded(&self) -> BTreeSet<Incarnation> {
        self.assignments.borrow().as_ref().map(|all| all.superseded.clone()).unwrap_or_default()
    }

    /// Saves the disk of a superseded sandbox, unless it is gone or has not changed since `policy.last`. The error is
    /// user-facing.
    pub async fn save_superseded(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
    ) -> Result<Option<CheckpointTaken>, String> {
        // It is usually frozen already, unless the runner was down when its lease expired.
        match self.runtime.pause(incarnation).await {
            Ok(()) | Err(RuntimeError::NotRunning) => {}
            Err(RuntimeError::NotFound) => return Ok(None),
            Err(error) => return Err(error.to_string()),
        }
        let saved = self.operations.checkpoint(incarnation, policy, Quiesce::Already).await;
        saved.map_err(|error| format!("its disk could not be read: {error:?}"))
    }

    /// Grants a lease for `ttl`, or indefinitely if it is `None`. On expiry, all sandboxes except `exempt`
    /// are frozen, even if this process has died.
    ///
    /// Waits until sandboxes that may no longer run are frozen, and returns whether any were frozen since the
    /// previous lease.
    pub async fn lease(&self, ttl: Option<Duration>, exempt: Vec<Incarnation>) -> Result<bool, RuntimeError> {
        match self.runtime.connection() {
            Some(connection) => connection.lease(ttl, exempt).await,
            // Only a runner in another process enforces leases.
            None => Ok(false),
        }
    }

    /// Sets whether this node has lost its lease. A fenced node neither serves nor modifies its sandboxes.
    /// Before unfencing, the caller must renew the lease and provide assignments that are newer than its
    /// loss.
    pub fn set_fenced(&self, fenced: bool) {
        self.fenced.send_if_modified(|current| std::mem::replace(current, fenced) != fenced);
    }

    pub fn is_fenced(&self) -> bool {
        *self.fenced.borrow()
    }

    /// Returns whether new sandboxes should prefer other nodes, because the runner is unreachable or the circuit
    /// breaker is open: creates and starts have failed repeatedly, and no probe has succeeded since.
    pub fn is_failing(&self) -> bool {
        self.operations.breaker.is_open() || self.unreachable_for().is_some()
    }

    fn unreachable_for(&self) -> Option<Duration> {
        self.runtime.connection()?.unreachable_for()
    }

    /// Returns the operation latency metrics.
    pub fn metrics(&self) -> &OperationMetrics {
        &self.operations.metrics
    }

    /// Returns the registry that links a sandbox's operations to the trace of the request that creates it.
    pub fn parent_spans(&self) -> &ParentSpans {
        &self.operations.parent_spans
    }

    /// Prepares a migration: pauses a running sandbox and saves its disk changes since the last checkpoint.
    /// The sandbox stays paused until it is unassigned or [`RunnerHandle::cancel_release`] is called. The
    /// error is operator-facing.
    pub async fn release(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
        scope: MigrationScope,
    ) -> Result<Released, String> {
        let start = tokio::time::Instant::now();
        while !self.set_migrating(incarnation, true).await {
            if start.elapsed() > QUIESCE_TIMEOUT {
                return Err("another operation is in progress".to_owned());
            }
            tokio::time::sleep(QUIESCE_POLL_INTERVAL).await;
        }
        // While the sandbox is still running, flush its changes to disk and pre-copy them if they are large.
        let since = policy.last.as_ref().map(|last| last.mark);
        let text = |error: RuntimeError| error.to_string();
        let has_changed =
            self.operations.has_changed(incarnation, since, Flush::BestEffort).await.map_err(text)?;
        let precopied = match has_changed {
            true => self.operations.precopy(incarnation, policy).await,
            false => policy.clone(),
        };
        match scope {
            MigrationScope::Disk => self.runtime.pause(incarnation).await.map_err(text)?,
            MigrationScope::DiskAndMemory => {
                self.operations.suspend(incarnation, SuspendCause::Evacuation).await.map_err(text)?
            }
        }
        let taken_at_ms = self.operations.chains.advance_time(incarnation, policy.restore_point_ms);
        let checkpoint = self.operations.checkpoint(incarnation, &precopied, Quiesce::Already).await;
        let checkpoint = checkpoint.map_err(|error| format!("its disk could not be read: {error:?}"))?;
        // If nothing changed after the pre-copy, that is the final checkpoint.
        let disk = checkpoint.or_else(|| precopied.last.filter(|last| policy.last.as_ref() != Some(last)));
        let memory = match scope {
            MigrationScope::Disk => None,
            MigrationScope::DiskAndMemory => {
                let saved = self.operations.save_memory(incarnation, &policy.name, MemoryFormat::Tar).await;
                Some(saved.map_err(text)?.ok_or("its memory could not be saved")?)
            }
        };
        Ok(Released { disk, memory, taken_at_ms })
    }

    /// Stores the memory of a paused sandbox as an image of the repository `name`, which shares the unchanged pages
    /// with the `previous` one. Returns `None` if the memory is not on disk.
    pub async fn save_memory(
        &self,
        incarnation: Incarnation,
        name: &str,
        previous: Option<&ImageRef>,
    ) -> Result<Option<CommittedImage>, RuntimeError> {
        self.operations.save_memory(incarnation, name, MemoryFormat::Pages { previous }).await
    }

    /// Requests an immediate checkpoint if the disk has changed since mark `since`. Returns whether it has
    /// changed.
    pub async fn save(&self, incarnation: Incarnation, since: Option<u64>) -> Result<bool, RuntimeError> {
        let has_changed = self.operations.has_changed(incarnation, since, Flush::BestEffort).await?;
        if has_changed {
            self.request_checkpoint(incarnation, 0).await?;
        }
        Ok(has_changed)
    }

    /// Requests an immediate checkpoint, which is reported even if the disk has not changed. Returns a time: reports
    /// with that time or a later one have every change made before this call.
    pub async fn request_checkpoint(
        &self,
        incarnation: Incarnation,
        restore_point_ms: u64,
    ) -> Result<u64, RuntimeError> {
        let due_ms = self.operations.chains.next_time(incarnation, restore_point_ms);
        let sent = self.save_requests.send(incarnation).await;
        sent.map(|()| due_ms).map_err(|_| RuntimeError::Host("the node is stopping".into()))
    }

    /// See [`atoll_runtime::Checkpoints::has_changed`]. Always false without that capability.
    pub async fn has_changed(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        flush: Flush,
    ) -> Result<bool, RuntimeError> {
        self.operations.has_changed(incarnation, since, flush).await
    }

    /// See [`atoll_runtime::Checkpoints::saved_syncs`].
    pub async fn saved_syncs(
        &self,
        incarnation: Incarnation,
        mark: u64,
    ) -> Result<Option<SyncCount>, RuntimeError> {
        self.runtime.checkpoints().ok_or(Unsupported::Checkpoints)?.saved_syncs(incarnation, mark).await
    }

    /// See [`atoll_runtime::Checkpoints::write_stamps`].
    pub async fn write_stamps(&self, disks: Vec<Incarnation>) -> Result<Vec<Option<u64>>, RuntimeError> {
        self.runtime.checkpoints().ok_or(Unsupported::Checkpoints)?.write_stamps(disks).await
    }

    /// See [`RunnerConfig::captures_max`].
    pub fn captures_max(&self) -> usize {
        self.captures_max
    }

    /// See [`atoll_runtime::Checkpoints::sync_disk`].
    pub async fn sync_disk(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.runtime.checkpoints().ok_or(Unsupported::Checkpoints)?.sync_disk(incarnation).await
    }

    /// See [`atoll_runtime::DiskPressure::frozen_for_disk`]. Never completes without that capability.
    pub async fn frozen_for_disk(&self, known: Vec<Incarnation>) -> Result<Vec<Incarnation>, RuntimeError> {
        match self.runtime.disk_pressure() {
            Some(pressure) => pressure.frozen_for_disk(known).await,
            None => pending().await,
        }
    }

    /// See [`atoll_runtime::Runtime::release_standby`].
    pub async fn release_standby(&self) -> Result<(), RuntimeError> {
        self.runtime.release_standby().await
    }

    /// See [`atoll_runtime::BucketMounts::wait_for_uploads`].
    pub async fn wait_for_uploads(
        &self,
        scope: UploadScope,
        timeout: Duration,
    ) -> Result<Vec<PendingUploads>, RuntimeError> {
        let Some(mounts) = self.runtime.bucket_mounts() else { return Ok(Vec::new()) };
        mounts.wait_for_uploads(scope, timeout).await
    }

    /// Cancels a [`RunnerHandle::release`] and resumes the sandbox.
    pub async fn cancel_release(&self, incarnation: Incarnation) {
        self.set_migrating(incarnation, false).await;
    }

    async fn set_migrating(&self, incarnation: Incarnation, is_migrating: bool) -> bool {
        let (reply, response) = oneshot::channel();
        let sent = self.migrations.send(MigrationRequest { incarnation, is_migrating, reply }).await;
        sent.is_ok() && response.await.unwrap_or(false)
    }

    /// Connects to the daemon, with the preamble already sent, or to a port on the sandbox's loopback.
    pub async fn dial(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        target: Target,
    ) -> Result<ByteStream, RunnerDialError> {
        let dialled = self.dial_targets.dial(Incarnation { sandbox_id, generation }, target).await;
        match dialled {
            // The initial scan has not finished, so the sandbox may still turn out to be here.
            Err(RunnerDialError::NotHere) if !self.status.borrow().has_scanned => {
                Err(self.status().host_problem.map_or(RunnerDialError::NotHere, RunnerDialError::Host))
            }
            dialled => dialled,
        }
    }

    /// Connects to a serving daemon for a request of the owner, which does not count as use. The caller sets the
    /// timeout.
    pub async fn dial_as_owner(&self, incarnation: Incarnation) -> Result<ByteStream, RunnerDialError> {
        self.dial_targets.dial_owner(incarnation).await
    }

    /// See [`Runtime::sample_daemon`].
    pub async fn sample_daemon(&self, incarnation: Incarnation) -> Result<DaemonSample, RuntimeError> {
        self.runtime.sample_daemon(incarnation).await
    }

    /// Returns the sandboxes whose daemon has stopped responding. Only a request can reveal that, because idle
    /// sandboxes are not probed.
    pub fn unresponsive(&self) -> BTreeSet<Incarnation> {
        self.dial_targets.unresponsive()
    }

    /// Subscribes to changes of [`RunnerHandle::unresponsive`].
    pub fn unresponsive_changes(&self) -> watch::Receiver<()> {
        self.dial_targets.unresponsive_changes()
    }

    /// Accepts the next outbound sandbox connection for the node to proxy. Never completes if the runtime
    /// cannot intercept connections.
    pub async fn outgoing(&self) -> Result<Outgoing, RuntimeError> {
        match self.runtime.egress_traffic() {
            Some(traffic) => traffic.outgoing().await,
            None => pending().await,
        }
    }

    /// See [`atoll_runtime::EgressTraffic::egress_log`]. The log is empty without that capability.
    pub async fn egress_log(&self, sandbox_id: SandboxId, after_us: u64) -> Result<EgressLog, RuntimeError> {
        match self.runtime.egress_traffic() {
            Some(traffic) => traffic.egress_log(sandbox_id, after_us).await,
            None => Ok(EgressLog::default()),
        }
    }

    /// See [`atoll_runtime::EgressTraffic::record_egress`]. Discards the events without that capability.
    pub async fn record_egress(&self, events: Vec<(SandboxId, EgressEvent)>) -> Result<(), RuntimeError> {
        match self.runtime.egress_traffic() {
            Some(traffic) => traffic.record_egress(events).await,
            None => Ok(()),
        }
    }

    /// Fetches and unpacks an image in advance, so that creates do not have to wait for it.
    pub async fn ensure_image(&self, image_reference: &ImageRef) -> Result<(), RuntimeError> {
        let result =
            tokio::time::timeout(IMAGE_FETCH_DEADLINE, self.operations.ensure_image(image_reference)).await;
        result.unwrap_or_else(|_| {
            Err(RuntimeError::TimedOut(format!("{image_reference} could not be fetched in time")))
        })
    }

    /// See [`Runtime::refusal`]. Returns `None` if the runner does not respond.
    pub async fn refusal(&self) -> Option<String> {
        self.runtime.refusal().await.ok()?
    }

    /// Waits until the sandbox serves as specified, for this version of its desired state or a newer one, or has
    /// failed. Also waits for a sandbox that is not placed here yet, so the caller must set a deadline.
    pub async fn wait_until_ready(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        desired_version: u64,
    ) -> Result<(), ReadyError> {
        self.dial_targets.wait_until_ready(Incarnation { sandbox_id, generation }, desired_version).await
    }

    /// Waits until the sandbox accepts no new connections. The caller sets the deadline.
    pub async fn wait_until_closed(&self, incarnation: Incarnation) {
        self.dial_targets.wait_until_closed(incarnation).await
    }

    /// Waits until the initial scan has finished or the runner has stopped.
    pub async fn wait_until_scanned(&self) {
        let _ = self.status.clone().wait_for(|status| status.has_scanned).await;
    }

    pub fn status(&self) -> RunnerStatus {
        let mut status = self.status.borrow().clone();
        let has_stopped = self.unreachable_for().is_some_and(|time| time >= RUNNER_RESTART_TIMEOUT);
        if has_stopped && status.host_problem.is_none() {
            status.host_problem =
                Some("no runner is listening; run `systemctl start atoll-runner`".to_owned());
        }
        status
    }

    /// See [`Runtime::check`].
    pub async fn check(&self) -> Result<Vec<Finding>, RuntimeError> {
        self.runtime.check().await
    }

    /// Records that the sandboxes are about to be halted, so that the next start does not report them as failed.
    pub fn record_shutdown(&self) {
        LastBoot::record_shutdown(&self.boot_id_file);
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
