//! Tools that send several requests or reformat the response for a model.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use rmcp::model::ContentBlock;
use serde_json::{Value, json};

use super::{
    Argument, Arguments, FILE_PATH, Kind, SANDBOX, Tool, Way, argument, image, image_of, needed, text,
};
use crate::cluster::{Cluster, Failure, Sends, escaped};

const SANDBOXES_SHOWN: &str = "200";
const LINK_SECONDS: i64 = 3_600;
/// The largest binary file whose base64 encoding is returned without truncation.
const BINARY_BYTES_MAX: usize = super::TEXT_BYTES_MAX / 4 * 3;
/// Many clients time out after a minute.
const SECONDS_DEFAULT: i64 = 50;
/// The toolbox's maximum command timeout.
const SECONDS_MAX: i64 = 600;

const TIMEOUT: Argument =
    argument("timeout", Kind::Integer, "Timeout in seconds (default: 50, maximum: 600)", "");

pub const TOOLS: &[Tool] = &[
    Tool {
        name: "create_sandbox",
        about: "Creates a sandbox and returns its ID and state",
        only_looks: false,
        arguments: &[
            argument("name", Kind::Text, "The sandbox's name (default: its ID)", ""),
            argument("target", Kind::Text, "The region", ""),
            argument("snapshot", Kind::Text, "The snapshot to start from", ""),
            argument("id", Kind::Text, "The ID of a sandbox to reuse if it still exists", ""),
            argument("buildInfo", Kind::Object, "Instead of a snapshot: { dockerfileContent }", ""),
            argument("user", Kind::Text, "The user that runs commands", ""),
            argument("env", Kind::Object, "Environment variables", ""),
            argument("labels", Kind::Object, "Labels for filtering", ""),
            argument("public", Kind::Flag, "Whether preview URLs work without a credential", ""),
            argument("cpu", Kind::Integer, "Processors", ""),
            argument("gpu", Kind::Integer, "Only 0", ""),
            argument("memory", Kind::Integer, "In GiB", ""),
            argument("disk", Kind::Integer, "In GiB", ""),
            argument("volumes", Kind::Objects, "Volumes to mount, each as { volumeId, mountPath }", ""),
            argument("networkBlockAll", Kind::Flag, "Whether to block all outbound traffic", ""),
            argument("networkAllowList", Kind::Text, "A comma-separated allowlist of networks", ""),
            argument(
                "autoStopInterval",
                Kind::Integer,
                "Idle minutes before the sandbox stops; 0 disables this",
                "",
            ),
            argument(
                "autoPauseInterval",
                Kind::Integer,
                "Idle minutes before the sandbox pauses; 0 disables this",
                "",
            ),
            argument("autoArchiveInterval", Kind::Integer, "Minutes after a stop until it is archived", ""),
            argument(
                "autoDeleteInterval",
                Kind::Integer,
                "Minutes after a stop until it is deleted; negative for never",
                "",
            ),
            argument(
                "ttlMinutes",
                Kind::Integer,
                "Minutes until the sandbox is deleted, regardless of activity",
                "",
            ),
        ],
        way: Way::Own(|cluster, arguments| Box::pin(create(cluster, arguments))),
    },
    Tool {
        name: "destroy_sandbox",
        about: "Deletes a sandbox with all its files",
        only_looks: false,
        arguments: &[SANDBOX],
        way: Way::Own(|cluster, arguments| Box::pin(destroy(cluster, arguments))),
    },
    Tool {
        name: "start_sandbox",
        about: "Starts a sandbox that was stopped, paused or archived",
        only_looks: false,
        arguments: &[SANDBOX],
        way: Way::Own(|cluster, arguments| Box::pin(order(cluster, arguments, "/start"))),
    },
    Tool {
        name: "stop_sandbox",
        about: "Stops a sandbox and keeps its files",
        only_looks: false,
        arguments: &[SANDBOX],
        way: Way::Own(|cluster, arguments| Box::pin(order(cluster, arguments, "/stop"))),
    },
    Tool {
        name: "list_sandboxes",
        about: "Lists sandboxes and their states",
        only_looks: true,
        arguments: &[argument("cursor", Kind::Text, "The cursor from the previous page", "")],
        way: Way::Own(|cluster, arguments| Box::pin(list(cluster, arguments))),
    },
    Tool {
        name: "execute_command",
        about: "Runs a shell command in a sandbox and returns its output. Use start_command for long-running commands",
        only_looks: false,
        arguments: &[
            SANDBOX,
            needed("command", Kind::Text, "The shell command", ""),
            argument("cwd", Kind::Text, "The working directory", ""),
            TIMEOUT,
        ],
        way: Way::Own(|cluster, arguments| Box::pin(execute(cluster, arguments))),
    },
    Tool {
        name: "run_code",
        about: "Runs code in a sandbox and returns its output. matplotlib charts are returned as images",
        only_looks: false,
        arguments: &[
            SANDBOX,
            needed("code", Kind::Text, "The source code", ""),
            argument("language", Kind::Text, "python (default), javascript or typescript", ""),
            TIMEOUT,
        ],
        way: Way::Own(|cluster, arguments| Box::pin(run_code(cluster, arguments))),
    },
    Tool {
        name: "file_upload",
        about: "Writes a file in a sandbox",
        only_looks: false,
        arguments: &[
            SANDBOX,
            FILE_PATH,
            needed("content", Kind::Text, "The file's contents", ""),
            argument("encoding", Kind::Text, "text (default) or base64", ""),
            argument("overwrite", Kind::Flag, "Whether to replace an existing file (default: false)", ""),
        ],
        way: Way::Own(|cluster, arguments| Box::pin(upload(cluster, arguments))),
    },
    Tool {
        name: "file_download",
        about: "Reads a file from a sandbox, as text, an image or base64",
        only_looks: true,
        arguments: &[SANDBOX, FILE_PATH],
        way: Way::Own(|cluster, arguments| Box::pin(download(cluster, arguments))),
    },
    Tool {
        name: "git_clone",
        about: "Clones a git repository into a sandbox",
        only_looks: false,
        arguments: &[
            SANDBOX,
            needed("url", Kind::Text, "The repository's URL", ""),
            argument("path", Kind::Text, "The target directory (default: the repository's name)", ""),
            argument("branch", Kind::Text, "The branch to check out", ""),
            argument("commitId", Kind::Text, "A commit to check out", ""),
            argument("username", Kind::Text, "The user name for a private repository", ""),
            argument("password", Kind::Text, "The password or token for a private repository", ""),
        ],
        way: Way::Own(|cluster, arguments| Box::pin(clone(cluster, arguments))),
    },
    Tool {
        name: "preview_link",
        about: "Creates a signed preview URL that gives anyone access to a sandbox port for an hour",
        only_looks: false,
        arguments: &[
            SANDBOX,
            needed("port", Kind::Integer, "The port in the sandbox", ""),
            argument("checkServer", Kind::Flag, "Whether to check first that a server is listening", ""),
            argument("description", Kind::Text, "A description to show with the URL", ""),
        ],
        way: Way::Own(|cluster, arguments| Box::pin(link(cluster, arguments))),
    },
];

