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

use crate::child::output::interleaved::Source;
use crate::child::output::transcript::Transcript;
use crate::exec::process;
use crate::files::routes as files;
use crate::http::errors::{ApiError, JsonBody, Params};
use crate::sandbox::Sandbox;
use crate::utf8::floor_char_boundary;

/// Supported protocol versions, newest first. A client accepts any version that it knows.
const VERSIONS: [&str; 4] = ["2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05"];
/// Maximum number of messages per batch. Version 2025-03-26 allows batches.
const BATCH_MAX: usize = 32;
/// The default and maximum tool timeout. Clients are configured to wait one minute longer.
const TIMEOUT_S: u64 = 600;
/// Maximum size of a tool result. A model cannot make use of more.
const TEXT_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a program's output. Longer output gets an omission marker.
const OUTPUT_BYTES_MAX: usize = TEXT_BYTES_MAX / 2;
/// Maximum size of a handler's response, before it is truncated.
const RESPONSE_BYTES_MAX: usize = 32 * 1024 * 1024;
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
    description: &'static str,
    is_mutating: bool,
    arguments: &'static [Argument],
}

struct Argument {
    name: &'static str,
    kind: &'static str,
    description: &'static str,
    is_required: bool,
}

const fn text(name: &'static str, description: &'static str) -> Argument {
    Argument { name, kind: "string", description, is_required: true }
}

const PATH: Argument = text("path", "An absolute path, or one relative to the working directory");
const DIR: Argument = text("path", "The directory to search recursively");
const TIMEOUT: Argument = Argument {
    name: "timeout",
    kind: "integer",
    description: "Timeout in seconds; the default and maximum is 600",
    is_required: false,
};

const TOOLS: [Tool; 8] = [
    Tool {
        name: "run_command",
        description: "Runs a shell command and returns its output and exit code. Background processes keep running.",
        is_mutating: true,
        arguments: &[
            text("command", "The shell command, on one or more lines"),
            Argument {
                name: "cwd",
                kind: "string",
                description: "The working directory",
                is_required: false,
            },
            TIMEOUT,
        ],
    },
    Tool {
        name: "run_code",
        description: "Runs a program and returns its output and exit code.",
        is_mutating: true,
        arguments: &[
            text("code", "The source code"),
            text("language", "python, javascript or typescript"),
            TIMEOUT,
        ],
    },
    Tool { name: "read_file", description: "Returns a text file.", is_mutating: false, arguments: &[PATH] },
    Tool {
        name: "write_file",
        description: "Creates or overwrites a text file.",
        is_mutating: true,
        arguments: &[PATH, text("content", "The file's contents")],
    },
    Tool {
        name: "edit_file",
        description: "Replaces text that occurs exactly once in a file.",
        is_mutating: true,
        arguments: &[
            PATH,
            text("old", "The text to replace, with enough context to be unique"),
            text("new", "The replacement text"),
        ],
    },
    Tool { name: "list_files", description: "Lists a directory.", is_mutating: false, arguments: &[PATH] },
    Tool {
        name: "find_files",
        description: "Finds files by their names.",
        is_mutating: false,
        arguments: &[DIR, text("pattern", "A glob pattern, such as *.py")],
    },
    Tool {
        name: "search_files",
        description: "Searches the contents of text files.",
        is_mutating: false,
        arguments: &[DIR, text("pattern", "The text to search for")],
    },
];

impl Tool {
    fn definition(&self) -> Value {
        let properties: Map<String, Value> = self
            .arguments
            .iter()
            .map(|argument| {
                (
                    argument.name.to_owned(),
                    json!({ "type": argument.kind, "description": argument.description }),
                )
            })
            .collect();
        let required: Vec<_> = self
            .arguments
            .iter()
            .filter(|argument| argument.is_required)
            .map(|argument| argument.name)
            .collect();
        json!({
            "name": self.name, "description": self.description,
            "inputSchema": { "type": "object", "properties": properties, "required": required },
            "annotations": { "readOnlyHint": !self.is_mutating, "openWorldHint": self.name.starts_with("run_") },
        })
    }
}

