//! The table of dialable sandboxes, with their secrets and connection limits. It is read on every connection,
//! so lookups never wait for the runner's task.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use atoll_api::access::{DAEMON_PORT, Target};
use atoll_api::daemon::{owner_preamble, preamble};
use atoll_api::ids::{Generation, SandboxId};
use atoll_daemon_client::DaemonError;
use atoll_runtime::{ByteStream, Incarnation, Runtime, RuntimeError};
use parking_lot::{Mutex, RwLock};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tokio_util::task::AbortOnDropHandle;

use crate::handle::RunnerDialError;
use crate::late_accept;
use crate::liveness::{Liveness, Probes};
use crate::mount::Secret;
use crate::reconcile::{Reachability, StartProgress};

/// Why a sandbox did not reach its desired state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadyError {
    /// The sandbox failed for this reason.
    #[error("{0}")]
    Failed(String),
    /// This node knows a newer placement of the sandbox than the caller does.
    #[error("the sandbox is not on this node")]
    Moved,
}

pub(crate) struct DialTargets {
    runtime: Arc<dyn Runtime>,
    probes: Probes,
    connections_max: usize,
    dial_deadline: Duration,
    /// See [`crate::reconcile::Event::Used`].
    used: mpsc::Sender<Incarnation>,
    /// Daemon secrets, stored after the hello or adoption and before the core reports the sandbox as serving.
    secrets: Mutex<HashMap<SandboxId, BTreeMap<Generation, Secret>>>,
    targets: RwLock<HashMap<SandboxId, DialTarget>>,
    /// Incremented by `update` to wake waiters.
    changes: watch::Sender<u64>,
}

#[derive(Clone)]
struct DialTarget {
    incarnation: Incarnation,
    /// `None` while the sandbox is not serving.
    open: Option<OpenTarget>,
    /// The daemon that served last. Its connections may outlast a pause.
    last_served: Option<(Secret, Arc<Liveness>)>,
    is_recovering: bool,
    desired_version: u64,
    state: StartProgress,
}

#[derive(Clone)]
struct OpenTarget {
    secret: Secret,
    permits: Arc<Semaphore>,
    /// Aborts the sandbox's connections.
    abort: CancellationToken,
    /// When activity was last sent on [`DialTargets::used`].
    last_notified: Arc<Mutex<Option<Instant>>>,
    liveness: Arc<Liveness>,
}

impl DialTargets {
    pub(crate) fn new(
        runtime: Arc<dyn Runtime>,
        probes: Probes,
        connections_max: usize,
        dial_deadline: Duration,
        used: mpsc::Sender<Incarnation>,
    ) -> DialTargets {
        let (changes, _) = watch::channel(0);
        DialTargets {
            runtime,
            probes,
            connections_max,
            dial_deadline,
            used,
            secrets: Mutex::default(),
            targets: RwLock::default(),
            changes,
        }
    }

    pub(crate) fn store_secret(&self, incarnation: Incarnation, secret: Secret) {
        let mut secrets = self.secrets.lock();
        secrets.entry(incarnation.sandbox_id).or_default().insert(incarnation.generation, secret);
    }

    pub(crate) fn secret(&self, incarnation: Incarnation) -> Option<Secret> {
        let secrets = self.secrets.lock();
        secrets.get(&incarnation.sandbox_id)?.get(&incarnation.generation).cloned()
    }

    /// Waits until this version of the desired state, or a newer one, is reached or has failed. The caller sets the
    /// deadline.
    pub(crate) async fn wait_until_ready(
        &self,
        incarnation: Incarnation,
        desired_version: u64,
    ) -> Result<(), ReadyError> {
        let mut changes = self.changes.subscribe();
        loop {
            changes.borrow_and_update();
            {
                let targets = self.targets.read();
                match targets.get(&incarnation.sandbox_id) {
                    Some(entry)
                        if entry.incarnation == incarnation && entry.desired_version >= desired_version =>
                    {
                        match &entry.state {
                            StartProgress::Ready => return Ok(()),
                            StartProgress::Failed(reason) => return Err(ReadyError::Failed(reason.clone())),
                            StartProgress::Pending => {}
                        }
                    }
                    Some(entry) if entry.incarnation.generation > incarnation.generation => {
                        return Err(ReadyError::Moved);
                    }
                    // The runner may not have received the assignment yet.
                    Some(_) | None => {}
                }
            }
            if changes.changed().await.is_err() {
                return Err(ReadyError::Moved);
            }
        }
    }

    pub(crate) async fn wait_until_closed(&self, incarnation: Incarnation) {
        let mut changes = self.changes.subscribe();
        let is_open = |entry: &DialTarget| entry.incarnation == incarnation && entry.open.is_some();
        let accepts = || self.targets.read().get(&incarnation.sandbox_id).is_some_and(is_open);
        while accepts() && changes.changed().await.is_ok() {}
    }

