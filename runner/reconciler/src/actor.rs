//! The runner's main task. It feeds events to the reconciler core, runs the resulting actions as tasks, and
//! sends reports.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::trace::SPANS;
use atoll_runtime::{Found, Incarnation, RuntimeError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, Span};

use crate::assignment::{Assignments, Report, ReportKind};
use crate::handle::{PREPARE_DEADLINE, RunnerConfig, RunnerStatus, remove_unused_mounts};
use crate::last_boot::LastBoot;
use crate::mount::Mounts;
use crate::operations::rendezvous::Participant;
use crate::operations::{self, Operations};
use crate::reconcile::{
    Action, AfterRestart, Event, Operation, OperationError, OperationId, Reconciler, Watch,
};

/// The desired assignments, or `None` until the node sends its first list.
pub(crate) type AssignmentList = Option<Arc<Assignments>>;

/// Capacity of the completion channel. Backpressure blocks the operation's task, never the actor.
const EVENTS_MAX: usize = 256;
/// Interval between checks while the host cannot run sandboxes.
const HOST_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Input channels from the node.
pub(crate) struct Inputs {
    pub(crate) assignments: watch::Receiver<AssignmentList>,
    pub(crate) fenced: watch::Receiver<bool>,
    pub(crate) migrations: mpsc::Receiver<MigrationRequest>,
    /// See [`Event::Save`].
    pub(crate) save_requests: mpsc::Receiver<Incarnation>,
    /// See [`Event::Used`].
    pub(crate) used: mpsc::Receiver<Incarnation>,
}

/// See [`Event::Migrating`].
pub(crate) struct MigrationRequest {
    pub(crate) incarnation: Incarnation,
    pub(crate) is_migrating: bool,
    /// Receives whether the sandbox is quiescent. If so, it stays quiescent during the migration.
    pub(crate) reply: oneshot::Sender<bool>,
}

pub(crate) struct Actor {
    /// Empty until the initial scan of the host.
    core: Reconciler,
    operations_max: usize,
    captures_max: usize,
    operations: Operations,
    inputs: Inputs,
    reports: mpsc::Sender<Report>,
    status: watch::Sender<RunnerStatus>,
    stopping: CancellationToken,
    tasks: TaskTracker,
    running: HashMap<OperationId, CancellationToken>,
    /// The participants of the joint checkpoint whose operations are being started.
    participants: Vec<Participant>,
    /// One exit watch per serving sandbox. The watch for the next run replaces and cancels it.
    watches: HashMap<Incarnation, tokio_util::sync::DropGuard>,
    events: mpsc::Sender<Wakeup>,
    wakeups: mpsc::Receiver<Wakeup>,
}

/// A message that wakes the actor.
enum Wakeup {
    Core(Event),
    /// Result of the 30-second resync: the host check and the list of sandboxes.
    Scanned {
        host_problem: Option<String>,
        listed: Event,
    },
}

impl Actor {
    pub(crate) fn new(
        config: &RunnerConfig,
        operations: Operations,
        inputs: Inputs,
        reports: mpsc::Sender<Report>,
        status: watch::Sender<RunnerStatus>,
        stopping: CancellationToken,
        tasks: TaskTracker,
    ) -> Actor {
        let (events, wakeups) = mpsc::channel(EVENTS_MAX);
        let (running, watches) = (HashMap::new(), HashMap::new());
        let (operations_max, captures_max) = (config.operations_max.max(1), config.captures_max.max(1));
        let core = Reconciler::new(operations_max, Vec::new(), Instant::now().into_std());
        Actor {
            core,
            operations_max,
            captures_max,
            operations,
            inputs,
            reports,
            status,
            stopping,
            tasks,
            running,
            participants: Vec::new(),
            watches,
            events,
            wakeups,
        }
    }

