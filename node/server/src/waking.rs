//! Wake-on-request: starts a sandbox when a client connects to it, and waits for a sandbox that is already
//! starting. The edge and the SSH gateway use this dialer, but the API's own calls into sandboxes do not.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::{AuthorizedSandbox, Caller, SandboxFacts};
use atoll_api::ids::{RequestId, SandboxId, UserId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_mesh::dial::{ByteStream, Dial, DialError, Directory, IdleTimer, WAKE_DEADLINE_MS};
use atoll_mesh::early_tunnel::Unconfirmed;
use atoll_ops::regional::{Get, Start};
use atoll_ops::{Control, OpError, TypedOp};
use atoll_runtime::AsyncKeyedMutex;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};
use uuid::Uuid;

/// Logged in place of an API key name.
const WAKER_KEY_NAME: &str = "a visitor";
/// How long to retry a closed port. The sandbox's entrypoint may start listening later than its daemon.
const PORT_READY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request waits for a start that it has not caused.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request waits in a full region in which no waiting request gets capacity.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(50);
/// The same wait while others do. This leaves time to start the sandbox.
const CAPACITY_TIMEOUT_MAX: Duration = Duration::from_millis(WAKE_DEADLINE_MS - 10_000);
const CAPACITY_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The cooldown after a failed start, so that requests do not cause a restart loop.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(10);

pub struct WakingDialer {
    dial: Arc<dyn Dial>,
    directory: Arc<dyn Directory>,
    control: Arc<dyn Control>,
    /// Serializes the attempts to wake each sandbox.
    locks: AsyncKeyedMutex<SandboxId>,
    /// When each sandbox last failed to wake.
    failures: Mutex<HashMap<SandboxId, Instant>>,
    /// When a request that had to wait has last got capacity.
    admitted_at: Mutex<Option<Instant>>,
}