    /// Applies reachability changes from the core. If `abort` is set, connections to sandboxes that are no
    /// longer serving are aborted, so that clients reconnect: those sandboxes will not respond and may soon
    /// fail over.
    pub(crate) fn update(
        &self,
        changes: impl Iterator<Item = (SandboxId, Option<Reachability>)>,
        abort: bool,
    ) {
        let mut secrets = self.secrets.lock();
        let mut targets = self.targets.write();
        for (sandbox_id, reachable) in changes {
            let before = targets.remove(&sandbox_id);
            let liveness = before.as_ref().and_then(|entry| Some(entry.open.as_ref()?.liveness.clone()));
            let generations = secrets.remove(&sandbox_id).unwrap_or_default();
            let Some(Reachability { incarnation, serving, is_recovering, desired_version, state }) =
                reachable
            else {
                if let Some(liveness) = liveness {
                    liveness.suspend();
                }
                continue;
            };
            let secret = generations.get(&incarnation.generation);
            secrets
                .extend(secret.map(|secret| (sandbox_id, [(incarnation.generation, secret.clone())].into())));
            let before = before.filter(|entry| entry.incarnation == incarnation);
            let (before, last_served) = before.map_or((None, None), |entry| (entry.open, entry.last_served));
            let last_served = last_served.filter(|(served_with, _)| Some(served_with) == secret);
            if let Some(open) = before.as_ref().filter(|_| abort && !serving) {
                open.abort.cancel();
            }
            let open = match (serving, before, secret) {
                (false, _, _) | (_, _, None) => None,
                (true, Some(open), Some(secret)) if open.secret == *secret => Some(open),
                (true, _, Some(secret)) => Some(OpenTarget {
                    secret: secret.clone(),
                    permits: Arc::new(Semaphore::new(self.connections_max)),
                    abort: CancellationToken::new(),
                    last_notified: Arc::default(),
                    liveness: match &last_served {
                        Some((_, liveness)) => {
                            liveness.resume();
                            liveness.clone()
                        }
                        None => self.probes.track(self.runtime.clone(), incarnation, secret.clone()),
                    },
                }),
            };
            if let Some(liveness) = liveness
                && open.as_ref().is_none_or(|open| !Arc::ptr_eq(&open.liveness, &liveness))
            {
                liveness.suspend();
            }
            let last_served =
                open.as_ref().map(|open| (open.secret.clone(), open.liveness.clone())).or(last_served);
            targets.insert(
                sandbox_id,
                DialTarget { incarnation, open, last_served, is_recovering, desired_version, state },
            );
        }
        drop(targets);
        self.changes.send_modify(|count| *count += 1);
    }

    pub(crate) fn close_all(&self) {
        self.secrets.lock().clear();
        self.targets.write().clear();
        self.changes.send_modify(|count| *count += 1);
    }

    /// Returns the serving sandboxes whose daemon is not responding.
    pub(crate) fn unresponsive(&self) -> BTreeSet<Incarnation> {
        let targets = self.targets.read();
        let is_hung =
            |entry: &&DialTarget| entry.open.as_ref().is_some_and(|open| open.liveness.is_unresponsive());
        targets.values().filter(is_hung).map(|entry| entry.incarnation).collect()
    }

    pub(crate) fn unresponsive_changes(&self) -> watch::Receiver<()> {
        self.probes.changes.subscribe()
    }

    pub(crate) async fn dial_owner(&self, incarnation: Incarnation) -> Result<ByteStream, RunnerDialError> {
        let secret = {
            let targets = self.targets.read();
            let entry = targets.get(&incarnation.sandbox_id).filter(|entry| entry.incarnation == incarnation);
            entry.and_then(|entry| entry.open.as_ref()).ok_or(RunnerDialError::NotRunning)?.secret.clone()
        };
        dial_as_owner(&*self.runtime, incarnation, &secret).await
    }

    pub(crate) async fn dial(
        &self,
        incarnation: Incarnation,
        target: Target,
    ) -> Result<ByteStream, RunnerDialError> {
        let entry = {
            let targets = self.targets.read();
            targets.get(&incarnation.sandbox_id).cloned().ok_or(RunnerDialError::NotHere)?
        };
        let current = entry.incarnation.generation;
        if incarnation.generation < current {
            return Err(RunnerDialError::Stale { current });
        }
        if incarnation.generation > current {
            return Err(RunnerDialError::NotHere);
        }
        let closed =
            if entry.is_recovering { RunnerDialError::Recovering } else { RunnerDialError::NotRunning };
        let OpenTarget { secret, permits, abort, last_notified, liveness } = entry.open.ok_or(closed)?;
        let is_daemon = target == Target::Daemon;
        if is_daemon && liveness.is_unresponsive() {
            return Err(RunnerDialError::Unresponsive);
        }
        let permit = permits.try_acquire_owned().map_err(|_| RunnerDialError::Overloaded)?;
        let dialling = dial_target(&*self.runtime, incarnation, target, &secret);
        let dialled = tokio::time::timeout(self.dial_deadline, dialling).await;
        let (stream, relay) = match dialled.unwrap_or(Err(RunnerDialError::TimedOut)) {
            Ok(stream) if is_daemon => (liveness.watch(stream), None),
            Ok(stream) => (stream, None),
            Err(RunnerDialError::TimedOut) if is_daemon => {
                let runtime = self.runtime.clone();
                let (stream, relay) = late_accept::connect(self.dial_deadline, move || {
                    let (runtime, secret) = (runtime.clone(), secret.clone());
                    async move { dial_target(&*runtime, incarnation, target, &secret).await }
                });
                (liveness.watch(stream), Some(relay))
            }
            Err(error) => {
                // If the sandbox has its own network stack, the daemon relays connections to the other ports.
                if is_daemon || error == RunnerDialError::TimedOut {
                    liveness.expect_response();
                }
                return Err(error);
            }
        };
        self.notify_activity(incarnation, &last_notified);
        // Use a child token to avoid contention, because every pending read locks its token.
        Ok(Box::new(LimitedStream {
            stream,
            abort: Box::pin(abort.child_token().cancelled_owned()),
            _permit: permit,
            _relay: relay,
        }))
    }
}

