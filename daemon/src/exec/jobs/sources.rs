//! Jobs that have no process of their own: interpreter runs and shell session commands.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use tokio::sync::{mpsc, watch};

use super::start::{new_id, now_ms};
use super::{Body, Channel, End, Job, JobSpec, Reason};
use crate::exec::environment::Variables;
use crate::exec::interpreter::{self, Frame, Language, RunEvent};
use crate::exec::session::{Command, Pieces, Source};
use crate::http::errors::ApiError;
use crate::state::Daemon;

/// How long to wait for a timed-out command to exit after SIGKILL.
const KILLED_WITHIN: Duration = Duration::from_secs(2);

pub fn run_code(
    daemon: &Arc<Daemon>,
    about: JobSpec,
    language: Language,
    code: String,
    envs: Variables,
    cwd: Option<PathBuf>,
) -> Result<Arc<Job>, ApiError> {
    daemon.jobs.judge(about.name.as_deref())?;
    let params = interpreter::RunRequest { code, envs, cwd, timeout: about.timeout, shows_results: true };
    let said = daemon.interpreters.submit(daemon, language, about.session_id.as_deref(), params);
    let said = said.map_err(ApiError::of_context)?;
    let signals = watch::Sender::new(None);
    let stop = signals.subscribe();
    let job = daemon.jobs.add(new_id(), about, Body::Guest { signals });
    // The task exits when the run finishes.
    tokio::spawn(read_code(job.clone(), said, stop));
    Ok(job)
}

async fn read_code(
    job: Arc<Job>,
    mut said: mpsc::Receiver<RunEvent>,
    mut stop: watch::Receiver<Option<Signal>>,
) {
    let mut has_failed = false;
    let end = loop {
        let next = tokio::select! {
            next = said.recv() => next,
            // Dropping the receiver interrupts the code but preserves its context.
            _ = stop.changed() => break End { reason: Reason::Signaled, exit_code: Some(130), signal: Some("SIGINT") },
        };
        let (channel, text) = match next {
            Some(RunEvent::Frame(Frame::Stdout { text })) => (Channel::Stdout, text),
            Some(RunEvent::Frame(Frame::Stderr { text })) => (Channel::Stderr, text),
            Some(RunEvent::Frame(Frame::Display { data })) => {
                (Channel::Display, json!({ "data": data }).to_string())
            }
            Some(RunEvent::Frame(Frame::Result { data })) => {
                (Channel::ExecuteResult, json!({ "data": data }).to_string())
            }
            Some(RunEvent::Frame(Frame::Error { name, value, traceback })) => {
                has_failed = true;
                let lines: Vec<&str> = traceback.lines().collect();
                (Channel::Error, json!({ "ename": name, "evalue": value, "traceback": lines }).to_string())
            }
            Some(RunEvent::Frame(Frame::Control { .. })) => continue,
            Some(RunEvent::End(end)) => {
                break match end {
                    interpreter::End::Done => {
                        End { reason: Reason::Exited, exit_code: Some(has_failed.into()), signal: None }
                    }
                    interpreter::End::TimedOut | interpreter::End::TimedOutAndKilled => {
                        End::failed().timed_out()
                    }
                    interpreter::End::Died(why) => {
                        job.log.push(Channel::Stderr, why.as_bytes(), now_ms());
                        End::failed()
                    }
                    interpreter::End::Deleted => End::failed(),
                };
            }
            None => break End::failed(),
        };
        job.log.push(channel, text.as_bytes(), now_ms());
    };
    drop(said);
    job.finish(end);
}

/// Opens a shell session. Its commands run sequentially and share its working directory and variables.
pub fn open_shell(
    daemon: &Arc<Daemon>,
    about: JobSpec,
    shell: PathBuf,
    is_login: bool,
    env: Variables,
    cwd: PathBuf,
) -> Result<Arc<Job>, ApiError> {
    daemon.jobs.judge(about.name.as_deref())?;
    let id = new_id();
    let args = if is_login { vec!["-l".to_owned()] } else { Vec::new() };
    let launch = crate::exec::launch::Launch { program: shell.clone(), arg0: None, args, env, cwd };
    daemon.sessions.create(&id, &daemon.launcher, &shell, launch)?;
    let job = daemon.jobs.add(id, about, Body::Shell);
    let (shell, daemon) = (job.clone(), daemon.clone());
    // The task exits with the session.
    tokio::spawn(async move {
        let ended = match daemon.sessions.find(&shell.id) {
            Ok(session) => session.ended().await.map_or(End::failed(), End::of),
            Err(_) => End::failed(),
        };
        shell.finish(ended);
    });
    Ok(job)
}

pub fn run_in_shell(daemon: &Arc<Daemon>, about: JobSpec, line: String) -> Result<Arc<Job>, ApiError> {
    daemon.jobs.judge(about.name.as_deref())?;
    let session_id = about.session_id.clone().unwrap_or_default();
    let session =
        daemon.sessions.find(&session_id).map_err(|error| ApiError::session_not_found(error.to_string()))?;
    let command = session.run(line, &daemon.launcher, &daemon.workers)?;
    let signals = watch::Sender::new(None);
    let mut sent = signals.subscribe();
    let job = daemon.jobs.add(new_id(), about, Body::Guest { signals });
    let (running, daemon) = (job.clone(), daemon.clone());
    // The task exits with the command or its session.
    tokio::spawn(async move {
        let stop = |signal| session.signal(&command, signal, &daemon.launcher);
        let pass_on = async {
            while sent.changed().await.is_ok() {
                let signal = *sent.borrow_and_update();
                stop(signal.unwrap_or(Signal::SIGTERM));
            }
        };
        let too_long = async {
            match running.about.timeout {
                Some(timeout) => {
                    command.begun().await;
                    tokio::time::sleep(timeout).await;
                }
                None => std::future::pending().await,
            }
        };
        let mut reading = std::pin::pin!(read_command(&running, &command));
        let end = tokio::select! {
            end = &mut reading => end,
            () = pass_on => End::failed(),
            () = too_long => {
                stop(Signal::SIGKILL);
                match tokio::time::timeout(KILLED_WITHIN, &mut reading).await {
                    Ok(end) => end.timed_out(),
                    // The shell itself is busy, for example in a loop.
                    Err(_) => {
                        session.kill(&daemon.launcher);
                        reading.await.timed_out()
                    }
                }
            }
        };
        running.finish(end);
    });
    Ok(job)
}

async fn read_command(job: &Job, command: &Command) -> End {
    let (mut length, mut exit_code) = (command.log.watch_length(), command.watch_exit_code());
    let (mut offset, mut pieces) = (0, Pieces::default());
    loop {
        // Check for exit before reading the length, so that no final output is missed.
        let ended = *exit_code.borrow_and_update();
        let end = *length.borrow_and_update();
        while offset < end {
            let Ok(chunk) = command.log.read_at(offset).await else { return End::failed() };
            offset += chunk.len() as u64;
            say(job, pieces.cut(chunk));
        }
        if let Some(exit_code) = ended {
            say(job, pieces.finish());
            return End { reason: Reason::Exited, exit_code: Some(exit_code), signal: None };
        }
        tokio::select! {
            _ = length.changed() => {}
            _ = exit_code.changed() => {}
        }
    }
}

fn say(job: &Job, pieces: Vec<(Source, Vec<u8>)>) {
    for (source, text) in pieces {
        let channel = match source {
            Source::Stdout => Channel::Stdout,
            Source::Stderr => Channel::Stderr,
        };
        job.log.push(channel, &text, now_ms());
    }
}
