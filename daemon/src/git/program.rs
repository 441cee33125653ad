//! Runs the git processes of one operation as the sandbox user, with a shared directory and deadline.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use super::Kind;
use super::credentials::{CredentialHelper, Credentials};
use super::failure;
use crate::child::environment::{Layers, ProgramEnv, Variables};
use crate::child::launch::{Input, Launch, Output};
use crate::child::output::Stream;
use crate::child::output::interleaved::Source;
use crate::child::output::transcript::Transcript;
use crate::child::reaper::Reaper;
use crate::files::parse_path;
use crate::http::errors::ApiError;
use crate::sandbox::Sandbox;
use crate::sys::process_table;

/// Total time for all processes of an operation. `TIMEOUT_VARIABLE` overrides it, in seconds, for large
/// repositories.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const REMOTE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const TIMEOUT_VARIABLE: &str = "ATOLL_GIT_DEADLINE_SECONDS";
const TIMEOUT_SECONDS_MAX: u64 = 24 * 60 * 60;
/// Grace period between SIGTERM, on which git removes its locks and partial files, and SIGKILL.
const GRACE: Duration = Duration::from_secs(3);
/// How long to wait for the session's processes to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum amount of stdout that is captured for parsing.
const OUTPUT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum amount of output that is kept for an error message.
const ERROR_BYTES_MAX: usize = 16 * 1024;

/// Variables that apply unless the sandbox sets them.
const DEFAULTS: [(&str, &str); 4] = [
    // A graphical password prompt would hang forever.
    ("GIT_ASKPASS", ""),
    ("SSH_ASKPASS_REQUIRE", "never"),
    // Give up on a server that has sent nothing for this long.
    ("GIT_HTTP_LOW_SPEED_LIMIT", "1"),
    ("GIT_HTTP_LOW_SPEED_TIME", "120"),
];
/// Variables that override the sandbox's environment.
const OVERRIDES: [(&str, &str); 7] = [
    ("GIT_TERMINAL_PROMPT", "0"),
    // [`failure`] parses git's untranslated messages.
    ("LC_ALL", "C"),
    ("LANGUAGE", ""),
    ("GIT_EDITOR", ":"),
    ("GIT_SEQUENCE_EDITOR", ":"),
    ("GIT_MERGE_AUTOEDIT", "no"),
    ("GIT_PAGER", "cat"),
];
/// Variables that would redirect git to another repository or make it trace to stderr.
const REMOVED_VARIABLES: [&str; 14] = [
    "GIT_DIR",
    "GIT_WORK_TREE",
    "GIT_COMMON_DIR",
    "GIT_INDEX_FILE",
    "GIT_OBJECT_DIRECTORY",
    "GIT_ALTERNATE_OBJECT_DIRECTORIES",
    "GIT_NAMESPACE",
    "GIT_PREFIX",
    "GIT_CONFIG",
    "GIT_CONFIG_PARAMETERS",
    "GIT_GLOB_PATHSPECS",
    "GIT_NOGLOB_PATHSPECS",
    "GIT_ICASE_PATHSPECS",
    "GIT_CURL_VERBOSE",
];
const TRACE_PREFIX: &str = "GIT_TRACE";

/// The context of one operation, including its working directory and deadline.
#[derive(Clone)]
pub struct Git {
    sandbox: Arc<Sandbox>,
    program: PathBuf,
    env: ProgramEnv,
    cwd: PathBuf,
    timeout: Duration,
    expires_at: Instant,
    secrets: Vec<String>,
}

/// A builder for one git invocation.
#[derive(Default)]
pub struct Call {
    config: Vec<String>,
    args: Vec<String>,
    env: Variables,
    input: Vec<u8>,
    credential_helper: Option<CredentialHelper>,
}

/// The result of a finished process.
pub struct GitOutput {
    pub code: i32,
    pub stdout: Vec<u8>,
    /// Whether stdout exceeded `OUTPUT_BYTES_MAX`.
    pub is_truncated: bool,
    /// Standard error, with secrets redacted.
    pub stderr: String,
}

impl Call {
    pub fn new<'a>(args: impl IntoIterator<Item = &'a str>) -> Call {
        Call { args: args.into_iter().map(str::to_owned).collect(), ..Call::default() }
    }

    pub fn arg(mut self, arg: impl Into<String>) -> Call {
        self.args.push(arg.into());
        self
    }

    pub fn config(mut self, setting: impl Into<String>) -> Call {
        self.config.push(setting.into());
        self
    }

    pub fn env(mut self, name: &str, value: &str) -> Call {
        self.env.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Sets the bytes to write to stdin before it is closed.
    pub fn input(mut self, input: Vec<u8>) -> Call {
        self.input = input;
        self
    }

    pub fn credential_helper(mut self, helper: Option<CredentialHelper>) -> Call {
        self.credential_helper = helper;
        self
    }
}