/// Minimum interval between activity notifications for one sandbox.
const ACTIVITY_INTERVAL: Duration = Duration::from_secs(1);

impl DialTargets {
    fn notify_activity(&self, incarnation: Incarnation, last_notified: &Mutex<Option<Instant>>) {
        let mut last_notified = last_notified.lock();
        if last_notified.is_none_or(|at| at.elapsed() >= ACTIVITY_INTERVAL) {
            *last_notified = Some(Instant::now());
            let _ = self.used.try_send(incarnation);
        }
    }
}

/// Dials a sandbox without applying the connection limit. The caller sets the timeout.
pub(crate) async fn dial_target(
    runtime: &dyn Runtime,
    incarnation: Incarnation,
    target: Target,
    secret: &Secret,
) -> Result<ByteStream, RunnerDialError> {
    let port = match target {
        Target::Daemon => DAEMON_PORT,
        // Only `Target::Daemon` may reach the daemon, which would close a connection without the preamble
        // anyway.
        Target::Port(DAEMON_PORT) => return Err(RunnerDialError::PortClosed),
        Target::Port(port) => port,
    };
    let mut stream: ByteStream = Box::new(runtime.dial(incarnation, port).await?);
    if target == Target::Daemon {
        let written = stream.write_all(preamble(secret.reveal()).as_bytes()).await;
        written.map_err(|_| RunnerDialError::PortClosed)?;
    }
    Ok(stream)
}

/// Dials a daemon for one of the owner's own requests. The caller sets the timeout.
pub(crate) async fn dial_as_owner(
    runtime: &dyn Runtime,
    incarnation: Incarnation,
    secret: &Secret,
) -> Result<ByteStream, RunnerDialError> {
    let mut stream = runtime.dial(incarnation, DAEMON_PORT).await?;
    let _ = stream.set_nodelay(true);
    let written = stream.write_all(owner_preamble(secret.reveal()).as_bytes()).await;
    written.map_err(|_| RunnerDialError::PortClosed)?;
    Ok(Box::new(stream))
}

impl From<DaemonError> for RunnerDialError {
    fn from(error: DaemonError) -> RunnerDialError {
        match error {
            DaemonError::Unresponsive => RunnerDialError::Unresponsive,
            DaemonError::TimedOut => RunnerDialError::TimedOut,
            // A daemon closes the connection if the secret is wrong.
            DaemonError::Closed => RunnerDialError::PortClosed,
            other => RunnerDialError::Host(other.to_string()),
        }
    }
}

impl From<RuntimeError> for RunnerDialError {
    fn from(error: RuntimeError) -> RunnerDialError {
        match error {
            RuntimeError::Refused => RunnerDialError::PortClosed,
            RuntimeError::NotFound | RuntimeError::NotRunning => RunnerDialError::NotRunning,
            RuntimeError::TimedOut(_) => RunnerDialError::TimedOut,
            RuntimeError::Unleased => RunnerDialError::Recovering,
            RuntimeError::Overloaded => RunnerDialError::Overloaded,
            RuntimeError::Spec(text)
            | RuntimeError::Host(text)
            | RuntimeError::DiskFull(text)
            | RuntimeError::Exhausted(text)
            | RuntimeError::NoSlot(text)
            | RuntimeError::MemoryLost(text)
            | RuntimeError::MemoryKept(text) => RunnerDialError::Host(text),
        }
    }
}

/// A connection that counts against its sandbox's limit until it is dropped.
struct LimitedStream {
    stream: ByteStream,
    abort: Pin<Box<WaitForCancellationFutureOwned>>,
    _permit: OwnedSemaphorePermit,
    /// See [`late_accept`].
    _relay: Option<AbortOnDropHandle<()>>,
}

impl AsyncRead for LimitedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_read(context, buffer) {
            Poll::Pending => match self.abort.as_mut().poll(context) {
                Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
                Poll::Pending => Poll::Pending,
            },
            ready => ready,
        }
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
