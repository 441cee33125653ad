//! Supervises one desktop program and restarts it when it exits.
//!
//! A program that others depend on is not restarted here, because its dependents must be stopped first and
//! started after it (see `session`).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use tokio::task::AbortHandle;

use super::log::Log;
use crate::exec::launch::{Input, Launch, Launcher, Output, Running};
use crate::exec::output::Stream;
use crate::exec::reaper::{ExitWatch, Reaper};

/// Initial restart delay, doubled after each restart.
const RESTART_FIRST: Duration = Duration::from_millis(500);
const RESTART_MAX: Duration = Duration::from_secs(30);
/// A program that runs this long resets its backoff.
const RAN_WELL: Duration = Duration::from_secs(60);
/// Grace period between SIGTERM and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Restarted on its own.
    Alone,
    /// Restarted together with the programs that depend on it.
    Foundation,
}

pub struct Program {
    pub role: Role,
    pub name: &'static str,
    /// Programs with lower values start first and stop last.
    pub priority: u32,
    pub output: Arc<Log>,
    pub errors: Arc<Log>,
    current: Arc<Mutex<Option<Current>>>,
    keeper: Mutex<Option<AbortHandle>>,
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
            keeper: Mutex::default(),
        }
    }

    pub fn pid(&self) -> Option<Pid> {
        let current = held(&self.current);
        current.as_ref().filter(|current| current.exit.now().is_none()).map(|current| current.leader)
    }

    /// Waits for the current process to exit. Returns immediately if there is none.
    pub async fn ended(&self) {
        let current = held(&self.current).clone();
        if let Some(mut current) = current {
            current.exit.exited().await;
        }
    }

    /// Starts the program under supervision, unless it is already supervised.
    pub fn keep(&self, launcher: &Launcher, launch: Launch) {
        let mut keeper = held(&self.keeper);
        if keeper.as_ref().is_none_or(AbortHandle::is_finished) {
            let keeping = keep(
                (self.name, self.role),
                launcher.clone(),
                launch,
                (self.output.clone(), self.errors.clone()),
                self.current.clone(),
            );
            *keeper = Some(tokio::spawn(keeping).abort_handle());
        }
    }

    /// Disables restarts, leaving the current process running.
    pub fn let_go(&self) {
        if let Some(keeper) = held(&self.keeper).take() {
            keeper.abort();
        }
    }

    /// Stops the program and all other processes in its session.
    pub async fn stop(&self, reaper: &Reaper) {
        self.let_go();
        let current = held(&self.current).take();
        let Some(mut current) = current else { return };
        reaper.end_session(current.leader, STOP_GRACE).await;
        current.exit.exited().await;
    }
}

/// Runs and restarts the program until this task is aborted. A [`Role::Required`] program runs only once.
async fn keep(
    (name, role): (&'static str, Role),
    launcher: Launcher,
    launch: Launch,
    logs: (Arc<Log>, Arc<Log>),
    current: Arc<Mutex<Option<Current>>>,
) {
    let (output, errors) = logs;
    let mut pause = RESTART_FIRST;
    loop {
        let began = Instant::now();
        match launcher.start(launch.clone(), Input::Empty, Output::Split) {
            Ok(running) => {
                *held(&current) = Some(Current { leader: running.pid, exit: running.exit.clone() });
                let leader = running.pid;
                let code = attend(running, &output, &errors).await;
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
        if role == Role::Foundation {
            return;
        }
        if began.elapsed() > RAN_WELL {
            pause = RESTART_FIRST;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RESTART_MAX);
    }
}

/// Logs the process's output until it exits, and returns the exit code.
async fn attend(running: Running, output: &Log, errors: &Log) -> i32 {
    let Running { mut exit, stdout, stderr, .. } = running;
    let listen = async |pipe: Option<tokio::net::unix::pipe::Receiver>, log: &Log| {
        let mut stream = pipe.map(|pipe| Stream::new(pipe, exit.clone()));
        while let Some(bytes) = match &mut stream {
            Some(stream) => stream.next().await,
            None => None,
        } {
            log.push(bytes);
        }
    };
    tokio::join!(listen(stdout, output), listen(stderr, errors));
    exit.exited().await.shell_code()
}

fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
