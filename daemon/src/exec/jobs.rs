//! Jobs (`/v2/processes`): processes that outlive the request that started them, each with a record and a
//! log.
//!
//! ```text
//! POST ─▶ start ─▶ Job ◀── output ── a process, a terminal, an interpreter run or a session command
//!                   │
//!                   └─▶ in-memory log ─▶ paginated reads, and followers
//! ```
//!
//! A finished job and its log are retained for a limited time, or until a client deletes the job.

pub mod follow;
pub mod idle;
mod log;
pub mod routes;
mod sources;
pub mod start;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal};
use time::OffsetDateTime;
use tokio::sync::watch;

use log::LogBudget;
pub use log::{Channel, CursorError, Encoding, Log};

use super::interpreter::Interpreters;
use super::login_shell::LoginShells;
use super::session::{Command, Session, Sessions};
use crate::child::handle::Process;
use crate::child::reaper::Exit;
use crate::child::reservations::{Reservation, Reservations};
use crate::child::tree::{signal_each, wait_for_each};
use crate::http::websocket::SocketLimiter;
use crate::sandbox::Sandbox;
use crate::utf8::floor_char_boundary;

/// Maximum number of finished jobs. The oldest is evicted first.
const FINISHED_MAX: usize = 1_000;
/// Maximum length of the command or code stored in a job's record.
const TEXT_BYTES_MAX: usize = 64 * 1024;
/// Excludes the shells of sessions, which have their own limit.
const RUNNING_MAX: usize = 512;
/// How long a finished job is retained, unless it is kept until cleanup.
const FINISHED_JOB_TTL: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Exec,
    Pty,
    Code,
    Session,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepLogs {
    UntilCleanup,
    OnExitTtl,
    None,
}

/// How a job ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    Exited,
    Signaled,
    TimedOut,
    /// The job could not run, because the interpreter died or is missing.
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobExit {
    pub reason: Reason,
    pub exit_code: Option<i32>,
    pub signal: Option<&'static str>,
}

impl JobExit {
    pub fn from_exit(exit: Exit) -> JobExit {
        let exit_code = Some(exit.shell_code());
        match exit {
            Exit::Code(_) => JobExit { reason: Reason::Exited, exit_code, signal: None },
            Exit::Signal(number) => JobExit {
                reason: Reason::Signaled,
                exit_code,
                signal: nix::sys::signal::Signal::try_from(number).ok().map(|signal| signal.as_str()),
            },
        }
    }

    pub fn timed_out(self) -> JobExit {
        JobExit { reason: Reason::TimedOut, ..self }
    }

    pub fn failed() -> JobExit {
        JobExit { reason: Reason::Failed, exit_code: None, signal: None }
    }
}

/// The request parameters stored in a job's record.
#[derive(Debug, Clone)]
pub struct JobSpec {
    pub kind: Kind,
    pub shell_command: Option<String>,
    pub argv: Option<Vec<String>>,
    pub code: Option<String>,
    pub language: Option<String>,
    pub cwd: String,
    pub shell: Option<String>,
    pub name: Option<String>,
    pub tag: Option<String>,
    pub session_id: Option<String>,
    pub timeout: Option<Duration>,
    pub keep_logs: KeepLogs,
    pub has_input: bool,
}

impl JobSpec {
    /// Truncates the stored command, because clients embed whole files and records are long-lived. The
    /// process uses its own complete copy.
    fn truncated(mut self) -> JobSpec {
        let (mut argv, mut remaining) = (self.argv.take(), TEXT_BYTES_MAX);
        if let Some(argv) = &mut argv {
            argv.retain_mut(|argument| {
                let is_kept = remaining > 0;
                argument.truncate(floor_char_boundary(argument, remaining));
                argument.shrink_to_fit();
                remaining = remaining.saturating_sub(argument.len() + 1);
                is_kept
            });
            argv.shrink_to_fit();
        }
        for text in self.shell_command.iter_mut().chain(&mut self.code) {
            text.truncate(floor_char_boundary(text, TEXT_BYTES_MAX));
            text.shrink_to_fit();
        }
        JobSpec { argv, ..self }
    }
}

