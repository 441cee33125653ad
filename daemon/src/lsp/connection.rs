//! A JSON-RPC connection to a language server. It matches responses to requests and handles the server's own
//! requests.
//!
//! Payloads stay raw JSON until a caller parses them, so unsolicited messages (logs, diagnostics) retain no
//! memory.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};

use super::framing;

/// Maximum number of queued outgoing messages.
const OUTGOING_MAX: usize = 64;
/// Maximum number of requests in flight.
const PENDING_MAX: usize = 64;
/// Timeout for writing one message to the server.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BUFFER_BYTES: usize = 16 * 1024;
/// Maximum number of items per `workspace/configuration` request. Each gets `null`.
const SETTINGS_MAX: usize = 1000;
const METHOD_NOT_FOUND: i64 = -32601;

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Too many requests are in flight, from this client or others.
    #[error("the language server already has {PENDING_MAX} pending requests; try again later")]
    Busy,
    #[error("the language server did not respond within the timeout of {} s", .0.as_secs())]
    Timeout(Duration),
    /// The server returned a JSON-RPC error.
    #[error("the language server returned an error: {0}")]
    Rpc(String),
    #[error("the language server sent an invalid message: {0}")]
    Malformed(String),
    /// The server has exited. The supervising task records the reason.
    #[error("the language server has ended")]
    Ended,
}

type RpcResult = Result<Box<RawValue>, CallError>;

/// The handle for sending messages. Dropping it closes the connection and stops the server.
pub struct Connection {
    outgoing: mpsc::Sender<Vec<u8>>,
    pending: Arc<Mutex<Pending>>,
    next_id: AtomicU64,
}

/// The I/O half of a connection, driven by the task that owns the process.
pub struct Transport {
    outgoing: mpsc::Receiver<Vec<u8>>,
    /// Weak, so that dropping the [`Connection`] closes the channel.
    responses: mpsc::WeakSender<Vec<u8>>,
    pending: Arc<Mutex<Pending>>,
    workspace: Value,
}

#[derive(Default)]
struct Pending {
    senders: HashMap<u64, oneshot::Sender<RpcResult>>,
    is_closed: bool,
}

/// Creates a connection. `workspace` is returned for `workspace/workspaceFolders`.
pub fn pair(workspace: Value) -> (Connection, Transport) {
    let (sender, outgoing) = mpsc::channel(OUTGOING_MAX);
    let pending = Arc::<Mutex<Pending>>::default();
    let transport =
        Transport { outgoing, responses: sender.downgrade(), pending: pending.clone(), workspace };
    (Connection { outgoing: sender, pending, next_id: AtomicU64::new(1) }, transport)
}

/// Cancels a request if its caller is dropped.
struct CancelOnDrop<'a> {
    connection: &'a Connection,
    id: u64,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let was_pending = lock(&self.connection.pending).senders.remove(&self.id).is_some();
        if was_pending {
            // Cancellation is best effort, and is skipped if the queue is full.
            let cancel =
                json!({ "jsonrpc": "2.0", "method": "$/cancelRequest", "params": { "id": self.id } });
            let _ = self.connection.outgoing.try_send(framing::framed(cancel.to_string().as_bytes()));
        }
    }
}

impl Connection {
    pub async fn request<T: DeserializeOwned>(
        &self,
        method: &str,
        params: impl Serialize,
        timeout: Duration,
    ) -> Result<T, CallError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, response) = oneshot::channel();
        {
            let mut pending = lock(&self.pending);
            if pending.is_closed {
                return Err(CallError::Ended);
            }
            if pending.senders.len() >= PENDING_MAX {
                return Err(CallError::Busy);
            }
            pending.senders.insert(id, sender);
        }
        let _cancel = CancelOnDrop { connection: self, id };
        let exchange = async {
            self.send(&json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params })).await?;
            response.await.map_err(|_| CallError::Ended)?
        };
        let response =
            tokio::time::timeout(timeout, exchange).await.map_err(|_| CallError::Timeout(timeout))??;
        serde_json::from_str(response.get()).map_err(|error| CallError::Malformed(error.to_string()))
    }

    pub async fn notify(&self, method: &str, params: impl Serialize) -> Result<(), CallError> {
        self.send(&json!({ "jsonrpc": "2.0", "method": method, "params": params })).await
    }

    async fn send(&self, message: &Value) -> Result<(), CallError> {
        let framed = framing::framed(message.to_string().as_bytes());
        self.outgoing.send(framed).await.map_err(|_| CallError::Ended)
    }
}

impl Transport {
    /// Exchanges messages until either side closes or the server violates the protocol. Returns the reason.
    pub async fn run(&mut self, stdin: pipe::Sender, stdout: pipe::Receiver) -> String {
        let Transport { outgoing, responses, pending, workspace } = self;
        tokio::select! {
            reason = write(outgoing, stdin) => reason,
            reason = read(responses, pending, workspace, stdout) => reason,
        }
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        let mut pending = lock(&self.pending);
        pending.is_closed = true;
        pending.senders.clear();
    }
}