    pub(crate) async fn run(mut self, mounts: Mounts, mut last_boot: LastBoot, after_restart: AfterRestart) {
        // Find the existing sandboxes before making any decision.
        let stopping = self.stopping.clone();
        let Some(found) = stopping.run_until_cancelled(self.initial_scan(&mounts)).await else { return };
        self.core = Reconciler::new(self.operations_max, found, Instant::now().into_std());
        self.core.set_captures_max(self.captures_max);
        if last_boot.has_rebooted() {
            self.core = self.core.after_restart(after_restart);
        }
        self.status.send_modify(|status| status.has_scanned = true);
        while let Some(wakeup) = self.next_wakeup().await {
            let event = match wakeup {
                Wakeup::Core(event) => event,
                Wakeup::Scanned { host_problem, listed } => {
                    self.status.send_modify(|status| status.host_problem = host_problem);
                    listed
                }
            };
            if let Event::Completed { operation_id, .. }
            | Event::Captured { operation_id, .. }
            | Event::Checkpointed { operation_id, .. } = &event
            {
                self.running.remove(operation_id);
            }
            let is_fenced = event == Event::Fenced(true);
            let actions = self.core.handle(event, Instant::now().into_std());
            // Update the endpoints first, because a client may dial a sandbox as soon as it is reported as
            // running.
            self.operations.dial_targets.update(self.core.reachability_changes(), is_fenced);
            self.status.send_if_modified(|status| {
                let counts = self.core.counts();
                std::mem::replace(&mut status.counts, counts) != counts
            });
            for action in actions {
                self.perform(action);
            }
            if !last_boot.is_current() && self.core.is_restart_settled() {
                last_boot.record_current();
            }
        }
        // Sandboxes keep running. Only in-flight operations are cancelled.
        self.operations.dial_targets.close_all();
    }

    /// Retries until the host can run sandboxes, then returns the existing sandboxes.
    async fn initial_scan(&self, mounts: &Mounts) -> Vec<Found> {
        loop {
            let scan = async {
                with_timeout(self.operations.runtime.prepare()).await?;
                let found = with_timeout(self.operations.runtime.list()).await?;
                remove_unused_mounts(mounts, found.iter().map(|found| found.incarnation).collect()).await?;
                Ok::<_, RuntimeError>(found)
            };
            match scan.await {
                Ok(found) => {
                    for found in &found {
                        tracing::info!(
                            sandbox_id = %found.incarnation.sandbox_id,
                            generation = %found.incarnation.generation,
                            state = ?found.state,
                            "adopted existing sandboxes"
                        );
                    }
                    self.status.send_modify(|status| status.host_problem = None);
                    return found;
                }
                Err(problem) => {
                    let problem = Some(problem.to_string());
                    let changed = self.status.borrow().host_problem != problem;
                    if changed {
                        tracing::error!(
                            problem,
                            "no sandbox can run here yet (run `atoll doctor` to find the cause)"
                        );
                    }
                    self.status.send_modify(|status| status.host_problem = problem);
                }
            }
            tokio::time::sleep(HOST_RETRY_INTERVAL).await;
        }
    }

