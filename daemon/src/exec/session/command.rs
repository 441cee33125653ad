//! One command of a session: its text, log, standard input and completion state.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;

use super::log::{Log, Source};
use super::watch;
use crate::child::tree::EarlierProcesses;
use crate::state_dir::{ScratchDir, StateDir};
use crate::sys::workers::Workers;

/// Timeout for writing to a command that is not reading its input.
const INPUT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stdin {
    /// Reads return EOF immediately.
    Empty,
    /// Accepts input until the command finishes.
    Open { echo: Echo },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Echo {
    ToLog,
    Off,
}

#[derive(Debug, thiserror::Error)]
pub enum InputError {
    #[error("the command has ended")]
    Ended,
    #[error("a synchronous command does not accept input")]
    NoInput,
    #[error("the command did not read its input within the timeout of {} s", INPUT_TIMEOUT.as_secs())]
    NotRead,
}

/// The state specific to a command that runs in a session's shell.
pub struct ShellCommand {
    pub serial: u64,
    pub dir: PathBuf,
    pub stdin: Stdin,
}

pub struct Command {
    pub id: String,
    pub text: String,
    pub log: Arc<Log>,
    /// `None` for the entrypoint.
    pub in_shell: Option<ShellCommand>,
    input: tokio::sync::Mutex<Option<pipe::Sender>>,
    exit_code: watch::Sender<Option<i32>>,
    has_started: watch::Sender<bool>,
    /// Set while a shell runs the command.
    earlier_processes: Mutex<Option<EarlierProcesses>>,
    /// Holds the output FIFOs until the driver takes them.
    pub fifos: Mutex<Option<OutputFifos>>,
    /// Holds the log and the files of [`ShellCommand`].
    _dir: Option<ScratchDir>,
}

/// The daemon's ends of a command's output FIFOs. `keep_open` prevents EOF until the shell has opened them.
pub struct OutputFifos {
    pub stdout: pipe::Receiver,
    pub stderr: pipe::Receiver,
    pub keep_open: [pipe::Sender; 2],
}

impl Command {
    /// Returns a command that runs without a shell.
    pub fn running(id: String, text: String, state_dir: &StateDir, workers: &Workers) -> io::Result<Command> {
        let (dir, log) = state_dir.create(|dir| Log::create(dir, workers.clone()))?;
        Ok(Command::without_shell(id, text, log, Some(dir)))
    }

    fn without_shell(id: String, text: String, log: Log, dir: Option<ScratchDir>) -> Command {
        Command {
            id,
            text,
            log: Arc::new(log),
            in_shell: None,
            input: Default::default(),
            exit_code: watch::Sender::new(None),
            has_started: watch::Sender::new(true),
            earlier_processes: Mutex::default(),
            fifos: Mutex::default(),
            _dir: dir,
        }
    }

    /// Returns a finished command with an empty log.
    pub fn empty(workers: &Workers) -> Command {
        let command =
            Command::without_shell(String::new(), String::new(), Log::in_memory(workers.clone()), None);
        command.finish_if_running(0);
        command
    }

    /// Creates the script and FIFOs, accessible only to `owner` (uid, gid).
    pub fn queued(
        serial: u64,
        text: String,
        state_dir: &StateDir,
        stdin: Stdin,
        owner: (u32, u32),
        workers: &Workers,
    ) -> io::Result<Command> {
        let (dir, log) = state_dir.create(|dir| {
            write_script(&dir.join("script"), &text, owner)?;
            for name in ["out", "err"].into_iter().chain((stdin != Stdin::Empty).then_some("in")) {
                make_fifo(&dir.join(name), owner)?;
            }
            Log::create(dir, workers.clone())
        })?;
        let options = pipe::OpenOptions::new();
        let (stdout, stderr) =
            (options.open_receiver(dir.join("out"))?, options.open_receiver(dir.join("err"))?);
        let keep_open = [options.open_sender(dir.join("out"))?, options.open_sender(dir.join("err"))?];
        let input = match stdin {
            Stdin::Empty => None,
            Stdin::Open { .. } => {
                // Opening read-write does not block, and lets input be buffered before the command starts.
                Some(pipe::OpenOptions::new().read_write(true).open_sender(dir.join("in"))?)
            }
        };
        Ok(Command {
            id: uuid::Uuid::new_v4().to_string(),
            text,
            log: Arc::new(log),
            in_shell: Some(ShellCommand { serial, dir: dir.to_path_buf(), stdin }),
            input: tokio::sync::Mutex::new(input),
            exit_code: watch::Sender::new(None),
            has_started: watch::Sender::new(false),
            earlier_processes: Mutex::default(),
            fifos: Mutex::new(Some(OutputFifos { stdout, stderr, keep_open })),
            _dir: Some(dir),
        })
    }

    pub fn exit_code(&self) -> Option<i32> {
        *self.exit_code.borrow()
    }

    pub fn watch_exit_code(&self) -> watch::Receiver<Option<i32>> {
        self.exit_code.subscribe()
    }

    pub async fn write_input(&self, data: &str) -> Result<(), InputError> {
        if self.exit_code().is_some() {
            return Err(InputError::Ended);
        }
        let mut line = data.as_bytes().to_vec();
        if line.last() != Some(&b'\n') {
            line.push(b'\n');
        }
        let mut input = self.input.lock().await;
        let Some(pipe) = input.as_mut() else {
            return Err(if self.exit_code().is_some() { InputError::Ended } else { InputError::NoInput });
        };
        let written = tokio::time::timeout(INPUT_TIMEOUT, pipe.write_all(&line)).await;
        match written {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(InputError::Ended),
            Err(_) => return Err(InputError::NotRead),
        }
        drop(input);
        if matches!(
            self.in_shell.as_ref().map(|in_shell| in_shell.stdin),
            Some(Stdin::Open { echo: Echo::ToLog })
        ) {
            self.log.append(Source::Stdout, &line).await;
        }
        Ok(())
    }

    /// Closes stdin. Later writes fail.
    pub async fn close_input(&self) {
        self.input.lock().await.take();
    }

    /// Returns the processes that existed when the command started, or `None` unless it is running.
    pub fn earlier_processes(&self) -> Option<EarlierProcesses> {
        self.earlier_processes.lock().clone()
    }

    pub fn finish_if_running(&self, exit_code: i32) {
        *self.earlier_processes.lock() = None;
        self.exit_code.send_if_modified(|current| {
            let is_running = current.is_none();
            if is_running {
                *current = Some(exit_code);
            }
            is_running
        });
    }

    /// Removes the script and the FIFOs, but keeps the log.
    pub fn remove_pipes(&self) {
        if let Some(in_shell) = &self.in_shell {
            for name in ["script", "in", "out", "err"] {
                // Not every command has all of these files.
                let _ = std::fs::remove_file(in_shell.dir.join(name));
            }
        }
    }

    /// Marks the command as started and returns its FIFOs, or `None` if it was cancelled.
    pub fn start(&self) -> Option<OutputFifos> {
        let fifos = self.take_fifos();
        if fifos.is_some() {
            *self.earlier_processes.lock() = Some(EarlierProcesses::record());
            self.has_started.send_replace(true);
        }
        fifos
    }

    /// Waits until the command has started, or has finished without starting.
    pub async fn dequeued(&self) {
        let (mut has_started, mut exit_code) = (self.has_started.subscribe(), self.watch_exit_code());
        // The channels cannot close, because `self` owns the senders.
        tokio::select! {
            _ = has_started.wait_for(|has_started| *has_started) => {}
            _ = exit_code.wait_for(Option::is_some) => {}
        }
    }

    /// Cancels the command if it is still queued.
    pub fn cancel(&self, exit_code: i32) {
        if self.take_fifos().is_some() {
            self.finish_if_running(exit_code);
        }
    }

    fn take_fifos(&self) -> Option<OutputFifos> {
        self.fifos.lock().take()
    }
}

fn write_script(path: &Path, text: &str, owner: (u32, u32)) -> io::Result<()> {
    let mut script = OpenOptions::new().write(true).create_new(true).mode(0o400).open(path)?;
    writeln!(script, "{text}")?;
    chown(path, Some(owner.0), Some(owner.1))
}

fn make_fifo(path: &Path, owner: (u32, u32)) -> io::Result<()> {
    mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    chown(path, Some(owner.0), Some(owner.1))
}
