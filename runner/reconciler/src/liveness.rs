//! Detects a daemon that has stopped responding.
//!
//! Every connection to a daemon passes through its owner's runner, whichever node and protocol the client used. The
//! kernel accepts connections for a hung daemon, so the only symptom is silence. When a request gets no response, a
//! task probes the daemon on a new connection, and samples its threads until it responds or [`assess`] finds it hung.
//! The daemon's connections then fail with [`atoll_api::daemon::Unresponsive`], until it responds to a probe again.
//!
//! No task runs for a sandbox that no request is waiting for.

mod assess;
mod stream;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use atoll_daemon_client::{DaemonError, Limits, Request};
use atoll_runtime::{ByteStream, DaemonSample, Incarnation, Runtime, RuntimeError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, debug, info, info_span, warn};

use self::assess::{PROBE_DELAY, SAMPLE_INTERVAL, Silence, Traffic, Verdict};
use self::stream::WatchedStream;
use crate::dialing::dial_as_owner;
use crate::handle::RunnerDialError;
use crate::mount::Secret;

/// Every release responds to this path with 404 on an owner's connection, without any I/O.
const PROBE_PATH: &str = "/version";
/// The timeout is long, because each probe takes a place in a hung daemon's accept queue.
const PROBE_LIMITS: Limits = Limits { timeout: Duration::from_secs(60), body_bytes_max: 1024 };
const REDIAL_DELAY: Duration = Duration::from_secs(2);
/// Timeout for connecting a probe, and for taking a sample.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(10);

/// The I/O that a probe needs.
#[async_trait]
trait Daemon: Send + Sync {
    async fn connect(&self) -> Result<ByteStream, RunnerDialError>;
    async fn sample(&self) -> Option<DaemonSample>;
}

struct SandboxDaemon {
    runtime: Arc<dyn Runtime>,
    incarnation: Incarnation,
    secret: Secret,
}

#[async_trait]
impl Daemon for SandboxDaemon {
    /// Connects as the owner, which is exempt from connection limits and does not count as activity.
    async fn connect(&self) -> Result<ByteStream, RunnerDialError> {
        dial_as_owner(&*self.runtime, self.incarnation, &self.secret).await
    }

    async fn sample(&self) -> Option<DaemonSample> {
        let sample = self.runtime.sample_daemon(self.incarnation).await;
        sample.inspect_err(|error| debug!(%error, "cannot sample the daemon")).ok()
    }
}

/// Resolves shortly before `deadline` has passed if the daemon could hardly run until then. Otherwise never resolves.
pub(crate) async fn until_starved(runtime: &dyn Runtime, incarnation: Incarnation, deadline: Duration) {
    // Most requests get a response before the first sample.
    sleep(deadline / 5).await;
    let (before, interval) = (runtime.sample_daemon(incarnation).await, deadline * 3 / 5);
    sleep(interval).await;
    match (before, runtime.sample_daemon(incarnation).await) {
        (Ok(before), Ok(after)) if assess::is_starved(&before, &after, interval) => {}
        _ => std::future::pending().await,
    }
}

/// Resolves once `deadline` has passed and a starting sandbox makes no progress. gVisor can take longer than that to
/// boot on a slow or overloaded host, where a restart would only repeat the work.
pub(crate) async fn until_stalled(runtime: &dyn Runtime, incarnation: Incarnation, deadline: Duration) {
    let sample = || timeout(RUNTIME_TIMEOUT, runtime.sample_daemon(incarnation));
    sleep(deadline.saturating_sub(assess::STALLED_AFTER)).await;
    let mut before = sample().await.ok().and_then(Result::ok);
    loop {
        sleep(assess::STALLED_AFTER).await;
        before = match sample().await {
            Ok(Ok(after)) if before.is_none_or(|before| assess::is_booting(&before, &after)) => Some(after),
            // The runtime is still preparing the sandbox. A node's first start also copies gVisor.
            Ok(Err(RuntimeError::NotRunning)) => None,
            _ => return,
        };
    }
}

/// Runs the probes of all sandboxes.
#[derive(Clone)]
pub(crate) struct Probes {
    /// The runner's executor. Connections are polled on the edge's threads too.
    executor: Handle,
    tasks: TaskTracker,
    stopping: CancellationToken,
    /// Notified when the set of unresponsive daemons changes.
    pub(crate) changes: watch::Sender<()>,
}

impl Probes {
    pub(crate) fn new(tasks: TaskTracker, stopping: CancellationToken) -> Probes {
        Probes { executor: Handle::current(), tasks, stopping, changes: watch::channel(()).0 }
    }

    /// Starts to track a daemon that has just responded.
    pub(crate) fn track(
        &self,
        runtime: Arc<dyn Runtime>,
        incarnation: Incarnation,
        secret: Secret,
    ) -> Arc<Liveness> {
        self.track_daemon(incarnation, Box::new(SandboxDaemon { runtime, incarnation, secret }))
    }

    fn track_daemon(&self, incarnation: Incarnation, daemon: Box<dyn Daemon>) -> Arc<Liveness> {
        let traffic = Traffic { heard_at: Instant::now(), unanswered_since: None, waiting: 0 };
        let suspended = self.stopping.child_token();
        Arc::new(Liveness {
            incarnation,
            daemon,
            probes: self.clone(),
            state: Mutex::new(State { traffic, has_task: false, suspended, hung: CancellationToken::new() }),
        })
    }
}

/// The liveness of one daemon. It outlasts a pause, as the daemon's connections do.
pub(crate) struct Liveness {
    incarnation: Incarnation,
    daemon: Box<dyn Daemon>,
    probes: Probes,
    state: Mutex<State>,
}