pub struct Job {
    pub id: String,
    pub spec: JobSpec,
    pub created_at: OffsetDateTime,
    pub log: Log,
    pub handle: JobHandle,
    end: watch::Sender<Option<(JobExit, OffsetDateTime)>>,
    ended_at: Mutex<Option<Instant>>,
}

/// The resource behind a job, used for input and signals.
pub enum JobHandle {
    /// A program on pipes or a terminal.
    Process(Process),
    /// A run in an interpreter. The task that reads its output interrupts it.
    Code { interrupt: watch::Sender<()> },
    /// A command in a shell session. The job's record must not keep their files.
    InShell { session: Weak<Session>, command: Weak<Command> },
    /// A shell session, whose commands are separate jobs.
    Shell,
}

impl Job {
    pub fn end(&self) -> Option<(JobExit, OffsetDateTime)> {
        *self.end.borrow()
    }

    /// Waits until the job has finished and all its output is in the log.
    pub async fn ended(&self) -> JobExit {
        let mut end = self.end.subscribe();
        // The channel cannot close, because `self` owns the sender.
        match end.wait_for(Option::is_some).await.as_deref() {
            Ok(Some((end, _))) => *end,
            _ => JobExit::failed(),
        }
    }

    pub fn finish(&self, end: JobExit) {
        self.log.close();
        *lock(&self.ended_at) = Some(Instant::now());
        self.end.send_replace(Some((end, OffsetDateTime::now_utc())));
    }

    pub fn leader(&self) -> Option<Pid> {
        match &self.handle {
            JobHandle::Process(process) => Some(process.pid()),
            JobHandle::Code { .. } | JobHandle::InShell { .. } | JobHandle::Shell => None,
        }
    }

    /// Signals the job's processes, and returns the known recipients.
    pub fn signal(&self, signal: Signal) -> Vec<Pid> {
        match &self.handle {
            JobHandle::Process(process) => process.signal_command(signal),
            JobHandle::InShell { session, command } => match session.upgrade().zip(command.upgrade()) {
                Some((session, command)) => session.signal(&command, signal),
                None => Vec::new(),
            },
            JobHandle::Code { interrupt } => {
                interrupt.send_replace(());
                Vec::new()
            }
            JobHandle::Shell => Vec::new(),
        }
    }

    /// Sends `signal` unless the job and the `recipients` of an earlier signal exit within `grace`. A process that
    /// ignored that signal may outlive the job.
    pub async fn escalate(&self, mut recipients: Vec<Pid>, grace: Duration, signal: Signal) {
        let all_exited = async { tokio::join!(self.ended(), wait_for_each(&mut recipients)) };
        if tokio::time::timeout(grace, all_exited).await.is_err() {
            let signalled = if self.end().is_none() { self.signal(signal) } else { Vec::new() };
            recipients.retain(|pid| !signalled.contains(pid));
            signal_each(&recipients, signal);
        }
    }

    /// Kills all of the job's processes.
    pub fn kill(&self) {
        match &self.handle {
            JobHandle::Process(process) => process.kill(),
            _ => drop(self.signal(Signal::KILL)),
        }
    }

    fn is_expired(&self) -> bool {
        let ended_at = *lock(&self.ended_at);
        self.spec.keep_logs != KeepLogs::UntilCleanup
            && ended_at.is_some_and(|at| at.elapsed() > FINISHED_JOB_TTL)
    }
}

/// The state of the `/v2/processes…` routes.
pub struct JobState {
    pub sandbox: Arc<Sandbox>,
    pub jobs: Arc<Jobs>,
    pub sessions: Arc<Sessions>,
    pub interpreters: Arc<Interpreters>,
    pub login_shells: LoginShells,
    pub sockets: Arc<SocketLimiter>,
}

#[derive(Default)]
pub struct Jobs {
    jobs: Mutex<BTreeMap<String, Arc<Job>>>,
    budget: Arc<LogBudget>,
    starting: Reservations,
}