#[async_trait]
impl Dial for WakingDialer {
    async fn dial_early(
        &self,
        sandbox: &AuthorizedSandbox,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Option<Unconfirmed> {
        self.dial.dial_early(sandbox, request_id, idle_timer).await
    }

    async fn dial(
        &self,
        sandbox: &AuthorizedSandbox,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Result<ByteStream, DialError> {
        let began = Instant::now();
        let deadline = began + Duration::from_millis(WAKE_DEADLINE_MS);
        let mut dialled = self.dial.dial(sandbox, request_id, idle_timer).await;
        let was_starting = matches!(dialled, Err(DialError::Starting));
        while matches!(dialled, Err(DialError::Starting)) {
            let again = async {
                sleep(POLL_INTERVAL).await;
                self.dial.dial(sandbox, request_id, idle_timer).await
            };
            dialled = timeout_at(began + START_TIMEOUT, again).await.map_err(|_| DialError::Starting)?;
        }
        if was_starting && matches!(dialled, Err(DialError::PortClosed { .. })) {
            let opened = timeout_at(deadline, self.dial_new_port(sandbox, request_id, idle_timer));
            return opened.await.unwrap_or(dialled);
        }
        // Passive connections do not wake a sandbox.
        if idle_timer == IdleTimer::Ignore || !matches!(dialled, Err(DialError::NotRunning { .. })) {
            return dialled;
        }
        let facts = match self.directory.sandbox(sandbox.sandbox_id()).await {
            Ok(facts) if facts.wakes => facts,
            _ => return dialled,
        };
        let wake_and_dial = async {
            match self.wake(&facts, request_id).await {
                Ok(true) => {}
                Ok(false) => return dialled,
                Err(error) => return Err(DialError::Unreachable(format!("it failed to wake: {error}"))),
            }
            self.dial_new_port(sandbox, request_id, idle_timer).await
        };
        let result = timeout_at(deadline, wake_and_dial).await;
        result.unwrap_or_else(|_| Err(DialError::Unreachable("it is waking".to_owned())))
    }
}

impl WakingDialer {
    pub fn new(
        dial: Arc<dyn Dial>,
        directory: Arc<dyn Directory>,
        control: Arc<dyn Control>,
    ) -> WakingDialer {
        WakingDialer {
            dial,
            directory,
            control,
            locks: AsyncKeyedMutex::default(),
            failures: Mutex::default(),
            admitted_at: Mutex::default(),
        }
    }

    /// Dials a sandbox that has just started, and retries while the port is closed.
    async fn dial_new_port(
        &self,
        sandbox: &AuthorizedSandbox,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Result<ByteStream, DialError> {
        let port_deadline = Instant::now() + PORT_READY_TIMEOUT;
        loop {
            match self.dial.dial(sandbox, request_id, idle_timer).await {
                Err(DialError::PortClosed { .. }) if Instant::now() < port_deadline => {
                    sleep(POLL_INTERVAL).await
                }
                dialled => return dialled,
            }
        }
    }

    /// Starts the sandbox if possible, and returns whether it is running.
    async fn wake(&self, facts: &SandboxFacts, request_id: &RequestId) -> Result<bool, OpError> {
        let sandbox_id = facts.sandbox_id;
        let caller = Caller {
            organization_id: facts.organization_id,
            user_id: UserId(Uuid::nil()),
            key_name: WAKER_KEY_NAME.to_owned(),
            permissions: None,
        };
        let began = Instant::now();
        let _guard = self.locks.lock(sandbox_id).await;
        if self.has_failed_recently(sandbox_id) {
            return Ok(false);
        }
        loop {
            let record = self.perform(&caller, request_id, Get { sandbox: sandbox_id.into() }).await?.record;
            match record.phase_for_users() {
                _ if record.desired == Desired::Deleted => return Ok(false),
                Phase::Running => return Ok(true),
                // Another node has started it, and the dial waits for the failover.
                Phase::Lost => return Ok(record.desired == Desired::Running),
                Phase::Failed { .. } => return Ok(false),
                // Let the transition finish, so that the client that requested it sees the result.
                Phase::Stopping | Phase::Pausing | Phase::Archiving => sleep(POLL_INTERVAL).await,
                Phase::Pending
                | Phase::Starting
                | Phase::Resuming
                | Phase::Stopped
                | Phase::Paused
                | Phase::Archived => {
                    break;
                }
            }
        }
        info!(%sandbox_id, %request_id, "waking a sandbox for an incoming request");
        let mut has_waited = false;
        let started = loop {
            match self.perform(&caller, request_id, Start { sandbox: sandbox_id.into() }).await {
                // Other sandboxes may pause before the dial's deadline.
                Err(OpError::NoCapacity(_)) if Instant::now() < self.capacity_deadline(began) => {
                    has_waited = true;
                    sleep(CAPACITY_RETRY_DELAY).await
                }
                started => break started,
            }
        };
        if has_waited && started.is_ok() {
            *self.admitted_at.lock() = Some(Instant::now());
        }
        let is_running = started.map(|started| matches!(started.record.phase, Phase::Running | Phase::Lost));
        if !matches!(is_running, Ok(true) | Err(OpError::NoCapacity(_))) {
            self.failures.lock().insert(sandbox_id, Instant::now());
        }
        if let Err(error) = &is_running {
            warn!(%sandbox_id, %error, "cannot wake a sandbox for an incoming request");
        }
        is_running
    }

    async fn perform<A: TypedOp>(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: A,
    ) -> Result<A::Response, OpError> {
        A::read(self.control.perform(caller, request_id, op.into()).await?)
    }

    fn capacity_deadline(&self, began: Instant) -> Instant {
        capacity_deadline(began, *self.admitted_at.lock())
    }

    fn has_failed_recently(&self, sandbox_id: SandboxId) -> bool {
        let mut failures = self.failures.lock();
        failures.retain(|_, failed_at| failed_at.elapsed() < FAILURE_COOLDOWN);
        failures.contains_key(&sandbox_id)
    }
}

/// A burst of requests is served in waves, each of which waits for the previous one to become idle and pause.
fn capacity_deadline(began: Instant, admitted_at: Option<Instant>) -> Instant {
    (admitted_at.unwrap_or(began).max(began) + CAPACITY_TIMEOUT).min(began + CAPACITY_TIMEOUT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_waits_longer_for_capacity_while_others_get_it() {
        let origin = Instant::now();
        let at = |seconds| origin + Duration::from_secs(seconds);

        let deadlines =
            [None, Some(0), Some(130), Some(200)].map(|seconds| capacity_deadline(at(100), seconds.map(at)));

        assert_eq!(deadlines, [150, 150, 180, 210].map(at));
    }
}
