//! Adapts a process handle to E2B's requests and events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustix::process::Signal;

use super::fanout::Fanout;
use super::messages::{Config, InputData, StartRequest, data_event, end_event};
use crate::child::environment::DEFAULT_TERM;
use crate::child::handle::{HandleError, Process, ProcessOutput, Stdio};
use crate::child::launch::{Input, Launch};
use crate::child::output::interleaved::Source;
use crate::child::output::split::ReadUntil;
use crate::child::tty::Size;
use crate::e2b::caller::Caller;
use crate::e2b::connect::Deadline;
use crate::e2b::{Reply, login};
use crate::exec::request_env::checked_program_envs;
use crate::http::errors::ApiError;

const TAG_BYTES_MAX: usize = 1024;
/// How long SIGKILL waits for the exit, so that the client's next call no longer finds the process.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Child {
    pub config: Config,
    pub tag: Option<String>,
    pub events: Fanout,
    process: Process,
}

impl Child {
    pub async fn spawn(caller: &Caller, request: StartRequest) -> Reply<(Arc<Child>, ProcessOutput)> {
        if request.tag.as_ref().is_some_and(|tag| tag.len() > TAG_BYTES_MAX) {
            return Err(ApiError::bad_request(format!("a tag can have at most {TAG_BYTES_MAX} bytes")));
        }
        let Config { cmd, args, envs, cwd } = &request.process;
        let cwd = caller.resolve(cwd.as_deref().unwrap_or_default())?;
        let terminal = request.pty.is_some().then_some(DEFAULT_TERM);
        let env = caller.environment(terminal, checked_program_envs(Some(envs.clone()))?);
        let mut launch =
            Launch { program: cmd.into(), arg0: None, args: args.clone(), env, cwd: cwd.clone() };
        login::redirect(&mut launch, &caller.state.login_shells.e2b_startup_file());
        let input = if request.stdin == Some(false) { Input::Empty } else { Input::Piped };
        let stdio = match &request.pty {
            Some(pty) => Stdio::Terminal(pty.size()),
            // As at E2B, the output includes what background children write after a normal exit.
            None => Stdio::Split(input, ReadUntil::Eof),
        };
        let launcher = caller.state.sandbox.launcher.for_account(caller.account.clone());
        let started = Process::start(&launcher, launch, stdio).await;
        let (process, output) = started.map_err(|error| {
            ApiError::process_start_failed(format!("could not start {cmd:?} in {}: {error}", cwd.display()))
        })?;
        let StartRequest { process: config, tag, .. } = request;
        Ok((Arc::new(Child { config, tag, events: Fanout::default(), process }), output))
    }

    pub fn pid(&self) -> i32 {
        self.process.pid().as_raw_nonzero().get()
    }

    pub fn is_running(&self) -> bool {
        self.process.is_running()
    }

    /// Unlike at E2B, the signal also reaches the command's children. Those of a command that has exited keep running.
    pub async fn signal(&self, signal: Signal) {
        if self.is_running() {
            self.process.signal_command(signal);
        }
        if signal == Signal::KILL {
            let _ = tokio::time::timeout(KILL_TIMEOUT, self.process.exited()).await;
        }
    }

    /// Waits until the process has accepted the input or has exited.
    pub async fn write(&self, input: InputData) -> Reply<()> {
        let write = async {
            match (input, self.process.has_terminal()) {
                (InputData::Pty(bytes), true) | (InputData::Stdin(bytes), false) => {
                    self.process.write(&bytes).await
                }
                (InputData::Pty(_), false) => Err(HandleError::NoTerminal),
                (InputData::Stdin(_), true) => Err(HandleError::NoInput),
            }
        };
        let written = tokio::select! {
            biased;
            written = write => written,
            _ = self.process.exited() => Err(HandleError::Closed),
        };
        written.map_err(|error| match error {
            HandleError::NoTerminal => ApiError::bad_request(error.to_string()),
            HandleError::NoInput => {
                ApiError::gone("the process has no open stdin; start it with stdin enabled")
            }
            HandleError::Closed => ApiError::gone("the process exited before it read the input"),
            HandleError::Io(_) => ApiError::gone(format!("the process no longer accepts input: {error}")),
        })
    }

    pub async fn close_stdin(&self) -> Reply<()> {
        if self.process.has_terminal() {
            return Err(ApiError::bad_request("a terminal's input cannot be closed; send Ctrl-D instead"));
        }
        self.process.close_input().await;
        Ok(())
    }

    pub fn resize(&self, size: Size) -> Reply<()> {
        self.process.resize(size).map_err(|error| match error {
            HandleError::NoTerminal => ApiError::bad_request(error.to_string()),
            _ => ApiError::gone(format!("could not resize the terminal: {error}")),
        })
    }

    /// Forwards the output, kills the process at the deadline, and returns the end event.
    pub async fn supervise(&self, mut output: ProcessOutput, deadline: Deadline) -> Bytes {
        tokio::select! {
            () = self.forward_until_exit(&mut output) => {}
            () = deadline.expired() => self.signal(Signal::KILL).await,
        }
        end_event(self.process.exited().await)
    }

    async fn forward_until_exit(&self, output: &mut ProcessOutput) {
        while let Some((source, bytes)) = output.next().await {
            let name = match source {
                _ if self.process.has_terminal() => "pty",
                Source::Stdout => "stdout",
                Source::Stderr => "stderr",
            };
            self.events.send(data_event(name, &bytes)).await;
        }
        self.process.exited().await;
    }
}
