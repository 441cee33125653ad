//! Runs a command through the toolbox's process API and streams its output.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::{FutureExt, TryStreamExt};
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use super::remote_command::RemoteCommand;
use crate::client::responses::{Execution, Identified};
use crate::client::{Client, MAX_ATTEMPTS, error_status, parse};
use crate::output::stream::OutputStream;
use crate::terminal;

/// A command may run for any length of time.
const NO_TIMEOUT: Duration = Duration::MAX;
/// The sandbox is untrusted, so its events are bounded.
const MAX_EVENT_BYTES: u64 = 8 << 20;
/// Maximum size of the output that is buffered for a slow reader.
const MAX_BUFFER_BYTES: usize = 64 << 20;
/// Memory overhead per buffered frame.
const FRAME_OVERHEAD_BYTES: usize = 128;
/// Scripts rely on this much of both the head and the tail of the output, which `process/execute` retains.
const GUARANTEED_BYTES: u64 = 16 << 20;
/// The status that shells report for SIGPIPE.
const BROKEN_PIPE_STATUS: u8 = 141;
/// The status of `timeout` from coreutils.
const TIMED_OUT_STATUS: u8 = 124;
const CONNECTION_LOST: &str = "lost the connection to the sandbox before the command finished";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    /// The behaviour that existing scripts rely on: all output is on stdout, and the command runs to
    /// completion even if stdout is closed.
    Merged,
    /// The behaviour of a local process: the streams are separate, and a closed pipe ends the command.
    Separate,
}

/// Runs `command` and returns its exit status. Cancellation kills the command.
pub async fn run(
    client: &Client,
    toolbox: &str,
    command: &RemoteCommand,
    streams: Streams,
    cancel: &CancellationToken,
) -> Result<ExitCode> {
    ensure!(!command.line.trim().is_empty(), "the command is empty");
    let mut printer = Printer::new(streams);
    let processes = format!("{toolbox}/v2/processes");
    let body = json!({
        "shellCommand": command.line,
        "env": command.env,
        "cwd": command.cwd,
        "timeoutMs": command.timeout_s.map(|seconds| u64::from(seconds) * 1000),
        "keepLogs": "until_cleanup",
    });
    let result = match client.send_to(Method::POST, &processes, Some(body)).await {
        Ok(process) => {
            let url = format!("{processes}/{}", process_id(process)?);
            let result = cancel.run_until_cancelled(follow(client, &url, &mut printer)).await;
            // This frees the log and kills an unfinished command. It fails if the sandbox has stopped.
            let _ = client.send_to(Method::DELETE, &url, None).await;
            result
        }
        // A sandbox keeps the daemon that it was started with, which may lack the process API. That API also has a
        // process limit.
        Err(error) if matches!(error_status(&error), Some(StatusCode::NOT_FOUND | StatusCode::CONFLICT)) => {
            cancel.run_until_cancelled(run_buffered(client, toolbox, command, &mut printer)).await
        }
        Err(error) => return Err(error),
    };
    let flushed = printer.finish().await;
    match result.context("interrupted")?.and_then(|code| flushed.map(|()| code)) {
        Err(error) if error.downcast_ref().is_some_and(is_broken_pipe) => Ok(BROKEN_PIPE_STATUS.into()),
        result => result,
    }
}

/// Validates the ID, because the sandbox must not choose the URL of a request that carries the API key.
fn process_id(process: Value) -> Result<String> {
    let Identified { id } = parse(process)?;
    ensure!(
        id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'),
        "the sandbox returned an invalid process ID"
    );
    Ok(id)
}

#[derive(Deserialize)]
struct LogEvent {
    /// Base64.
    data: String,
    #[serde(default)]
    channel: String,
}

#[derive(Deserialize)]
struct CursorEvent {
    cursor: String,
}

#[derive(Deserialize)]
struct ErrorEvent {
    message: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Exit {
    #[serde(default)]
    reason: String,
    exit_code: Option<i64>,
}

/// A piece of output, which occupies space in the buffer until it is dropped.
struct Frame<'a> {
    channel: &'static str,
    bytes: Vec<u8>,
    _space: SemaphorePermit<'a>,
}

