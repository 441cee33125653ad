//! HTTP handlers for `/v2/processes…`, backed by [`super::Jobs`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::log::Frame;
use super::start::{Command, build_launch, resolve_program, run_program};
use super::{
    CursorError, Encoding, Job, JobError, JobHandle, JobSpec, JobState, KeepLogs, Kind, follow, sources,
};
use crate::child::handle::{HandleError, Stdio};
use crate::child::launch::Input;
use crate::child::tree::ProcessTree;
use crate::child::tty::Size;
use crate::exec::request_env::{checked_envs, checked_program_envs};
use crate::http::errors::{ApiError, JsonBody, Params, Verbatim};

const NAME_CHARS_MAX: usize = 128;
const FRAMES_DEFAULT: usize = 10_000;
/// The default long-poll duration, and the maximum when creating a job. Clients poll again afterwards.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// Timeout for writing to a process that is not reading its input.
const INPUT_TIMEOUT: Duration = Duration::from_secs(5);
const KILL_TIMEOUT_DEFAULT_MS: u64 = 10_000;
const KILL_TIMEOUT_MAX_MS: u64 = 60_000;
const ESCALATE_AFTER_MAX_MS: u64 = 600_000;

impl From<JobError> for ApiError {
    fn from(error: JobError) -> ApiError {
        let message = error.to_string();
        match error {
            JobError::Unknown(_) => ApiError::process_not_found(message),
            JobError::NameTaken(_) => ApiError::name_conflict(message),
            JobError::TooMany => ApiError::conflict(message),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreateRequest {
    kind: Option<Kind>,
    shell_command: Option<String>,
    argv: Option<Vec<String>>,
    code: Option<String>,
    language: Option<String>,
    cwd: Option<String>,
    env: Option<HashMap<String, String>>,
    user: Option<String>,
    shell: Option<String>,
    login: Option<bool>,
    stdin: Option<Stdin>,
    timeout_ms: Option<u64>,
    keep_logs: Option<KeepLogs>,
    name: Option<String>,
    tag: Option<String>,
    session_id: Option<String>,
    terminal: Option<Terminal>,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Stdin {
    Open,
    Closed,
}

#[derive(Deserialize)]
pub struct Terminal {
    cols: i64,
    rows: i64,
}

impl Terminal {
    fn size(&self) -> Result<Size, ApiError> {
        Size::new(self.cols, self.rows)
            .ok_or_else(|| ApiError::bad_request("cols and rows must be between 1 and 1000"))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreateQuery {
    wait_ms: Option<u64>,
    logs: Option<String>,
}

pub async fn create(
    State(state): State<Arc<JobState>>,
    Params(query): Params<CreateQuery>,
    JsonBody(request): JsonBody<CreateRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let logs = query.logs.as_deref().map(encoding).transpose()?;
    let job = start(&state, request).await?;
    if let Some(wait_ms) = query.wait_ms {
        let _ = tokio::time::timeout(Duration::from_millis(wait_ms).min(WAIT_DEFAULT), job.ended()).await;
    }
    let mut record = record(&job);
    if let Some(encoding) = logs {
        record["logs"] = page(&job, None, FRAMES_DEFAULT, encoding)?;
    }
    Ok((StatusCode::CREATED, Json(record)))
}

async fn start(state: &Arc<JobState>, request: CreateRequest) -> Result<Arc<Job>, ApiError> {
    let sandbox_user = &state.sandbox.launcher.account().name;
    if let Some(user) = request.user.as_ref().filter(|user| !user.is_empty() && *user != sandbox_user) {
        let message = format!("programs run as {sandbox_user}: create a sandbox for the user {user}");
        return Err(ApiError::unsupported(message));
    }
    for (field, text) in [("name", &request.name), ("tag", &request.tag)] {
        let is_valid_name = |text: &String| {
            (1..=NAME_CHARS_MAX).contains(&text.len())
                && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
        };
        if text.as_ref().is_some_and(|text| !is_valid_name(text)) {
            let message = format!("{field} must be 1 to {NAME_CHARS_MAX} letters, digits, '.', '_' or '-'");
            return Err(ApiError::bad_request(message));
        }
    }
    let kind = request.kind.unwrap_or(if request.code.is_some() { Kind::Code } else { Kind::Exec });
    let provided = [request.shell_command.is_some(), request.argv.is_some(), request.code.is_some()];
    let is_unambiguous = match (kind, provided) {
        (Kind::Exec, [true, false, false] | [false, true, false]) => true,
        (Kind::Pty, [_, _, false]) => !(provided[0] && provided[1]),
        (Kind::Code, [false, false, true]) | (Kind::Session, [false, false, false]) => true,
        _ => false,
    };
    if !is_unambiguous {
        return Err(ApiError::bad_request(
            "specify exactly one of shellCommand, argv and code; a session takes none, and a terminal takes an optional command",
        ));
    }
    let cwd = state.sandbox.resolve(request.cwd.as_deref().unwrap_or_default());
    let context = request.session_id.as_deref().and_then(|id| state.interpreters.language_of(id));
    let language = match context {
        Some(language) => language,
        None => {
            request.language.as_deref().unwrap_or_default().parse().map_err(ApiError::from_context_error)?
        }
    };
    let spec = JobSpec {
        kind,
        shell_command: request.shell_command.clone(),
        argv: request.argv.clone(),
        code: request.code.clone(),
        language: request.code.as_ref().map(|_| language.name().to_owned()),
        cwd: cwd.to_string_lossy().into_owned(),
        shell: request.shell.clone(),
        name: request.name,
        tag: request.tag,
        session_id: request.session_id.filter(|id| !id.is_empty()),
        timeout: request.timeout_ms.filter(|ms| *ms > 0).map(Duration::from_millis),
        keep_logs: request.keep_logs.unwrap_or(KeepLogs::UntilCleanup),
        has_input: request.stdin.map_or(kind == Kind::Pty, |stdin| stdin == Stdin::Open),
    };
    let command = || match (request.shell_command, request.argv) {
        (Some(line), _) => {
            Command::Shell { line, shell: request.shell.clone(), is_login: request.login.unwrap_or_default() }
        }
        (None, Some(argv)) => Command::Program(argv),
        (None, None) => Command::LoginShell,
    };
    match kind {
        Kind::Exec if spec.session_id.is_some() => {
            let line = spec.shell_command.clone();
            let line = line.ok_or_else(|| ApiError::bad_request("a session can run only a shellCommand"))?;
            sources::run_in_shell(state, spec, line).await
        }
        Kind::Exec => {
            let env = state.sandbox.environment.with(checked_envs(request.env)?);
            let launch = build_launch(state, command(), env, cwd).await?;
            let input = if spec.has_input { Input::Piped } else { Input::Empty };
            run_program(state, spec, launch, Stdio::Interleaved(input)).await
        }
        Kind::Pty => {
            let size = request.terminal.as_ref().map_or(Ok(Size::DEFAULT), Terminal::size)?;
            let env = state.sandbox.environment.on_terminal(checked_program_envs(request.env)?);
            let launch = build_launch(state, command(), env, cwd).await?;
            run_program(state, spec, launch, Stdio::Terminal(size)).await
        }
        Kind::Code => {
            let language =
                spec.language.as_deref().unwrap_or_default().parse().map_err(ApiError::from_context_error)?;
            let code = request.code.unwrap_or_default();
            let cwd = request.cwd.is_some().then_some(cwd);
            sources::run_code(state, spec, language, code, checked_envs(request.env)?, cwd).await
        }
        Kind::Session => {
            let env = state.sandbox.environment.with(checked_envs(request.env)?);
            let shell = match spec.shell.clone() {
                None => state.sandbox.shells.command().to_owned(),
                Some(shell) => resolve_program(state, shell, &env).await?,
            };
            sources::open_shell(state, spec, shell, request.login.unwrap_or_default(), env, cwd).await
        }
    }
}

fn record(job: &Job) -> Value {
    let time = |at: OffsetDateTime| at.format(&Rfc3339).unwrap_or_default();
    let JobSpec { kind, shell_command, argv, code, language, cwd, shell, name, tag, session_id, .. } =
        &job.spec;
    let mut record = json!({
        "id": job.id, "kind": kind, "cwd": cwd, "keepLogs": job.spec.keep_logs,
        "stdin": if job.spec.has_input { "open" } else { "closed" },
        "state": "running", "createdAt": time(job.created_at), "startedAt": time(job.created_at),
        "truncatedHead": job.log.first_available() > 0,
        "firstAvailableCursor": job.log.first_available().to_string(), "lastCursor": job.log.end().to_string(),
    });
    let mut add = |field: &str, value: Option<Value>| {
        if let Some(value) = value {
            record[field] = value;
        }
    };
    let text = |text: &Option<String>| text.clone().map(Value::from);
    add("shellCommand", text(shell_command));
    add("argv", argv.clone().map(Value::from));
    add("code", text(code));
    add("language", text(language));
    add("shell", text(shell));
    add("name", text(name));
    add("tag", text(tag));
    add("sessionId", text(session_id));
    add("pid", job.leader().map(|pid| pid.as_raw_nonzero().get().into()));
    add("timeoutMs", job.spec.timeout.map(|timeout| (timeout.as_millis() as u64).into()));
    if let Some((end, at)) = job.end() {
        add("state", Some("terminal".into()));
        add("exitedAt", Some(time(at).into()));
        add("reason", Some(json!(end.reason)));
        add("exitCode", end.exit_code.map(Value::from));
        add("signal", end.signal.map(Value::from));
    }
    record
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListQuery {
    state: Option<String>,
    kind: Option<Kind>,
    session_id: Option<String>,
    name: Option<String>,
    tag: Option<String>,
    pid: Option<i32>,
}

pub async fn list(
    State(state): State<Arc<JobState>>,
    Params(query): Params<ListQuery>,
) -> Result<Json<Value>, ApiError> {
    let wants_ended = match query.state.as_deref() {
        None | Some("all") => None,
        Some("running") => Some(false),
        Some("terminal") => Some(true),
        Some(_) => return Err(ApiError::bad_request("state must be running, terminal or all")),
    };
    let matches_filter =
        |filter: &Option<String>, actual: &Option<String>| filter.is_none() || filter == actual;
    let found = state.jobs.list().into_iter().filter(|job| {
        wants_ended.is_none_or(|ended| ended == job.end().is_some())
            && query.kind.is_none_or(|kind| kind == job.spec.kind)
            && matches_filter(&query.session_id, &job.spec.session_id)
            && matches_filter(&query.name, &job.spec.name)
            && matches_filter(&query.tag, &job.spec.tag)
            && query
                .pid
                .is_none_or(|pid| job.leader().is_some_and(|leader| leader.as_raw_nonzero().get() == pid))
    });
    Ok(Json(json!({ "items": found.map(|job| record(&job)).collect::<Vec<_>>() })))
}

pub async fn show(
    State(state): State<Arc<JobState>>,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    Ok(Json(record(&*state.jobs.find(&id)?)))
}

/// Deletes a job, killing it if it is still running.
pub async fn delete(
    State(state): State<Arc<JobState>>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let job = state.jobs.find(&id)?;
    if matches!(job.handle, JobHandle::Shell) {
        // The session may already have exited.
        let _ = state.sessions.delete(&job.id).await;
    } else if job.end().is_none() {
        job.kill();
    }
    state.jobs.remove(&job.id);
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WaitQuery {
    timeout_ms: Option<u64>,
}

pub async fn wait(
    State(state): State<Arc<JobState>>,
    Path(id): Path<String>,
    Params(query): Params<WaitQuery>,
) -> Result<Json<Value>, ApiError> {
    let job = state.jobs.find(&id)?;
    let end = match query.timeout_ms {
        Some(0) => Some(job.ended().await),
        ms => tokio::time::timeout(ms.map_or(WAIT_DEFAULT, Duration::from_millis), job.ended()).await.ok(),
    };
    let mut response = json!({ "reason": end.map_or(json!("timed_out"), |end| json!(end.reason)) });
    if let Some(exit_code) = end.and_then(|end| end.exit_code) {
        response["exitCode"] = exit_code.into();
    }
    if let Some(signal) = end.and_then(|end| end.signal) {
        response["signal"] = signal.into();
    }
    Ok(Json(response))
}

#[derive(Deserialize)]
pub struct LogsQuery {
    cursor: Option<String>,
    limit: Option<usize>,
    encoding: Option<String>,
    follow: Option<bool>,
}

pub async fn logs(
    State(state): State<Arc<JobState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    Params(query): Params<LogsQuery>,
) -> Result<Response, ApiError> {
    let job = state.jobs.find(&id)?;
    let encoding = query.encoding.as_deref().map_or(Ok(Encoding::Text), encoding)?;
    let last_event_id = headers.get("last-event-id").and_then(|id| id.to_str().ok()).map(str::to_owned);
    let is_followed = query.follow == Some(true) || last_event_id.is_some();
    let cursor = cursor(last_event_id.or(query.cursor).as_deref())?;
    if is_followed {
        return Ok(follow::events(job, cursor, encoding));
    }
    let limit = query.limit.filter(|limit| *limit > 0).unwrap_or(FRAMES_DEFAULT).min(FRAMES_DEFAULT);
    match job.log.page(cursor, limit, encoding) {
        Err(CursorError::Expired { first_available }) => Ok(expired(first_available)),
        _ => page(&job, cursor, limit, encoding).map(|page| Json(page).into_response()),
    }
}

pub fn cursor(text: Option<&str>) -> Result<Option<u64>, ApiError> {
    let text = text.filter(|text| !text.is_empty());
    let parsed = text.map(str::parse).transpose();
    parsed.map_err(|_| ApiError::invalid_cursor("cursor must come from an earlier response"))
}

pub fn encoding(text: &str) -> Result<Encoding, ApiError> {
    match text {
        "text" => Ok(Encoding::Text),
        "base64" => Ok(Encoding::Base64),
        _ => Err(ApiError::bad_request("the log encoding must be text or base64")),
    }
}

/// Builds the expired-cursor error. It includes the cursor to resume from, for which `ApiError` has no field.
fn expired(first_available: u64) -> Response {
    let body = json!({
        "code": "CURSOR_EXPIRED", "source": "DAYTONA_DAEMON", "firstAvailableCursor": first_available.to_string(),
        "message": "the output at this cursor is no longer retained",
    });
    let mut response = (StatusCode::CONFLICT, Json(body)).into_response();
    response.extensions_mut().insert(Verbatim);
    response
}

fn page(job: &Job, cursor: Option<u64>, limit: usize, encoding: Encoding) -> Result<Value, ApiError> {
    let page = job.log.page(cursor, limit, encoding);
    let page = page.map_err(|_| ApiError::invalid_cursor("the cursor is beyond the end of the output"))?;
    let frames: Vec<Value> = page.frames.into_iter().map(|frame| frame_json(frame, encoding)).collect();
    Ok(json!({
        "frames": frames, "nextCursor": page.next.to_string(), "eof": page.is_last,
        "truncatedHead": page.first_available > 0, "firstAvailableCursor": page.first_available.to_string(),
    }))
}

pub fn frame_json(frame: Frame, encoding: Encoding) -> Value {
    let data = match encoding {
        Encoding::Base64 => STANDARD.encode(frame.bytes),
        Encoding::Text => String::from_utf8(frame.bytes)
            .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()),
    };
    json!({ "channel": frame.channel, "cursor": frame.cursor.to_string(), "data": data, "timestamp": frame.at_ms })
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SignalRequest {
    signal: Option<String>,
    escalate_after_ms: Option<u64>,
    escalate_to: Option<String>,
}

pub async fn signal(
    State(state): State<Arc<JobState>>,
    Path(id): Path<String>,
    JsonBody(request): JsonBody<SignalRequest>,
) -> Result<StatusCode, ApiError> {
    let parse = |name: Option<String>, default| match name {
        None => Ok(default),
        Some(name) => {
            let number = name.parse::<nix::sys::signal::Signal>().ok();
            let signal = number.and_then(|number| Signal::from_named_raw(number as i32));
            signal.ok_or_else(|| ApiError::bad_request(format!("there is no signal {name}")))
        }
    };
    let signal = parse(request.signal, Signal::TERM)?;
    let escalation = parse(request.escalate_to, Signal::KILL)?;
    let job = state.jobs.find(&id)?;
    if job.end().is_some() {
        return Err(ApiError::process_terminal("the process has ended"));
    }
    let recipients = job.signal(signal);
    if let Some(after_ms) = request.escalate_after_ms {
        let after = Duration::from_millis(after_ms.min(ESCALATE_AFTER_MAX_MS));
        tokio::spawn(async move { job.escalate(recipients, after, escalation).await });
    }
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub struct StdinRequest {
    data: Option<String>,
    encoding: Option<String>,
    eof: Option<bool>,
}

pub async fn stdin(
    State(state): State<Arc<JobState>>,
    Path(id): Path<String>,
    JsonBody(request): JsonBody<StdinRequest>,
) -> Result<StatusCode, ApiError> {
    let data = request.data.unwrap_or_default();
    let bytes = match request.encoding.as_deref().map_or(Ok(Encoding::Text), encoding)? {
        Encoding::Text => data.into_bytes(),
        Encoding::Base64 => STANDARD.decode(data).map_err(|_| ApiError::bad_request("data is not base64"))?,
    };
    let job = state.jobs.find(&id)?;
    let written =
        tokio::time::timeout(INPUT_TIMEOUT, write_input(&job, &bytes, request.eof == Some(true))).await;
    written
        .map_err(|_| ApiError::request_timeout("the process did not read its input within the timeout"))??;
    Ok(StatusCode::NO_CONTENT)
}

/// Writes to the job's input, waiting as long as the process does not read.
pub async fn write_input(job: &Job, bytes: &[u8], is_last: bool) -> Result<(), ApiError> {
    const END_OF_TRANSMISSION: &[u8] = &[4];
    if job.end().is_some() {
        return Err(ApiError::process_terminal("the process has ended"));
    }
    let JobHandle::Process(process) = &job.handle else {
        return Err(ApiError::stdin_closed(HandleError::NoInput.to_string()));
    };
    if process.has_terminal() {
        let end = if is_last { END_OF_TRANSMISSION } else { &[] };
        let written = process.write(&[bytes, end].concat()).await;
        return written.map_err(|_| ApiError::stdin_closed("the terminal is closed"));
    }
    let written = process.write(bytes).await;
    if is_last {
        process.close_input().await;
    }
    written.map_err(|error| match error {
        HandleError::Io(_) => ApiError::stdin_closed("the process has closed its input"),
        error => ApiError::stdin_closed(error.to_string()),
    })
}

pub async fn resize(
    State(state): State<Arc<JobState>>,
    Path(id): Path<String>,
    JsonBody(terminal): JsonBody<Terminal>,
) -> Result<StatusCode, ApiError> {
    let size = terminal.size()?;
    let job = state.jobs.find(&id)?;
    let resized = match &job.handle {
        JobHandle::Process(process) => process.resize(size),
        JobHandle::Code { .. } | JobHandle::InShell { .. } | JobHandle::Shell => Err(HandleError::NoTerminal),
    };
    match resized {
        Ok(()) => Ok(StatusCode::NO_CONTENT),
        Err(error @ HandleError::NoTerminal) => Err(ApiError::bad_request(error.to_string())),
        Err(_) => Err(ApiError::process_terminal("the terminal is closed")),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KillRequest {
    tag: String,
    timeout_ms: Option<u64>,
}

/// Kills the jobs with a tag, and responds once they have exited.
pub async fn kill_by_tag(
    State(state): State<Arc<JobState>>,
    JsonBody(request): JsonBody<KillRequest>,
) -> Result<Json<Value>, ApiError> {
    let is_selected = |job: &Arc<Job>| job.spec.tag.as_ref() == Some(&request.tag) && job.end().is_none();
    let jobs: Vec<Arc<Job>> = state.jobs.list().into_iter().filter(is_selected).collect();
    let (mut leaders, mut shells) = (Vec::new(), Vec::new());
    for job in &jobs {
        match &job.handle {
            JobHandle::Process(process) => leaders.push(process.pid()),
            JobHandle::Shell => {
                leaders.extend(state.sessions.find(&job.id).ok().and_then(|session| session.leader()));
                shells.push(&job.id);
            }
            JobHandle::Code { .. } | JobHandle::InShell { .. } => job.kill(),
        }
    }
    ProcessTree::of_leaders(&state.sandbox.launcher.reaper, leaders).kill();
    for id in shells {
        let _ = state.sessions.delete(id).await;
    }
    let timeout_ms = request.timeout_ms.unwrap_or(KILL_TIMEOUT_DEFAULT_MS).min(KILL_TIMEOUT_MAX_MS);
    let all_exited = async {
        for job in &jobs {
            job.ended().await;
        }
    };
    let result = tokio::time::timeout(Duration::from_millis(timeout_ms), all_exited).await;
    result
        .map_err(|_| ApiError::process_kill_incomplete("some processes did not exit within the timeout"))?;
    Ok(Json(json!({ "processIds": jobs.iter().map(|job| &job.id).collect::<Vec<_>>() })))
}
