//! Starts jobs, each with a task that collects the job's output until it exits.

use rustix::process::Signal;
use std::sync::Arc;

use super::{Channel, Job, JobExit, JobHandle, JobSpec, JobState};
use crate::child::command_line;
use crate::child::environment::{ProgramEnv, Variables};
use crate::child::handle::{Process, ProcessOutput, Stdio, Target};
use crate::child::launch::{Launch, too_long_message};
use crate::child::output::interleaved::Source;
use crate::exec::login_shell::ShellInput;
use crate::http::errors::ApiError;
use crate::sys::clock::now_ms;
use crate::sys::path_lookup::in_path;

/// A shell command line, or a program with its arguments.
pub enum Command {
    Shell {
        line: String,
        shell: Option<String>,
        is_login: bool,
    },
    Program(Vec<String>),
    /// The account's interactive login shell.
    LoginShell,
}

/// Builds the launch parameters for a command. `env` is the complete environment.
pub async fn build_launch(
    state: &JobState,
    command: Command,
    env: ProgramEnv,
    cwd: std::path::PathBuf,
) -> Result<Launch, ApiError> {
    match command {
        Command::LoginShell => {
            Ok(state.login_shells.launch(state.sandbox.shells.login(), ShellInput::Terminal, env, cwd))
        }
        Command::Shell { line, shell, is_login } => {
            let shell = match shell {
                None => state.sandbox.shells.command().to_owned(),
                Some(shell) => resolve_program(state, shell, &env).await?,
            };
            let mut launch = command_line::launch(&shell, line, env, cwd);
            if is_login {
                launch.args.insert(0, "-l".to_owned());
            }
            Ok(launch)
        }
        Command::Program(argv) => {
            let (name, args) = argv.split_first().ok_or_else(|| ApiError::bad_request("argv is empty"))?;
            let program = resolve_program(state, name.clone(), &env).await?;
            Ok(Launch { program, arg0: Some(name.clone()), args: args.to_vec(), env, cwd })
        }
    }
}

pub async fn resolve_program(
    state: &JobState,
    name: String,
    env: &Variables,
) -> Result<std::path::PathBuf, ApiError> {
    if name.is_empty() || name.contains('\0') {
        return Err(ApiError::bad_request("the program name must not be empty"));
    }
    if name.contains('/') {
        return Ok(state.sandbox.resolve(&name));
    }
    let path = env.get("PATH").cloned().unwrap_or_default();
    let lookup_name = name.clone();
    let found = state.sandbox.workers.run(move || in_path(&path, &lookup_name)).await;
    found.ok_or_else(|| ApiError::process_start_failed(format!("{name} is not in the sandbox's PATH")))
}

pub async fn run_program(
    state: &JobState,
    spec: JobSpec,
    launch: Launch,
    stdio: Stdio,
) -> Result<Arc<Job>, ApiError> {
    let _reservation = state.jobs.admit(spec.name.as_deref()).await?;
    let description = describe(&launch);
    let started = Process::start(&state.sandbox.launcher, launch, stdio).await;
    let (process, output) = started.map_err(|error| start_error(&description, &error))?;
    let job = state.jobs.add(new_id(), spec, JobHandle::Process(process.clone()));
    // The task exits with the program.
    tokio::spawn(read_program(job.clone(), process, output));
    Ok(job)
}

async fn read_program(job: Arc<Job>, process: Process, mut output: ProcessOutput) {
    let completion = async {
        while let Some((source, bytes)) = output.next().await {
            let channel = match source {
                _ if process.has_terminal() => Channel::Pty,
                Source::Stdout => Channel::Stdout,
                Source::Stderr => Channel::Stderr,
            };
            job.log.push(channel, &bytes, now_ms());
        }
        JobExit::from_exit(process.exited().await)
    };
    let end = with_timeout(&job, completion).await;
    // As on any terminal, background processes receive SIGHUP when the shell exits.
    if process.has_terminal() {
        process.signal(Target::Session, Signal::HUP);
    }
    drop(output);
    job.finish(end);
}

/// Awaits `completion`, killing all of the job's processes if its timeout expires.
pub async fn with_timeout(job: &Job, completion: impl Future<Output = JobExit>) -> JobExit {
    let mut completion = std::pin::pin!(completion);
    let Some(timeout) = job.spec.timeout else { return completion.await };
    match tokio::time::timeout(timeout, &mut completion).await {
        Ok(end) => end,
        Err(_) => {
            job.kill();
            completion.await.timed_out()
        }
    }
}

pub fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

fn describe(launch: &Launch) -> String {
    format!("{} in {}", launch.program.display(), launch.cwd.display())
}

fn start_error(description: &str, error: &std::io::Error) -> ApiError {
    if error.kind() == std::io::ErrorKind::ArgumentListTooLong {
        return ApiError::too_large(too_long_message());
    }
    ApiError::process_start_failed(format!("could not start {description}: {error}"))
}