pub(super) type Said = Result<Vec<ContentBlock>, Failure>;

pub(super) fn said(words: impl Into<String>) -> Said {
    Ok(vec![text(words.into())])
}

async fn create(cluster: &Cluster, arguments: &Arguments) -> Said {
    if let Some(sandbox) = arguments.optional("id") {
        match cluster.api(Method::GET, &format!("/sandbox/{}", escaped(sandbox)), Sends::Nothing).await {
            Ok(found) => return state_of(&found),
            Err(Failure::NotFound(_)) => {}
            Err(other) => return Err(other),
        }
    }
    // The argument names match the API's field names.
    let mut body = arguments.0.clone();
    body.remove("id");
    let body = body.into();
    state_of(&cluster.api(Method::POST, "/sandbox", Sends::Json(body)).await?)
}

async fn order(cluster: &Cluster, arguments: &Arguments, order: &str) -> Said {
    let path = format!("/sandbox/{}{order}", escaped(arguments.text("id")?));
    state_of(&cluster.api(Method::POST, &path, Sends::Nothing).await?)
}

async fn destroy(cluster: &Cluster, arguments: &Arguments) -> Said {
    let sandbox = arguments.text("id")?;
    cluster.api(Method::DELETE, &format!("/sandbox/{}", escaped(sandbox)), Sends::Nothing).await?;
    said(format!("sandbox {sandbox} is deleted"))
}

fn state_of(sandbox: &Value) -> Said {
    let state = format!("sandbox {} is {}", plain(&sandbox["id"]), plain(&sandbox["state"]));
    match sandbox["errorReason"].as_str().filter(|reason| !reason.is_empty()) {
        Some(reason) => Err(Failure::Other(format!("{state}: {reason}"))),
        None => said(state),
    }
}

async fn list(cluster: &Cluster, arguments: &Arguments) -> Said {
    let mut query = vec![("limit".to_owned(), SANDBOXES_SHOWN.to_owned())];
    query.extend(arguments.optional("cursor").map(|cursor| ("cursor".to_owned(), cursor.to_owned())));
    let found = cluster.api(Method::GET, "/sandbox", Sends::Query(query)).await?;
    let line = |sandbox: &Value| {
        format!("{} {} ({})", plain(&sandbox["id"]), plain(&sandbox["state"]), plain(&sandbox["name"]))
    };
    let mut lines: Vec<String> = found["items"].as_array().into_iter().flatten().map(line).collect();
    if lines.is_empty() {
        lines.push("there are none".to_owned());
    } else if let Some(cursor) = found["nextCursor"].as_str() {
        lines.push(format!("and more, with the cursor {cursor}"));
    }
    said(lines.join("\n"))
}

fn seconds(arguments: &Arguments) -> Result<i64, Failure> {
    Ok(arguments.integer("timeout")?.unwrap_or(SECONDS_DEFAULT).clamp(1, SECONDS_MAX))
}

