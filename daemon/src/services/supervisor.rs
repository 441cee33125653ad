//! Runs one service and applies its restart policy.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use atoll_api::incidents::IncidentKind;
use atoll_api::services::{RestartPolicy, Service, ServiceSpec, ServiceState};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::log::Log;
use super::process::{self, Process};
use super::{Definition, Services};
use crate::incidents;
use crate::limits::LimitWatch;
use crate::sandbox::Sandbox;
use crate::sys::process_table::session_members;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A run of this length resets the backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
/// How long a command must run before it can be ready. Its checks may pass although it is about to exit.
const READY_UPTIME_MIN: Duration = Duration::from_secs(1);
const OOM_KILLED: &str = "the command was OOM-killed; use less memory or resize the sandbox";
const LEFT_BACKGROUND_PROCESSES: &str = "the command exited, so its background processes were stopped; run the program in the foreground, without `&`";

pub(super) struct Supervisor {
    pub log: Arc<Log>,
    /// `None` once the service is removed. Every send restarts the service.
    definition: watch::Sender<Option<Definition>>,
    status: watch::Sender<Service>,
    /// Lets only one of the waiting connections poll the port.
    port_probe: Mutex<()>,
}

impl Supervisor {
    pub fn new(name: &str, definition: Definition) -> Supervisor {
        Supervisor {
            log: Arc::new(Log::new()),
            status: watch::Sender::new(initial_status(name, &definition)),
            definition: watch::Sender::new(Some(definition)),
            port_probe: Mutex::default(),
        }
    }

    pub fn status(&self) -> Service {
        self.status.borrow().clone()
    }

    pub fn is_removed(&self) -> bool {
        self.definition.borrow().is_none()
    }

    /// Replaces or removes the definition. An unchanged service keeps running.
    pub fn define(&self, definition: Option<Definition>) {
        if *self.definition.borrow() != definition {
            self.definition.send_replace(definition);
            self.restart();
        }
    }

    /// Restarts the service. The status changes immediately, so that no client sees the old process as ready.
    pub fn restart(&self) {
        self.definition.send_modify(|definition| {
            self.status.send_modify(|status| match definition {
                Some(definition) => *status = initial_status(&status.name, definition),
                None => (status.state, status.pid) = (ServiceState::Stopped, None),
            });
        });
    }

    pub async fn wait_until(&self, condition: impl Fn(&Service) -> bool) {
        // The channel cannot close, because `self` owns the sender.
        let _ = self.status.subscribe().wait_for(condition).await;
    }

    /// Waits until `port` accepts connections. Returns false as soon as this service is not going to open it.
    ///
    /// The state `ready` is not enough: the process may have just crashed, or may be reloading its code.
    pub async fn wait_for_port(&self, port: u16) -> bool {
        let will_listen = |status: &Service| {
            (status.state.is_pending() || status.state == ServiceState::Ready)
                && status.spec.as_ref().is_some_and(|spec| spec.port == Some(port))
        };
        let opened = async {
            let _guard = self.port_probe.lock().await;
            process::wait_for_port(port).await;
        };
        tokio::select! {
            biased;
            () = self.wait_until(|status| !will_listen(status)) => false,
            () = opened => true,
        }
    }

    /// Runs the service until it is removed and its processes have exited.
    pub async fn run(&self, services: &Services) {
        let mut changes = self.definition.subscribe();
        loop {
            let Some(definition) = changes.borrow_and_update().clone() else { return };
            let mut process = None;
            let supervise = async {
                match &definition.spec {
                    Ok(spec) => self.keep_running(services, spec, &mut process).await,
                    Err(error) => self.log.note(error),
                }
                pending::<Infallible>().await
            };
            tokio::select! {
                // An obsolete run must not be polled again, because it could overwrite the new status.
                biased;
                _ = changes.changed() => {}
                never = supervise => match never {},
            }
            if let Some(mut process) = process {
                process.terminate().await;
                self.log.note("stopped");
            }
        }
    }

