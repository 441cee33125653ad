//! Terminals that clients create, attach to and share: `/process/pty…`.
//!
//! ```text
//! Lazy ──first client──▶ Running ──shell exits──▶ removed; attached clients get the exit status
//! (only with lazyStart)
//! ```
//!
//! Output is sent at the pace of the slowest client. A client that blocks for longer than
//! [`SLOW_CLIENT_TIMEOUT`] is disconnected.

pub mod routes;
mod socket;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustix::process::Signal;
use time::OffsetDateTime;
use tokio::sync::{mpsc, watch};

use super::login_shell::LoginShells;
use crate::child::environment::Variables;
use crate::child::handle::{Process, ProcessOutput, Stdio};
use crate::child::launch::{Launch, Launcher};
use crate::child::output::ring::Ring;
use crate::child::reaper::Exit;
use crate::child::tty::Size;
use crate::http::websocket::SocketLimiter;
use crate::sandbox::Sandbox;

const TERMINALS_MAX: usize = 128;
const ID_BYTES_MAX: usize = 256;
const CLIENTS_MAX: usize = 64;
/// Maximum number of queued output chunks per client.
const CLIENT_CHUNKS_MAX: usize = 32;
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of queued input messages.
const INPUT_MESSAGES_MAX: usize = 64;
/// Recent output, usually the prompt, that is replayed to a newly attached client.
const BACKLOG_BYTES_MAX: usize = 32 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum PtyError {
    #[error("PTY session {0:?} already exists")]
    Exists(String),
    #[error("no PTY session {0:?}")]
    Unknown(String),
    #[error("a PTY session id must have 1 to {ID_BYTES_MAX} bytes")]
    BadId,
    #[error("cols and rows must be between 1 and 1000")]
    BadSize,
    #[error("a sandbox can have at most {TERMINALS_MAX} PTY sessions; delete one first")]
    TooMany,
    #[error("a PTY session can have at most {CLIENTS_MAX} clients")]
    TooManyClients,
    #[error("the PTY session has ended")]
    Ended,
    /// The directory does not exist, or the sandbox has no shell or no PTY support.
    #[error("could not start the shell: {0}")]
    StartMode(io::Error),
}

/// A terminal's exit status, as the protocol reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PtyExit {
    pub code: i32,
    pub reason: Option<String>,
}

impl From<Exit> for PtyExit {
    fn from(exit: Exit) -> PtyExit {
        let code = exit.shell_code();
        let reason = match (exit, code) {
            (_, 0) => None,
            (_, 137) => Some("SIGKILL".to_owned()),
            (_, 130) => Some("Ctrl+C".to_owned()),
            (_, 143) => Some("SIGTERM".to_owned()),
            (Exit::Signal(number), _) => Some(format!("signal {number}")),
            (Exit::Code(_), _) => Some("non-zero exit".to_owned()),
        };
        PtyExit { code, reason }
    }
}

/// The state of the `/process/pty…` routes and of the web terminal.
pub struct PtyState {
    pub sandbox: Arc<Sandbox>,
    pub terminals: Arc<Terminals>,
    pub login_shells: LoginShells,
    pub sockets: Arc<SocketLimiter>,
}

#[derive(Default)]
pub struct Terminals {
    terminals: Mutex<BTreeMap<String, Arc<Terminal>>>,
    /// IDs of terminals whose shell has exited, oldest first. Distinguishes "ended" from "unknown".
    ended: Mutex<VecDeque<String>>,
}

pub struct TerminalSpec {
    pub id: String,
    pub cwd: PathBuf,
    pub envs: Variables,
    pub size: Size,
    pub start: StartMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    Immediate,
    /// Start when the first client attaches.
    Lazy,
}

pub struct Terminal {
    pub id: String,
    pub cwd: PathBuf,
    pub envs: Variables,
    pub created_at: OffsetDateTime,
    pub start: StartMode,
    /// Locked while the shell starts, so that other clients wait for it.
    launch: tokio::sync::Mutex<Option<Launch>>,
    size: Mutex<Size>,
    shell: Mutex<Shell>,
    clients: Mutex<Clients>,
    exited: watch::Sender<Option<PtyExit>>,
}

enum Shell {
    /// The terminal is lazy, or its shell is starting.
    Pending,
    Running {
        process: Process,
        input: mpsc::Sender<Bytes>,
    },
    Closed,
}

/// Removes a terminal whose start has failed or was cancelled.
struct StartGuard<'a> {
    terminals: &'a Terminals,
    terminal: &'a Arc<Terminal>,
}

impl Drop for StartGuard<'_> {
    fn drop(&mut self) {
        let mut shell = lock(&self.terminal.shell);
        if matches!(*shell, Shell::Pending) {
            *shell = Shell::Closed;
            self.terminals.remove(self.terminal);
        }
    }
}

