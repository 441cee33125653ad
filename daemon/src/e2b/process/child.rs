//! One process, attached to pipes or to a terminal.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::Mutex;

use super::fanout::Fanout;
use super::messages::{Config, InputData, StartRequest, data_event, end_event};
use crate::child::environment::DEFAULT_TERM;
use crate::child::launch::{Input, Launch, Output, Running};
use crate::child::output::CHUNK_BYTES;
use crate::child::output::drain::DrainOnDrop;
use crate::child::output::terminal::PtyReader;
use crate::child::reaper::{Exit, ExitWatch};
use crate::child::tty::{self, Master, Size};
use crate::e2b::Reply;
use crate::e2b::caller::Caller;
use crate::e2b::connect::Deadline;
use crate::exec::request_env::checked_program_envs;
use crate::http::errors::ApiError;
use crate::limits::LimitWatch;

const TAG_BYTES_MAX: usize = 1024;
/// How long SIGKILL waits for the exit, so that the client's next call no longer finds the process.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// If children keep a killed process's pipes open, reading stops after this much idle time.
const AFTER_KILL_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

pub struct Child {
    pub config: Config,
    pub tag: Option<String>,
    pub events: Fanout,
    pid: Pid,
    exit: ExitWatch,
    limits: LimitWatch,
    /// The lock also keeps concurrent writes to the terminal from interleaving.
    stdin: Mutex<Option<pipe::Sender>>,
    terminal: Option<Arc<Master>>,
}

/// The output pipes. A process on a terminal has neither.
pub struct Pipes {
    stdout: Option<pipe::Receiver>,
    stderr: Option<pipe::Receiver>,
}

impl Child {
    pub fn spawn(caller: &Caller, request: StartRequest) -> Reply<(Arc<Child>, Pipes)> {
        if request.tag.as_ref().is_some_and(|tag| tag.len() > TAG_BYTES_MAX) {
            return Err(ApiError::bad_request(format!("a tag can have at most {TAG_BYTES_MAX} bytes")));
        }
        let Config { cmd, args, envs, cwd } = &request.process;
        let cwd = caller.resolve(cwd.as_deref().unwrap_or_default())?;
        let terminal = request.pty.is_some().then_some(DEFAULT_TERM);
        let env = caller.environment(terminal, checked_program_envs(Some(envs.clone()))?);
        let launch = Launch { program: cmd.into(), arg0: None, args: args.clone(), env, cwd: cwd.clone() };
        let limits = LimitWatch::start();
        let (Running { pid, exit, stdin, stdout, stderr }, terminal) = start(caller, launch, &request)
            .map_err(|error| {
                ApiError::process_start_failed(format!(
                    "could not start {cmd:?} in {}: {error}",
                    cwd.display()
                ))
            })?;
        let StartRequest { process: config, tag, .. } = request;
        let child = Child {
            config,
            tag,
            events: Fanout::default(),
            pid,
            exit,
            limits,
            stdin: Mutex::new(stdin),
            terminal,
        };
        Ok((Arc::new(child), Pipes { stdout, stderr }))
    }

