//! Starts jobs, each with a task that collects the job's output until it exits.

use rustix::process::Signal;
use std::sync::Arc;

use super::{Channel, Job, JobExit, JobHandle, JobSpec, JobState};
use crate::child::command_line;
use crate::child::environment::{ProgramEnv, Variables};
use crate::child::launch::{Input, Launch};
use crate::child::output::interleaved::{Interleaved, Source};
use crate::child::output::terminal::PtyReader;
use crate::child::reaper::ExitWatch;
use crate::child::tty::{self, Master, Size};
use crate::exec::login_shell::ShellInput;
use crate::http::errors::ApiError;
use crate::limits::LimitWatch;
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

pub fn run_program(state: &Arc<JobState>, spec: JobSpec, launch: Launch) -> Result<Arc<Job>, ApiError> {
    state.jobs.admit(spec.name.as_deref())?;
    let input = if spec.has_input { Input::Piped } else { Input::Empty };
    let description = describe(&launch);
    let limits = LimitWatch::start();
    let started = state.sandbox.launcher.start_interleaved(launch, input, None);
    let (mut running, output) = started.map_err(|error| start_error(&description, &error))?;
    let input = tokio::sync::Mutex::new(running.stdin.take());
    let job = state.jobs.add(new_id(), spec, JobHandle::Program { leader: running.pid, input });
    // The task exits with the program.
    tokio::spawn(read_program(state.clone(), job.clone(), output, running.exit, limits));
    Ok(job)
}

async fn read_program(
    state: Arc<JobState>,
    job: Arc<Job>,
    mut output: Interleaved,
    mut exit: ExitWatch,
    limits: LimitWatch,
) {
    let completion = async {
        let mut last_byte = None;
        while let Some((source, bytes)) = output.next().await {
            let channel = match source {
                Source::Stdout => Channel::Stdout,
                Source::Stderr => Channel::Stderr,
            };
            job.log.push(channel, bytes, now_ms());
            last_byte = bytes.last().copied();
        }
        let exit = exit.exited().await;
        if let Some(notice) = limits.exit_notice(exit.shell_code()) {
            job.log.push(Channel::Stderr, notice.after(last_byte).as_bytes(), now_ms());
        }
        JobExit::from_exit(exit)
    };
    let end = with_timeout(&state, &job, completion).await;
    // Finish the job first, because a blocked writer holds the input lock until then.
    job.finish(end);
    if let JobHandle::Program { input, .. } = &job.handle {
        input.lock().await.take();
    }
}

/// Awaits `completion`, killing all of the job's processes if its timeout expires.
async fn with_timeout(state: &JobState, job: &Job, completion: impl Future<Output = JobExit>) -> JobExit {
    let mut completion = std::pin::pin!(completion);
    let Some(timeout) = job.spec.timeout else { return completion.await };
    match tokio::time::timeout(timeout, &mut completion).await {
        Ok(end) => end,
        Err(_) => {
            job.kill(&state.sandbox.launcher);
            completion.await.timed_out()
        }
    }
}

pub fn run_on_terminal(
    state: &Arc<JobState>,
    spec: JobSpec,
    launch: Launch,
    size: Size,
) -> Result<Arc<Job>, ApiError> {
    state.jobs.admit(spec.name.as_deref())?;
    let description = describe(&launch);
    let started = (|| {
        let (master, slave) = tty::open(state.sandbox.launcher.account().uid, size)?;
        Ok((master, state.sandbox.launcher.start_on_terminal(launch, slave)?))
    })();
    let (master, running) = started.map_err(|error| start_error(&description, &error))?;
    let master = Arc::new(master);
    let job = state.jobs.add(
        new_id(),
        spec,
        JobHandle::Terminal { leader: running.pid, master: Arc::downgrade(&master) },
    );
    // The task exits with the terminal's last process, or soon after its shell.
    tokio::spawn(read_terminal(state.clone(), job.clone(), master, running.exit));
    Ok(job)
}

async fn read_terminal(state: Arc<JobState>, job: Arc<Job>, master: Arc<Master>, mut exit: ExitWatch) {
    let mut reader = PtyReader::new(master, exit.clone());
    let completion = async {
        while let Some(bytes) = reader.next().await {
            job.log.push(Channel::Pty, bytes, now_ms());
        }
        JobExit::from_exit(exit.exited().await)
    };
    let end = with_timeout(&state, &job, completion).await;
    // As on any terminal, background processes receive SIGHUP when the shell exits.
    if let Some(leader) = job.leader() {
        state.sandbox.launcher.reaper.signal_session(leader, Signal::HUP);
    }
    drop(reader);
    job.finish(end);
}

pub fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

fn describe(launch: &Launch) -> String {
    format!("{} in {}", launch.program.display(), launch.cwd.display())
}

fn start_error(description: &str, error: &std::io::Error) -> ApiError {
    if error.kind() == std::io::ErrorKind::ArgumentListTooLong {
        let message =
            "the arguments and environment exceed Linux's limit of 6 MiB; pass large values in a file";
        return ApiError::too_large(message);
    }
    ApiError::process_start_failed(format!("could not start {description}: {error}"))
}
