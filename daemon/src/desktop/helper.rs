//! A helper process that exchanges requests and responses as JSON lines.
//!
//! Communication with the X server and D-Bus goes through helpers that run as the user, so a malicious or
//! unresponsive peer cannot harm the daemon.

use std::time::Duration;

use rustix::process::{Pid, Signal};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;

use crate::child::launch::{Input, Launch, Launcher, Output};
use crate::child::reaper::Reaper;

/// Large enough for a Base64 screenshot of a large screen, and for the largest accessibility tree.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
const CHUNK_BYTES: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum HelperError {
    /// The helper rejected the request, with this message.
    #[error("{0}")]
    Refused(String),
    /// The requested object does not exist, or no longer does.
    #[error("{0}")]
    Unknown(String),
    /// The service behind the helper is missing or unresponsive.
    #[error("{0}")]
    Unavailable(String),
}

pub struct Helper {
    /// `None` before the first request and after a failure.
    child: tokio::sync::Mutex<Option<Child>>,
}

impl Default for Helper {
    fn default() -> Helper {
        Helper { child: tokio::sync::Mutex::new(None) }
    }
}

struct Child {
    leader: Pid,
    reaper: Reaper,
    stdin: pipe::Sender,
    stdout: pipe::Receiver,
}

/// One line of the helper's output.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum HelperResponse {
    Ok(Box<RawValue>),
    Refused(String),
    Unknown(String),
    Unavailable(String),
}

impl Helper {
    /// Sends a request, starting the helper with `launch` if necessary. A timeout or cancellation kills the
    /// helper, so that the next request cannot read a stale response.
    pub async fn call(
        &self,
        launcher: &Launcher,
        launch: impl FnOnce() -> Launch,
        request: &Value,
        timeout: Duration,
    ) -> Result<Box<RawValue>, HelperError> {
        let exchange = async {
            let mut slot = self.child.lock().await;
            let mut child = match slot.take() {
                Some(child) => child,
                None => Child::start(launcher, launch()).await?,
            };
            let response = match child.exchange(request).await {
                Ok(response) => response,
                // The helper has exited. Do not retry, because this request may have crashed it.
                Err(error) => {
                    return Err(HelperError::Unavailable(format!("the helper process exited: {error}")));
                }
            };
            if !matches!(response, HelperResponse::Unavailable(_)) {
                *slot = Some(child);
            }
            match response {
                HelperResponse::Ok(value) => Ok(value),
                HelperResponse::Refused(message) => Err(HelperError::Refused(message)),
                HelperResponse::Unknown(message) => Err(HelperError::Unknown(message)),
                HelperResponse::Unavailable(message) => Err(HelperError::Unavailable(message)),
            }
        };
        tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| {
            let message = format!("no response within the timeout of {} s", timeout.as_secs());
            Err(HelperError::Unavailable(message))
        })
    }

    /// Kills the helper. The next request restarts it.
    pub async fn stop(&self) {
        self.child.lock().await.take();
    }
}

impl Child {
    async fn start(launcher: &Launcher, launch: Launch) -> Result<Child, HelperError> {
        let program = launch.program.display().to_string();
        let running = launcher
            .start(launch, Input::Piped, Output::StdoutOnly)
            .await
            .map_err(|error| HelperError::Unavailable(format!("could not start {program}: {error}")))?;
        let (Some(stdin), Some(stdout)) = (running.stdin, running.stdout) else {
            unreachable!("started with both pipes")
        };
        Ok(Child { leader: running.pid, reaper: launcher.reaper.clone(), stdin, stdout })
    }

    async fn exchange(&mut self, request: &Value) -> std::io::Result<HelperResponse> {
        let mut line = request.to_string().into_bytes();
        line.push(b'\n');
        self.stdin.write_all(&line).await?;
        let mut response = Vec::new();
        while response.last() != Some(&b'\n') {
            if response.len() > RESPONSE_BYTES_MAX {
                return Err(invalid_data("its response is too long"));
            }
            response.reserve(CHUNK_BYTES);
            if self.stdout.read_buf(&mut response).await? == 0 {
                return Err(invalid_data("it closed its output"));
            }
        }
        serde_json::from_slice(&response).map_err(|error| invalid_data(&error.to_string()))
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.reaper.signal_group(self.leader, Signal::KILL);
    }
}

fn invalid_data(message: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, message.to_owned())
}