impl Git {
    /// Prepares to run git in a client-supplied directory. Git itself checks that it is a repository.
    pub async fn open(sandbox: &Arc<Sandbox>, path: &str, kind: Kind) -> Result<Git, ApiError> {
        Git::at(sandbox, parse_path(sandbox, path)?, kind).await
    }

    pub async fn at(sandbox: &Arc<Sandbox>, cwd: PathBuf, kind: Kind) -> Result<Git, ApiError> {
        let env = environment(sandbox);
        let path = env.get("PATH").cloned().unwrap_or_default();
        let find = move || crate::sys::path_lookup::in_path(&path, "git");
        let program = sandbox.workers.run(find).await.ok_or_else(|| {
            ApiError::unprocessable(
                "git is not in the sandbox's PATH: install it, or use an image that has it",
            )
        })?;
        let timeout = operation_timeout(&env, kind);
        let expires_at = Instant::now() + timeout;
        Ok(Git { sandbox: sandbox.clone(), program, env, cwd, timeout, expires_at, secrets: Vec::new() })
    }

    /// Returns a copy with another working directory and the same deadline.
    pub fn with_cwd(&self, cwd: PathBuf) -> Git {
        Git { cwd, ..self.clone() }
    }

    /// Redacts these credentials from all later messages.
    pub fn register_secrets(&mut self, credentials: &Credentials) {
        self.secrets.extend(credentials.secrets().filter(|secret| !secret.is_empty()).map(str::to_owned));
    }

    pub fn account(&self) -> &crate::sys::accounts::Account {
        self.sandbox.launcher.account()
    }

    /// Runs file I/O as the user.
    pub async fn on_worker<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.sandbox.workers.run(work).await
    }

    /// Runs git to completion, and returns an error for a nonzero exit code.
    pub async fn run(&self, call: Call) -> Result<GitOutput, ApiError> {
        let output = self.try_run(call).await?;
        if output.code == 0 { Ok(output) } else { Err(self.error_for(&output)) }
    }

    /// Runs git to completion, leaving the exit code for the caller to interpret.
    pub async fn try_run(&self, call: Call) -> Result<GitOutput, ApiError> {
        let Call { config, args, env: extra, input, credential_helper: helper } = call;
        let mut env = self.env.clone();
        for (name, value) in extra {
            env.set(&name, value);
        }
        let config = config.into_iter().chain(helper.iter().flat_map(|helper| helper.config.clone()));
        let config = config.flat_map(|setting| ["-c".to_owned(), setting]);
        let args: Vec<String> = config.chain(args).collect();
        let launch = Launch { program: self.program.clone(), arg0: None, args, env, cwd: self.cwd.clone() };
        self.process(launch, input, helper).await
    }

    /// Runs a cleanup program with a new deadline, because the operation's deadline may have passed.
    pub async fn clean_up(&self, program: &str, args: &[&str]) -> Result<GitOutput, ApiError> {
        let launch = Launch {
            program: program.into(),
            arg0: None,
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            env: self.env.clone(),
            cwd: "/".into(),
        };
        let cleanup = Git { expires_at: Instant::now() + LOCAL_TIMEOUT, ..self.clone() };
        cleanup.process(launch, Vec::new(), None).await
    }

    async fn process(
        &self,
        launch: Launch,
        input: Vec<u8>,
        helper: Option<CredentialHelper>,
    ) -> Result<GitOutput, ApiError> {
        if launch.args.iter().any(|arg| arg.contains('\0')) {
            return Err(ApiError::bad_request("an argument contains a NUL byte"));
        }
        let input_mode = if input.is_empty() { Input::Empty } else { Input::Piped };
        let extra_fd = helper.as_ref().map(CredentialHelper::fd);
        let started = self.sandbox.launcher.start_with(launch, input_mode, Output::Split, extra_fd);
        let started =
            tokio::time::timeout_at(self.expires_at, started).await.map_err(|_| self.timed_out())?;
        let mut running = started.map_err(|error| self.start_error(&error))?;
        drop(helper);
        let reaper = &self.sandbox.launcher.reaper;
        let mut leader = Leader { reaper, pid: running.pid, has_exited: false };
        let stdin = running.stdin.take();
        let feed = async {
            if let Some(mut stdin) = stdin {
                // The process may exit before it has read everything.
                let _ = stdin.write_all(&input).await;
            }
        };
        let mut exit = running.exit.clone();
        let stdout = capture(running.stdout.take().map(|pipe| Stream::new(pipe, exit.clone())));
        let stderr = capture_stderr(running.stderr.take().map(|pipe| Stream::new(pipe, exit.clone())));
        let completion = async {
            let read = async { tokio::join!(stdout, stderr) };
            tokio::pin!(read);
            let read = tokio::select! {
                read = &mut read => read,
                () = async { feed.await; std::future::pending().await } => unreachable!("pending"),
            };
            (exit.exited().await, read)
        };
        let Ok((exit, ((stdout, is_truncated), stderr))) =
            tokio::time::timeout_at(self.expires_at, completion).await
        else {
            leader.terminate(running.exit).await;
            return Err(self.timed_out());
        };
        leader.has_exited = true;
        let stderr = self.redact(stderr.into_text());
        Ok(GitOutput { code: exit.shell_code(), stdout, is_truncated, stderr })
    }

    fn timed_out(&self) -> ApiError {
        ApiError::request_timeout(format!(
            "git exceeded its timeout of {} s and was stopped; raise {TIMEOUT_VARIABLE} in the sandbox's environment",
            self.timeout.as_secs()
        ))
    }

    fn start_error(&self, error: &io::Error) -> ApiError {
        let dir = self.cwd.display();
        match error.kind() {
            io::ErrorKind::NotFound => ApiError::git_repo_not_found(format!("no such directory: {dir}")),
            io::ErrorKind::ArgumentListTooLong => ApiError::bad_request("an argument is too long for git"),
            _ => ApiError::from_io(error, &self.cwd.to_string_lossy()),
        }
    }

    pub fn error_for(&self, output: &GitOutput) -> ApiError {
        let mut text = Transcript::new(ERROR_BYTES_MAX);
        text.push(Source::Stdout, &output.stdout);
        let text = self.redact(text.into_text());
        failure::classify(&format!("{}\n{text}", output.stderr), output.code)
    }

    fn redact(&self, text: String) -> String {
        self.secrets.iter().fold(text, |text, secret| text.replace(secret.as_str(), "***"))
    }
}

