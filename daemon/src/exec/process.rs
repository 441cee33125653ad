//! `/process/execute` and `/process/code-run`: runs one process with a timeout and returns its output and
//! exit code.
//!
//! `result` holds both streams in the order they were written; `stdout` and `stderr` hold them separately.
//!
//! The total output is limited to [`OUTPUT_BYTES_MAX`]. Beyond that the middle is omitted, and the response
//! says so in separate fields. Reading continues, so the process never blocks and memory use stays bounded.

pub mod charts;
mod code_run;
mod execute;

pub use code_run::{Request as CodeRun, code_run};
pub use execute::{Request as Execute, execute};

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse, Response};
use rustix::process::Pid;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::time::Instant;

use crate::child::launch::{Input, Launch, Launcher, too_long_message};
use crate::child::output::Stream;
use crate::child::output::interleaved::{Interleaved, Source};
use crate::child::output::transcript::Transcript;
use crate::child::reaper::Reaper;
use crate::child::tree::ProcessTree;
use crate::http::errors::ApiError;
use crate::http::json_stream::JsonStream;
use crate::limits::LimitWatch;

/// Maximum output per command. Longer output keeps its head and tail, with half of the limit each.
pub const OUTPUT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Builds the response for a program that could not be started. `result` and `stderr` both contain the
/// reason.
fn not_started(exit_code: i32, result: &str) -> Response {
    Json(json!({ "exitCode": exit_code, "result": result, "stdout": "", "stderr": result })).into_response()
}

pub struct Run {
    pub launch: Launch,
    /// Written to stdin, which is then closed.
    pub input: Vec<u8>,
    pub timeout: Option<Duration>,
    /// Beyond this size, the middle of the output is omitted.
    pub output_bytes_max: usize,
    /// The write and read ends of the pipe on which the program reports charts.
    pub charts: Option<(OwnedFd, pipe::Receiver)>,
}

/// Kills the program's process tree if the request times out or the client disconnects.
struct KillOnDrop<'a> {
    reaper: &'a Reaper,
    leader: Pid,
    disarmed: bool,
}

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        if !self.disarmed {
            ProcessTree::of_leaders(self.reaper, [self.leader]).kill();
        }
    }
}

/// Awaits `work` within what remains of a command's timeout.
async fn within<T>(
    timeout: Option<Duration>,
    since: Instant,
    work: impl Future<Output = T>,
) -> Result<T, ApiError> {
    let Some(timeout) = timeout else { return Ok(work.await) };
    tokio::time::timeout_at(since + timeout, work).await.map_err(|_| {
        ApiError::execution_timeout(format!(
            "the command exceeded its timeout of {} s and was killed",
            timeout.as_secs()
        ))
    })
}

pub async fn run(launcher: &Launcher, run: Run) -> Result<Response, ApiError> {
    let since = Instant::now();
    let input = if run.input.is_empty() { Input::Empty } else { Input::Piped };
    let description = format!("{} in {}", run.launch.program.display(), run.launch.cwd.display());
    let (charts_writer, charts_reader) = run.charts.unzip();
    let extra_fd = charts_writer.as_ref().map(|descriptor| descriptor.as_fd());
    let limits = LimitWatch::start();
    let started = within(run.timeout, since, launcher.start_interleaved(run.launch, input, extra_fd)).await?;
    // Close the parent's copy of the write end, so that the reader sees EOF.
    drop(charts_writer);
    let (mut running, output) = match started {
        Ok(running) => running,
        Err(error) if error.kind() == io::ErrorKind::ArgumentListTooLong => {
            return Err(ApiError::too_large(too_long_message()));
        }
        Err(error) => return Ok(not_started(-1, &format!("could not start {description}: {error}"))),
    };
    let mut kill = KillOnDrop { reaper: &launcher.reaper, leader: running.pid, disarmed: false };
    let stdin = running.stdin.take();
    let feed = async {
        if let Some(mut stdin) = stdin {
            // The program may exit or close stdin before it has read everything.
            let _ = stdin.write_all(&run.input).await;
        }
    };
    let stream = |pipe| Stream::new(pipe, running.exit.clone());
    let read_charts = async {
        match charts_reader.map(stream) {
            Some(stream) => charts::read(stream).await,
            None => Vec::new(),
        }
    };
    let collect = async { tokio::join!(collect(output, run.output_bytes_max), read_charts) };
    let mut exit = running.exit.clone();
    let completion = async {
        tokio::pin!(collect);
        let collected = tokio::select! {
            collected = &mut collect => collected,
            () = async { feed.await; std::future::pending().await } => unreachable!("pending"),
        };
        (exit.exited().await, collected)
    };
    let (exit, collected) = within(run.timeout, since, completion).await?;
    kill.disarmed = true;
    let (mut transcript, charts) = collected;
    if let Some(notice) = limits.exit_notice(exit.shell_code()) {
        transcript.push(Source::Stderr, notice.after(transcript.last_byte()).as_bytes());
    }
    let transcript = Arc::new(transcript.finish());
    let mut response = JsonStream::new()
        .field("exitCode", &exit.shell_code())
        .text("result", transcript.chunks(None))
        .text("stdout", transcript.chunks(Some(Source::Stdout)))
        .text("stderr", transcript.chunks(Some(Source::Stderr)));
    if transcript.omitted_bytes() > 0 {
        response = response.field("truncated", &true).field("omittedBytes", &transcript.omitted_bytes());
    }
    if !charts.is_empty() {
        response = response.field("artifacts", &HashMap::from([("charts", charts)]));
    }
    Ok(response.into_response().await)
}

async fn collect(mut output: Interleaved, bytes_max: usize) -> Transcript {
    let mut transcript = Transcript::new(bytes_max);
    while let Some((source, chunk)) = output.next().await {
        transcript.push(source, chunk);
    }
    transcript
}

/// Parses a timeout in seconds. `None` and 0 mean no limit.
fn parse_timeout(seconds: Option<i64>) -> Result<Option<Duration>, ApiError> {
    match seconds {
        None | Some(0) => Ok(None),
        Some(seconds) => match u32::try_from(seconds) {
            Ok(seconds) => Ok(Some(Duration::from_secs(seconds.into()))),
            Err(_) => Err(ApiError::bad_request("timeout must be a number of seconds")),
        },
    }
}
