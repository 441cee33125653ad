//! HTTP handlers for `/process/session…`, backed by [`super::Sessions`].

use std::sync::Arc;

use axum::Json;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::command::{Echo, InputError, Stdin};
use super::follow::send_log;
use super::log::{Log, Source};
use super::reply::{Part, Reply};
use super::sdk::{FlowControl, LogFormat};
use super::{Command, ENTRYPOINT, Session, SessionError, SessionState};
use crate::child::launch::Launch;
use crate::http::errors::{ApiError, JsonBody, Params};
use crate::http::json_stream::{JsonStream, plain_text};
use crate::http::websocket::{accept, choose_first_protocol};

/// Maximum size of a follower's messages, which are ignored.
const FOLLOWER_BYTES_MAX: usize = 64 * 1024;

impl From<SessionError> for ApiError {
    fn from(error: SessionError) -> ApiError {
        let message = error.to_string();
        match error {
            SessionError::Exists(_) | SessionError::TooMany | SessionError::QueueFull => {
                ApiError::conflict(message)
            }
            SessionError::Unknown(_) => ApiError::process_not_found(message),
            SessionError::Reserved(_) | SessionError::BadId => ApiError::bad_request(message),
            SessionError::Ended => ApiError::session_ended(message),
            SessionError::Io(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                ApiError::unprocessable(message)
            }
            SessionError::Io(_) => ApiError::internal(message),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreateRequest {
    session_id: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionView {
    session_id: String,
    commands: Vec<CommandView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CommandView {
    id: String,
    command: String,
    /// Omitted while the command is queued or running.
    #[serde(skip_serializing_if = "Option::is_none")]
    exit_code: Option<i32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExecRequest {
    command: String,
    run_async: Option<bool>,
    /// The name that older SDKs use for `run_async`.
    r#async: Option<bool>,
    suppress_input_echo: Option<bool>,
}

#[derive(Deserialize)]
pub struct InputRequest {
    data: String,
}

#[derive(Deserialize)]
pub struct LogsQuery {
    #[serde(default)]
    follow: Option<String>,
}

pub async fn create(
    State(state): State<Arc<SessionState>>,
    JsonBody(request): JsonBody<CreateRequest>,
) -> Result<StatusCode, ApiError> {
    let shell = state.sandbox.shells.command();
    let launch = Launch {
        program: shell.to_owned(),
        arg0: None,
        args: Vec::new(),
        env: state.sandbox.environment.current(),
        cwd: state.sandbox.resolve(""),
    };
    state.sessions.create(&request.session_id, &state.sandbox.launcher, shell, launch).await?;
    Ok(StatusCode::CREATED)
}

pub async fn list(State(state): State<Arc<SessionState>>) -> Json<Vec<SessionView>> {
    Json(state.sessions.list().iter().map(|session| view(session)).collect())
}

pub async fn show(
    State(state): State<Arc<SessionState>>,
    Path(session_id): Path<String>,
) -> Result<Json<SessionView>, ApiError> {
    Ok(Json(view(&*state.sessions.find(&session_id)?)))
}

pub async fn delete(
    State(state): State<Arc<SessionState>>,
    Path(session_id): Path<String>,
) -> Result<StatusCode, ApiError> {
    state.sessions.delete(&session_id).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn exec(
    State(state): State<Arc<SessionState>>,
    Path(session_id): Path<String>,
    headers: HeaderMap,
    JsonBody(request): JsonBody<ExecRequest>,
) -> Result<Response, ApiError> {
    if request.command.trim().is_empty() {
        return Err(ApiError::bad_request("command is empty"));
    }
    let session = state.sessions.find(&session_id)?;
    let is_async = request.run_async.or(request.r#async).unwrap_or(false);
    let echo = if request.suppress_input_echo == Some(true) { Echo::Off } else { Echo::ToLog };
    let stdin = if is_async { Stdin::Open { echo } } else { Stdin::Empty };
    let command = session.submit(request.command, stdin, &state.sandbox.launcher, &state.sandbox.workers)?;
    if is_async {
        return Ok((StatusCode::ACCEPTED, Json(json!({ "cmdId": command.id }))).into_response());
    }
    // The channel cannot close, because `command` owns the sender.
    let exit_code =
        *command.watch_exit_code().wait_for(Option::is_some).await.expect("the command owns the sender");
    let reply = open_reply(&command.log).await?;
    let mut response = JsonStream::new().field("cmdId", &command.id).field("exitCode", &exit_code);
    let format = LogFormat::from_headers(&headers);
    let output = if format == LogFormat::Plain { Part::Plain } else { Part::Marked };
    response = response.text("output", reply.chunks(output));
    if format == LogFormat::Json {
        response = add_split_output(response, &reply);
    }
    Ok(response.into_response().await)
}

pub async fn command(
    State(state): State<Arc<SessionState>>,
    Path((session_id, command_id)): Path<(String, String)>,
) -> Result<Json<CommandView>, ApiError> {
    Ok(Json(command_view(&*find_command(&state, &session_id, &command_id)?)))
}

pub async fn input(
    State(state): State<Arc<SessionState>>,
    Path((session_id, command_id)): Path<(String, String)>,
    JsonBody(request): JsonBody<InputRequest>,
) -> Result<StatusCode, ApiError> {
    let command = find_command(&state, &session_id, &command_id)?;
    command.write_input(&request.data).await.map_err(|error| match error {
        InputError::Ended => ApiError::command_completed(error.to_string()),
        InputError::NoInput => ApiError::conflict(error.to_string()),
        InputError::NotRead => ApiError::request_timeout(error.to_string()),
    })?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn logs(
    State(state): State<Arc<SessionState>>,
    Path((session_id, command_id)): Path<(String, String)>,
    headers: HeaderMap,
    Params(query): Params<LogsQuery>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let command = find_command(&state, &session_id, &command_id)?;
    logs_response(&state, command, headers, query, upgrade.ok()).await
}

pub async fn show_entrypoint(State(state): State<Arc<SessionState>>) -> Result<Json<SessionView>, ApiError> {
    Ok(Json(view(&*state.sessions.find(ENTRYPOINT)?)))
}

pub async fn entrypoint_logs(
    State(state): State<Arc<SessionState>>,
    headers: HeaderMap,
    Params(query): Params<LogsQuery>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let session = state.sessions.find(ENTRYPOINT)?;
    let command = match session.commands().into_iter().next() {
        Some(command) => command,
        None => Arc::new(Command::empty(&state.sandbox.workers)),
    };
    logs_response(&state, command, headers, query, upgrade.ok()).await
}

fn find_command(state: &SessionState, session_id: &str, command_id: &str) -> Result<Arc<Command>, ApiError> {
    let session = state.sessions.find(session_id)?;
    session.find(command_id).ok_or_else(|| ApiError::process_not_found(format!("no command {command_id:?}")))
}

fn view(session: &Session) -> SessionView {
    let commands = session.commands().iter().map(|command| command_view(command)).collect();
    SessionView { session_id: session.id.clone(), commands }
}

fn command_view(command: &Command) -> CommandView {
    CommandView { id: command.id.clone(), command: command.text.clone(), exit_code: command.exit_code() }
}

async fn open_reply(log: &Arc<Log>) -> Result<Reply, ApiError> {
    Reply::open(log).await.map_err(|error| ApiError::internal(format!("read log: {error}")))
}

fn add_split_output(response: JsonStream, reply: &Reply) -> JsonStream {
    let response = response
        .text("stdout", reply.chunks(Part::Only(Source::Stdout)))
        .text("stderr", reply.chunks(Part::Only(Source::Stderr)));
    match reply.omitted_bytes() {
        0 => response,
        omitted => response.field("truncated", &true).field("omittedBytes", &omitted),
    }
}

async fn logs_response(
    state: &SessionState,
    command: Arc<Command>,
    headers: HeaderMap,
    query: LogsQuery,
    upgrade: Option<WebSocketUpgrade>,
) -> Result<Response, ApiError> {
    let follow = query.follow.is_some_and(|follow| !matches!(follow.as_str(), "false" | "0"));
    if let Some(mut upgrade) = upgrade {
        if !follow {
            return Err(ApiError::bad_request("a log WebSocket needs follow=true"));
        }
        choose_first_protocol(&mut upgrade);
        let permit = state.sockets.permit()?.with_waiter(state.waiters.add_request(&headers));
        let flow_control = FlowControl::from_headers(&headers);
        let send = move |socket| send_log(socket, command, flow_control);
        return Ok(accept(upgrade, permit, FOLLOWER_BYTES_MAX, send));
    }
    let reply = open_reply(&command.log).await?;
    Ok(match LogFormat::from_headers(&headers) {
        LogFormat::Json => {
            let response = JsonStream::new().text("output", reply.chunks(Part::Marked));
            add_split_output(response, &reply).into_response().await
        }
        LogFormat::Marked => plain_text(reply.chunks(Part::Marked)).await,
        LogFormat::Plain => plain_text(reply.chunks(Part::Plain)).await,
    })
}