/// Tracks how much of the output has arrived.
#[derive(Default)]
struct Transfer {
    received: u64,
    total: u64,
    /// The offsets from the start of the first gap to the end of the last gap.
    gaps: Option<Range<u64>>,
}

impl Transfer {
    fn skip_to(&mut self, offset: u64) {
        self.gaps.get_or_insert(self.received..offset).end = offset;
    }

    fn lost_only_the_middle(&self) -> bool {
        self.gaps.as_ref().is_some_and(|gaps| {
            gaps.start >= GUARANTEED_BYTES && self.total.saturating_sub(gaps.end) >= GUARANTEED_BYTES
        })
    }
}

/// Receives and prints concurrently, because the sandbox may trim or evict the log while stdout is blocked.
async fn follow(client: &Client, process: &str, printer: &mut Printer) -> Result<ExitCode> {
    // The semaphore bounds the channel in bytes.
    let space = Semaphore::new(MAX_BUFFER_BYTES);
    let (sender, mut frames) = mpsc::unbounded_channel::<Frame<'_>>();
    // A receive error is reported only after the buffered output has been printed.
    let receiving = receive(client, process, &space, sender).map(anyhow::Ok);
    let printing = async {
        while let Some(frame) = frames.recv().await {
            printer.write(frame.channel, &frame.bytes).await?;
        }
        anyhow::Ok(())
    };
    let (received, ()) = tokio::try_join!(receiving, printing)?;
    let (code, transfer) = received?;
    let omitted = transfer.total.saturating_sub(transfer.received);
    ensure!(omitted == 0 || transfer.lost_only_the_middle(), omitted_message(omitted));
    printer.report_omitted(omitted)?;
    Ok(code)
}

/// Sends the command's output to `frames`, and then fetches its exit status.
async fn receive<'a>(
    client: &Client,
    process: &str,
    space: &'a Semaphore,
    frames: mpsc::UnboundedSender<Frame<'a>>,
) -> Result<(ExitCode, Transfer)> {
    let open = async |offset: u64| {
        let url = format!("{process}/logs?follow=true&encoding=base64&cursor={offset}");
        let response =
            client.send_checked(client.request(Method::GET, &url).timeout(NO_TIMEOUT), &url).await?;
        let events = StreamReader::new(response.bytes_stream().map_err(io::Error::other));
        anyhow::Ok((events, client.node().await))
    };
    let (mut events, mut node) = open(0).await?;
    let (mut transfer, mut offset, mut attempts) = (Transfer::default(), 0, 1);
    let total = loop {
        let Some((kind, data)) = next_event(&mut events).await else {
            // The command outlives a node that only relayed its output.
            if attempts == MAX_ATTEMPTS || !client.fail_over(&node).await {
                return Err(client.error(CONNECTION_LOST));
            }
            (events, node) = open(offset).await.map_err(|_| client.error(CONNECTION_LOST))?;
            attempts += 1;
            continue;
        };
        match kind.as_str() {
            "log" => {
                let event: LogEvent = parse(data)?;
                let bytes = STANDARD.decode(event.data).context("decode the output")?;
                transfer.received += bytes.len() as u64;
                offset += bytes.len() as u64;
                let channel = if event.channel == "stderr" { "stderr" } else { "stdout" };
                let permit = space.acquire_many(u32::try_from(bytes.len() + FRAME_OVERHEAD_BYTES)?).await?;
                // The receiver outlives this function.
                let _ = frames.send(Frame { channel, bytes, _space: permit });
            }
            "warning" => {
                offset = cursor(data)?;
                transfer.skip_to(offset);
            }
            "eof" => break cursor(data)?,
            "error" => bail!("read the output: {}", parse::<ErrorEvent>(data)?.message),
            _ => {}
        }
    };
    let exit: Exit = parse(client.send_to(Method::GET, &format!("{process}/wait"), None).await?)?;
    let code = if exit.reason == "timed_out" { timed_out() } else { exit_code(exit.exit_code) };
    Ok((code, Transfer { total, ..transfer }))
}

/// Returns an event's cursor, which is a byte offset in the output.
fn cursor(event: Value) -> Result<u64> {
    parse::<CursorEvent>(event)?.cursor.parse::<u64>().context("parse the log cursor")
}

