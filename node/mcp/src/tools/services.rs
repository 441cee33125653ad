//! Services: supervised commands that return whenever their sandbox starts.

use http::Method;

use super::custom::{ToolResult, text_result};
use super::{Argument, Arguments, Handler, Kind, SANDBOX, Tool, optional_arg, required_arg};
use crate::cluster::{Cluster, Payload, ToolError, encode_segment};

const NAME: Argument = required_arg("name", Kind::Text, "The service's name, such as web", "");
const READY_WAIT_SECONDS: u32 = 20;

pub const TOOLS: &[Tool] = &[
    Tool {
        name: "set_service",
        description: "Declares or replaces a service, such as a web server, and waits briefly until it is ready. \
            A service is restarted when it crashes and whenever the sandbox starts",
        read_only: false,
        arguments: &[
            SANDBOX,
            NAME,
            required_arg("command", Kind::Text, "A shell command that stays in the foreground", ""),
            optional_arg("port", Kind::Integer, "The TCP port that it listens on. Previews wait for it", ""),
            optional_arg("cwd", Kind::Text, "The working directory", ""),
            optional_arg("env", Kind::Object, "Environment variables, with string values", ""),
            optional_arg("user", Kind::Text, "The account to run as (default: the sandbox's user)", ""),
            optional_arg("readyCommand", Kind::Text, "A shell command that succeeds once it is ready", ""),
            optional_arg("restart", Kind::Text, "always (default), on-failure or never", ""),
        ],
        handler: Handler::Custom(|cluster, arguments| Box::pin(set(cluster, arguments))),
    },
    Tool {
        name: "list_services",
        description: "Lists a sandbox's services and their states",
        read_only: true,
        arguments: &[SANDBOX],
        handler: Handler::Custom(|cluster, arguments| Box::pin(list(cluster, arguments))),
    },
    Tool {
        name: "service_logs",
        description: "Returns a service's recent output",
        read_only: true,
        arguments: &[SANDBOX, NAME],
        handler: Handler::Custom(|cluster, arguments| Box::pin(logs(cluster, arguments))),
    },
    Tool {
        name: "restart_service",
        description: "Restarts a service and waits briefly until it is ready",
        read_only: false,
        arguments: &[SANDBOX, NAME],
        handler: Handler::Custom(|cluster, arguments| Box::pin(restart(cluster, arguments))),
    },
    Tool {
        name: "delete_service",
        description: "Stops a service and removes its declaration",
        read_only: false,
        arguments: &[SANDBOX, NAME],
        handler: Handler::Custom(|cluster, arguments| Box::pin(delete(cluster, arguments))),
    },
];

fn list_path(arguments: &Arguments) -> Result<String, ToolError> {
    Ok(format!("/sandbox/{}/services", encode_segment(arguments.text("id")?)))
}

fn service_path(arguments: &Arguments, suffix: &str) -> Result<String, ToolError> {
    match arguments.text("name")? {
        // URL normalization would turn these into the path of the list or of the sandbox.
        name @ ("" | "." | "..") => Err(ToolError::Other(format!("{name:?} is not a service name"))),
        name => Ok(format!("{}/{}{suffix}", list_path(arguments)?, encode_segment(name))),
    }
}

async fn set(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let mut spec = arguments.0.clone();
    spec.retain(|name, value| name != "id" && name != "name" && !value.is_null() && *value != "");
    cluster.api(Method::PUT, &service_path(arguments, "")?, Payload::Json(spec.into())).await?;
    wait_until_ready(cluster, arguments).await
}

async fn list(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    text_result(cluster.api(Method::GET, &list_path(arguments)?, Payload::Empty).await?.to_string())
}

async fn logs(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let logs = cluster.api(Method::GET, &service_path(arguments, "/logs")?, Payload::Empty).await?;
    text_result(logs["text"].as_str().unwrap_or_default())
}

async fn restart(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    cluster.api(Method::POST, &service_path(arguments, "/restart")?, Payload::Empty).await?;
    wait_until_ready(cluster, arguments).await
}

async fn delete(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    cluster.api(Method::DELETE, &service_path(arguments, "")?, Payload::Empty).await?;
    text_result("service deleted")
}

async fn wait_until_ready(cluster: &Cluster, arguments: &Arguments) -> ToolResult {
    let path = service_path(arguments, &format!("?wait={READY_WAIT_SECONDS}"))?;
    text_result(cluster.api(Method::GET, &path, Payload::Empty).await?.to_string())
}
