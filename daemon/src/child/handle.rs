//! The handle of a process on pipes or a terminal. Jobs, terminals, SSH channels and E2B commands are adapters
//! between it and their protocols.
//!
//! A [`Process`] sends input, signals and resizes, and may be kept after the process has exited. Its
//! [`ProcessOutput`] owns the pipes or the terminal: dropping it closes them, and fails any blocked write.

#[cfg(test)]
mod tests;

use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::{Mutex, watch};

use super::launch::{Input, Launch, Launcher, Output, Running};
use super::output::interleaved::{Interleaved, Source};
use super::output::split::{ReadUntil, Split};
use super::output::terminal::PtyReader;
use super::reaper::{Exit, ExitWatch, Reaper};
use super::tree::ProcessTree;
use super::tty::{self, Master, Size};
use crate::limits::LimitWatch;

/// What a process's standard streams are connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stdio {
    /// A new controlling terminal, whose output counts as stdout.
    Terminal(Size),
    /// Pipes for stdout and stderr that are read in the order of writes.
    Interleaved(Input),
    /// Independent pipes for stdout and stderr.
    Split(Input, ReadUntil),
    /// One pipe for both streams, which counts as stdout.
    Merged(Input),
}

/// The recipients of a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The terminal's foreground process group, or the process's group if there is none.
    Foreground,
    /// The process's group, and also the terminal's foreground process group.
    Groups,
    /// Every process in the session, including those that outlive its leader.
    Session,
}

/// The reason why a write or a resize failed.
#[derive(Debug, thiserror::Error)]
pub enum HandleError {
    #[error("the process has no input")]
    NoInput,
    #[error("the process has no terminal")]
    NoTerminal,
    /// The [`ProcessOutput`] was dropped.
    #[error("the process has ended")]
    Closed,
    /// Usually, the process has closed its end.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// A session leader. Dropping the handle does not affect the process.
#[derive(Clone)]
pub struct Process {
    pid: Pid,
    exit: ExitWatch,
    reaper: Reaper,
    has_terminal: bool,
    input: Weak<InputEnd>,
    /// Closes when the [`ProcessOutput`] is dropped.
    open: watch::Receiver<()>,
}

struct InputEnd {
    /// The lock also keeps concurrent writes to the terminal from interleaving.
    pipe: Mutex<Option<pipe::Sender>>,
    terminal: Option<Arc<Master>>,
}

/// A process's output, with the notices of [`crate::limits`].
pub struct ProcessOutput {
    reader: Reader,
    exit: ExitWatch,
    /// `None` once the output has ended, or if the reader adds the notices itself.
    limits: Option<LimitWatch>,
    /// The stream for a notice, and the last byte before it.
    notice_source: Source,
    last_byte: Option<u8>,
    _input: Arc<InputEnd>,
    _open: watch::Sender<()>,
}

enum Reader {
    Terminal(PtyReader),
    Interleaved(Box<Interleaved>),
    Split(Box<Split>),
    Ended,
}

impl Process {
    /// Cancelling the start kills the process.
    pub async fn start(
        launcher: &Launcher,
        launch: Launch,
        stdio: Stdio,
    ) -> io::Result<(Process, ProcessOutput)> {
        let limits = LimitWatch::start();
        let split = |mut running: Running, until| {
            let pipes = Split::new([running.stdout.take(), running.stderr.take()], &running.exit, until);
            (running, Reader::Split(Box::new(pipes)))
        };
        let mut terminal = None;
        let (running, reader) = match stdio {
            Stdio::Split(input, until) => split(launcher.start(launch, input, Output::Split).await?, until),
            Stdio::Merged(input) => {
                split(launcher.start(launch, input, Output::Merged).await?, ReadUntil::Exit)
            }
            Stdio::Interleaved(input) => {
                let (running, pipes) = launcher.start_interleaved(launch, input, None).await?;
                (running, Reader::Interleaved(Box::new(pipes)))
            }
            Stdio::Terminal(size) => {
                let (master, slave) = tty::open(launcher.account().uid, size)?;
                let running = launcher.start_on_terminal(launch, slave).await?;
                let master = terminal.insert(Arc::new(master)).clone();
                let reader = PtyReader::new(master, running.exit.clone(), limits);
                (running, Reader::Terminal(reader))
            }
        };
        let has_terminal = terminal.is_some();
        let input = Arc::new(InputEnd { pipe: Mutex::new(running.stdin), terminal });
        let open = watch::Sender::new(());
        let process = Process {
            pid: running.pid,
            exit: running.exit.clone(),
            reaper: launcher.reaper.clone(),
            has_terminal,
            input: Arc::downgrade(&input),
            open: open.subscribe(),
        };
        let output = ProcessOutput {
            reader,
            exit: running.exit,
            limits: (!has_terminal).then_some(limits),
            notice_source: if matches!(stdio, Stdio::Merged(_)) { Source::Stdout } else { Source::Stderr },
            last_byte: None,
            _input: input,
            _open: open,
        };
        Ok((process, output))
    }

