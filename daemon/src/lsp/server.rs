//! A language server process that runs as the sandbox user, with its open documents and exit reason.
//!
//! Clients cannot send unsaved text, so the file on disk is authoritative. It is read before each request,
//! and the server is notified if it has changed.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::connection::{CallError, Connection, Transport, pair};
use super::{Language, LspError, uri};
use crate::child::launch::{Input, Launch, Launcher, Output, Running};
use crate::child::output::Stream;
use crate::child::output::ring::Ring;
use crate::child::reaper::{Exit, ExitWatch, Reaper};
use crate::sys::workers::Workers;

/// Time allowed from spawn until the response to `initialize`.
const START_TIMEOUT: Duration = Duration::from_secs(30);
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the response to `shutdown`, and again for exiting after `exit`.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for collecting the exit status and the remaining stderr.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const STDERR_TAIL_BYTES: usize = 1024;
const DOCUMENT_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Maximum number of open documents. The oldest is closed first.
const DOCUMENTS_MAX: usize = 128;

pub struct Server {
    connection: Connection,
    language: Language,
    leader: Pid,
    reaper: Reaper,
    exit: ExitWatch,
    exit_reason: Arc<Mutex<Option<String>>>,
    supports_workspace_symbols: bool,
    /// Locked from reading a file until notifying the server, so that updates arrive in order.
    documents: tokio::sync::Mutex<VecDeque<Document>>,
}

struct Document {
    path: PathBuf,
    version: i32,
    digest: u64,
}

#[derive(Deserialize)]
struct Initialized {
    #[serde(default)]
    capabilities: Capabilities,
}

#[derive(Deserialize, Default)]
struct Capabilities {
    /// A boolean or an options object, if present.
    #[serde(default, rename = "workspaceSymbolProvider")]
    workspace_symbols: Option<Value>,
}

impl Server {
    /// Starts and initializes a server. Cancelling this future kills the process.
    pub async fn start(
        launcher: &Launcher,
        launch: Launch,
        language: Language,
        project: &Path,
    ) -> Result<Server, LspError> {
        let root = uri::from_path(project);
        let name = project.file_name().map_or_else(|| root.clone(), |name| name.to_string_lossy().into());
        let workspace = json!({ "uri": root, "name": name });
        let program = launch.program.display().to_string();
        let running = launcher
            .start(launch, Input::Piped, Output::Split)
            .await
            .map_err(|error| LspError::StartFailed(format!("could not start {program}: {error}")))?;
        let (connection, transport) = pair(workspace.clone());
        let mut server = Server {
            connection,
            language,
            leader: running.pid,
            reaper: launcher.reaper.clone(),
            exit: running.exit.clone(),
            exit_reason: Arc::default(),
            supports_workspace_symbols: false,
            documents: tokio::sync::Mutex::default(),
        };
        // The task exits with the process, which is killed when the connection closes.
        tokio::spawn(supervise(running, transport, server.reaper.clone(), server.exit_reason.clone()));
        let initialize = server.initialize(&root, workspace);
        let capabilities = match timeout(START_TIMEOUT, initialize).await {
            Ok(Ok(capabilities)) => capabilities,
            Ok(Err(CallError::Ended)) => {
                return Err(LspError::StartFailed(format!(
                    "the language server ended: {}",
                    server.exit_reason().await
                )));
            }
            Ok(Err(error)) => return Err(LspError::StartFailed(error.to_string())),
            Err(_) => return Err(LspError::StartFailed(CallError::Timeout(START_TIMEOUT).to_string())),
        };
        server.supports_workspace_symbols =
            capabilities.workspace_symbols.is_some_and(|provider| provider != Value::Bool(false));
        Ok(server)
    }

