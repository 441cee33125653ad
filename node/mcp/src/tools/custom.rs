//! Tools that send several requests or reformat the response for a model.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use rmcp::model::ContentBlock;
use serde_json::{Value, json};

use super::{
    Argument, Arguments, FILE_PATH, Handler, Kind, SANDBOX, Tool, image, image_from_bytes, optional_arg,
    required_arg, text,
};
use crate::cluster::{Cluster, Payload, ToolError, encode_segment};

const PAGE_SIZE: &str = "200";
const LINK_TTL_SECS: i64 = 3_600;
/// The largest binary file whose base64 encoding is returned without truncation.
const BINARY_BYTES_MAX: usize = super::TEXT_BYTES_MAX / 4 * 3;
/// Many clients time out after a minute.
const DEFAULT_TIMEOUT_SECS: i64 = 50;
/// The toolbox's maximum command timeout.
const MAX_TIMEOUT_SECS: i64 = 600;

const TIMEOUT: Argument =
    optional_arg("timeout", Kind::Integer, "Timeout in seconds (default: 50, maximum: 600)", "");

pub const TOOLS: &[Tool] = &[
    Tool {
        name: "create_sandbox",
        description: "Creates a sandbox and returns its ID and state",
        read_only: false,
        arguments: &[
            optional_arg("name", Kind::Text, "The sandbox's name (default: its ID)", ""),
            optional_arg("target", Kind::Text, "The region", ""),
            optional_arg("snapshot", Kind::Text, "The snapshot to start from", ""),
            optional_arg("id", Kind::Text, "The ID of a sandbox to reuse if it still exists", ""),
            optional_arg("buildInfo", Kind::Object, "Instead of a snapshot: { dockerfileContent }", ""),
            optional_arg("user", Kind::Text, "The user that runs commands", ""),
            optional_arg("env", Kind::Object, "Environment variables", ""),
            optional_arg("labels", Kind::Object, "Labels for filtering", ""),
            optional_arg("public", Kind::Flag, "Whether preview URLs work without a credential", ""),
            optional_arg("cpu", Kind::Integer, "Processors", ""),
            optional_arg("gpu", Kind::Integer, "Only 0", ""),
            optional_arg("memory", Kind::Integer, "In GiB", ""),
            optional_arg("disk", Kind::Integer, "In GiB", ""),
            optional_arg("volumes", Kind::Objects, "Volumes to mount, each as { volumeId, mountPath }", ""),
            optional_arg("networkBlockAll", Kind::Flag, "Whether to block all outbound traffic", ""),
            optional_arg("networkAllowList", Kind::Text, "A comma-separated allowlist of networks", ""),
            optional_arg(
                "autoStopInterval",
                Kind::Integer,
                "Idle minutes before the sandbox stops; 0 disables this",
                "",
            ),
            optional_arg(
                "autoPauseInterval",
                Kind::Integer,
                "Idle minutes before the sandbox pauses; 0 disables this",
                "",
            ),
            optional_arg(
                "autoArchiveInterval",
                Kind::Integer,
                "Minutes after a stop until it is archived",
                "",
            ),
            optional_arg(
                "autoDeleteInterval",
                Kind::Integer,
                "Minutes after a stop until it is deleted; negative for never",
                "",
            ),
            optional_arg(
                "ttlMinutes",
                Kind::Integer,
                "Minutes until the sandbox is deleted, regardless of activity",
                "",
            ),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(create(cluster, arguments))),
    },
    Tool {
        name: "destroy_sandbox",
        description: "Deletes a sandbox with all its files",
        read_only: false,
        arguments: &[SANDBOX],
        handler: Handler::Custom(|cluster, arguments| Box::pin(destroy(cluster, arguments))),
    },
    Tool {
        name: "start_sandbox",
        description: "Starts a sandbox that was stopped, paused or archived",
        read_only: false,
        arguments: &[SANDBOX],
        handler: Handler::Custom(|cluster, arguments| Box::pin(change_state(cluster, arguments, "/start"))),
    },
    Tool {
        name: "stop_sandbox",
        description: "Stops a sandbox and keeps its files",
        read_only: false,
        arguments: &[SANDBOX],
        handler: Handler::Custom(|cluster, arguments| Box::pin(change_state(cluster, arguments, "/stop"))),
    },
    Tool {
        name: "list_sandboxes",
        description: "Lists sandboxes and their states",
        read_only: true,
        arguments: &[optional_arg("cursor", Kind::Text, "The cursor from the previous page", "")],
        handler: Handler::Custom(|cluster, arguments| Box::pin(list(cluster, arguments))),
    },
    Tool {
        name: "execute_command",
        description: "Runs a shell command in a sandbox and returns its output. Use start_command for long-running commands",
        read_only: false,
        arguments: &[
            SANDBOX,
            required_arg("command", Kind::Text, "The shell command", ""),
            optional_arg("cwd", Kind::Text, "The working directory", ""),
            TIMEOUT,
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(execute(cluster, arguments))),
    },
    Tool {
        name: "run_code",
        description: "Runs code in a sandbox and returns its output. matplotlib charts are returned as images",
        read_only: false,
        arguments: &[
            SANDBOX,
            required_arg("code", Kind::Text, "The source code", ""),
            optional_arg("language", Kind::Text, "python (default), javascript or typescript", ""),
            TIMEOUT,
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(run_code(cluster, arguments))),
    },
    Tool {
        name: "file_upload",
        description: "Writes a file in a sandbox",
        read_only: false,
        arguments: &[
            SANDBOX,
            FILE_PATH,
            required_arg("content", Kind::Text, "The file's contents", ""),
            optional_arg("encoding", Kind::Text, "text (default) or base64", ""),
            optional_arg("overwrite", Kind::Flag, "Whether to replace an existing file (default: false)", ""),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(upload(cluster, arguments))),
    },
    Tool {
        name: "file_download",
        description: "Reads a file from a sandbox, as text, an image or base64",
        read_only: true,
        arguments: &[SANDBOX, FILE_PATH],
        handler: Handler::Custom(|cluster, arguments| Box::pin(download(cluster, arguments))),
    },
    Tool {
        name: "git_clone",
        description: "Clones a git repository into a sandbox",
        read_only: false,
        arguments: &[
            SANDBOX,
            required_arg("url", Kind::Text, "The repository's URL", ""),
            optional_arg("path", Kind::Text, "The target directory (default: the repository's name)", ""),
            optional_arg("branch", Kind::Text, "The branch to check out", ""),
            optional_arg("commitId", Kind::Text, "A commit to check out", ""),
            optional_arg("username", Kind::Text, "The user name for a private repository", ""),
            optional_arg("password", Kind::Text, "The password or token for a private repository", ""),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(clone(cluster, arguments))),
    },
    Tool {
        name: "preview_link",
        description: "Creates a signed preview URL that gives anyone access to a sandbox port for an hour",
        read_only: false,
        arguments: &[
            SANDBOX,
            required_arg("port", Kind::Integer, "The port in the sandbox", ""),
            optional_arg("checkServer", Kind::Flag, "Whether to check first that a server is listening", ""),
            optional_arg("description", Kind::Text, "A description to show with the URL", ""),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(link(cluster, arguments))),
    },
];

