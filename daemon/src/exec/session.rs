//! Shell sessions. Each session is a long-lived shell whose commands run sequentially and share its working
//! directory and variables.
//!
//! ```text
//! exec ──▶ queue ──▶ shell: { . script ; } <in >out 2>err ; echo serial $?
//!                        out, err: FIFOs that the daemon copies to the command's log
//! ```
//!
//! Each command is a file that the shell sources, so an unterminated heredoc or quote cannot affect the next
//! command. Each command has its own FIFOs, and the shell reports the exit code on a private pipe, so a child
//! that outlives the command does not delay the result. When the shell exits, the session ends and the
//! running command gets the shell's exit code.

mod command;
mod follow;
mod log;
mod reply;
pub mod routes;
mod sdk;
mod shell;
mod stop;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal};
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use crate::child::launch::{Input, Launch, Launcher, Output};
use crate::child::reaper::Exit;
use crate::child::reservations::Reservations;
use crate::child::tree::EarlierProcesses;
use crate::http::waiters::Waiters;
use crate::http::websocket::SocketLimiter;
use crate::sandbox::Sandbox;
use crate::state_dir::StateDir;
use crate::sys::workers::Workers;
pub use command::Command;
use command::Stdin;
pub use log::Source;
pub use reply::Demuxer;
use stop::ShellProcess;

pub const ENTRYPOINT: &str = "entrypoint";
const ENTRYPOINT_COMMAND: &str = "entrypoint_command";
const SESSIONS_MAX: usize = 512;
const SESSION_ID_BYTES_MAX: usize = 256;
/// Maximum number of queued commands per session. Further commands are rejected.
const QUEUE_MAX: usize = 128;
/// Maximum number of retained commands per session. The oldest finished command and its log are evicted
/// first.
const COMMANDS_MAX: usize = 1000;

#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("session {0:?} already exists")]
    Exists(String),
    #[error("no session {0:?}")]
    Unknown(String),
    #[error("session {0:?} belongs to the sandbox's entrypoint")]
    Reserved(String),
    #[error("a session id must have 1 to {SESSION_ID_BYTES_MAX} bytes")]
    BadId,
    #[error("a sandbox can have at most {SESSIONS_MAX} sessions; delete one first")]
    TooMany,
    #[error("the session already has {QUEUE_MAX} queued commands")]
    QueueFull,
    /// The shell has exited, so the session can only be deleted.
    #[error("the session's shell has ended")]
    Ended,
    /// A sandbox problem, such as a missing shell.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The state of the `/process/session…` routes.
pub struct SessionState {
    pub sandbox: Arc<Sandbox>,
    pub sessions: Arc<Sessions>,
    pub sockets: Arc<SocketLimiter>,
    pub waiters: Arc<Waiters>,
}

pub struct Sessions {
    state_dir: StateDir,
    sessions: Mutex<BTreeMap<String, Arc<Session>>>,
    starting: Reservations,
}

pub struct Session {
    pub id: String,
    state_dir: StateDir,
    serial: AtomicU64,
    commands: Mutex<Vec<Arc<Command>>>,
    /// `None` for the entrypoint session, which accepts no commands.
    shell: Option<Shell>,
}

struct Shell {
    queue: mpsc::Sender<Arc<Command>>,
    process: ShellProcess,
    driver: AbortHandle,
}

impl Sessions {
    pub fn new(state_dir: StateDir) -> Sessions {
        // Clients expect this session even if the image has no entrypoint.
        let entrypoint = Arc::new(Session::new(ENTRYPOINT, state_dir.clone(), None));
        Sessions {
            state_dir,
            sessions: Mutex::new([(ENTRYPOINT.to_owned(), entrypoint)].into()),
            starting: Reservations::default(),
        }
    }

    pub async fn create(
        &self,
        id: &str,
        launcher: &Launcher,
        shell: &Path,
        mut launch: Launch,
    ) -> Result<(), SessionError> {
        if id == ENTRYPOINT {
            return Err(SessionError::Reserved(id.to_owned()));
        }
        if id.is_empty() || id.len() > SESSION_ID_BYTES_MAX {
            return Err(SessionError::BadId);
        }
        let reservation = self.starting.reserve(Some(id)).await;
        if self.lock().contains_key(id) {
            return Err(SessionError::Exists(id.to_owned()));
        }
        if self.lock().len() + reservation.others() >= SESSIONS_MAX {
            return Err(SessionError::TooMany);
        }
        launch.args.push("-s".into());
        let variables = launch.env.take_too_long();
        let running = launcher.start(launch, Input::Piped, Output::StdoutOnly).await?;
        let (queue, queue_rx) = mpsc::channel(QUEUE_MAX);
        let process =
            ShellProcess { pid: running.pid, exit: running.exit.clone(), reaper: launcher.reaper.clone() };
        let driver =
            tokio::spawn(shell::drive(running, shell.to_owned(), variables, queue_rx)).abort_handle();
        let session = Session::new(id, self.state_dir.clone(), Some(Shell { queue, process, driver }));
        self.lock().insert(id.to_owned(), Arc::new(session));
        Ok(())
    }