struct State {
    traffic: Traffic,
    has_task: bool,
    /// Cancelled while the sandbox is not serving.
    suspended: CancellationToken,
    /// Cancelled while the daemon is unresponsive, and replaced when it recovers.
    hung: CancellationToken,
}

impl Liveness {
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.state.lock().hung.is_cancelled()
    }

    /// Wraps a new connection to the daemon.
    pub(crate) fn watch(self: &Arc<Self>, stream: ByteStream) -> ByteStream {
        let hung = self.state.lock().hung.clone();
        Box::new(WatchedStream::new(stream, self.clone(), &hung))
    }

    /// Records that a request was sent or has failed. The daemon is probed unless it sends something soon.
    pub(crate) fn expect_response(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.traffic.unanswered_since.get_or_insert_with(Instant::now);
        if std::mem::replace(&mut state.has_task, true) {
            return;
        }
        let (liveness, suspended) = (self.clone(), state.suspended.clone());
        drop(state);
        let task = async move {
            suspended.run_until_cancelled(liveness.run()).await;
        };
        let span = info_span!(parent: None, "probe", sandbox_id = %self.incarnation.sandbox_id);
        self.probes.tasks.spawn_on(task.instrument(span), &self.probes.executor);
    }

    /// Ends all probing, because the sandbox is no longer serving.
    pub(crate) fn suspend(&self) {
        self.state.lock().suspended.cancel();
        if self.is_unresponsive() {
            self.probes.changes.send_replace(());
        }
    }

    /// Forgets the earlier verdict, because the sandbox is serving again.
    pub(crate) fn resume(self: &Arc<Self>) {
        let mut state = self.state.lock();
        (state.has_task, state.suspended) = (false, self.probes.stopping.child_token());
        (state.traffic.heard_at, state.traffic.unanswered_since) = (Instant::now(), None);
        if state.hung.is_cancelled() {
            state.hung = CancellationToken::new();
        }
        let is_awaited = state.traffic.waiting > 0;
        drop(state);
        if is_awaited {
            self.expect_response();
        }
    }

    fn record_response(&self) {
        let traffic = &mut self.state.lock().traffic;
        (traffic.heard_at, traffic.unanswered_since) = (Instant::now(), None);
    }

    /// Probes the daemon whenever that is due, until no request is waiting for it.
    async fn run(&self) {
        // Most requests have a response by then, and the requests in between do not need to start a task.
        sleep(PROBE_DELAY).await;
        while let Some(due) = self.next_probe() {
            let now = Instant::now();
            if due > now {
                // A new request may bring the probe forward.
                sleep_until(due.min(now + PROBE_DELAY)).await;
            } else {
                Box::pin(self.probe()).await;
            }
        }
    }

    /// Returns when the next probe is due. If none is, the task must end.
    fn next_probe(&self) -> Option<Instant> {
        let mut state = self.state.lock();
        let due = state.traffic.probe_at();
        state.has_task = due.is_some();
        due
    }

    /// Returns once the daemon has responded. Meanwhile, marks it as unresponsive if it is hung.
    async fn probe(&self) {
        // A hung gVisor does not accept the connection, so the wait for the first dial counts too.
        let is_delivered = AtomicBool::new(true);
        let mut response = std::pin::pin!(self.until_response(&is_delivered));
        let verdict = tokio::select! {
            biased;
            () = &mut response => return self.record_response(),
            verdict = self.assess(&is_delivered) => verdict,
        };
        if verdict == Verdict::Hung {
            warn!("the sandbox's daemon is not responding");
            self.state.lock().hung.cancel();
            self.probes.changes.send_replace(());
            response.await;
            self.record_response();
            info!("the sandbox's daemon is responding again");
            self.state.lock().hung = CancellationToken::new();
            self.probes.changes.send_replace(());
        }
    }

    /// Sends probes until one gets a response. `is_delivered` says whether the last probe got as far as the sandbox.
    async fn until_response(&self, is_delivered: &AtomicBool) {
        loop {
            match timeout(RUNTIME_TIMEOUT, self.daemon.connect()).await {
                Ok(Ok(stream)) => {
                    is_delivered.store(true, Ordering::Relaxed);
                    // Any other result, even a closed connection, shows that the daemon's event loop is running.
                    if Request::get(PROBE_PATH, PROBE_LIMITS).send(Box::new(stream)).await
                        != Err(DaemonError::TimedOut)
                    {
                        return;
                    }
                }
                // The accept queue is full, or the daemon does not relay connections or no longer listens.
                Ok(Err(RunnerDialError::TimedOut | RunnerDialError::PortClosed)) => {
                    is_delivered.store(true, Ordering::Relaxed);
                }
                Ok(Err(_)) | Err(_) => is_delivered.store(false, Ordering::Relaxed),
            }
            sleep(REDIAL_DELAY).await;
        }
    }

    /// Samples the daemon until it is found to be hung, or sends something on another connection.
    async fn assess(&self, is_delivered: &AtomicBool) -> Verdict {
        let heard_at = || self.state.lock().traffic.heard_at;
        let (heard_before, mut silence) = (heard_at(), Silence::default());
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let sample = match is_delivered.load(Ordering::Relaxed) {
                true => timeout(RUNTIME_TIMEOUT, self.daemon.sample()).await.unwrap_or(None),
                false => None,
            };
            if heard_at() != heard_before {
                return Verdict::Undecided;
            }
            if silence.observe(sample, Instant::now()) == Verdict::Hung {
                return Verdict::Hung;
            }
        }
    }
}