pub(super) type ToolResult = Result<Vec<ContentBlock>, ToolError>;

pub(super) fn text_result(message: impl Into<String>) -> ToolResult {
    Ok(vec![text(message.into())])
}

async fn create(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    if let Some(sandbox) = arguments.optional("id") {
        match cluster.api(Method::GET, &format!("/sandbox/{}", encode_segment(sandbox)), Payload::Empty).await
        {
            Ok(found) => return report_state(&found),
            Err(ToolError::NotFound(_)) => {}
            Err(other) => return Err(other),
        }
    }
    // The argument names match the API's field names.
    let mut body = arguments.0.clone();
    body.remove("id");
    let body = body.into();
    report_state(&cluster.api(Method::POST, "/sandbox", Payload::Json(body)).await?)
}

async fn change_state(cluster: &Cluster, arguments: &Arguments, action: &str) -> ToolResult {
    let path = format!("/sandbox/{}{action}", encode_segment(arguments.text("id")?));
    report_state(&cluster.api(Method::POST, &path, Payload::Empty).await?)
}

async fn destroy(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let sandbox = arguments.text("id")?;
    cluster.api(Method::DELETE, &format!("/sandbox/{}", encode_segment(sandbox)), Payload::Empty).await?;
    text_result(format!("sandbox {sandbox} is deleted"))
}

