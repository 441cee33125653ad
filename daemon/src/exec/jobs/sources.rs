//! Jobs that have no process of their own: interpreter runs and shell session commands.

use std::path::PathBuf;
use std::sync::Arc;

use serde_json::json;
use tokio::sync::{mpsc, watch};

use super::start::{new_id, with_timeout};
use super::{Channel, Job, JobExit, JobHandle, JobSpec, JobState, Reason};
use crate::child::environment::{ProgramEnv, Variables};
use crate::exec::interpreter::{self, Frame, Language, RunEvent};
use crate::exec::session::{Command, Demuxer, Source};
use crate::http::errors::ApiError;
use crate::sys::clock::now_ms;

pub async fn run_code(
    state: &Arc<JobState>,
    spec: JobSpec,
    language: Language,
    code: String,
    envs: Variables,
    cwd: Option<PathBuf>,
) -> Result<Arc<Job>, ApiError> {
    let _reservation = state.jobs.admit(spec.name.as_deref()).await?;
    let params = interpreter::RunRequest { code, envs, cwd, timeout: spec.timeout, report_results: true };
    let events = state.interpreters.submit(&state.sandbox, language, spec.session_id.as_deref(), params);
    let events = events.map_err(ApiError::from_context_error)?;
    let (interrupt, stop) = watch::channel(());
    let job = state.jobs.add(new_id(), spec, JobHandle::Code { interrupt });
    // The task exits when the run finishes.
    tokio::spawn(read_code(job.clone(), events, stop));
    Ok(job)
}

async fn read_code(job: Arc<Job>, mut events: mpsc::Receiver<RunEvent>, mut stop: watch::Receiver<()>) {
    let mut has_failed = false;
    let end = loop {
        let next = tokio::select! {
            next = events.recv() => next,
            // Dropping the receiver interrupts the code but preserves its context.
            _ = stop.changed() => break JobExit { reason: Reason::Signaled, exit_code: Some(130), signal: Some("SIGINT") },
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
            Some(RunEvent::RunEnd(end)) => {
                break match end {
                    interpreter::RunEnd::Done => {
                        JobExit { reason: Reason::Exited, exit_code: Some(has_failed.into()), signal: None }
                    }
                    interpreter::RunEnd::TimedOut | interpreter::RunEnd::TimedOutAndKilled => {
                        JobExit::failed().timed_out()
                    }
                    interpreter::RunEnd::Died(reason) => {
                        job.log.push(Channel::Stderr, reason.as_bytes(), now_ms());
                        JobExit::failed()
                    }
                    interpreter::RunEnd::Deleted => JobExit::failed(),
                };
            }
            None => break JobExit::failed(),
        };
        job.log.push(channel, text.as_bytes(), now_ms());
    };
    drop(events);
    job.finish(end);
}

/// Opens a shell session. Its commands run sequentially and share its working directory and variables.
pub async fn open_shell(
    state: &Arc<JobState>,
    spec: JobSpec,
    shell: PathBuf,
    is_login: bool,
    env: ProgramEnv,
    cwd: PathBuf,
) -> Result<Arc<Job>, ApiError> {
    let _reservation = state.jobs.admit(spec.name.as_deref()).await?;
    let id = new_id();
    let args = if is_login { vec!["-l".to_owned()] } else { Vec::new() };
    let launch = crate::child::launch::Launch { program: shell.clone(), arg0: None, args, env, cwd };
    state.sessions.create(&id, &state.sandbox.launcher, &shell, launch).await?;
    let job = state.jobs.add(id, spec, JobHandle::Shell);
    let (shell, state) = (job.clone(), state.clone());
    // The task exits with the session.
    tokio::spawn(async move {
        let ended = match state.sessions.find(&shell.id) {
            Ok(session) => session.ended().await.map_or(JobExit::failed(), JobExit::from_exit),
            Err(_) => JobExit::failed(),
        };
        shell.finish(ended);
    });
    Ok(job)
}

pub async fn run_in_shell(state: &Arc<JobState>, spec: JobSpec, line: String) -> Result<Arc<Job>, ApiError> {
    let _reservation = state.jobs.admit(spec.name.as_deref()).await?;
    let session_id = spec.session_id.clone().unwrap_or_default();
    let session =
        state.sessions.find(&session_id).map_err(|error| ApiError::session_not_found(error.to_string()))?;
    let command = session.run(line, &state.sandbox.launcher, &state.sandbox.workers)?;
    let handle = JobHandle::InShell { session: Arc::downgrade(&session), command: Arc::downgrade(&command) };
    let job = state.jobs.add(new_id(), spec, handle);
    let running = job.clone();
    // The task exits with the command or its session.
    tokio::spawn(async move {
        command.dequeued().await;
        let end = with_timeout(&running, read_command(&running, &command)).await;
        running.finish(end);
    });
    Ok(job)
}

async fn read_command(job: &Job, command: &Command) -> JobExit {
    let (mut length, mut exit_code) = (command.log.watch_length(), command.watch_exit_code());
    let (mut offset, mut demuxer) = (0, Demuxer::default());
    loop {
        // Check for exit before reading the length, so that no final output is missed.
        let ended = *exit_code.borrow_and_update();
        let end = *length.borrow_and_update();
        while offset < end {
            let Ok(chunk) = command.log.read_at(offset).await else { return JobExit::failed() };
            offset += chunk.len() as u64;
            append_output(job, demuxer.push(chunk));
        }
        if let Some(exit_code) = ended {
            append_output(job, demuxer.finish());
            return JobExit { reason: Reason::Exited, exit_code: Some(exit_code), signal: None };
        }
        tokio::select! {
            _ = length.changed() => {}
            _ = exit_code.changed() => {}
        }
    }
}

fn append_output(job: &Job, chunks: Vec<(Source, Vec<u8>)>) {
    for (source, text) in chunks {
        let channel = match source {
            Source::Stdout => Channel::Stdout,
            Source::Stderr => Channel::Stderr,
        };
        job.log.push(channel, &text, now_ms());
    }
}
