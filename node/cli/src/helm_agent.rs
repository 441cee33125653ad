//! The Helm chart's agent, which runs beside each node and manages its membership. Each step observes the state,
//! passes it to a pure function in [`decide`], and performs the resulting actions.

mod decide;
mod files;
mod kubernetes;
mod observed;
mod step;

use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api_rest::Timestamp;
use atoll_portable::clock::now_ms;
use atoll_portable::signals;
use tokio::time::sleep;

use self::decide::Outcome;
use self::kubernetes::{Kubernetes, is_denial};
use self::step::Step;
use crate::args::{HelmAgentArgs, HelmAgentTask};
use crate::output::sanitize;

const BUSY_INTERVAL: Duration = Duration::from_secs(3);
const IDLE_INTERVAL: Duration = Duration::from_secs(15);
/// An API server that is starting can deny a request, so only a denial that lasts this long indicates an uninstall.
const DENIAL_RECHECK: Duration = Duration::from_secs(20);

pub async fn run(args: &HelmAgentArgs) -> Result<()> {
    match args.task {
        HelmAgentTask::Run => {
            let stop = signals::stop_requested()?;
            stop.run_until_cancelled(reconcile_forever(args)).await.unwrap_or(Ok(()))
        }
        HelmAgentTask::DrainHook => drain_hook(args).await,
    }
}

async fn reconcile_forever(args: &HelmAgentArgs) -> Result<()> {
    let mut log = StepLog::default();
    loop {
        let outcome = Box::pin(reconcile(args, &mut log)).await;
        let is_ready = matches!(outcome, Ok(Outcome::Done));
        if is_ready {
            log.report("the node is a member of the cluster".to_owned());
        }
        log.finish(outcome);
        files::set_ready(is_ready)?;
        sleep(if is_ready { IDLE_INTERVAL } else { BUSY_INTERVAL }).await;
    }
}

async fn reconcile(args: &HelmAgentArgs, log: &mut StepLog) -> Result<Outcome> {
    // The drain hook holds the lock while it runs. The state must be observed under the lock.
    let lock = files::open_lock()?;
    let has_lock = lock.try_lock().is_ok();
    let step = Step::observe(args, Kubernetes::new(args)?).await?;
    if decide::is_coordinator(args, &step.observed)
        && let Err(error) = coordinate(args, &step, log).await
    {
        log.report(format!("{error:#}"));
    }
    if !has_lock {
        return Ok(Outcome::Repeat);
    }
    step.execute(decide::reconcile(args, &step.observed)).await
}

async fn coordinate(args: &HelmAgentArgs, step: &Step<'_>, log: &mut StepLog) -> Result<()> {
    let machines = step.observe_machines().await?;
    for action in decide::coordinate(args, &step.observed, &machines) {
        if let Err(error) = Box::pin(step.perform(action)).await {
            log.report(format!("{error:#}"));
        }
    }
    Ok(())
}

/// The pod's termination grace period bounds this wait.
async fn drain_hook(args: &HelmAgentArgs) -> Result<()> {
    let lock = files::open_lock()?;
    lock.lock().context("wait for the agent's current step")?;
    let mut log = StepLog::default();
    loop {
        match Box::pin(leave_if_draining(args)).await {
            Ok(Outcome::Done) => return Ok(()),
            outcome => log.finish(outcome),
        }
        sleep(BUSY_INTERVAL).await;
    }
}

/// A rollout or an uninstall must finish even if the rest of the state cannot be observed, so they are checked first.
async fn leave_if_draining(args: &HelmAgentArgs) -> Result<Outcome> {
    if matches!(files::has_node(), Ok(false)) {
        return Ok(Outcome::Done);
    }
    let kubernetes = Kubernetes::new(args)?;
    let mut is_draining = kubernetes.is_draining(&args.machine).await;
    if is_draining.as_ref().is_err_and(is_denial) {
        sleep(DENIAL_RECHECK).await;
        is_draining = kubernetes.is_draining(&args.machine).await;
    }
    if is_draining.as_ref().is_err_and(is_denial) || !is_draining? {
        return Ok(Outcome::Done);
    }
    let step = Step::observe(args, kubernetes).await?;
    step.execute(decide::drain(args, &step.observed)).await
}

/// Logs the messages that the previous step did not have.
#[derive(Default)]
struct StepLog {
    previous: Vec<String>,
    current: Vec<String>,
}

impl StepLog {
    fn report(&mut self, message: String) {
        if !self.previous.contains(&message) {
            log_line(&message);
        }
        self.current.push(message);
    }

    fn finish(&mut self, outcome: Result<Outcome>) {
        match outcome {
            Ok(Outcome::Done | Outcome::Repeat) => {}
            Ok(Outcome::Wait(reason)) => self.report(reason),
            Err(error) => self.report(format!("{error:#}")),
        }
        self.previous = std::mem::take(&mut self.current);
    }
}

fn log_line(message: &str) {
    eprintln!("{} {}", Timestamp(now_ms()), sanitize(message));
}

fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