pub(super) fn report_state(sandbox: &Value) -> ToolResult {
    let state = format!("sandbox {} is {}", str_or_empty(&sandbox["id"]), str_or_empty(&sandbox["state"]));
    match sandbox["errorReason"].as_str().filter(|reason| !reason.is_empty()) {
        Some(reason) => Err(ToolError::Other(format!("{state}: {reason}"))),
        None => text_result(state),
    }
}

async fn list(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let mut query = vec![("limit".to_owned(), PAGE_SIZE.to_owned())];
    query.extend(arguments.optional("cursor").map(|cursor| ("cursor".to_owned(), cursor.to_owned())));
    let found = cluster.api(Method::GET, "/sandbox", Payload::Query(query)).await?;
    let line = |sandbox: &Value| {
        format!(
            "{} {} ({}) isolation: {}",
            str_or_empty(&sandbox["id"]),
            str_or_empty(&sandbox["state"]),
            str_or_empty(&sandbox["name"]),
            str_or_empty(&sandbox["isolation"])
        )
    };
    let mut lines: Vec<String> = found["items"].as_array().into_iter().flatten().map(line).collect();
    if lines.is_empty() {
        lines.push("no sandboxes found".to_owned());
    } else if let Some(cursor) = found["nextCursor"].as_str() {
        lines.push(format!("more results are available with the cursor {cursor}"));
    }
    text_result(lines.join("\n"))
}

fn timeout_secs(arguments: &Arguments) -> Result<i64, ToolError> {
    Ok(arguments.integer("timeout")?.unwrap_or(DEFAULT_TIMEOUT_SECS).clamp(1, MAX_TIMEOUT_SECS))
}

async fn execute(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let body = json!({
        "command": arguments.text("command")?,
        "cwd": arguments.optional("cwd"),
        "timeout": timeout_secs(arguments)?,
    });
    let response =
        cluster.toolbox(arguments.text("id")?, Method::POST, "/process/execute", Payload::Json(body)).await?;
    Ok(vec![format_output(&response.json()?)])
}

async fn run_code(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let body = json!({
        "code": arguments.text("code")?,
        "language": arguments.optional("language").unwrap_or("python"),
        "timeout": timeout_secs(arguments)?,
    });
    let response = cluster
        .toolbox(arguments.text("id")?, Method::POST, "/process/code-run", Payload::Json(body))
        .await?;
    let response = response.json()?;
    let charts = response["artifacts"]["charts"].as_array().into_iter().flatten();
    let images = charts.filter_map(|chart| Some(image(chart["png"].as_str()?.to_owned())));
    Ok([format_output(&response)].into_iter().chain(images).collect())
}

/// Formats a program's output, with the exit code if it is nonzero.
fn format_output(response: &Value) -> ContentBlock {
    let output = response["result"].as_str().unwrap_or_default();
    match response["exitCode"].as_i64() {
        Some(0) | None if output.is_empty() => text("completed with no output".to_owned()),
        Some(0) | None => text(output.to_owned()),
        Some(code) => text(format!("exit code {code}\n{output}")),
    }
}

