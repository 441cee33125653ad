//! `POST /v2/mcp`: tools for agents over the Model Context Protocol. The server is stateless: it has no
//! sessions and no event stream.
//!
//! Each tool wraps a toolbox handler. The tool's arguments are the handler's request, and its result is a
//! readable summary of the response.

use std::sync::Arc;

use axum::Json;
use axum::body::to_bytes;
use axum::extract::State;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use super::errors::{ApiError, JsonBody, Params};
use crate::exec::output::Bounded;
use crate::exec::output::utf8::boundary_at_most;
use crate::exec::process;
use crate::files::routes as files;
use crate::state::Daemon;

/// Supported protocol versions, newest first. A client accepts any version that it knows.
const VERSIONS: [&str; 4] = ["2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05"];
/// Maximum number of messages per batch. Version 2025-03-26 allows batches.
const BATCH_MAX: usize = 32;
/// The default and maximum tool timeout. Clients are configured to wait one minute longer.
const TIMEOUT_S: u64 = 600;
/// Maximum size of a tool result. A model cannot make use of more.
const TEXT_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a program's output. Longer output gets an omission marker.
const PRINTED_BYTES_MAX: usize = TEXT_BYTES_MAX / 2;
/// Maximum size of a handler's response, before it is truncated.
const ANSWER_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum size of a file for `read_file`, which scans it and keeps its head and tail.
const READ_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Maximum size of a file for `edit_file`, which loads it into memory.
const EDITED_BYTES_MAX: usize = 8 * 1024 * 1024;
const VERSION_HEADER: &str = "mcp-protocol-version";

const INVALID_REQUEST: i32 = -32600;
const NO_SUCH_METHOD: i32 = -32601;
const INVALID_ARGUMENTS: i32 = -32602;

struct Tool {
    name: &'static str,
    about: &'static str,
    changes_things: bool,
    arguments: &'static [Argument],
}

struct Argument {
    name: &'static str,
    kind: &'static str,
    about: &'static str,
    is_required: bool,
}

const fn text(name: &'static str, about: &'static str) -> Argument {
    Argument { name, kind: "string", about, is_required: true }
}

const PATH: Argument = text("path", "An absolute path, or one relative to the working directory");
const FOLDER: Argument = text("path", "The directory to search recursively");
const TIMEOUT: Argument = Argument {
    name: "timeout",
    kind: "integer",
    about: "Timeout in seconds; the default and maximum is 600",
    is_required: false,
};

const TOOLS: [Tool; 8] = [
    Tool {
        name: "run_command",
        about: "Runs a shell command and returns its output and exit code. Background processes keep running.",
        changes_things: true,
        arguments: &[
            text("command", "The shell command, on one or more lines"),
            Argument { name: "cwd", kind: "string", about: "The working directory", is_required: false },
            TIMEOUT,
        ],
    },
    Tool {
        name: "run_code",
        about: "Runs a program and returns its output and exit code.",
        changes_things: true,
        arguments: &[
            text("code", "The source code"),
            text("language", "python, javascript or typescript"),
            TIMEOUT,
        ],
    },
    Tool { name: "read_file", about: "Returns a text file.", changes_things: false, arguments: &[PATH] },
    Tool {
        name: "write_file",
        about: "Creates or overwrites a text file.",
        changes_things: true,
        arguments: &[PATH, text("content", "The file's contents")],
    },
    Tool {
        name: "edit_file",
        about: "Replaces text that occurs exactly once in a file.",
        changes_things: true,
        arguments: &[
            PATH,
            text("old", "The text to replace, with enough context to be unique"),
            text("new", "The replacement text"),
        ],
    },
    Tool { name: "list_files", about: "Lists a directory.", changes_things: false, arguments: &[PATH] },
    Tool {
        name: "find_files",
        about: "Finds files by their names.",
        changes_things: false,
        arguments: &[FOLDER, text("pattern", "A glob pattern, such as *.py")],
    },
    Tool {
        name: "search_files",
        about: "Searches the contents of text files.",
        changes_things: false,
        arguments: &[FOLDER, text("pattern", "The text to search for")],
    },
];

impl Tool {
    fn shown(&self) -> Value {
        let properties: Map<String, Value> = self
            .arguments
            .iter()
            .map(|argument| {
                (argument.name.to_owned(), json!({ "type": argument.kind, "description": argument.about }))
            })
            .collect();
        let required: Vec<_> = self
            .arguments
            .iter()
            .filter(|argument| argument.is_required)
            .map(|argument| argument.name)
            .collect();
        json!({
            "name": self.name, "description": self.about,
            "inputSchema": { "type": "object", "properties": properties, "required": required },
            "annotations": { "readOnlyHint": !self.changes_things, "openWorldHint": self.name.starts_with("run_") },
        })
    }
}