    /// Reruns the command as long as the policy requires. The running process is kept in `slot`, so that the
    /// caller can terminate it gracefully after cancelling this future.
    async fn keep_running(&self, services: &Services, spec: &ServiceSpec, slot: &mut Option<Process>) {
        let mut delay = Duration::ZERO;
        while let Some(sandbox) = services.sandbox() {
            let started = Instant::now();
            let outcome = self.run_once(&sandbox, spec, slot).await.map_err(|error| format!("{error:#}"));
            let (exit_code, error, summary) = match outcome {
                Ok((code, mistake)) => {
                    (Some(code), mistake.map(str::to_owned), format!("exited with code {code}"))
                }
                Err(error) => (None, Some(error.clone()), error),
            };
            let state = state_after_exit(spec.restart, exit_code == Some(0));
            self.status.send_modify(|status| {
                (status.state, status.pid) = (state, None);
                (status.exit_code, status.error) = (exit_code, error);
            });
            let (service, is_stopping) = (self.status().name, services.sandbox().is_none());
            match state {
                _ if is_stopping => {}
                ServiceState::Backoff => {
                    incidents::record(IncidentKind::ServiceRestart { service, exit_code })
                }
                ServiceState::Failed => {
                    incidents::record(IncidentKind::ServiceFailure { service, exit_code })
                }
                _ => {}
            }
            if state != ServiceState::Backoff || is_stopping {
                return self.log.note(&summary);
            }
            delay = next_delay(delay, started.elapsed());
            self.log.note(&format!("{summary}; restarting in {delay:?}"));
            sleep(delay).await;
            self.status.send_modify(|status| status.restarts = status.restarts.saturating_add(1));
        }
    }

    /// Runs the command and returns its exit code, with an explanation if it should not have exited.
    async fn run_once(
        &self,
        sandbox: &Sandbox,
        spec: &ServiceSpec,
        slot: &mut Option<Process>,
    ) -> Result<(i32, Option<&'static str>)> {
        let limits = LimitWatch::start();
        let process = slot.insert(Process::start(sandbox, spec, &spec.command, self.log.clone()).await?);
        self.status.send_modify(|status| {
            (status.state, status.error) = (ServiceState::Starting, None);
            status.pid = Some(process.pid.as_raw_nonzero().get());
        });
        let report = |reason: Option<String>| self.status.send_modify(|status| status.error = reason);
        let ready = async {
            tokio::join!(sleep(READY_UPTIME_MIN), process::wait_until_ready(sandbox, spec, &report))
        };
        tokio::select! {
            biased;
            _ = process.exit.exited() => {}
            _ = ready => {
                self.status.send_modify(|status| (status.state, status.error) = (ServiceState::Ready, None));
            }
        }
        let code = process.exit.exited().await.shell_code();
        // Stopping the remaining processes can take seconds, during which the service is not ready.
        self.status.send_modify(|status| status.state = ServiceState::Starting);
        let mistake =
            (code == 0 && !session_members(process.pid).is_empty()).then_some(LEFT_BACKGROUND_PROCESSES);
        process.terminate().await;
        *slot = None;
        if let Some(mistake) = mistake {
            self.log.note(mistake);
        }
        if let Some(notice) = limits.exit_notice(code) {
            self.log.push(notice.after(None).as_bytes());
        }
        if limits.is_oom_kill(code) {
            self.status.send_modify(|status| {
                status.oom_kills = Some(status.oom_kills.unwrap_or(0).saturating_add(1))
            });
            return Ok((code, Some(OOM_KILLED)));
        }
        Ok((code, mistake))
    }
}

fn initial_status(name: &str, Definition { source, spec }: &Definition) -> Service {
    let state = if spec.is_ok() { ServiceState::Starting } else { ServiceState::Failed };
    Service { error: spec.clone().err(), ..Service::new(name, *source, spec.clone().ok(), state) }
}

fn state_after_exit(policy: RestartPolicy, succeeded: bool) -> ServiceState {
    match (policy, succeeded) {
        (RestartPolicy::Always, _) | (RestartPolicy::OnFailure, false) => ServiceState::Backoff,
        (RestartPolicy::OnFailure | RestartPolicy::Never, true) => ServiceState::Exited,
        (RestartPolicy::Never, false) => ServiceState::Failed,
    }
}

fn next_delay(previous: Duration, uptime: Duration) -> Duration {
    if uptime >= STABLE_UPTIME { BACKOFF_MIN } else { (previous * 2).clamp(BACKOFF_MIN, BACKOFF_MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_limit_and_resets_after_a_stable_run() {
        let delays =
            std::iter::successors(Some(Duration::ZERO), |delay| Some(next_delay(*delay, Duration::ZERO)));
        let delays: Vec<_> = delays.skip(1).take(11).map(|delay| delay.as_millis()).collect();

        assert_eq!(delays, [100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 30_000, 30_000]);
        assert_eq!(next_delay(BACKOFF_MAX, STABLE_UPTIME), BACKOFF_MIN);
    }
}