    pub fn pid(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    pub fn is_running(&self) -> bool {
        self.exit.status().is_none()
    }

    async fn exited(&self) -> Exit {
        self.exit.clone().exited().await
    }

    /// Signals only the process itself, as E2B does.
    pub async fn signal(&self, signal: Signal) {
        // A process without a status has not been reaped, so its pid cannot have been reused.
        if self.is_running() && kill_process(self.pid, signal).is_ok() && signal == Signal::KILL {
            let _ = tokio::time::timeout(KILL_TIMEOUT, self.exited()).await;
        }
    }

    /// Waits until the process has accepted the input or has exited.
    pub async fn write(&self, input: InputData) -> Reply<()> {
        let mut stdin = self.stdin.lock().await;
        let write = async {
            let written = match (input, stdin.as_mut()) {
                (InputData::Pty(bytes), _) => self.terminal()?.write_all(&bytes).await,
                (InputData::Stdin(bytes), Some(pipe)) => pipe.write_all(&bytes).await,
                (InputData::Stdin(_), None) => {
                    return Err(ApiError::gone("the process has no open stdin; start it with stdin enabled"));
                }
            };
            written.map_err(|error| ApiError::gone(format!("the process no longer accepts input: {error}")))
        };
        tokio::select! {
            biased;
            written = write => written,
            _ = self.exited() => Err(ApiError::gone("the process exited before it read the input")),
        }
    }

    pub async fn close_stdin(&self) -> Reply<()> {
        if self.terminal.is_some() {
            return Err(ApiError::bad_request("a terminal's input cannot be closed; send Ctrl-D instead"));
        }
        *self.stdin.lock().await = None;
        Ok(())
    }

    pub fn resize(&self, size: Size) -> Reply<()> {
        self.terminal()?
            .resize(size)
            .map_err(|error| ApiError::gone(format!("could not resize the terminal: {error}")))
    }

    fn terminal(&self) -> Reply<&Master> {
        self.terminal.as_deref().ok_or_else(|| ApiError::bad_request("the process has no terminal"))
    }

    /// Forwards the output, kills the process at the deadline, and returns the end event.
    pub async fn supervise(&self, pipes: Pipes, deadline: Deadline) -> Bytes {
        tokio::select! {
            () = self.forward_until_exit(pipes) => {}
            () = deadline.expired() => self.signal(Signal::KILL).await,
        }
        end_event(self.exited().await)
    }

    async fn forward_until_exit(&self, pipes: Pipes) {
        if let Some(master) = &self.terminal {
            let mut reader = PtyReader::new(master.clone(), self.exit.clone());
            while let Some(chunk) = reader.next().await {
                self.events.send(data_event("pty", chunk)).await;
            }
            self.exited().await;
            return;
        }
        let (_, last_byte) = tokio::join!(
            self.forward_pipe("stdout", pipes.stdout),
            self.forward_pipe("stderr", pipes.stderr)
        );
        if let Some(notice) = self.limits.exit_notice(self.exited().await.shell_code()) {
            self.events.send(data_event("stderr", notice.after(last_byte).as_bytes())).await;
        }
    }

    /// Forwards a pipe and returns its last byte. As at E2B, this includes the output that background children
    /// write after a normal exit.
    async fn forward_pipe(&self, name: &str, pipe: Option<pipe::Receiver>) -> Option<u8> {
        let (mut pipe, mut buffer, mut last_byte) = (DrainOnDrop::new(pipe?), vec![0; CHUNK_BYTES], None);
        loop {
            let length = tokio::select! {
                biased;
                length = pipe.read(&mut buffer) => length,
                () = self.idle_after_kill() => 0,
            };
            if length == 0 {
                return last_byte;
            }
            last_byte = Some(buffer[length - 1]);
            self.events.send(data_event(name, &buffer[..length])).await;
        }
    }

    async fn idle_after_kill(&self) {
        match self.exited().await {
            Exit::Signal(_) => tokio::time::sleep(AFTER_KILL_IDLE_TIMEOUT).await,
            Exit::Code(_) => std::future::pending().await,
        }
    }
}

fn start(
    caller: &Caller,
    launch: Launch,
    request: &StartRequest,
) -> io::Result<(Running, Option<Arc<Master>>)> {
    let launcher = caller.state.sandbox.launcher.for_account(caller.account.clone());
    let Some(pty) = &request.pty else {
        let input = if request.stdin == Some(false) { Input::Empty } else { Input::Piped };
        return Ok((launcher.start(launch, input, Output::Split)?, None));
    };
    let (master, slave) = tty::open(caller.account.uid, pty.size())?;
    Ok((launcher.start_on_terminal(launch, slave)?, Some(Arc::new(master))))
}
