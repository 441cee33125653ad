//! Runs a command through the toolbox's process API and streams its output.

use std::io::{self, ErrorKind};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::TryStreamExt;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use crate::client::{Client, error_status, str_field};
use crate::output::stream::{Filter, OutputStream};
use crate::terminal;

/// A command may run for any length of time.
const NO_TIMEOUT: Duration = Duration::MAX;
/// The sandbox is untrusted, so its events are bounded.
const MAX_EVENT_BYTES: u64 = 8 << 20;
/// The status that shells report for SIGPIPE.
const BROKEN_PIPE_STATUS: u8 = 141;
const CONNECTION_LOST: &str = "lost the connection to the sandbox before the command finished";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    /// The behaviour that existing scripts rely on: all output is text on stdout, and the command runs to
    /// completion even if stdout is closed.
    Merged,
    /// The behaviour of a local process: the streams are separate and binary, and a closed pipe ends the command.
    Separate,
}

/// Runs `command` and returns its exit status. Cancellation kills the command.
pub async fn run(
    client: &Client,
    toolbox: &str,
    command: &str,
    streams: Streams,
    cancel: &CancellationToken,
) -> Result<ExitCode> {
    ensure!(!command.trim().is_empty(), "the command is empty");
    let mut printer = Printer::new(streams);
    let processes = format!("{toolbox}/v2/processes");
    let body = json!({ "shellCommand": command, "keepLogs": "on_exit_ttl" });
    let result = match client.send_to(Method::POST, &processes, Some(body)).await {
        Ok(process) => {
            let url = format!("{processes}/{}", process_id(&process)?);
            let result = cancel.run_until_cancelled(follow(client, &url, &mut printer)).await;
            // This frees the log and kills an unfinished command. It fails if the sandbox has stopped.
            let _ = client.send_to(Method::DELETE, &url, None).await;
            result
        }
        // The sandbox was started by 0.1.0, which lacks the process API, or is at that API's process limit.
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
fn process_id(process: &Value) -> Result<&str> {
    let is_valid = |id: &&str| id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    process["id"].as_str().filter(is_valid).context("the sandbox returned an invalid process ID")
}

async fn follow(client: &Client, process: &str, printer: &mut Printer) -> Result<ExitCode> {
    let url = format!("{process}/logs?follow=true&encoding=base64&cursor=0");
    let response = client.send_checked(client.request(Method::GET, &url).timeout(NO_TIMEOUT), &url).await?;
    let mut events = StreamReader::new(response.bytes_stream().map_err(io::Error::other));
    let mut printed = 0;
    let total: u64 = loop {
        let (kind, data) = next_event(&mut events).await.ok_or_else(|| client.error(CONNECTION_LOST))?;
        match kind.as_str() {
            "log" => {
                let bytes = STANDARD.decode(str_field(&data, "data")?).context("decode the output")?;
                printed += bytes.len() as u64;
                printer.write(str_field(&data, "channel")?, &bytes).await?;
            }
            // Cursors are byte offsets.
            "eof" => break str_field(&data, "cursor")?.parse().context("parse the log cursor")?,
            "error" => bail!("read the output: {}", str_field(&data, "message")?),
            _ => {}
        }
    };
    printer.report_omitted(total.saturating_sub(printed))?;
    let exit = client.send_to(Method::GET, &format!("{process}/wait"), None).await?;
    Ok(exit_code(exit["exitCode"].as_i64()))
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
    command: &str,
    printer: &mut Printer,
) -> Result<ExitCode> {
    let url = format!("{toolbox}/process/execute");
    let request = client.request(Method::POST, &url).timeout(NO_TIMEOUT).json(&json!({ "command": command }));
    let response: Value =
        client.send_checked(request, &url).await?.json().await.context("read the output")?;
    let channels: &[&str] = match printer.streams {
        Streams::Merged => &["result"],
        Streams::Separate => &["stdout", "stderr"],
    };
    for channel in channels {
        printer.write(channel, str_field(&response, channel)?.as_bytes()).await?;
    }
    printer.report_omitted(response["omittedBytes"].as_u64().unwrap_or(0))?;
    Ok(exit_code(response["exitCode"].as_i64()))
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
        let filter = if streams == Streams::Merged { Filter::Text } else { Filter::None };
        Printer { streams, stdout: OutputStream::stdout(filter), stderr: OutputStream::stderr() }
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
            let message = format!(
                "{bytes} bytes of output were omitted because the buffer overflowed; use -i for the full output"
            );
            ensure!(self.streams == Streams::Merged, message);
            terminal::warn(message);
        }
        Ok(())
    }
}

fn is_broken_pipe(error: &io::Error) -> bool {
    error.kind() == ErrorKind::BrokenPipe
}