#[derive(Default)]
struct Clients {
    last_id: u64,
    attached: Vec<Client>,
    backlog: Ring<BACKLOG_BYTES_MAX>,
}

#[derive(Clone)]
struct Client {
    id: u64,
    output: mpsc::Sender<Bytes>,
    was_slow: Arc<AtomicBool>,
}

/// A client's handle to a terminal's input, output and exit status.
pub struct Attached {
    pub output: mpsc::Receiver<Bytes>,
    pub was_slow: Arc<AtomicBool>,
    pub exited: watch::Receiver<Option<PtyExit>>,
    pub input: mpsc::Sender<Bytes>,
}

impl Terminals {
    pub async fn create(
        self: &Arc<Self>,
        spec: TerminalSpec,
        launch: Launch,
        launcher: &Launcher,
    ) -> Result<Arc<Terminal>, PtyError> {
        if spec.id.is_empty() || spec.id.len() > ID_BYTES_MAX {
            return Err(PtyError::BadId);
        }
        let terminal = Arc::new(Terminal {
            id: spec.id,
            cwd: spec.cwd,
            envs: spec.envs,
            created_at: OffsetDateTime::now_utc(),
            start: spec.start,
            launch: tokio::sync::Mutex::new(Some(launch)),
            size: Mutex::new(spec.size),
            shell: Mutex::new(Shell::Pending),
            clients: Mutex::default(),
            exited: watch::Sender::new(None),
        });
        {
            let mut terminals = self.lock();
            if terminals.contains_key(&terminal.id) {
                return Err(PtyError::Exists(terminal.id.clone()));
            }
            if terminals.len() >= TERMINALS_MAX {
                return Err(PtyError::TooMany);
            }
            terminals.insert(terminal.id.clone(), terminal.clone());
        }
        if terminal.start == StartMode::Immediate {
            self.start(&terminal, launcher).await?;
        }
        Ok(terminal)
    }

    pub fn find(&self, id: &str) -> Result<Arc<Terminal>, PtyError> {
        self.lock().get(id).cloned().ok_or_else(|| PtyError::Unknown(id.to_owned()))
    }

    /// Like [`Terminals::find`], but returns [`PtyError::Ended`] for a terminal that exited recently.
    pub fn find_live(&self, id: &str) -> Result<Arc<Terminal>, PtyError> {
        self.find(id).map_err(|unknown| match lock(&self.ended).iter().any(|ended| ended == id) {
            true => PtyError::Ended,
            false => unknown,
        })
    }

    pub fn list(&self) -> Vec<Arc<Terminal>> {
        self.lock().values().cloned().collect()
    }

    /// Kills the terminal's processes. The ID can be reused immediately.
    pub fn delete(&self, id: &str) -> Result<(), PtyError> {
        let terminal = self.lock().remove(id).ok_or_else(|| PtyError::Unknown(id.to_owned()))?;
        let mut shell = lock(&terminal.shell);
        match &*shell {
            Shell::Running { process, .. } => process.kill(),
            // The shell has not started or has closed the terminal, so it has no exit status yet.
            Shell::Pending | Shell::Closed => {
                *shell = Shell::Closed;
                terminal.finish(Exit::Signal(Signal::KILL.as_raw()));
            }
        }
        Ok(())
    }

    /// Attaches a client, starting a lazy terminal first. A terminal that fails to start is removed.
    pub async fn attach(
        self: &Arc<Self>,
        terminal: &Arc<Terminal>,
        launcher: &Launcher,
    ) -> Result<Attached, PtyError> {
        self.start(terminal, launcher).await?;
        terminal.attach()
    }

    async fn start(self: &Arc<Self>, terminal: &Arc<Terminal>, launcher: &Launcher) -> Result<(), PtyError> {
        let mut pending = terminal.launch.lock().await;
        let Some(launch) = pending.take() else { return Ok(()) };
        let _guard = StartGuard { terminals: self, terminal };
        let size = terminal.size();
        let started = Process::start(launcher, launch, Stdio::Terminal(size)).await;
        let (process, output) = started.map_err(PtyError::StartMode)?;
        // A client may have deleted or resized the terminal in the meantime.
        if matches!(*lock(&terminal.shell), Shell::Closed) {
            process.kill();
            return Err(PtyError::Ended);
        }
        if terminal.size() != size {
            let _ = process.resize(terminal.size());
        }
        let (input, input_rx) = mpsc::channel(INPUT_MESSAGES_MAX);
        *lock(&terminal.shell) = Shell::Running { process: process.clone(), input };
        tokio::spawn(self.clone().run(terminal.clone(), process, output, input_rx));
        Ok(())
    }