async fn upload(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let (sandbox, path, content) =
        (arguments.text("id")?, arguments.text("filePath")?, arguments.text("content")?);
    let bytes = match arguments.optional("encoding") {
        Some("base64") => STANDARD
            .decode(content)
            .map_err(|error| ToolError::Other(format!("content is not base64: {error}")))?,
        None | Some("text" | "utf-8" | "utf8") => content.as_bytes().to_vec(),
        Some(other) => return Err(ToolError::Other(format!("encoding must be text or base64, not {other}"))),
    };
    let query = || vec![("path".to_owned(), path.to_owned())];
    if !arguments.flag("overwrite") {
        match cluster.toolbox(sandbox, Method::GET, "/files/info", Payload::Query(query())).await {
            Ok(_) => {
                return Err(ToolError::Other(format!("{path} already exists; set overwrite to replace it")));
            }
            Err(ToolError::NotFound(_)) => {}
            Err(other) => return Err(other),
        }
    }
    let length = bytes.len();
    cluster.toolbox(sandbox, Method::POST, "/files/upload-v2", Payload::Bytes(query(), bytes)).await?;
    text_result(format!("wrote {length} bytes to {path}"))
}

async fn download(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let query = vec![("path".to_owned(), arguments.text("filePath")?.to_owned())];
    let file =
        cluster.toolbox(arguments.text("id")?, Method::GET, "/files/download", Payload::Query(query)).await?;
    const IMAGE_SIGNATURES: [&[u8]; 2] = [b"\x89PNG\r\n", b"\xff\xd8\xff"];
    let is_webp = file.bytes.starts_with(b"RIFF") && file.bytes.get(8..12) == Some(b"WEBP");
    if is_webp || IMAGE_SIGNATURES.iter().any(|start| file.bytes.starts_with(start)) {
        return Ok(vec![image_from_bytes(&file.bytes)]);
    }
    match String::from_utf8(file.bytes) {
        Ok(content) if content.is_empty() => text_result("the file is empty"),
        Ok(content) => text_result(content),
        Err(error) if error.as_bytes().len() <= BINARY_BYTES_MAX => {
            text_result(STANDARD.encode(error.as_bytes()))
        }
        Err(error) => Err(ToolError::Other(format!(
            "the binary file is too large to return ({} bytes); inspect it with execute_command",
            error.as_bytes().len()
        ))),
    }
}

async fn clone(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let url = arguments.text("url")?;
    let name =
        url.trim_end_matches('/').trim_end_matches(".git").rsplit(['/', ':']).next().unwrap_or_default();
    let path = arguments.optional("path").unwrap_or(name);
    let body = json!({
        "url": url,
        "path": path,
        "branch": arguments.optional("branch"),
        "commit_id": arguments.optional("commitId"),
        "username": arguments.optional("username"),
        "password": arguments.optional("password"),
    });
    cluster.toolbox(arguments.text("id")?, Method::POST, "/git/clone", Payload::Json(body)).await?;
    text_result(format!("cloned into {path}"))
}

async fn link(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let sandbox = arguments.text("id")?;
    let port = arguments.integer("port")?.ok_or_else(|| ToolError::Other("port is missing".to_owned()))?;
    if arguments.flag("checkServer") {
        let open = cluster.toolbox(sandbox, Method::GET, "/port", Payload::Empty).await?.json()?;
        if !open["ports"].as_array().into_iter().flatten().any(|open| open == port) {
            return Err(ToolError::Other(format!("no program in the sandbox listens on port {port}")));
        }
    }
    let path = format!("/sandbox/{}/ports/{port}/signed-preview-url", encode_segment(sandbox));
    let query = vec![("expiresInSeconds".to_owned(), LINK_TTL_SECS.to_string())];
    let response = cluster.api(Method::GET, &path, Payload::Query(query)).await?;
    let description =
        arguments.optional("description").map(|message| format!("{message}: ")).unwrap_or_default();
    text_result(format!("{description}{}", str_or_empty(&response["url"])))
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