async fn write(outgoing: &mut mpsc::Receiver<Vec<u8>>, mut stdin: pipe::Sender) -> String {
    while let Some(message) = outgoing.recv().await {
        match tokio::time::timeout(WRITE_TIMEOUT, stdin.write_all(&message)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return format!("its input is closed: {error}"),
            Err(_) => return "it does not read its input".to_owned(),
        }
    }
    "it is no longer in use".to_owned()
}

/// The envelope of a JSON-RPC message.
#[derive(Deserialize)]
struct Message<'a> {
    #[serde(borrow, default)]
    id: Option<&'a RawValue>,
    #[serde(default)]
    method: Option<String>,
    #[serde(borrow, default)]
    params: Option<&'a RawValue>,
    #[serde(borrow, default)]
    result: Option<&'a RawValue>,
    #[serde(default)]
    error: Option<RpcError>,
}

#[derive(Deserialize)]
struct RpcError {
    #[serde(default)]
    code: i64,
    #[serde(default)]
    message: String,
}

async fn read(
    responses: &mpsc::WeakSender<Vec<u8>>,
    pending: &Mutex<Pending>,
    workspace: &Value,
    stdout: pipe::Receiver,
) -> String {
    let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, stdout);
    loop {
        let bytes = match framing::read(&mut reader).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return "its output is closed".to_owned(),
            Err(error) => return format!("protocol error: {error}"),
        };
        let Ok(message) = serde_json::from_slice::<Message>(&bytes) else {
            return "protocol error: a message is not JSON-RPC".to_owned();
        };
        match (message.id, &message.method) {
            (Some(id), Some(method)) => {
                let response = handle_server_request(method, message.params, workspace);
                let response = match response {
                    Ok(result) => json!({ "jsonrpc": "2.0", "id": id, "result": result }),
                    Err(error) => json!({ "jsonrpc": "2.0", "id": id, "error": error }),
                };
                let framed = framing::framed(response.to_string().as_bytes());
                // Waiting for queue capacity could deadlock with a server that writes but does not read.
                if responses.upgrade().is_none_or(|responses| responses.try_send(framed).is_err()) {
                    return "it sends requests without reading the responses".to_owned();
                }
            }
            (Some(id), None) => {
                let Ok(id) = id.get().parse() else { continue };
                let sender = lock(pending).senders.remove(&id);
                let response = match message.error {
                    Some(error) => Err(CallError::Rpc(format!("{} ({})", error.message, error.code))),
                    None => Ok(message.result.map_or_else(null, ToOwned::to_owned)),
                };
                if let Some(sender) = sender {
                    // The caller may just have been cancelled.
                    let _ = sender.send(response);
                }
            }
            (None, _) => {}
        }
    }
}

/// Handles a request from the server. There is no user interface, and all settings keep the server's
/// defaults.
fn handle_server_request(method: &str, params: Option<&RawValue>, workspace: &Value) -> Result<Value, Value> {
    #[derive(Deserialize)]
    struct Settings {
        items: Vec<serde::de::IgnoredAny>,
    }
    match method {
        "workspace/configuration" => {
            let settings = params.and_then(|params| serde_json::from_str::<Settings>(params.get()).ok());
            let count = settings.map_or(0, |settings| settings.items.len()).min(SETTINGS_MAX);
            Ok(Value::Array(vec![Value::Null; count]))
        }
        "workspace/workspaceFolders" => Ok(json!([workspace])),
        "workspace/applyEdit" => {
            Ok(json!({ "applied": false, "failureReason": "this client does not apply edits" }))
        }
        "window/showDocument" => Ok(json!({ "success": false })),
        "client/registerCapability"
        | "client/unregisterCapability"
        | "window/workDoneProgress/create"
        | "window/showMessageRequest" => Ok(Value::Null),
        method if method.starts_with("workspace/") && method.ends_with("/refresh") => Ok(Value::Null),
        _ => Err(json!({ "code": METHOD_NOT_FOUND, "message": format!("this client has no {method:?}") })),
    }
}

fn null() -> Box<RawValue> {
    RawValue::from_string("null".to_owned()).expect("null is JSON")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handle(method: &str, params: &str) -> Result<Value, Value> {
        let params = RawValue::from_string(params.to_owned()).unwrap();
        handle_server_request(method, Some(&params), &json!({ "uri": "file:///p", "name": "p" }))
    }

    #[test]
    fn configuration_request_returns_null_per_item() {
        assert_eq!(
            handle("workspace/configuration", r#"{"items":[{"section":"a"},{}]}"#),
            Ok(json!([null, null]))
        );
        assert_eq!(handle("workspace/configuration", "7"), Ok(json!([])));
    }

    #[test]
    fn known_requests_succeed_and_unknown_methods_fail() {
        assert_eq!(handle("client/registerCapability", "{}"), Ok(Value::Null));
        assert_eq!(handle("window/workDoneProgress/create", r#"{"token":1}"#), Ok(Value::Null));
        assert_eq!(handle("workspace/workspaceFolders", "null").unwrap()[0]["name"], "p");
        assert_eq!(handle("no/such", "null").unwrap_err()["code"], METHOD_NOT_FOUND);
    }
}
