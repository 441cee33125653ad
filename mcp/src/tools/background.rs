//! Background commands. Each runs in its own shell session and is identified by the session's name.

use http::Method;
use serde_json::json;

use super::own::{Said, said};
use super::{Argument, Arguments, Kind, SANDBOX, Tool, Way, needed, text};
use crate::cluster::{Cluster, Failure, Sends, escaped};

const NAME: Argument = needed("name", Kind::Text, "The name given to start_command", "");

pub const TOOLS: &[Tool] = &[
    Tool {
        name: "start_command",
        about: "Starts a long-running shell command, such as a build or a server, and returns immediately",
        only_looks: false,
        arguments: &[
            SANDBOX,
            needed(
                "name",
                Kind::Text,
                "A name for command_logs and stop_command. It can be reused after stop_command",
                "",
            ),
            needed("command", Kind::Text, "The shell command", ""),
        ],
        way: Way::Own(|cluster, arguments| Box::pin(start(cluster, arguments))),
    },
    Tool {
        name: "command_logs",
        about: "Returns the status and output of a command started with start_command",
        only_looks: true,
        arguments: &[SANDBOX, NAME],
        way: Way::Own(|cluster, arguments| Box::pin(logs(cluster, arguments))),
    },
    Tool {
        name: "stop_command",
        about: "Stops a command started with start_command and discards its output",
        only_looks: false,
        arguments: &[SANDBOX, NAME],
        way: Way::Own(|cluster, arguments| Box::pin(stop(cluster, arguments))),
    },
];

fn session(arguments: &Arguments) -> Result<String, Failure> {
    Ok(format!("/process/session/{}", escaped(arguments.text("name")?)))
}

async fn start(cluster: &Cluster, arguments: &Arguments) -> Said {
    let (sandbox, name) = (arguments.text("id")?, arguments.text("name")?);
    let command = json!({ "command": arguments.text("command")?, "runAsync": true });
    cluster
        .toolbox(sandbox, Method::POST, "/process/session", Sends::Json(json!({ "sessionId": name })))
        .await?;
    cluster
        .toolbox(sandbox, Method::POST, &format!("{}/exec", session(arguments)?), Sends::Json(command))
        .await?;
    said(format!("{name} is started"))
}

async fn logs(cluster: &Cluster, arguments: &Arguments) -> Said {
    let (sandbox, session) = (arguments.text("id")?, session(arguments)?);
    // Fetch the status first, so that the output is complete if the command has exited.
    let found = cluster.toolbox(sandbox, Method::GET, &session, Sends::Nothing).await?.json()?;
    let command = &found["commands"][0];
    let id =
        command["id"].as_str().ok_or_else(|| Failure::NotFound("no command has that name".to_owned()))?;
    let path = format!("{session}/command/{}/logs", escaped(id));
    let output = cluster.toolbox(sandbox, Method::GET, &path, Sends::Nothing).await?.bytes;
    let state =
        command["exitCode"].as_i64().map_or("it still runs".to_owned(), |code| format!("exit code {code}"));
    Ok(vec![text(format!("{state}\n{}", String::from_utf8_lossy(&output)))])
}

async fn stop(cluster: &Cluster, arguments: &Arguments) -> Said {
    cluster.toolbox(arguments.text("id")?, Method::DELETE, &session(arguments)?, Sends::Nothing).await?;
    said("it has ended")
}
