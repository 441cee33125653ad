//! Starts jobs, each with a task that collects the job's output until it exits.

use rustix::process::Signal;
use std::sync::Arc;
use time::OffsetDateTime;

use super::{Body, Channel, End, Job, JobSpec};
use crate::exec::command_line;
use crate::exec::environment::Variables;
use crate::exec::launch::{Input, Launch};
use crate::exec::login_shell::ShellInput;
use crate::exec::output::interleaved::{Interleaved, Source};
use crate::exec::pty::PtyReader;
use crate::exec::pty::tty::{self, Master, Size};
use crate::exec::reaper::ExitWatch;
use crate::http::errors::ApiError;
use crate::state::Daemon;
use crate::sys::path_lookup::in_path;

pub fn now_ms() -> i64 {
    let now = OffsetDateTime::now_utc();
    now.unix_timestamp() * 1000 + i64::from(now.millisecond())
}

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
pub async fn launch_of(
    daemon: &Daemon,
    command: Command,
    env: Variables,
    cwd: std::path::PathBuf,
) -> Result<Launch, ApiError> {
    match command {
        Command::LoginShell => {
            Ok(daemon.login_shells.launch(daemon.shells.login(), ShellInput::Terminal, env, cwd))
        }
        Command::Shell { line, shell, is_login } => {
            let shell = match shell {
                None => daemon.shells.command().to_owned(),
                Some(shell) => program(daemon, shell, &env).await?,
            };
            let mut launch = command_line::launch(&shell, line, env, cwd);
            if is_login {
                launch.args.insert(0, "-l".to_owned());
            }
            Ok(launch)
        }
        Command::Program(argv) => {
            let (name, args) = argv.split_first().ok_or_else(|| ApiError::bad_request("argv is empty"))?;
            let program = program(daemon, name.clone(), &env).await?;
            Ok(Launch { program, arg0: Some(name.clone()), args: args.to_vec(), env, cwd })
        }
    }
}

pub async fn program(daemon: &Daemon, name: String, env: &Variables) -> Result<std::path::PathBuf, ApiError> {
    if name.is_empty() || name.contains('\0') {
        return Err(ApiError::bad_request("the program name must not be empty"));
    }
    if name.contains('/') {
        return Ok(daemon.resolve(&name));
    }
    let path = env.get("PATH").cloned().unwrap_or_default();
    let wanted = name.clone();
    let found = daemon.workers.run(move || in_path(&path, &wanted)).await;
    found.ok_or_else(|| ApiError::process_start_failed(format!("{name} is not in the sandbox's PATH")))
}

pub fn run_program(daemon: &Arc<Daemon>, about: JobSpec, launch: Launch) -> Result<Arc<Job>, ApiError> {
    daemon.jobs.judge(about.name.as_deref())?;
    let input = if about.has_input { Input::Piped } else { Input::Empty };
    let what = describe(&launch);
    let started = daemon.launcher.start_interleaved(launch, input, None);
    let (mut running, output) = started.map_err(|error| not_started(&what, &error))?;
    let input = tokio::sync::Mutex::new(running.stdin.take());
    let job = daemon.jobs.add(new_id(), about, Body::Program { leader: running.pid, input });
    // The task exits with the program.
    tokio::spawn(read_program(daemon.clone(), job.clone(), output, running.exit));
    Ok(job)
}

async fn read_program(daemon: Arc<Daemon>, job: Arc<Job>, mut output: Interleaved, mut exit: ExitWatch) {
    let whole = async {
        while let Some((source, bytes)) = output.next().await {
            let channel = match source {
                Source::Stdout => Channel::Stdout,
                Source::Stderr => Channel::Stderr,
            };
            job.log.push(channel, bytes, now_ms());
        }
        End::of(exit.exited().await)
    };
    let end = within_time(&daemon, &job, whole).await;
    // Finish the job first, because a blocked writer holds the input lock until then.
    job.finish(end);
    if let Body::Program { input, .. } = &job.body {
        input.lock().await.take();
    }
}

/// Awaits `completion`, killing all of the job's processes if its timeout expires.
async fn within_time(daemon: &Daemon, job: &Job, whole: impl Future<Output = End>) -> End {
    let mut whole = std::pin::pin!(whole);
    let Some(timeout) = job.about.timeout else { return whole.await };
    match tokio::time::timeout(timeout, &mut whole).await {
        Ok(end) => end,
        Err(_) => {
            job.kill(&daemon.launcher);
            whole.await.timed_out()
        }
    }
}

pub fn run_on_terminal(
    daemon: &Arc<Daemon>,
    about: JobSpec,
    launch: Launch,
    size: Size,
) -> Result<Arc<Job>, ApiError> {
    daemon.jobs.judge(about.name.as_deref())?;
    let what = describe(&launch);
    let started = (|| {
        let (master, theirs) = tty::open(daemon.launcher.account().uid, size)?;
        Ok((master, daemon.launcher.start_on_terminal(launch, theirs)?))
    })();
    let (master, running) = started.map_err(|error| not_started(&what, &error))?;
    let master = Arc::new(master);
    let job = daemon.jobs.add(
        new_id(),
        about,
        Body::Terminal { leader: running.pid, master: Arc::downgrade(&master) },
    );
    // The task exits with the terminal's last process, or soon after its shell.
    tokio::spawn(read_terminal(daemon.clone(), job.clone(), master, running.exit));
    Ok(job)
}

async fn read_terminal(daemon: Arc<Daemon>, job: Arc<Job>, master: Arc<Master>, mut exit: ExitWatch) {
    let mut shown = PtyReader::new(master, exit.clone());
    let whole = async {
        while let Some(bytes) = shown.next().await {
            job.log.push(Channel::Pty, bytes, now_ms());
        }
        End::of(exit.exited().await)
    };
    let end = within_time(&daemon, &job, whole).await;
    // As on any terminal, background processes receive SIGHUP when the shell exits.
    if let Some(leader) = job.leader() {
        daemon.launcher.reaper.signal_session(leader, Signal::HUP);
    }
    drop(shown);
    job.finish(end);
}

pub fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

fn describe(launch: &Launch) -> String {
    format!("{} in {}", launch.program.display(), launch.cwd.display())
}

fn not_started(what: &str, error: &std::io::Error) -> ApiError {
    if error.kind() == std::io::ErrorKind::ArgumentListTooLong {
        let most =
            "Linux gives a program at most 6 MiB of arguments and variables; put long texts into a file";
        return ApiError::too_large(most);
    }
    ApiError::process_start_failed(format!("could not start {what}: {error}"))
}