/// Returns the type and data of the next server-sent event, or `None` if the stream is closed or broken.
async fn next_event(events: impl AsyncBufRead + Unpin) -> Option<(String, Value)> {
    let (mut lines, mut kind) = (events.take(MAX_EVENT_BYTES).lines(), String::new());
    loop {
        match lines.next_line().await.ok()??.split_once(": ") {
            Some(("event", value)) => kind = value.to_owned(),
            Some(("data", value)) => return Some((kind, serde_json::from_str(value).ok()?)),
            _ => {}
        }
    }
}

async fn run_buffered(
    client: &Client,
    toolbox: &str,
    command: &RemoteCommand,
    printer: &mut Printer,
) -> Result<ExitCode> {
    let url = format!("{toolbox}/process/execute");
    let body = json!({ "command": command.line, "envs": command.env, "cwd": command.cwd, "timeout": command.timeout_s });
    let request = client.request(Method::POST, &url).timeout(NO_TIMEOUT).json(&body);
    let response: Execution = match client.send_checked(request, &url).await {
        Err(error) if error_status(&error) == Some(StatusCode::REQUEST_TIMEOUT) => return Ok(timed_out()),
        response => response?.json().await.context("read the output")?,
    };
    let channels = match printer.streams {
        Streams::Merged => vec![("stdout", Some(response.result))],
        Streams::Separate => vec![("stdout", response.stdout), ("stderr", response.stderr)],
    };
    for (channel, text) in channels {
        let text = text.with_context(|| format!("the response has no {channel}"))?;
        printer.write(channel, text.as_bytes()).await?;
    }
    printer.report_omitted(response.omitted_bytes)?;
    Ok(exit_code(Some(response.exit_code)))
}

fn timed_out() -> ExitCode {
    terminal::warn("the command exceeded its timeout and was killed");
    TIMED_OUT_STATUS.into()
}

pub fn exit_code(code: Option<i64>) -> ExitCode {
    code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}

struct Printer {
    streams: Streams,
    stdout: OutputStream,
    stderr: OutputStream,
}

impl Printer {
    fn new(streams: Streams) -> Printer {
        Printer { streams, stdout: OutputStream::stdout(), stderr: OutputStream::stderr() }
    }

    async fn write(&mut self, channel: &str, bytes: &[u8]) -> Result<()> {
        let written = match (self.streams, channel) {
            (Streams::Separate, "stderr") => self.stderr.write(bytes).await,
            _ => self.stdout.write(bytes).await,
        };
        self.check(written)
    }

    async fn finish(&mut self) -> Result<()> {
        let written = self.stdout.finish().await.and(self.stderr.finish().await);
        self.check(written)
    }

    fn check(&self, written: io::Result<()>) -> Result<()> {
        match written {
            Err(error) if self.streams == Streams::Merged && is_broken_pipe(&error) => Ok(()),
            written => written.context("write the output"),
        }
    }

    /// Reports output that overflowed the sandbox's buffer. A gap corrupts binary output, so it is an error there.
    fn report_omitted(&self, bytes: u64) -> Result<()> {
        if bytes > 0 {
            let message = omitted_message(bytes);
            ensure!(self.streams == Streams::Merged, message);
            terminal::warn(message);
        }
        Ok(())
    }
}

fn omitted_message(bytes: u64) -> String {
    format!("{bytes} bytes of output were omitted because the buffer overflowed; use -i for the full output")
}

fn is_broken_pipe(error: &io::Error) -> bool {
    error.kind() == ErrorKind::BrokenPipe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_tolerated_only_between_the_head_and_the_tail() {
        let is_tolerated = |head_mib: u64, last_gap_end_mib: u64| {
            let mut transfer = Transfer { received: head_mib << 20, total: 100 << 20, gaps: None };
            transfer.skip_to(30 << 20);
            transfer.received += 10 << 20;
            transfer.skip_to(last_gap_end_mib << 20);
            transfer.lost_only_the_middle()
        };

        assert!(is_tolerated(16, 84));
        assert!(!is_tolerated(15, 84));
        assert!(!is_tolerated(16, 85));
    }
}