pub async fn handle(
    State(sandbox): State<Arc<Sandbox>>,
    headers: HeaderMap,
    JsonBody(message): JsonBody<Value>,
) -> Result<Response, ApiError> {
    if headers
        .get(VERSION_HEADER)
        .is_some_and(|requested| !VERSIONS.iter().any(|version| requested == version))
    {
        return Err(ApiError::bad_request(format!(
            "{VERSION_HEADER} must be one of {}",
            VERSIONS.join(", ")
        )));
    }
    let Value::Array(messages) = message else {
        return Ok(match reply(&sandbox, message).await {
            Some(reply) => Json(reply).into_response(),
            None => StatusCode::ACCEPTED.into_response(),
        });
    };
    if !(1..=BATCH_MAX).contains(&messages.len()) {
        return Err(ApiError::bad_request(format!("a batch must have 1 to {BATCH_MAX} messages")));
    }
    let mut replies = Vec::new();
    for message in messages {
        replies.extend(reply(&sandbox, message).await);
    }
    Ok(match replies.is_empty() {
        true => StatusCode::ACCEPTED.into_response(),
        false => Json(replies).into_response(),
    })
}

/// Handles one message. Returns `None` if it needs no response.
async fn reply(sandbox: &Arc<Sandbox>, message: Value) -> Option<Value> {
    let is_request = message.get("method").is_some();
    let id = match message.get("id") {
        Some(id) if is_request => id.clone(),
        None if is_request => return None,
        // Ignore responses, because this server sends no requests.
        _ if message.get("result").is_some() || message.get("error").is_some() => return None,
        _ => Value::Null,
    };
    let result = match message["method"].as_str() {
        Some("initialize") => Ok(initialize(&message["params"])),
        Some("ping") => Ok(json!({})),
        Some("tools/list") => Ok(json!({ "tools": TOOLS.iter().map(Tool::definition).collect::<Vec<_>>() })),
        Some("tools/call") => call(sandbox, &message["params"]).await,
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

fn initialize(params: &Value) -> Value {
    let requested = VERSIONS.into_iter().find(|version| params["protocolVersion"] == **version);
    json!({
        "protocolVersion": requested.unwrap_or(VERSIONS[0]),
        "capabilities": { "tools": {} },
        "serverInfo": { "name": "atoll-sandbox", "version": env!("CARGO_PKG_VERSION") },
        "instructions": "These tools run in an isolated sandbox. Its files persist until it is deleted.",
    })
}

/// Calls a tool. Invalid arguments and tool failures are returned as results for the model, not as protocol
/// errors.
async fn call(sandbox: &Arc<Sandbox>, params: &Value) -> Result<Value, (i32, String)> {
    let name = params["name"].as_str().unwrap_or_default();
    let tool = TOOLS.iter().find(|tool| tool.name == name);
    let tool = tool.ok_or_else(|| (INVALID_ARGUMENTS, format!("there is no tool {name}")))?;
    let (text, is_error) = match run_tool(sandbox, tool.name, params["arguments"].clone()).await {
        Ok(result) => result,
        Err(error) => (error.to_string(), true),
    };
    Ok(json!({ "content": [{ "type": "text", "text": truncate_middle(text) }], "isError": is_error }))
}

/// Runs a tool, and returns its text and whether it failed.
async fn run_tool(
    sandbox: &Arc<Sandbox>,
    tool: &str,
    mut arguments: Value,
) -> Result<(String, bool), ApiError> {
    let state = State(sandbox.clone());
    if tool.starts_with("run_") && arguments.is_object() {
        let requested = arguments["timeout"].as_u64().filter(|seconds| (1..TIMEOUT_S).contains(seconds));
        arguments["timeout"] = requested.unwrap_or(TIMEOUT_S).into();
    }
    let result = match tool {
        "run_command" => {
            let mut command: process::Execute = parse_args(arguments)?;
            command.output_bytes_max = Some(OUTPUT_BYTES_MAX);
            process_result(&json_body(process::execute(state, JsonBody(command)).await?).await?)
        }
        "run_code" => {
            let mut code: process::CodeRun = parse_args(arguments)?;
            code.output_bytes_max = Some(OUTPUT_BYTES_MAX);
            process_result(&json_body(process::code_run(state, JsonBody(code)).await?).await?)
        }
        "read_file" => {
            (truncated_text(files::download(state, Params(parse_args(arguments)?)).await?).await?, false)
        }
        "write_file" => {
            let WriteArgs { path, content } = parse_args(arguments)?;
            let bytes = files::write_text(sandbox, &path, content).await?;
            (format!("wrote {bytes} bytes to {path}"), false)
        }
        "edit_file" => {
            /// Serializes edits, because an agent may edit one file concurrently.
            static EDITING: Mutex<()> = Mutex::const_new(());
            let EditArgs { path, old, new } = parse_args(arguments)?;
            let file = parse_args(json!({ "path": path }))?;
            let _guard = EDITING.lock().await;
            let before = full_text(files::download(state, Params(file)).await?).await?;
            let occurrences = if old.is_empty() { 0 } else { before.matches(&old).count() };
            if occurrences != 1 {
                let message = format!(
                    "the text to replace occurs {occurrences} times in {path}, but must occur exactly once"
                );
                return Err(ApiError::bad_request(message));
            }
            files::write_text(sandbox, &path, before.replacen(&old, &new, 1)).await?;
            (format!("{path} is changed"), false)
        }
        "list_files" => {
            let entries =
                json_body(files::list(state, Params(parse_args(arguments)?)).await?.into_response()).await?;
            (
                lines(&entries, |file| match file["isDir"] == true {
                    true => format!("{}/", as_text(&file["name"])),
                    false => format!("{} ({} bytes)", as_text(&file["name"]), file["size"]),
                }),
                false,
            )
        }
        "find_files" => {
            let response = files::search(state, Params(parse_args(arguments)?)).await?;
            let notice = truncation_notice(&response);
            let found = json_body(response).await?;
            (lines(&found["files"], |path| as_text(path).to_owned()) + notice, false)
        }
        _ => {
            let response = files::find(state, Params(parse_args(arguments)?)).await?;
            let notice = truncation_notice(&response);
            let found = json_body(response).await?;
            let line = |line: &Value| {
                format!("{}:{}: {}", as_text(&line["file"]), line["line"], as_text(&line["content"]))
            };
            (lines(&found, line) + notice, false)
        }
    };
    Ok(result)
}

#[derive(serde::Deserialize)]
struct WriteArgs {
    path: String,
    content: String,
}

#[derive(serde::Deserialize)]
struct EditArgs {
    path: String,
    old: String,
    new: String,
}

fn parse_args<T: DeserializeOwned>(arguments: Value) -> Result<T, ApiError> {
    serde_json::from_value(arguments).map_err(|error| ApiError::bad_request(format!("arguments: {error}")))
}

async fn json_body(response: Response) -> Result<Value, ApiError> {
    let bytes = to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await.map_err(|_| too_large())?;
    serde_json::from_slice(&bytes)
        .map_err(|error| ApiError::internal(format!("a handler's response: {error}")))
}

/// Reads a text file, keeping only the head and tail of a long one.
async fn truncated_text(response: Response) -> Result<String, ApiError> {
    let length =
        response.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_none_or(|length| length > READ_BYTES_MAX) {
        return Err(too_large());
    }
    let mut body = response.into_body().into_data_stream();
    let mut text = Transcript::new(OUTPUT_BYTES_MAX);
    while let Some(bytes) = body.next().await {
        let bytes = bytes.map_err(|error| ApiError::internal(format!("read the file: {error}")))?;
        if bytes.contains(&0) {
            return Err(not_text());
        }
        text.push(Source::Stdout, &bytes);
    }
    Ok(text.into_text())
}

/// Reads a whole file as strict UTF-8, so that writing it back is lossless.
async fn full_text(response: Response) -> Result<String, ApiError> {
    let bytes = to_bytes(response.into_body(), EDITED_BYTES_MAX).await.map_err(|_| too_large())?;
    String::from_utf8(bytes.into()).map_err(|_| not_text())
}

fn too_large() -> ApiError {
    ApiError::too_large("the result is too large for this tool; use run_command to read part of it")
}

fn not_text() -> ApiError {
    ApiError::bad_request("the file is not text; use run_command to inspect it")
}

/// Returns the notice to append if a search was truncated.
fn truncation_notice(response: &Response) -> &'static str {
    match response.headers().contains_key(files::TRUNCATED.0) {
        true => "\n[there may be more results: search a smaller directory]",
        false => "",
    }
}

fn process_result(response: &Value) -> (String, bool) {
    let output = as_text(&response["result"]);
    match response["exitCode"].as_i64() {
        Some(0) => (output.to_owned(), false),
        code => (format!("{output}\n[exit code {}]", code.unwrap_or(-1)), true),
    }
}

fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn lines(list: &Value, line: impl Fn(&Value) -> String) -> String {
    let lines: Vec<String> = list.as_array().into_iter().flatten().map(line).collect();
    if lines.is_empty() { "nothing".to_owned() } else { lines.join("\n") }
}

/// Omits the middle of oversized text.
fn truncate_middle(text: String) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text;
    }
    let half = TEXT_BYTES_MAX / 2;
    let (head, tail) = (floor_char_boundary(&text, half), floor_char_boundary(&text, text.len() - half));
    format!("{}\n[… {} bytes omitted …]\n{}", &text[..head], tail - head, &text[tail..])
}