    pub fn pid(&self) -> Pid {
        self.pid
    }

    pub fn has_terminal(&self) -> bool {
        self.has_terminal
    }

    pub fn is_running(&self) -> bool {
        self.exit.status().is_none()
    }

    /// Waits for the process to exit. Some of its output may still be unread.
    pub async fn exited(&self) -> Exit {
        self.exit.clone().exited().await
    }

    /// Writes input, and waits while the process does not read. If cancelled, a part may have been written.
    pub async fn write(&self, bytes: &[u8]) -> Result<(), HandleError> {
        let input = self.input.upgrade().ok_or(HandleError::Closed)?;
        let write = async {
            let mut pipe = input.pipe.lock().await;
            match (&input.terminal, &mut *pipe) {
                (Some(master), _) => Ok(master.write_all(bytes).await?),
                (None, Some(pipe)) => Ok(pipe.write_all(bytes).await?),
                (None, None) => Err(HandleError::NoInput),
            }
        };
        let mut open = self.open.clone();
        tokio::select! {
            biased;
            written = write => written,
            _ = open.changed() => Err(HandleError::Closed),
        }
    }

    /// Closes the input pipe after earlier writes. A terminal is not affected, because it has no end of input.
    pub async fn close_input(&self) {
        if let Some(input) = self.input.upgrade() {
            input.pipe.lock().await.take();
        }
    }

    pub fn resize(&self, size: Size) -> Result<(), HandleError> {
        if !self.has_terminal {
            return Err(HandleError::NoTerminal);
        }
        Ok(self.terminal().ok_or(HandleError::Closed)?.resize(size)?)
    }

    /// Sends a signal. Recipients that have exited are ignored.
    pub fn signal(&self, target: Target, signal: Signal) {
        let foreground = || self.terminal()?.foreground();
        match target {
            Target::Foreground => match foreground() {
                Some(group) => drop(kill_process_group(group, signal)),
                None => self.reaper.signal_group(self.pid, signal),
            },
            Target::Groups => {
                if let Some(group) = foreground().filter(|group| *group != self.pid) {
                    let _ = kill_process_group(group, signal);
                }
                self.reaper.signal_group(self.pid, signal);
            }
            Target::Session => self.reaper.signal_session(self.pid, signal),
        }
    }

    /// Signals the command that is running, and returns the recipients. On a terminal, that excludes the
    /// background jobs of earlier commands, and the recipients are not known.
    pub fn signal_command(&self, signal: Signal) -> Vec<Pid> {
        if self.has_terminal {
            self.signal(Target::Groups, signal);
            return Vec::new();
        }
        ProcessTree::of_leaders(&self.reaper, [self.pid]).signal(signal)
    }

    /// Kills the whole process tree.
    pub fn kill(&self) {
        ProcessTree::of_leaders(&self.reaper, [self.pid]).kill();
    }

    fn terminal(&self) -> Option<Arc<Master>> {
        self.input.upgrade()?.terminal.clone()
    }
}

impl ProcessOutput {
    /// Returns the next chunk, or `None` at the end of the output. On pipes, the output ends only after the
    /// process has exited. On a terminal, it also ends when no process has the terminal open.
    pub async fn next(&mut self) -> Option<(Source, Bytes)> {
        let is_ordered = matches!(self.reader, Reader::Interleaved(_));
        let copy = |(source, bytes): (Source, &[u8])| (source, Bytes::copy_from_slice(bytes));
        let chunk = match &mut self.reader {
            Reader::Terminal(terminal) => terminal.next().await.map(|bytes| copy((Source::Stdout, bytes))),
            Reader::Interleaved(pipes) => pipes.next().await.map(copy),
            Reader::Split(pipes) => pipes.next().await,
            Reader::Ended => None,
        };
        let Some((source, bytes)) = chunk else { return self.finish().await };
        if is_ordered || source == self.notice_source {
            self.last_byte = bytes.last().copied();
        }
        Some((source, bytes))
    }

    /// Releases the reader, and returns the notice for a limit that made the process fail.
    async fn finish(&mut self) -> Option<(Source, Bytes)> {
        self.reader = Reader::Ended;
        let limits = self.limits?;
        let exit = self.exit.exited().await;
        self.limits = None;
        let notice = limits.exit_notice(exit.shell_code())?;
        Some((self.notice_source, notice.after(self.last_byte).into()))
    }
}