pub async fn answer(
    State(daemon): State<Arc<Daemon>>,
    headers: HeaderMap,
    JsonBody(message): JsonBody<Value>,
) -> Result<Response, ApiError> {
    if headers.get(VERSION_HEADER).is_some_and(|asked| !VERSIONS.iter().any(|version| asked == version)) {
        return Err(ApiError::bad_request(format!(
            "{VERSION_HEADER} must be one of {}",
            VERSIONS.join(", ")
        )));
    }
    let Value::Array(messages) = message else {
        return Ok(match reply(&daemon, message).await {
            Some(reply) => Json(reply).into_response(),
            None => StatusCode::ACCEPTED.into_response(),
        });
    };
    if !(1..=BATCH_MAX).contains(&messages.len()) {
        return Err(ApiError::bad_request(format!("a batch must have 1 to {BATCH_MAX} messages")));
    }
    let mut replies = Vec::new();
    for message in messages {
        replies.extend(reply(&daemon, message).await);
    }
    Ok(match replies.is_empty() {
        true => StatusCode::ACCEPTED.into_response(),
        false => Json(replies).into_response(),
    })
}

/// Handles one message. Returns `None` if it needs no response.
async fn reply(daemon: &Arc<Daemon>, message: Value) -> Option<Value> {
    let is_request = message.get("method").is_some();
    let id = match message.get("id") {
        Some(id) if is_request => id.clone(),
        None if is_request => return None,
        // Ignore responses, because this server sends no requests.
        _ if message.get("result").is_some() || message.get("error").is_some() => return None,
        _ => Value::Null,
    };
    let result = match message["method"].as_str() {
        Some("initialize") => Ok(welcome(&message["params"])),
        Some("ping") => Ok(json!({})),
        Some("tools/list") => Ok(json!({ "tools": TOOLS.iter().map(Tool::shown).collect::<Vec<_>>() })),
        Some("tools/call") => call(daemon, &message["params"]).await,
        Some(method) => Err((NO_SUCH_METHOD, format!("there is no method {method}"))),
        None => Err((INVALID_REQUEST, "a message must have a method".to_owned())),
    };
    Some(match result {
        Ok(result) => json!({ "jsonrpc": "2.0", "id": id, "result": result }),
        Err((code, message)) => {
            json!({ "jsonrpc": "2.0", "id": id, "error": { "code": code, "message": message } })
        }
    })
}

fn welcome(params: &Value) -> Value {
    let asked = VERSIONS.into_iter().find(|version| params["protocolVersion"] == **version);
    json!({
        "protocolVersion": asked.unwrap_or(VERSIONS[0]),
        "capabilities": { "tools": {} },
        "serverInfo": { "name": "atoll-sandbox", "version": env!("CARGO_PKG_VERSION") },
        "instructions": "These tools run in an isolated sandbox. Its files persist until it is deleted.",
    })
}

/// Calls a tool. Invalid arguments and tool failures are returned as results for the model, not as protocol
/// errors.
async fn call(daemon: &Arc<Daemon>, params: &Value) -> Result<Value, (i32, String)> {
    let name = params["name"].as_str().unwrap_or_default();
    let tool = TOOLS.iter().find(|tool| tool.name == name);
    let tool = tool.ok_or_else(|| (INVALID_ARGUMENTS, format!("there is no tool {name}")))?;
    let (text, is_error) = match perform(daemon, tool.name, params["arguments"].clone()).await {
        Ok(done) => done,
        Err(error) => (error.to_string(), true),
    };
    Ok(json!({ "content": [{ "type": "text", "text": shortened(text) }], "isError": is_error }))
}