async fn execute(cluster: &Cluster, arguments: &Arguments) -> Said {
    let body = json!({
        "command": arguments.text("command")?,
        "cwd": arguments.optional("cwd"),
        "timeout": seconds(arguments)?,
    });
    let answer =
        cluster.toolbox(arguments.text("id")?, Method::POST, "/process/execute", Sends::Json(body)).await?;
    Ok(vec![printed(&answer.json()?)])
}

async fn run_code(cluster: &Cluster, arguments: &Arguments) -> Said {
    let body = json!({
        "code": arguments.text("code")?,
        "language": arguments.optional("language").unwrap_or("python"),
        "timeout": seconds(arguments)?,
    });
    let answer =
        cluster.toolbox(arguments.text("id")?, Method::POST, "/process/code-run", Sends::Json(body)).await?;
    let answer = answer.json()?;
    let charts = answer["artifacts"]["charts"].as_array().into_iter().flatten();
    let pictures = charts.filter_map(|chart| Some(image(chart["png"].as_str()?.to_owned())));
    Ok([printed(&answer)].into_iter().chain(pictures).collect())
}

/// Formats a program's output, with the exit code if it is nonzero.
fn printed(answer: &Value) -> ContentBlock {
    let output = answer["result"].as_str().unwrap_or_default();
    match answer["exitCode"].as_i64() {
        Some(0) | None if output.is_empty() => text("done, and nothing was printed".to_owned()),
        Some(0) | None => text(output.to_owned()),
        Some(code) => text(format!("exit code {code}\n{output}")),
    }
}

async fn upload(cluster: &Cluster, arguments: &Arguments) -> Said {
    let (sandbox, path, content) =
        (arguments.text("id")?, arguments.text("filePath")?, arguments.text("content")?);
    let bytes = match arguments.optional("encoding") {
        Some("base64") => STANDARD
            .decode(content)
            .map_err(|error| Failure::Other(format!("content is not base64: {error}")))?,
        None | Some("text" | "utf-8" | "utf8") => content.as_bytes().to_vec(),
        Some(other) => return Err(Failure::Other(format!("encoding must be text or base64, not {other}"))),
    };
    let query = || vec![("path".to_owned(), path.to_owned())];
    if !arguments.flag("overwrite") {
        match cluster.toolbox(sandbox, Method::GET, "/files/info", Sends::Query(query())).await {
            Ok(_) => {
                return Err(Failure::Other(format!("{path} already exists; set overwrite to replace it")));
            }
            Err(Failure::NotFound(_)) => {}
            Err(other) => return Err(other),
        }
    }
    let length = bytes.len();
    cluster.toolbox(sandbox, Method::POST, "/files/upload-v2", Sends::Bytes(query(), bytes)).await?;
    said(format!("{length} bytes are in {path}"))
}

async fn download(cluster: &Cluster, arguments: &Arguments) -> Said {
    let query = vec![("path".to_owned(), arguments.text("filePath")?.to_owned())];
    let file =
        cluster.toolbox(arguments.text("id")?, Method::GET, "/files/download", Sends::Query(query)).await?;
    const PICTURES: [&[u8]; 2] = [b"\x89PNG\r\n", b"\xff\xd8\xff"];
    let is_webp = file.bytes.starts_with(b"RIFF") && file.bytes.get(8..12) == Some(b"WEBP");
    if is_webp || PICTURES.iter().any(|start| file.bytes.starts_with(start)) {
        return Ok(vec![image_of(&file.bytes)]);
    }
    match String::from_utf8(file.bytes) {
        Ok(content) if content.is_empty() => said("the file is empty"),
        Ok(content) => said(content),
        Err(error) if error.as_bytes().len() <= BINARY_BYTES_MAX => said(STANDARD.encode(error.as_bytes())),
        Err(error) => Err(Failure::Other(format!(
            "the binary file is too large to return ({} bytes); inspect it with execute_command",
            error.as_bytes().len()
        ))),
    }
}

async fn clone(cluster: &Cluster, arguments: &Arguments) -> Said {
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
    cluster.toolbox(arguments.text("id")?, Method::POST, "/git/clone", Sends::Json(body)).await?;
    said(format!("it is in {path}"))
}

async fn link(cluster: &Cluster, arguments: &Arguments) -> Said {
    let sandbox = arguments.text("id")?;
    let port = arguments.integer("port")?.ok_or_else(|| Failure::Other("port is missing".to_owned()))?;
    if arguments.flag("checkServer") {
        let open = cluster.toolbox(sandbox, Method::GET, "/port", Sends::Nothing).await?.json()?;
        if !open["ports"].as_array().into_iter().flatten().any(|open| open == port) {
            return Err(Failure::Other(format!("no program in the sandbox listens on port {port}")));
        }
    }
    let path = format!("/sandbox/{}/ports/{port}/signed-preview-url", escaped(sandbox));
    let query = vec![("expiresInSeconds".to_owned(), LINK_SECONDS.to_string())];
    let made = cluster.api(Method::GET, &path, Sends::Query(query)).await?;
    let description = arguments.optional("description").map(|words| format!("{words}: ")).unwrap_or_default();
    said(format!("{description}{}", plain(&made["url"])))
}

fn plain(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