    /// Waits for the next message. Returns `None` on shutdown.
    async fn next_wakeup(&mut self) -> Option<Wakeup> {
        let wake = self.core.next_wake(Instant::now().into_std());
        tokio::select! {
            biased;
            () = self.stopping.cancelled() => None,
            wakeup = self.wakeups.recv() => wakeup,
            changed = self.inputs.assignments.changed() => {
                changed.ok()?;
                let assignments = self.inputs.assignments.borrow_and_update().clone();
                Some(Wakeup::Core(match assignments {
                    Some(assignments) => Event::Assignments(Arc::unwrap_or_clone(assignments)),
                    None => Event::Tick,
                }))
            }
            // Polled after the assignments, so that unfencing never resumes a sandbox that has moved to
            // another node.
            changed = self.inputs.fenced.changed() => {
                changed.ok()?;
                Some(Wakeup::Core(Event::Fenced(*self.inputs.fenced.borrow_and_update())))
            }
            Some(MigrationRequest { incarnation, is_migrating, reply }) = self.inputs.migrations.recv() => {
                let quiescent = self.core.is_quiescent(incarnation);
                let _ = reply.send(quiescent);
                Some(Wakeup::Core(Event::Migrating { incarnation, is_migrating: is_migrating && quiescent }))
            }
            Some(incarnation) = self.inputs.save_requests.recv() => Some(Wakeup::Core(Event::Save(incarnation))),
            Some(first) = self.inputs.used.recv() => {
                let mut used = vec![first];
                while let Ok(more) = self.inputs.used.try_recv() {
                    used.push(more);
                }
                Some(Wakeup::Core(Event::Used(used)))
            }
            () = tokio::time::sleep_until(wake.into()) => Some(Wakeup::Core(Event::Tick)),
        }
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Begin { operation_id, incarnation, operation, deadline } => {
                self.begin(operation_id, incarnation, operation, deadline);
            }
            Action::Cancel { operation_id } => {
                if let Some(cancel) = self.running.get(&operation_id) {
                    cancel.cancel();
                }
            }
            Action::Watch(watch) => self.watch(watch),
            Action::Send(report) => {
                log_report(&report);
                if let Err(error) = self.reports.try_send(report) {
                    tracing::debug!(%error, "cannot queue the report; it will be retried");
                }
            }
            Action::List => self.scan(),
        }
    }

    fn begin(
        &mut self,
        operation_id: OperationId,
        incarnation: Incarnation,
        operation: Operation,
        deadline: std::time::Instant,
    ) {
        let cancel = self.stopping.child_token();
        self.running.insert(operation_id, cancel.clone());
        if matches!(operation, Operation::Remove) {
            self.watches.remove(&incarnation);
        }
        if let Operation::Checkpoint { disks: disks @ 2.., .. } = operation
            && self.participants.is_empty()
        {
            self.participants = Participant::group(disks);
        }
        let (name, participant) = (operation.name(), self.participants.pop());
        let span = tracing::info_span!(
            "operation",
            name,
            sandbox_id = %incarnation.sandbox_id,
            generation = %incarnation.generation
        );
        let traced =
            self.operations.parent_spans.get(incarnation.sandbox_id).map_or_else(Span::none, |cause| {
                tracing::info_span!(
                    target: SPANS,
                    parent: &cause,
                    "operation",
                    "otel.name" = name,
                    "atoll.sandbox.id" = %incarnation.sandbox_id
                )
            });
        let (operations, events) = (self.operations.clone(), self.events.clone());
        let work = async move {
            let start = Instant::now();
            let durations = operations.metrics.clone();
            let event = match operation {
                Operation::Capture { request, mode } => {
                    let captured = operations.capture(incarnation, &request, mode);
                    let result = run_with_deadline(captured, deadline, &cancel, name).await;
                    log_result(&result, start);
                    durations.observe(name, &result, start.elapsed());
                    Event::Captured { operation_id, result }
                }
                Operation::Checkpoint { policy: request, mode, .. } => {
                    let taken_at_ms = operations.chains.advance_time(incarnation, request.restore_point_ms);
                    let checkpoint = operations.checkpoint_with(incarnation, &request, mode, participant);
                    let result = run_with_deadline(checkpoint, deadline, &cancel, name).await;
                    log_result(&result, start);
                    durations.observe(name, &result, start.elapsed());
                    Event::Checkpointed { operation_id, result, taken_at_ms }
                }
                operation => {
                    let (is_start, is_create) =
                        (matches!(operation, Operation::Start(_)), matches!(operation, Operation::Create(_)));
                    let performed = operations.perform(incarnation, operation);
                    let result = run_with_deadline(performed, deadline, &cancel, name).await;
                    if is_start || is_create && result.is_err() {
                        operations.breaker.record(incarnation, &result);
                    }
                    log_result(&result, start);
                    durations.observe(name, &result, start.elapsed());
                    Event::Completed { operation_id, result }
                }
            };
            // Fails only if the actor has exited.
            let _ = events.send(Wakeup::Core(event)).await;
        };
        self.tasks.spawn(work.instrument(span).instrument(traced));
    }

    fn watch(&mut self, watch: Watch) {
        let cancel = self.stopping.child_token();
        self.watches.insert(watch.incarnation, cancel.clone().drop_guard());
        let (runtime, events) = (self.operations.runtime.clone(), self.events.clone());
        self.tasks.spawn(async move {
            let ended = tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                ended = operations::watch(&*runtime, watch.incarnation) => ended,
            };
            let _ = events.send(Wakeup::Core(Event::Ended { watch, ended })).await;
        });
    }

    fn scan(&self) {
        let (runtime, events) = (self.operations.runtime.clone(), self.events.clone());
        let stopping = self.stopping.clone();
        let scan = async move {
            let host_problem = with_timeout(runtime.prepare()).await.err();
            if let Some(problem) = &host_problem {
                tracing::error!(%problem, "the runtime is unavailable");
            }
            let listed = with_timeout(runtime.list()).await;
            if let Err(error) = &listed {
                tracing::warn!(%error, "cannot list sandboxes");
            }
            let host_problem = host_problem.map(|problem| problem.to_string());
            let _ = events.send(Wakeup::Scanned { host_problem, listed: Event::Listed(listed.ok()) }).await;
        };
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = stopping.cancelled() => {}
                () = scan => {}
            }
        });
    }
}