/// The session and process group leader of an invocation.
struct Leader<'a> {
    reaper: &'a Reaper,
    pid: Pid,
    has_exited: bool,
}

impl Leader<'_> {
    fn signal(&self, signal: Signal) {
        self.reaper.signal_group(self.pid, signal);
        self.reaper.signal_session(self.pid, signal);
    }

    /// Terminates the session and waits for its processes to exit, so that none is still writing files.
    async fn terminate(&mut self, mut exit: crate::child::reaper::ExitWatch) {
        self.signal(Signal::TERM);
        let _ = tokio::time::timeout(GRACE, exit.exited()).await;
        self.signal(Signal::KILL);
        let all_exited = async {
            exit.exited().await;
            while !process_table::session_members(self.pid).is_empty() {
                tokio::time::sleep(KILL_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(KILL_TIMEOUT, all_exited).await.is_err() {
            tracing::warn!(pid = self.pid.as_raw_nonzero(), "git did not exit after SIGKILL");
        }
        self.has_exited = true;
    }
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        if !self.has_exited {
            self.signal(Signal::KILL);
        }
    }
}

/// Returns the start of the output and whether it was truncated. The rest is discarded so that git does not
/// block.
async fn capture(stream: Option<Stream>) -> (Vec<u8>, bool) {
    let (mut bytes, mut is_truncated) = (Vec::new(), false);
    let Some(mut stream) = stream else { return (bytes, is_truncated) };
    while let Some(chunk) = stream.next().await {
        let remaining = OUTPUT_BYTES_MAX - bytes.len();
        is_truncated |= chunk.len() > remaining;
        bytes.extend_from_slice(&chunk[..chunk.len().min(remaining)]);
    }
    (bytes, is_truncated)
}

async fn capture_stderr(stream: Option<Stream>) -> Transcript {
    let mut text = Transcript::new(ERROR_BYTES_MAX);
    let Some(mut stream) = stream else { return text };
    while let Some(chunk) = stream.next().await {
        text.push(Source::Stderr, chunk);
    }
    text
}

fn environment(sandbox: &Sandbox) -> ProgramEnv {
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    sandbox.environment.build(Layers {
        defaults: DEFAULTS.map(owned).into(),
        removed: Some(|name| REMOVED_VARIABLES.contains(&name) || name.starts_with(TRACE_PREFIX)),
        overrides: OVERRIDES.map(owned).into(),
        ..Layers::default()
    })
}

fn operation_timeout(env: &Variables, kind: Kind) -> Duration {
    let seconds = env.get(TIMEOUT_VARIABLE).and_then(|text| text.parse::<u64>().ok());
    match (seconds, kind) {
        (Some(seconds), _) => Duration::from_secs(seconds.clamp(1, TIMEOUT_SECONDS_MAX)),
        (None, Kind::Local) => LOCAL_TIMEOUT,
        (None, Kind::Remote) => REMOTE_TIMEOUT,
    }
}
