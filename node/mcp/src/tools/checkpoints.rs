//! Checkpoints, rollbacks and forks.

use http::Method;
use serde_json::json;

use super::custom::{ToolResult, report_state, text_result};
use super::{Argument, Arguments, Handler, Kind, SANDBOX, Tool, optional_arg, required_arg};
use crate::cluster::{Cluster, Payload, ToolError, encode_segment};

const CHECKPOINT: Argument = required_arg("checkpoint", Kind::Text, "The checkpoint's ID or name", "");
/// Keeps a diff short enough for a model's context.
const DIFF_LIMIT: &str = "200";

pub const TOOLS: &[Tool] = &[
    Tool {
        name: "create_checkpoint",
        description: "Saves a sandbox's state, so that restore_checkpoint can undo later changes",
        read_only: false,
        arguments: &[SANDBOX, optional_arg("name", Kind::Text, "A name for the checkpoint", "")],
        handler: Handler::Custom(|cluster, arguments| Box::pin(create(cluster, arguments))),
    },
    Tool {
        name: "list_checkpoints",
        description: "Lists a sandbox's checkpoints, oldest first",
        read_only: true,
        arguments: &[SANDBOX],
        handler: Handler::Custom(|cluster, arguments| Box::pin(list(cluster, arguments))),
    },
    Tool {
        name: "restore_checkpoint",
        description: "Rolls a sandbox back to a checkpoint. Discards unsaved changes and ends running commands",
        read_only: false,
        arguments: &[SANDBOX, CHECKPOINT],
        handler: Handler::Custom(|cluster, arguments| Box::pin(restore(cluster, arguments))),
    },
    Tool {
        name: "diff_checkpoints",
        description: "Lists the files that changed between two checkpoints",
        read_only: true,
        arguments: &[
            SANDBOX,
            CHECKPOINT,
            optional_arg("from", Kind::Text, "The older checkpoint (default: the previous one)", ""),
            optional_arg("path", Kind::Text, "An absolute path that limits the comparison", ""),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(diff(cluster, arguments))),
    },
    Tool {
        name: "diff_sandbox",
        description: "Lists the files that changed on a sandbox's disk since a checkpoint",
        read_only: true,
        arguments: &[
            SANDBOX,
            optional_arg(
                "from",
                Kind::Text,
                "The checkpoint (default: the last one created or restored)",
                "",
            ),
            optional_arg("path", Kind::Text, "An absolute path that limits the comparison", ""),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(diff_sandbox(cluster, arguments))),
    },
    Tool {
        name: "delete_checkpoint",
        description: "Deletes a checkpoint",
        read_only: false,
        arguments: &[SANDBOX, CHECKPOINT],
        handler: Handler::Custom(|cluster, arguments| Box::pin(delete(cluster, arguments))),
    },
    Tool {
        name: "fork_sandbox",
        description: "Creates independent copies of a sandbox and returns their IDs",
        read_only: false,
        arguments: &[
            SANDBOX,
            optional_arg("count", Kind::Integer, "The number of forks (default: 1, maximum: 100)", ""),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(fork(cluster, arguments))),
    },
];

fn sandbox_path(arguments: &Arguments, suffix: &str) -> Result<String, ToolError> {
    Ok(format!("/sandbox/{}{suffix}", encode_segment(arguments.text("id")?)))
}

fn checkpoint_path(arguments: &Arguments, suffix: &str) -> Result<String, ToolError> {
    match arguments.text("checkpoint")? {
        // URL normalization would turn these into a request about the sandbox itself.
        name @ ("" | "." | "..") => {
            Err(ToolError::Other(format!("{name:?} is not a checkpoint's ID or name")))
        }
        name => sandbox_path(arguments, &format!("/checkpoints/{}{suffix}", encode_segment(name))),
    }
}

async fn create(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let body = Payload::Json(json!({ "name": arguments.optional("name") }));
    text_result(cluster.api(Method::POST, &sandbox_path(arguments, "/checkpoints")?, body).await?.to_string())
}

async fn list(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let path = sandbox_path(arguments, "/checkpoints")?;
    text_result(cluster.api(Method::GET, &path, Payload::Empty).await?.to_string())
}

async fn restore(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    report_state(&cluster.api(Method::POST, &checkpoint_path(arguments, "/restore")?, Payload::Empty).await?)
}

async fn diff(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    list_changes(cluster, arguments, &checkpoint_path(arguments, "/diff")?).await
}

async fn diff_sandbox(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    list_changes(cluster, arguments, &sandbox_path(arguments, "/diff")?).await
}

async fn list_changes(cluster: &Cluster, arguments: &Arguments, path: &str) -> ToolResult {
    let mut query = vec![("limit".to_owned(), DIFF_LIMIT.to_owned())];
    for name in ["from", "path"] {
        query.extend(arguments.optional(name).map(|value| (name.to_owned(), value.to_owned())));
    }
    text_result(cluster.api(Method::GET, path, Payload::Query(query)).await?.to_string())
}

async fn delete(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    cluster.api(Method::DELETE, &checkpoint_path(arguments, "")?, Payload::Empty).await?;
    text_result(format!("checkpoint {} is deleted", arguments.text("checkpoint")?))
}

async fn fork(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let body = Payload::Json(json!({ "count": arguments.integer("count")?.unwrap_or(1) }));
    let forks = cluster.api(Method::POST, &sandbox_path(arguments, "/forks")?, body).await?;
    let lines = forks["results"].as_array().into_iter().flatten().map(|result| match result["sandbox"]["id"]
        .as_str()
        .zip(result["sandbox"]["state"].as_str())
    {
        Some((id, state)) => format!("sandbox {id} is {state}"),
        None => format!("failed: {}", result["error"]["message"]),
    });
    text_result(lines.collect::<Vec<_>>().join("\n"))
}