    /// Removes a terminal, unless it was deleted and its ID may have been reused. Returns whether it did.
    fn remove(&self, terminal: &Arc<Terminal>) -> bool {
        let mut terminals = self.lock();
        let is_current = terminals.get(&terminal.id).is_some_and(|current| Arc::ptr_eq(current, terminal));
        is_current && terminals.remove(&terminal.id).is_some()
    }

    /// Forwards input and output until the shell exits, then notifies the clients.
    async fn run(
        self: Arc<Self>,
        terminal: Arc<Terminal>,
        process: Process,
        mut output: ProcessOutput,
        mut input: mpsc::Receiver<Bytes>,
    ) {
        let forward_input = async {
            while let Some(bytes) = input.recv().await {
                if process.write(&bytes).await.is_err() {
                    break;
                }
            }
            std::future::pending().await
        };

        let forward_output = async {
            while let Some((_, bytes)) = output.next().await {
                terminal.broadcast(bytes).await;
            }
        };
        tokio::select! {
            () = forward_output => {}
            () = forward_input => {}
        }
        // If the shell is still running, closing the terminal makes it exit.
        *lock(&terminal.shell) = Shell::Closed;
        drop(output);
        let exit = process.exited().await;
        if self.remove(&terminal) {
            let mut ended = lock(&self.ended);
            ended.push_back(terminal.id.clone());
            if ended.len() > TERMINALS_MAX {
                ended.pop_front();
            }
        }
        terminal.finish(exit);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Terminal>>> {
        lock(&self.terminals)
    }
}

impl Terminal {
    pub fn size(&self) -> Size {
        *lock(&self.size)
    }

    pub fn is_active(&self) -> bool {
        matches!(&*lock(&self.shell), Shell::Running { process, .. } if process.is_running())
    }

    pub fn resize(&self, size: Size) -> Result<(), PtyError> {
        if self.exited.borrow().is_some() {
            return Err(PtyError::Ended);
        }
        *lock(&self.size) = size;
        match &*lock(&self.shell) {
            Shell::Running { process, .. } => process.resize(size).map_err(|_| PtyError::Ended),
            // The shell gets this size when it has started.
            Shell::Pending => Ok(()),
            Shell::Closed => Err(PtyError::Ended),
        }
    }

    fn attach(&self) -> Result<Attached, PtyError> {
        let input = match &*lock(&self.shell) {
            Shell::Running { input, .. } => input.clone(),
            Shell::Pending | Shell::Closed => return Err(PtyError::Ended),
        };
        let mut clients = lock(&self.clients);
        if clients.attached.len() >= CLIENTS_MAX {
            return Err(PtyError::TooManyClients);
        }
        let (sender, output) = mpsc::channel(CLIENT_CHUNKS_MAX);
        let was_slow = Arc::new(AtomicBool::new(false));
        let backlog = Bytes::copy_from_slice(clients.backlog.bytes());
        if !backlog.is_empty() {
            // This cannot fail, because the channel is empty.
            let _ = sender.try_send(backlog);
        }
        clients.last_id += 1;
        let client_id = clients.last_id;
        clients.attached.push(Client { id: client_id, output: sender, was_slow: was_slow.clone() });
        Ok(Attached { output, was_slow, exited: self.exited.subscribe(), input })
    }

    async fn broadcast(&self, chunk: Bytes) {
        let clients = {
            let mut clients = lock(&self.clients);
            clients.backlog.push(&chunk);
            clients.attached.clone()
        };
        for client in clients {
            let error = match client.output.send_timeout(chunk.clone(), SLOW_CLIENT_TIMEOUT).await {
                Ok(()) => continue,
                Err(error) => error,
            };
            if matches!(error, mpsc::error::SendTimeoutError::Timeout(_)) {
                client.was_slow.store(true, Ordering::Relaxed);
            }
            lock(&self.clients).attached.retain(|attached| attached.id != client.id);
        }
    }

    fn finish(&self, exit: Exit) {
        self.exited.send_replace(Some(exit.into()));
        // Clients see their channel close after reading the buffered output.
        lock(&self.clients).attached.clear();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_maps_to_the_protocol_code_and_reason() {
        for (exit, code, reason) in [
            (Exit::Code(0), 0, None),
            (Exit::Code(3), 3, Some("non-zero exit")),
            (Exit::Code(130), 130, Some("Ctrl+C")),
            (Exit::Signal(9), 137, Some("SIGKILL")),
            (Exit::Signal(15), 143, Some("SIGTERM")),
            (Exit::Signal(11), 139, Some("signal 11")),
        ] {
            assert_eq!(PtyExit::from(exit), PtyExit { code, reason: reason.map(str::to_owned) });
        }
    }
}
