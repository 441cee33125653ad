//! `POST /process/execute`: runs one command line in the command shell.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use serde::Deserialize;

use super::{OUTPUT_BYTES_MAX, Run, parse_timeout, run};
use crate::child::command_line;
use crate::exec::request_env::checked_envs;
use crate::http::errors::{ApiError, JsonBody};
use crate::sandbox::Sandbox;

#[derive(Deserialize)]
pub struct Request {
    command: String,
    cwd: Option<String>,
    envs: Option<HashMap<String, String>>,
    /// Timeout in seconds.
    timeout: Option<i64>,
    #[serde(skip)]
    pub output_bytes_max: Option<usize>,
}

pub async fn execute(
    State(sandbox): State<Arc<Sandbox>>,
    JsonBody(request): JsonBody<Request>,
) -> Result<Response, ApiError> {
    if request.command.trim().is_empty() {
        return Err(ApiError::bad_request("command is empty"));
    }
    let env = sandbox.environment.with(checked_envs(request.envs)?);
    let cwd = sandbox.resolve(request.cwd.as_deref().unwrap_or_default());
    let launch = command_line::launch(sandbox.shells.command(), request.command, env, cwd);
    let timeout = parse_timeout(request.timeout)?;
    let output_bytes_max = request.output_bytes_max.unwrap_or(OUTPUT_BYTES_MAX);
    run(&sandbox.launcher, Run { launch, input: Vec::new(), timeout, output_bytes_max, charts: None }).await
}
