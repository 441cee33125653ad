//! HTTP handlers for `/process/pty…`, backed by [`super::Terminals`].

use std::collections::HashMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::format_description::well_known::Rfc3339;

use super::socket::{self, ExitControl};
use super::{PtyError, PtyState, StartMode, Terminal, TerminalSpec};
use crate::child::environment::Variables;
use crate::child::tty::Size;
use crate::exec::login_shell::ShellInput;
use crate::exec::request_env::checked_program_envs;
use crate::http::errors::{ApiError, JsonBody, Params};
use crate::http::websocket::{SocketPermit, accept};

const EXIT_CONTROL_PROTOCOL: &str = "X-Daytona-Pty-Exit-Control";
const ENVS_PROTOCOL: &str = "X-Daytona-Pty-Envs~";
/// Maximum size of a client message.
const INPUT_BYTES_MAX: usize = 1024 * 1024;

impl From<PtyError> for ApiError {
    fn from(error: PtyError) -> ApiError {
        let message = error.to_string();
        match error {
            PtyError::Exists(_) | PtyError::TooMany | PtyError::TooManyClients => ApiError::conflict(message),
            PtyError::Unknown(_) => ApiError::process_not_found(message),
            PtyError::BadId | PtyError::BadSize => ApiError::bad_request(message),
            PtyError::Ended => ApiError::gone(message),
            PtyError::StartMode(error) if error.raw_os_error().is_some() => ApiError::bad_request(message),
            PtyError::StartMode(_) => ApiError::internal(message),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreateRequest {
    id: Option<String>,
    cwd: Option<String>,
    envs: Option<HashMap<String, String>>,
    cols: Option<i64>,
    rows: Option<i64>,
    lazy_start: Option<bool>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionInfo {
    id: String,
    cwd: String,
    envs: Variables,
    cols: u16,
    rows: u16,
    created_at: String,
    active: bool,
    lazy_start: bool,
}

impl SessionInfo {
    fn new(terminal: &Terminal) -> SessionInfo {
        let size = terminal.size();
        SessionInfo {
            id: terminal.id.clone(),
            cwd: terminal.cwd.to_string_lossy().into_owned(),
            envs: terminal.envs.clone(),
            cols: size.cols,
            rows: size.rows,
            created_at: terminal.created_at.format(&Rfc3339).unwrap_or_default(),
            active: terminal.is_active(),
            lazy_start: terminal.start == StartMode::Lazy,
        }
    }
}

pub async fn create(
    State(state): State<Arc<PtyState>>,
    JsonBody(request): JsonBody<CreateRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let terminal = create_terminal(&state, request).await?;
    Ok((StatusCode::CREATED, Json(json!({ "sessionId": terminal.id }))))
}

/// Creates a terminal with default settings.
pub async fn create_default(state: &PtyState, id: String) -> Result<Arc<Terminal>, ApiError> {
    let request =
        CreateRequest { id: Some(id), cwd: None, envs: None, cols: None, rows: None, lazy_start: None };
    create_terminal(state, request).await
}

async fn create_terminal(state: &PtyState, request: CreateRequest) -> Result<Arc<Terminal>, ApiError> {
    let default = Size::DEFAULT;
    let (cols, rows) =
        (request.cols.unwrap_or(default.cols.into()), request.rows.unwrap_or(default.rows.into()));
    let size = Size::new(cols, rows).ok_or(PtyError::BadSize)?;
    let envs = checked_program_envs(request.envs)?;
    let cwd = state.sandbox.resolve(request.cwd.as_deref().unwrap_or_default());
    let start = if request.lazy_start == Some(true) { StartMode::Lazy } else { StartMode::Immediate };
    let id = request.id.unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
    let env = state.sandbox.environment.on_terminal(envs.clone());
    let launch =
        state.login_shells.launch(state.sandbox.shells.login(), ShellInput::Terminal, env, cwd.clone());
    Ok(state
        .terminals
        .create(TerminalSpec { id, cwd, envs, size, start }, launch, &state.sandbox.launcher)
        .await?)
}

pub async fn list(State(state): State<Arc<PtyState>>) -> Json<Value> {
    let sessions: Vec<_> = state.terminals.list().iter().map(|terminal| SessionInfo::new(terminal)).collect();
    Json(json!({ "sessions": sessions }))
}

pub async fn show(
    State(state): State<Arc<PtyState>>,
    Path(session_id): Path<String>,
) -> Result<Json<SessionInfo>, ApiError> {
    Ok(Json(SessionInfo::new(&*state.terminals.find(&session_id)?)))
}

pub async fn delete(
    State(state): State<Arc<PtyState>>,
    Path(session_id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    state.terminals.delete(&session_id)?;
    Ok(Json(json!({ "message": "PTY session is deleted" })))
}

#[derive(Deserialize)]
pub struct ResizeRequest {
    cols: i64,
    rows: i64,
}

pub async fn resize(
    State(state): State<Arc<PtyState>>,
    Path(session_id): Path<String>,
    JsonBody(request): JsonBody<ResizeRequest>,
) -> Result<Json<SessionInfo>, ApiError> {
    let size = Size::new(request.cols, request.rows).ok_or(PtyError::BadSize)?;
    let terminal = state.terminals.find_live(&session_id)?;
    terminal.resize(size)?;
    Ok(Json(SessionInfo::new(&terminal)))
}

pub async fn connect(
    State(state): State<Arc<PtyState>>,
    Path(session_id): Path<String>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let (upgrade, offered) = negotiate(upgrade)?;
    let permit = state.sockets.permit()?;
    let found = state.terminals.find(&session_id).map_err(ApiError::from);
    Ok(serve(upgrade, permit, offered.exit_control, state, found))
}

/// Parameters for creating and attaching to a terminal in one request. The environment is passed as a
/// subprotocol. The terminal is removed when its shell exits.
#[derive(Deserialize)]
pub struct CreateConnectQuery {
    id: Option<String>,
    cwd: Option<String>,
    cols: Option<i64>,
    rows: Option<i64>,
}

pub async fn create_connect(
    State(state): State<Arc<PtyState>>,
    Params(query): Params<CreateConnectQuery>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let (upgrade, offered) = negotiate(upgrade)?;
    let permit = state.sockets.permit()?;
    let created = match (query.id.filter(|id| !id.is_empty()), offered.envs) {
        (None, _) => Err(ApiError::bad_request("id is missing")),
        (_, Err(error)) => Err(error),
        (Some(id), Ok(envs)) => {
            let CreateConnectQuery { cwd, cols, rows, .. } = query;
            create_terminal(&state, CreateRequest { id: Some(id), cwd, envs, cols, rows, lazy_start: None })
                .await
        }
    };
    Ok(serve(upgrade, permit, offered.exit_control, state, created))
}

/// Accepts the upgrade and reports any error over the socket, because WebSocket clients cannot read HTTP
/// error responses.
fn serve(
    upgrade: WebSocketUpgrade,
    permit: SocketPermit,
    exit_control: ExitControl,
    state: Arc<PtyState>,
    terminal: Result<Arc<Terminal>, ApiError>,
) -> Response {
    accept(upgrade, permit, INPUT_BYTES_MAX, async move |socket| {
        let attach =
            async { Ok::<_, ApiError>(state.terminals.attach(&terminal?, &state.sandbox.launcher).await?) };
        match attach.await {
            Ok(attached) => socket::serve(socket, attached, exit_control).await,
            Err(error) => socket::reject(socket, error.to_string()).await,
        }
    })
}

struct Offered {
    exit_control: ExitControl,
    envs: Result<Option<HashMap<String, String>>, ApiError>,
}

/// Selects one of the offered subprotocols. A client that offers any fails the handshake otherwise.
fn negotiate(
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<(WebSocketUpgrade, Offered), ApiError> {
    let mut upgrade =
        upgrade.map_err(|_| ApiError::bad_request("this route requires a WebSocket upgrade"))?;
    let offered: Vec<String> =
        upgrade.requested_protocols().filter_map(|name| Some(name.to_str().ok()?.to_owned())).collect();
    let supports_exit_control = offered.iter().any(|name| name == EXIT_CONTROL_PROTOCOL);
    let chosen =
        if supports_exit_control { Some(EXIT_CONTROL_PROTOCOL) } else { offered.first().map(String::as_str) };
    if let Some(chosen) = chosen.and_then(|name| name.parse().ok()) {
        upgrade.set_selected_protocol(chosen);
    }
    let exit_control = if supports_exit_control { ExitControl::Message } else { ExitControl::CloseOnly };
    let envs = offered.iter().find_map(|name| name.strip_prefix(ENVS_PROTOCOL)).map(parse_envs).transpose();
    Ok((upgrade, Offered { exit_control, envs }))
}

fn parse_envs(encoded: &str) -> Result<HashMap<String, String>, ApiError> {
    URL_SAFE_NO_PAD
        .decode(encoded.trim_end_matches('='))
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .ok_or_else(|| {
            ApiError::bad_request("the environment in the subprotocol is not base64url of a JSON object")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envs_are_parsed_from_base64url_json() {
        assert_eq!(parse_envs("eyJBIjoiMSJ9").unwrap()["A"], "1");
        assert!(parse_envs("???").is_err());
        assert!(parse_envs("MQ").is_err());
    }
}