    async fn initialize(&self, root: &str, workspace: Value) -> Result<Capabilities, CallError> {
        let params = json!({
            // Send no parent PID. A server that cannot see the daemon would assume that it has exited.
            "processId": null,
            "clientInfo": { "name": "atoll" },
            "rootUri": root,
            "workspaceFolders": [workspace],
            "initializationOptions": self.language.options(),
            "capabilities": {
                "general": { "positionEncodings": ["utf-16"] },
                "window": { "workDoneProgress": true },
                "workspace": { "configuration": true, "workspaceFolders": true, "symbol": {} },
                "textDocument": {
                    "synchronization": {},
                    "completion": {
                        "contextSupport": true,
                        "completionItem": { "documentationFormat": ["markdown", "plaintext"] },
                    },
                    "documentSymbol": { "hierarchicalDocumentSymbolSupport": true },
                },
            },
        });
        let initialized: Initialized = self.connection.request("initialize", params, START_TIMEOUT).await?;
        self.connection.notify("initialized", json!({})).await?;
        Ok(initialized.capabilities)
    }

    pub fn has_exited(&self) -> bool {
        self.exit.status().is_some()
    }

    pub fn supports_workspace_symbols(&self) -> bool {
        self.supports_workspace_symbols
    }

    /// Describes why the server exited.
    pub async fn exit_reason(&self) -> String {
        // `supervise` records the reason within `EXIT_REPORT_TIMEOUT` of the exit.
        let _ = timeout(EXIT_REPORT_TIMEOUT * 2, async {
            while self.recorded_exit_reason().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        self.recorded_exit_reason().unwrap_or_else(|| "unknown reason".into())
    }

    fn recorded_exit_reason(&self) -> Option<String> {
        self.exit_reason.lock().clone()
    }

    pub async fn request<T: serde::de::DeserializeOwned>(
        &self,
        method: &str,
        params: Value,
    ) -> Result<T, LspError> {
        match self.connection.request(method, params, REQUEST_TIMEOUT).await {
            Err(CallError::Ended) => Err(LspError::Ended(self.exit_reason().await)),
            response => Ok(response?),
        }
    }

    /// Sends the file's contents to the server if they are new or changed, and returns its URI.
    pub async fn open(&self, path: &Path, workers: &Workers) -> Result<String, LspError> {
        let uri = uri::from_path(path);
        let mut documents = self.documents.lock().await;
        let read = path.to_owned();
        let text = workers.run(move || read_text(&read)).await?;
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        let digest = hasher.finish();
        if let Some(document) = documents.iter_mut().find(|document| document.path == path) {
            if document.digest != digest {
                document.version += 1;
                document.digest = digest;
                let params = json!({
                    "textDocument": { "uri": uri, "version": document.version },
                    "contentChanges": [{ "text": text }],
                });
                self.notify("textDocument/didChange", params).await?;
            }
            return Ok(uri);
        }
        if documents.len() >= DOCUMENTS_MAX
            && let Some(oldest) = documents.pop_front()
        {
            self.notify_closed(&oldest.path).await?;
        }
        let params = json!({ "textDocument": {
            "uri": uri, "languageId": self.language.id_for_file(path), "version": 1, "text": text } });
        self.notify("textDocument/didOpen", params).await?;
        documents.push_back(Document { path: path.to_owned(), version: 1, digest });
        Ok(uri)
    }

    /// Closes a document. Does nothing if it is not open.
    pub async fn close(&self, path: &Path) -> Result<(), LspError> {
        let mut documents = self.documents.lock().await;
        match documents.iter().position(|document| document.path == path) {
            Some(index) => {
                documents.remove(index);
                self.notify_closed(path).await
            }
            None => Ok(()),
        }
    }

    pub async fn has_open_documents(&self) -> bool {
        !self.documents.lock().await.is_empty()
    }

    async fn notify_closed(&self, path: &Path) -> Result<(), LspError> {
        self.notify("textDocument/didClose", json!({ "textDocument": { "uri": uri::from_path(path) } })).await
    }

    async fn notify(&self, method: &str, params: Value) -> Result<(), LspError> {
        match self.connection.notify(method, params).await {
            Err(CallError::Ended) => Err(LspError::Ended(self.exit_reason().await)),
            result => Ok(result?),
        }
    }

    /// Shuts the server down gracefully, then kills any remaining processes.
    pub async fn stop(&self) {
        let graceful = async {
            self.connection.request::<IgnoredAny>("shutdown", Value::Null, STOP_TIMEOUT).await?;
            self.connection.notify("exit", Value::Null).await
        };
        if graceful.await.is_ok() {
            let _ = timeout(STOP_TIMEOUT, self.exit.clone().exited()).await;
        }
        kill(&self.reaper, self.leader);
        self.exit.clone().exited().await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        kill(&self.reaper, self.leader);
    }
}

/// Kills the server and its child processes.
fn kill(reaper: &Reaper, leader: Pid) {
    reaper.signal_group(leader, Signal::KILL);
    reaper.signal_session(leader, Signal::KILL);
}

/// Drives the transport until it closes or the server exits, then kills the session and records the reason.
async fn supervise(
    running: Running,
    mut transport: Transport,
    reaper: Reaper,
    exit_reason: Arc<Mutex<Option<String>>>,
) {
    let Running { pid, mut exit, stdin, stdout, stderr } = running;
    let (Some(stdin), Some(stdout), Some(stderr)) = (stdin, stdout, stderr) else {
        unreachable!("started with three pipes")
    };
    let mut stderr_tail = Ring::<STDERR_TAIL_BYTES>::default();
    let reason = {
        let mut errors = Stream::new(stderr, exit.clone());
        let read_stderr = async {
            while let Some(bytes) = errors.next().await {
                stderr_tail.push(bytes);
            }
        };
        tokio::pin!(read_stderr);
        let mut stderr_closed = false;
        let rpc = transport.run(stdin, stdout);
        tokio::pin!(rpc);
        let mut watched = exit.clone();
        let reason = loop {
            tokio::select! {
                reason = &mut rpc => break reason,
                // A child of the server may keep the pipes open.
                _ = watched.exited() => break String::new(),
                () = &mut read_stderr, if !stderr_closed => stderr_closed = true,
            }
        };
        // Closed pipes usually mean that the server is exiting, so wait briefly for its exit status.
        let status = timeout(EXIT_REPORT_TIMEOUT / 2, exit.exited()).await;
        kill(&reaper, pid);
        if !stderr_closed {
            let _ = timeout(EXIT_REPORT_TIMEOUT / 2, &mut read_stderr).await;
        }
        match status {
            Ok(Exit::Code(code)) => format!("exit code {code}"),
            Ok(Exit::Signal(number)) => format!("killed by signal {number}"),
            Err(_) => reason,
        }
    };
    let stderr_tail = stderr_tail.text();
    let stderr_tail = stderr_tail.trim();
    let text = if stderr_tail.is_empty() { reason } else { format!("{reason}; last output: {stderr_tail}") };
    *exit_reason.lock() = Some(text);
    // Fail the pending requests only after the reason has been recorded.
    drop(transport);
}

fn read_text(path: &Path) -> Result<String, LspError> {
    use std::os::unix::fs::OpenOptionsExt;
    let failed = |error: std::io::Error| LspError::Unreadable(error, path.display().to_string());
    // Without `O_NONBLOCK`, a FIFO would block a worker forever.
    let nonblocking = rustix::fs::OFlags::NONBLOCK.bits() as i32;
    let file = std::fs::OpenOptions::new().read(true).custom_flags(nonblocking).open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    if !metadata.is_file() {
        return Err(failed(std::io::Error::new(std::io::ErrorKind::InvalidInput, "not a regular file")));
    }
    let mut bytes = Vec::new();
    file.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
        return Err(LspError::TooLarge(path.display().to_string(), DOCUMENT_BYTES_MAX));
    }
    Ok(match String::from_utf8(bytes) {
        Ok(text) => text,
        Err(error) => String::from_utf8_lossy(error.as_bytes()).into_owned(),
    })
}