async fn run_with_deadline<T>(
    work: impl Future<Output = Result<T, OperationError>>,
    deadline: std::time::Instant,
    cancel: &CancellationToken,
    name: &'static str,
) -> Result<T, OperationError> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => Err(OperationError::Cancelled),
        done = tokio::time::timeout_at(deadline.into(), work) => {
            done.unwrap_or_else(|_| Err(OperationError::Transient(timeout_message(name).into())))
        }
    }
}

fn log_result<T>(result: &Result<T, OperationError>, start: Instant) {
    let took_ms = start.elapsed().as_millis();
    match result {
        Ok(_) => tracing::debug!(took_ms, "done"),
        Err(OperationError::Cancelled) => tracing::debug!(took_ms, "cancelled"),
        Err(OperationError::ImageMissing) => tracing::debug!(took_ms, "the image must be fetched first"),
        Err(error) => tracing::warn!(took_ms, ?error, "failed"),
    }
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, RuntimeError>>) -> Result<T, RuntimeError> {
    let done = tokio::time::timeout(PREPARE_DEADLINE, work).await;
    done.unwrap_or_else(|_| Err(RuntimeError::TimedOut("the container runtime does not respond".into())))
}

impl Operation {
    fn name(&self) -> &'static str {
        match self {
            Operation::Provide(_) => "provide",
            Operation::Create(_) | Operation::Recall { .. } => "create",
            Operation::Start(_) => "start",
            Operation::Adopt(_) => "adopt",
            Operation::Pause => "pause",
            Operation::Resume(_) => "resume",
            Operation::SetEgress(_) => "set egress",
            Operation::Resize(_) => "resize",
            Operation::Capture { .. } => "capture",
            Operation::Checkpoint { .. } => "checkpoint",
            Operation::Identify(_) => "identify",
            Operation::Stop => "stop",
            Operation::Remove => "remove",
        }
    }
}

/// Returns the user-facing message for an operation that missed its deadline.
fn timeout_message(name: &str) -> &'static str {
    match name {
        "start" => "the sandbox was not ready in time",
        "provide" => "the sandbox's image could not be fetched in time",
        "create" => "the sandbox could not be made within 30 s",
        "stop" => "the sandbox did not stop in time",
        "adopt" => "the sandbox's daemon did not respond in time; stop the sandbox, then start it",
        "pause" => "the sandbox could not be paused in time",
        "resume" => "the sandbox could not be resumed in time",
        "capture" | "checkpoint" => "the sandbox's disk could not be copied in time",
        "identify" => "user and environment of the sandbox could not be changed in time",
        "resize" => "the sandbox could not be resized in time",
        "set egress" => "the sandbox's network policy could not be changed in time",
        _ => "the sandbox could not be removed in time",
    }
}

fn log_report(report: &Report) {
    let (sandbox_id, generation) = (report.sandbox_id, report.generation);
    match &report.kind {
        ReportKind::Phase(phase) => tracing::info!(%sandbox_id, %generation, ?phase, "phase"),
        ReportKind::OnlyFrozen { reason } => tracing::info!(%sandbox_id, %generation, reason, "paused"),
        ReportKind::ColdStarted { reason, .. } => {
            tracing::warn!(%sandbox_id, %generation, reason, "restarted without its memory")
        }
        ReportKind::Interrupted { reason } => {
            tracing::info!(%sandbox_id, %generation, reason, "interrupted")
        }
        ReportKind::Deleted => tracing::info!(%sandbox_id, %generation, "deleted"),
        ReportKind::Captured { number, result } => {
            tracing::info!(%sandbox_id, %generation, number, ?result, "captured")
        }
        ReportKind::StoppedUnsaved => tracing::info!(%sandbox_id, "stopped; saving the disk"),
        ReportKind::FinalCheckpoint { checkpoint: None, .. } => {}
        ReportKind::CheckpointFailed { reason } => {
            tracing::warn!(%sandbox_id, reason, "cannot save the disk")
        }
        ReportKind::Checkpointed { checkpoint, .. }
        | ReportKind::FinalCheckpoint { checkpoint: Some(checkpoint), .. } => {
            tracing::debug!(%sandbox_id, %generation, bytes = checkpoint.image.bytes, "disk saved")
        }
        ReportKind::CheckpointedJointly(reports) => reports.iter().for_each(log_report),
        ReportKind::Resized { resources, result } => {
            tracing::info!(%sandbox_id, %generation, ?resources, ?result, "resized")
        }
    }
}
