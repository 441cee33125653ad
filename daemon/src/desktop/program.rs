//! Supervises one desktop program and restarts it when it exits.
//!
//! A program that others depend on is not restarted here, because its dependents must be stopped first and
//! started after it (see `session`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal};
use tokio::task::AbortHandle;

use super::log::Log;
use crate::child::launch::{Input, Launch, Launcher, Output, Running};
use crate::child::output::Stream;
use crate::child::reaper::{ExitWatch, Reaper};

/// Initial restart delay, doubled after each restart.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// A program that runs this long resets its backoff.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(60);
/// Grace period between SIGTERM and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Restarted on its own.
    Independent,
    /// Restarted together with the programs that depend on it.
    Required,
}

pub struct Program {
    pub role: Role,
    pub name: &'static str,
    /// Programs with lower values start first and stop last.
    pub priority: u32,
    pub output: Arc<Log>,
    pub errors: Arc<Log>,
    current: Arc<Mutex<Option<Current>>>,
    supervisor: Mutex<Option<AbortHandle>>,
}

#[derive(Clone)]
struct Current {
    leader: Pid,
    exit: ExitWatch,
}

impl Program {
    pub fn new(name: &'static str, priority: u32, role: Role) -> Program {
        Program {
            role,
            name,
            priority,
            output: Arc::default(),
            errors: Arc::default(),
            current: Arc::default(),
            supervisor: Mutex::default(),
        }
    }

    pub fn pid(&self) -> Option<Pid> {
        let current = lock(&self.current);
        current.as_ref().filter(|current| current.exit.status().is_none()).map(|current| current.leader)
    }

    /// Waits for the current process to exit. Returns immediately if there is none.
    pub async fn exited(&self) {
        let current = lock(&self.current).clone();
        if let Some(mut current) = current {
            current.exit.exited().await;
        }
    }

    /// Starts the program under supervision, unless it is already supervised.
    pub fn ensure_running(&self, launcher: &Launcher, launch: Launch) {
        let mut supervisor = lock(&self.supervisor);
        if supervisor.as_ref().is_none_or(AbortHandle::is_finished) {
            let task = supervise(
                (self.name, self.role),
                launcher.clone(),
                launch,
                (self.output.clone(), self.errors.clone()),
                self.current.clone(),
            );
            *supervisor = Some(tokio::spawn(task).abort_handle());
        }
    }

    /// Disables restarts, leaving the current process running.
    pub fn stop_supervising(&self) {
        if let Some(supervisor) = lock(&self.supervisor).take() {
            supervisor.abort();
        }
    }

    /// Stops the program and all other processes in its session.
    pub async fn stop(&self, reaper: &Reaper) {
        self.stop_supervising();
        let current = lock(&self.current).take();
        let Some(mut current) = current else { return };
        reaper.terminate_session(current.leader, STOP_GRACE).await;
        current.exit.exited().await;
    }
}

/// Runs and restarts the program until this task is aborted. A [`Role::Required`] program runs only once.
async fn supervise(
    (name, role): (&'static str, Role),
    launcher: Launcher,
    launch: Launch,
    logs: (Arc<Log>, Arc<Log>),
    current: Arc<Mutex<Option<Current>>>,
) {
    let (output, errors) = logs;
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let started_at = Instant::now();
        match launcher.start(launch.clone(), Input::Empty, Output::Split).await {
            Ok(running) => {
                *lock(&current) = Some(Current { leader: running.pid, exit: running.exit.clone() });
                let leader = running.pid;
                let code = capture_output(running, &output, &errors).await;
                // Kill leftover processes so that they do not interfere with the next instance.
                launcher.reaper.signal_session(leader, Signal::KILL);
                errors.push(format!("[{name} ended with exit code {code}]\n").as_bytes());
                tracing::warn!(name, code, "desktop program exited");
            }
            Err(error) => {
                let program = launch.program.display();
                errors.push(format!("[could not start {program}: {error}]\n").as_bytes());
            }
        }
        if role == Role::Required {
            return;
        }
        if started_at.elapsed() > BACKOFF_RESET_UPTIME {
            backoff = INITIAL_BACKOFF;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

/// Logs the process's output until it exits, and returns the exit code.
async fn capture_output(running: Running, output: &Log, errors: &Log) -> i32 {
    let Running { mut exit, stdout, stderr, .. } = running;
    let capture = async |pipe: Option<tokio::net::unix::pipe::Receiver>, log: &Log| {
        let mut stream = pipe.map(|pipe| Stream::new(pipe, exit.clone()));
        while let Some(bytes) = match &mut stream {
            Some(stream) => stream.next().await,
            None => None,
        } {
            log.push(bytes);
        }
    };
    tokio::join!(capture(stdout, output), capture(stderr, errors));
    exit.exited().await.shell_code()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