/// Runs a tool, and returns its text and whether it failed.
async fn perform(daemon: &Arc<Daemon>, tool: &str, mut arguments: Value) -> Result<(String, bool), ApiError> {
    let state = State(daemon.clone());
    if tool.starts_with("run_") && arguments.is_object() {
        let asked = arguments["timeout"].as_u64().filter(|seconds| (1..TIMEOUT_S).contains(seconds));
        arguments["timeout"] = asked.unwrap_or(TIMEOUT_S).into();
    }
    let said = match tool {
        "run_command" => {
            let mut command: process::Execute = read(arguments)?;
            command.output_bytes_max = Some(PRINTED_BYTES_MAX);
            ended(&answer_of(process::execute(state, JsonBody(command)).await?).await?)
        }
        "run_code" => {
            let mut code: process::CodeRun = read(arguments)?;
            code.output_bytes_max = Some(PRINTED_BYTES_MAX);
            ended(&answer_of(process::code_run(state, JsonBody(code)).await?).await?)
        }
        "read_file" => (text_of(files::download(state, Params(read(arguments)?)).await?).await?, false),
        "write_file" => {
            let Written { path, content } = read(arguments)?;
            let bytes = files::write_text(daemon, &path, content).await?;
            (format!("{bytes} bytes are written to {path}"), false)
        }
        "edit_file" => {
            /// Serializes edits, because an agent may edit one file concurrently.
            static EDITING: Mutex<()> = Mutex::const_new(());
            let Edit { path, old, new } = read(arguments)?;
            let file = read(json!({ "path": path }))?;
            let _alone = EDITING.lock().await;
            let before = whole_text_of(files::download(state, Params(file)).await?).await?;
            let places = if old.is_empty() { 0 } else { before.matches(&old).count() };
            if places != 1 {
                let message = format!(
                    "the text to replace occurs {places} times in {path}, but must occur exactly once"
                );
                return Err(ApiError::bad_request(message));
            }
            files::write_text(daemon, &path, before.replacen(&old, &new, 1)).await?;
            (format!("{path} is changed"), false)
        }
        "list_files" => {
            let listed =
                answer_of(files::list(state, Params(read(arguments)?)).await?.into_response()).await?;
            (
                lines(&listed, |file| match file["isDir"] == true {
                    true => format!("{}/", word(&file["name"])),
                    false => format!("{} ({} bytes)", word(&file["name"]), file["size"]),
                }),
                false,
            )
        }
        "find_files" => {
            let response = files::search(state, Params(read(arguments)?)).await?;
            let cut = cut_off(&response);
            let found = answer_of(response).await?;
            (lines(&found["files"], |path| word(path).to_owned()) + cut, false)
        }
        _ => {
            let response = files::find(state, Params(read(arguments)?)).await?;
            let cut = cut_off(&response);
            let found = answer_of(response).await?;
            let line = |line: &Value| {
                format!("{}:{}: {}", word(&line["file"]), line["line"], word(&line["content"]))
            };
            (lines(&found, line) + cut, false)
        }
    };
    Ok(said)
}

#[derive(serde::Deserialize)]
struct Written {
    path: String,
    content: String,
}

#[derive(serde::Deserialize)]
struct Edit {
    path: String,
    old: String,
    new: String,
}

fn read<T: DeserializeOwned>(arguments: Value) -> Result<T, ApiError> {
    serde_json::from_value(arguments).map_err(|error| ApiError::bad_request(format!("arguments: {error}")))
}

async fn answer_of(response: Response) -> Result<Value, ApiError> {
    let bytes = to_bytes(response.into_body(), ANSWER_BYTES_MAX).await.map_err(|_| too_much())?;
    serde_json::from_slice(&bytes)
        .map_err(|error| ApiError::internal(format!("a handler's response: {error}")))
}

/// Reads a text file, keeping only the head and tail of a long one.
async fn text_of(response: Response) -> Result<String, ApiError> {
    let length =
        response.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_none_or(|length| length > READ_BYTES_MAX) {
        return Err(too_much());
    }
    let mut body = response.into_body().into_data_stream();
    let mut text = Bounded::new(PRINTED_BYTES_MAX);
    while let Some(bytes) = body.next().await {
        let bytes = bytes.map_err(|error| ApiError::internal(format!("read the file: {error}")))?;
        if bytes.contains(&0) {
            return Err(no_text());
        }
        text.push(&bytes);
    }
    Ok(text.into_text())
}

/// Reads a whole file as strict UTF-8, so that writing it back is lossless.
async fn whole_text_of(response: Response) -> Result<String, ApiError> {
    let bytes = to_bytes(response.into_body(), EDITED_BYTES_MAX).await.map_err(|_| too_much())?;
    String::from_utf8(bytes.into()).map_err(|_| no_text())
}

fn too_much() -> ApiError {
    ApiError::too_large("the result is too large for this tool; use run_command to read part of it")
}

fn no_text() -> ApiError {
    ApiError::bad_request("the file is not text; use run_command to inspect it")
}

/// Returns the notice to append if a search was truncated.
fn cut_off(response: &Response) -> &'static str {
    match response.headers().contains_key(files::TRUNCATED.0) {
        true => "\n[there may be more: look in a smaller folder]",
        false => "",
    }
}

fn ended(answer: &Value) -> (String, bool) {
    let printed = word(&answer["result"]);
    match answer["exitCode"].as_i64() {
        Some(0) => (printed.to_owned(), false),
        code => (format!("{printed}\n[exit code {}]", code.unwrap_or(-1)), true),
    }
}

fn word(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn lines(list: &Value, line: impl Fn(&Value) -> String) -> String {
    let lines: Vec<String> = list.as_array().into_iter().flatten().map(line).collect();
    if lines.is_empty() { "nothing".to_owned() } else { lines.join("\n") }
}

/// Omits the middle of oversized text.
fn shortened(text: String) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text;
    }
    let half = TEXT_BYTES_MAX / 2;
    let (head, tail) = (boundary_at_most(&text, half), boundary_at_most(&text, text.len() - half));
    format!("{}\n[… {} bytes left out …]\n{}", &text[..head], tail - head, &text[tail..])
}