    /// Runs the image's entrypoint without a shell, as the only command of a reserved session.
    pub async fn start_entrypoint(&self, sandbox: &Sandbox, argv: &[String]) -> io::Result<()> {
        let Some((program, args)) = argv.split_first() else { return Ok(()) };
        let launch = Launch {
            program: program.into(),
            arg0: None,
            args: args.to_vec(),
            env: sandbox.environment.current(),
            cwd: sandbox.resolve(""),
        };
        let session = self.lock()[ENTRYPOINT].clone();
        let command = Arc::new(Command::running(
            ENTRYPOINT_COMMAND.into(),
            argv.join(" "),
            &self.state_dir,
            &sandbox.workers,
        )?);
        let running = sandbox.launcher.start(launch, Input::Empty, Output::Split).await?;
        session.commands.lock().push(command.clone());
        // The task exits with the program.
        tokio::spawn(shell::watch_program(running, command));
        Ok(())
    }

    pub fn find(&self, id: &str) -> Result<Arc<Session>, SessionError> {
        self.lock().get(id).cloned().ok_or_else(|| SessionError::Unknown(id.to_owned()))
    }

    /// Lists all sessions except the entrypoint session.
    pub fn list(&self) -> Vec<Arc<Session>> {
        self.lock().values().filter(|session| session.id != ENTRYPOINT).cloned().collect()
    }

    /// Deletes a session and terminates its shell and its running command. The ID can be reused immediately.
    pub async fn delete(&self, id: &str) -> Result<(), SessionError> {
        if id == ENTRYPOINT {
            return Err(SessionError::Reserved(id.to_owned()));
        }
        let session = self.lock().remove(id).ok_or_else(|| SessionError::Unknown(id.to_owned()))?;
        let shell = session.shell.as_ref().ok_or_else(|| SessionError::Reserved(id.to_owned()))?;
        let earlier = session.commands().iter().find_map(|command| command.earlier_processes());
        shell.process.terminate(earlier.unwrap_or_else(EarlierProcesses::record)).await;
        let exit = shell.process.exit.clone().exited().await;
        shell.driver.abort();
        for command in session.commands() {
            command.finish_if_running(exit.shell_code());
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Session>>> {
        self.sessions.lock()
    }
}

impl Session {
    fn new(id: &str, state_dir: StateDir, shell: Option<Shell>) -> Session {
        Session { id: id.to_owned(), state_dir, serial: AtomicU64::new(0), commands: Mutex::default(), shell }
    }

    pub fn commands(&self) -> Vec<Arc<Command>> {
        self.commands.lock().clone()
    }

    pub fn find(&self, command_id: &str) -> Option<Arc<Command>> {
        self.commands().into_iter().find(|command| command.id == command_id)
    }

    /// Queues a command with empty stdin.
    pub fn run(
        &self,
        text: String,
        launcher: &Launcher,
        workers: &Workers,
    ) -> Result<Arc<Command>, SessionError> {
        self.submit(text, Stdin::Empty, launcher, workers)
    }

    /// Cancels a queued command, or signals the processes of a running command and returns them.
    pub fn signal(&self, command: &Arc<Command>, signal: Signal) -> Vec<Pid> {
        command.cancel(128 + signal.as_raw());
        self.shell.as_ref().map(|shell| shell.process.signal_command(command, signal)).unwrap_or_default()
    }

    /// Returns the shell's pid, or `None` for the entrypoint session.
    pub fn leader(&self) -> Option<Pid> {
        self.shell.as_ref().map(|shell| shell.process.pid)
    }

    /// Waits for the shell to exit. Returns `None` for the entrypoint session.
    pub async fn ended(&self) -> Option<Exit> {
        match &self.shell {
            Some(shell) => Some(shell.process.exit.clone().exited().await),
            None => None,
        }
    }

    /// Queues a command. The shell runs commands in queue order.
    fn submit(
        &self,
        text: String,
        stdin: Stdin,
        launcher: &Launcher,
        workers: &Workers,
    ) -> Result<Arc<Command>, SessionError> {
        let shell = self.shell.as_ref().ok_or_else(|| SessionError::Reserved(self.id.clone()))?;
        if shell.process.exit.status().is_some() {
            return Err(SessionError::Ended);
        }
        let permit = shell.queue.try_reserve().map_err(|error| match error {
            mpsc::error::TrySendError::Full(()) => SessionError::QueueFull,
            mpsc::error::TrySendError::Closed(()) => SessionError::Ended,
        })?;
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        let account = launcher.account();
        let command = Arc::new(Command::queued(
            serial,
            text,
            &self.state_dir,
            stdin,
            (account.uid, account.gid),
            workers,
        )?);
        let mut commands = self.commands.lock();
        if commands.len() >= COMMANDS_MAX
            && let Some(oldest) = commands.iter().position(|command| command.exit_code().is_some())
        {
            commands.remove(oldest);
        }
        commands.push(command.clone());
        permit.send(command.clone());
        Ok(command)
    }
}
