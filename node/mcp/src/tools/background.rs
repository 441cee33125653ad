//! Background commands. Each runs in its own shell session and is identified by the session's name.

use http::Method;
use serde_json::json;

use super::custom::{ToolResult, text_result};
use super::{Argument, Arguments, Handler, Kind, SANDBOX, Tool, required_arg, text};
use crate::cluster::{Cluster, Payload, ToolError, encode_segment};

const NAME: Argument = required_arg("name", Kind::Text, "The name given to start_command", "");

pub const TOOLS: &[Tool] = &[
    Tool {
        name: "start_command",
        description: "Starts a long-running shell command, such as a build or a server, and returns immediately",
        read_only: false,
        arguments: &[
            SANDBOX,
            required_arg(
                "name",
                Kind::Text,
                "A name for command_logs and stop_command. It can be reused after stop_command",
                "",
            ),
            required_arg("command", Kind::Text, "The shell command", ""),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(start(cluster, arguments))),
    },
    Tool {
        name: "command_logs",
        description: "Returns the status and output of a command started with start_command",
        read_only: true,
        arguments: &[SANDBOX, NAME],
        handler: Handler::Custom(|cluster, arguments| Box::pin(logs(cluster, arguments))),
    },
    Tool {
        name: "stop_command",
        description: "Stops a command started with start_command and discards its output",
        read_only: false,
        arguments: &[SANDBOX, NAME],
        handler: Handler::Custom(|cluster, arguments| Box::pin(stop(cluster, arguments))),
    },
];

fn session_path(arguments: &Arguments) -> Result<String, ToolError> {
    Ok(format!("/process/session/{}", encode_segment(arguments.text("name")?)))
}

async fn start(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let (sandbox, name) = (arguments.text("id")?, arguments.text("name")?);
    // Deleting a session spares the processes of finished commands, so the command must outlast those that it starts.
    let script = format!("{}\n\natoll_status=$?; wait; (exit $atoll_status)", arguments.text("command")?);
    let command = json!({ "command": script, "runAsync": true });
    cluster
        .toolbox(sandbox, Method::POST, "/process/session", Payload::Json(json!({ "sessionId": name })))
        .await?;
    cluster
        .toolbox(sandbox, Method::POST, &format!("{}/exec", session_path(arguments)?), Payload::Json(command))
        .await?;
    text_result(format!("{name} is started"))
}

async fn logs(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let (sandbox, session) = (arguments.text("id")?, session_path(arguments)?);
    // Fetch the status first, so that the output is complete if the command has exited.
    let found = cluster.toolbox(sandbox, Method::GET, &session, Payload::Empty).await?.json()?;
    let command = &found["commands"][0];
    let id =
        command["id"].as_str().ok_or_else(|| ToolError::NotFound("no command has that name".to_owned()))?;
    let path = format!("{session}/command/{}/logs", encode_segment(id));
    let output = cluster.toolbox(sandbox, Method::GET, &path, Payload::Empty).await?.bytes;
    let state =
        command["exitCode"].as_i64().map_or("still running".to_owned(), |code| format!("exit code {code}"));
    Ok(vec![text(format!("{state}\n{}", String::from_utf8_lossy(&output)))])
}

async fn stop(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    cluster.toolbox(arguments.text("id")?, Method::DELETE, &session_path(arguments)?, Payload::Empty).await?;
    text_result("command stopped")
}
