//! Starts and stops a service's processes, and checks their readiness.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_api::access::is_reserved_port;
use atoll_api::services::ServiceSpec;
use rustix::process::{Pid, Signal};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::unix::pipe;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::log::Log;
use crate::child::command_line;
use crate::child::environment::{ClientUpdates, Layers};
use crate::child::launch::{Input, Output};
use crate::child::reaper::{Exit, ExitWatch, Reaper};
use crate::sandbox::Sandbox;
use crate::sys::accounts::only_root_can_modify;
use crate::sys::socket_table;
use crate::utf8::floor_char_boundary;

/// The grace period between SIGTERM and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(5);
/// Limits the wait for the last output, because a process that has left the session can keep the pipe open.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);
const READ_BYTES: usize = 32 * 1024;
/// The delay between reads, which limits the CPU time that an endless writer costs the daemon.
const READ_INTERVAL: Duration = Duration::from_millis(1);
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(20);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const READY_COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// A readiness command normally fails for a moment, so its failures are reported only after this time.
const READY_REPORT_DELAY: Duration = Duration::from_secs(5);
const READY_OUTPUT_BYTES_MAX: usize = 1024;
const PORT_REPORT_DELAY: Duration = Duration::from_secs(2);
const REPORTED_PORTS_MAX: usize = 16;

/// A shell command in its own session. Dropping it kills the session.
pub(super) struct Process {
    pub pid: Pid,
    pub exit: ExitWatch,
    reaper: Reaper,
    output: JoinHandle<()>,
}

impl Process {
    /// Starts `command` with the user, directory and environment of `spec`.
    pub async fn start(
        sandbox: &Sandbox,
        spec: &ServiceSpec,
        command: &str,
        log: Arc<Log>,
    ) -> Result<Process> {
        let (mut launcher, mut other_user) = (sandbox.launcher.clone(), None);
        if let Some(user) = spec.user.as_ref().filter(|user| **user != sandbox.launcher.account().name) {
            ensure!(
                only_root_can_modify(sandbox.etc_dir()),
                "cannot run as {user} unless only root can modify /etc, /etc/passwd and /etc/group"
            );
            launcher = launcher.for_account(sandbox.accounts().resolve(user)?);
            other_user = Some(sandbox.other_user(launcher.account(), ClientUpdates::Ignored));
        }
        let cwd = sandbox.resolve(spec.cwd.as_deref().unwrap_or_default());
        let env = sandbox.environment.build(Layers {
            other_user,
            overrides: spec.env.clone(),
            ..Layers::default()
        });
        let launch = command_line::launch(sandbox.shells.command(), command.to_owned(), env, cwd.clone());
        let running = launcher.start(launch, Input::Empty, Output::Merged).await;
        let running = running.with_context(|| format!("cannot start the command in {}", cwd.display()))?;
        // The task exits when the pipe's last writer does.
        let output = tokio::spawn(read_output(running.stdout.expect("merged output has a pipe"), log));
        Ok(Process { pid: running.pid, exit: running.exit, reaper: launcher.reaper, output })
    }

    /// Terminates the whole session, so that no child keeps the service's port.
    pub async fn terminate(&mut self) {
        self.reaper.terminate_session(self.pid, STOP_GRACE).await;
        self.exit.exited().await;
        if !self.output.is_finished() {
            let _ = timeout(FLUSH_TIMEOUT, &mut self.output).await;
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.reaper.signal_session(self.pid, Signal::KILL);
    }
}

async fn read_output(mut pipe: pipe::Receiver, log: Arc<Log>) {
    let mut buffer = vec![0; READ_BYTES];
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        log.push(&buffer[..count]);
        sleep(READ_INTERVAL).await;
    }
}

/// Waits until the service's port accepts connections and its readiness command succeeds. `report` receives the
/// reason while either check keeps failing.
pub(super) async fn wait_until_ready(
    sandbox: &Sandbox,
    spec: &ServiceSpec,
    report: &(dyn Fn(Option<String>) + Sync),
) {
    if let Some(port) = spec.port {
        let started = Instant::now();
        poll(|| async move {
            let is_open = is_listening(port).await;
            if started.elapsed() >= PORT_REPORT_DELAY {
                report((!is_open).then(|| explain_closed_port(port, &socket_table::listening())));
            }
            is_open
        })
        .await;
    }
    if let Some(command) = &spec.ready_command {
        let started = Instant::now();
        poll(|| async move {
            let Err(reason) = check(sandbox, spec, command).await else { return true };
            if started.elapsed() >= READY_REPORT_DELAY {
                report(Some(format!("the ready command {reason}")));
            }
            false
        })
        .await;
    }
}

fn explain_closed_port(port: u16, listening: &BTreeSet<u16>) -> String {
    if listening.contains(&port) {
        return format!("port {port} is not reachable on localhost; listen on 127.0.0.1 or 0.0.0.0");
    }
    let others = listening.iter().filter(|other| !is_reserved_port(**other)).take(REPORTED_PORTS_MAX);
    let others: Vec<String> = others.map(u16::to_string).collect();
    if others.is_empty() {
        return format!("nothing listens on port {port} yet");
    }
    format!(
        "nothing listens on port {port}, but the sandbox listens on {}; check the service's port",
        others.join(", ")
    )
}

pub(super) async fn wait_for_port(port: u16) {
    poll(|| is_listening(port)).await;
}

/// Repeats `probe` until it passes. The interval is a tenth of the time waited so far.
async fn poll<F: Future<Output = bool>>(probe: impl Fn() -> F) {
    let started = Instant::now();
    while !probe().await {
        sleep((started.elapsed() / 10).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX)).await;
    }
}

/// Runs a readiness command once. The error includes the end of its output.
async fn check(sandbox: &Sandbox, spec: &ServiceSpec, command: &str) -> Result<(), String> {
    let log = Arc::new(Log::new());
    let started = Process::start(sandbox, spec, command, log.clone()).await;
    let mut process = started.map_err(|error| format!("failed: {error:#}"))?;
    let reason = match timeout(READY_COMMAND_TIMEOUT, process.exit.exited()).await {
        Ok(Exit::Code(0)) => return Ok(()),
        Ok(exit) => format!("exited with code {}", exit.shell_code()),
        Err(_) => format!("did not exit within {} s", READY_COMMAND_TIMEOUT.as_secs()),
    };
    let _ = timeout(FLUSH_TIMEOUT, &mut process.output).await;
    let output = log.read(0).text;
    let output = output.trim();
    match &output[floor_char_boundary(output, output.len().saturating_sub(READY_OUTPUT_BYTES_MAX))..] {
        "" => Err(reason),
        tail => Err(format!("{reason}: {tail}")),
    }
}

async fn is_listening(port: u16) -> bool {
    for ip in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
        // A socket can connect to itself if the port is in the ephemeral range.
        if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, TcpStream::connect((ip, port))).await
            && stream.local_addr().is_ok_and(|address| address.port() != port)
        {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use atoll_api::access::DAEMON_PORT;

    use super::*;

    #[test]
    fn a_closed_port_is_explained_by_the_open_ones() {
        assert_eq!(explain_closed_port(80, &[DAEMON_PORT].into()), "nothing listens on port 80 yet");
        assert!(
            explain_closed_port(80, &[DAEMON_PORT, 3000, 3001].into()).contains("listens on 3000, 3001;")
        );
        assert!(explain_closed_port(80, &[80].into()).contains("not reachable on localhost"));
    }
}