#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error("no process {0:?}")]
    Unknown(String),
    #[error("a running process is already named {0:?}")]
    NameTaken(String),
    #[error("{RUNNING_MAX} processes are already running; stop some first")]
    TooMany,
}

impl Jobs {
    /// Checks the name and the job limit, and evicts old jobs and logs. Call this before starting a job, and keep
    /// the reservation until the job is added.
    pub async fn admit(&self, name: Option<&str>) -> Result<Reservation<'_>, JobError> {
        let reservation = self.starting.reserve(name).await;
        let mut jobs = lock(&self.jobs);
        jobs.retain(|_, job| !job.is_expired());
        let running = || jobs.values().filter(|job| job.end().is_none());
        if let Some(name) = name.filter(|name| running().any(|job| job.spec.name.as_deref() == Some(*name))) {
            return Err(JobError::NameTaken(name.to_owned()));
        }
        let commands = running().filter(|job| job.spec.kind != Kind::Session).count();
        if commands + reservation.others() >= RUNNING_MAX {
            return Err(JobError::TooMany);
        }
        let mut ended: Vec<_> = jobs.values().filter(|job| job.end().is_some()).cloned().collect();
        ended.sort_by_key(|job| job.end().map(|(_, at)| at));
        let excess = ended.len().saturating_sub(FINISHED_MAX);
        for (index, job) in ended.iter().enumerate() {
            if index < excess {
                jobs.remove(&job.id);
            } else if self.budget.is_nearly_full() {
                job.log.clear();
            } else {
                break;
            }
        }
        Ok(reservation)
    }

    pub fn add(&self, id: String, spec: JobSpec, handle: JobHandle) -> Arc<Job> {
        let spec = spec.truncated();
        let job = Arc::new(Job {
            log: Log::new(spec.keep_logs != KeepLogs::None, self.budget.clone()),
            id,
            spec,
            created_at: OffsetDateTime::now_utc(),
            handle,
            end: watch::Sender::new(None),
            ended_at: Mutex::default(),
        });
        lock(&self.jobs).insert(job.id.clone(), job.clone());
        job
    }

    /// Finds a job by ID, or a running job by name.
    pub fn find(&self, id_or_name: &str) -> Result<Arc<Job>, JobError> {
        let jobs = lock(&self.jobs);
        let named =
            || jobs.values().find(|job| job.end().is_none() && job.spec.name.as_deref() == Some(id_or_name));
        let found = jobs.get(id_or_name).or_else(named).cloned();
        found.ok_or_else(|| JobError::Unknown(id_or_name.to_owned()))
    }

    /// Lists the jobs, oldest first.
    pub fn list(&self) -> Vec<Arc<Job>> {
        let mut all: Vec<_> = lock(&self.jobs).values().filter(|job| !job.is_expired()).cloned().collect();
        all.sort_by_key(|job| job.created_at);
        all
    }

    /// Returns the time since a command or code last ran, if any has. Terminals and shells wait for input
    /// indefinitely, so they do not count.
    pub fn idle_time(&self) -> Option<Duration> {
        let jobs = lock(&self.jobs);
        let work = jobs.values().filter(|job| matches!(job.spec.kind, Kind::Exec | Kind::Code));
        work.map(|job| lock(&job.ended_at).map_or(Duration::ZERO, |at| at.elapsed())).min()
    }

    pub fn remove(&self, id: &str) {
        lock(&self.jobs).remove(id);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_spec_releases_the_omitted_text() {
        let long = || "x".repeat(16 * TEXT_BYTES_MAX);
        let spec = JobSpec {
            kind: Kind::Exec,
            shell_command: Some(long()),
            argv: Some(vec![long(), long()]),
            code: Some(long()),
            language: None,
            cwd: String::new(),
            shell: None,
            name: None,
            tag: None,
            session_id: None,
            timeout: None,
            keep_logs: KeepLogs::None,
            has_input: false,
        };

        let spec = spec.truncated();

        let texts = spec.argv.iter().flatten().chain(&spec.shell_command).chain(&spec.code);
        assert_eq!(texts.map(String::capacity).collect::<Vec<_>>(), [TEXT_BYTES_MAX; 3]);
    }
}
