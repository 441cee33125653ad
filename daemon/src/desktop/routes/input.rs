//! HTTP handlers for mouse and keyboard input. They perform all validation that does not need the screen.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::{Reply, call_agent};
use crate::desktop::DesktopState;
use crate::desktop::agent::{self, AgentRequest, Button, Direction, Point, Press};
use crate::http::errors::{ApiError, JsonBody};

const CLICKS_MAX: u32 = 10;
const SCROLL_MAX: u32 = 100;
const TEXT_CHARS_MAX: usize = 20_000;
/// Characters typed per agent request, so that long text does not block other clients.
const TYPING_BATCH_CHARS: usize = 200;
/// Maximum total keystroke delay of one request.
const TYPING_MAX: Duration = Duration::from_secs(120);
const COORDINATES: std::ops::RangeInclusive<i32> = 0..=32_767;

#[derive(Deserialize)]
pub struct Move {
    x: Option<i32>,
    y: Option<i32>,
}

#[derive(Deserialize)]
pub struct Click {
    x: Option<i32>,
    y: Option<i32>,
    button: Option<Button>,
    double: Option<bool>,
    clicks: Option<u32>,
    modifiers: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Drag {
    start_x: Option<i32>,
    start_y: Option<i32>,
    end_x: Option<i32>,
    end_y: Option<i32>,
    button: Option<Button>,
    modifiers: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub struct Scroll {
    x: Option<i32>,
    y: Option<i32>,
    direction: Option<Direction>,
    amount: Option<u32>,
    modifiers: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub struct ButtonRequest {
    x: Option<i32>,
    y: Option<i32>,
    button: Option<Button>,
}

#[derive(Deserialize)]
pub struct Type {
    text: Option<String>,
    /// Milliseconds between keys.
    delay: Option<u32>,
}

#[derive(Deserialize)]
pub struct PressKey {
    key: Option<String>,
    modifiers: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub struct Hotkey {
    keys: Option<String>,
}

#[derive(Deserialize)]
pub struct Key {
    key: String,
}

pub async fn position(State(state): State<Arc<DesktopState>>) -> Reply<Json<Box<RawValue>>> {
    call_agent(&state, &AgentRequest::Pointer).await
}

pub async fn move_mouse(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Move>,
) -> Reply<Json<Box<RawValue>>> {
    call_agent(&state, &AgentRequest::Move(point(request.x, request.y, "x and y")?)).await
}

pub async fn click(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Click>,
) -> Reply<Json<Box<RawValue>>> {
    let clicks = request.clicks.unwrap_or(if request.double == Some(true) { 2 } else { 1 });
    if !(1..=CLICKS_MAX).contains(&clicks) {
        return Err(ApiError::bad_request(format!("clicks must be between 1 and {CLICKS_MAX}")));
    }
    let at = optional_point(request.x, request.y)?;
    let button = request.button.unwrap_or_default();
    let modifiers = modifiers(request.modifiers)?;
    call_agent(&state, &AgentRequest::Click { at, button, clicks, modifiers }).await
}

pub async fn drag(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Drag>,
) -> Reply<Json<Box<RawValue>>> {
    let from = point(request.start_x, request.start_y, "startX and startY")?;
    let to = point(request.end_x, request.end_y, "endX and endY")?;
    let button = request.button.unwrap_or_default();
    let modifiers = modifiers(request.modifiers)?;
    call_agent(&state, &AgentRequest::Drag { from, to, button, modifiers }).await
}

pub async fn scroll(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Scroll>,
) -> Reply<Json<Value>> {
    let direction = request
        .direction
        .ok_or_else(|| ApiError::bad_request("direction must be up, down, left or right"))?;
    let amount = request.amount.unwrap_or(1);
    if amount > SCROLL_MAX {
        return Err(ApiError::bad_request(format!("amount must be between 0 and {SCROLL_MAX}")));
    }
    let at = optional_point(request.x, request.y)?;
    let modifiers = modifiers(request.modifiers)?;
    send_to_agent(&state, &AgentRequest::Scroll { at, direction, amount, modifiers }).await?;
    Ok(Json(json!({ "success": true })))
}

pub async fn mouse_down(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<ButtonRequest>,
) -> Reply<Json<Box<RawValue>>> {
    press_button(&state, request, Press::Down).await
}

pub async fn mouse_up(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<ButtonRequest>,
) -> Reply<Json<Box<RawValue>>> {
    press_button(&state, request, Press::Up).await
}

async fn press_button(
    state: &DesktopState,
    request: ButtonRequest,
    press: Press,
) -> Reply<Json<Box<RawValue>>> {
    let at = optional_point(request.x, request.y)?;
    call_agent(state, &AgentRequest::Button { at, button: request.button.unwrap_or_default(), press }).await
}

pub async fn type_text(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Type>,
) -> Reply<Json<Value>> {
    let text = request.text.ok_or_else(|| ApiError::bad_request("text is required"))?;
    let chars: Vec<char> = text.chars().collect();
    if chars.len() > TEXT_CHARS_MAX {
        return Err(ApiError::bad_request(format!("text must have at most {TEXT_CHARS_MAX} characters")));
    }
    if let Some(char) =
        chars.iter().find(|char| char.is_control() && !"\n\r\t\u{8}\u{1b}\u{7f}".contains(**char))
    {
        return Err(ApiError::bad_request(format!("cannot type {char:?}")));
    }
    let delay = Duration::from_millis(request.delay.unwrap_or(0).into());
    if delay.saturating_mul(u32::try_from(chars.len()).unwrap_or(u32::MAX)) > TYPING_MAX {
        let seconds = TYPING_MAX.as_secs();
        return Err(ApiError::bad_request(format!("with this delay the text takes more than {seconds} s")));
    }
    let batch_size = if delay.is_zero() { TYPING_BATCH_CHARS } else { 1 };
    // Check that the desktop is running, even if the text is empty.
    send_to_agent(&state, &AgentRequest::Type(String::new())).await?;
    for (index, batch) in chars.chunks(batch_size).enumerate() {
        if index > 0 && !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        send_to_agent(&state, &AgentRequest::Type(batch.iter().collect())).await?;
    }
    Ok(empty())
}

pub async fn press_key(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<PressKey>,
) -> Reply<Json<Value>> {
    let key = request.key.ok_or_else(|| ApiError::bad_request("key is required"))?;
    agent::key(&key).map_err(ApiError::bad_request)?;
    let mut keys = modifiers(request.modifiers)?;
    keys.push(key);
    send_to_agent(&state, &AgentRequest::Chord(keys)).await?;
    Ok(empty())
}

pub async fn press_hotkey(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Hotkey>,
) -> Reply<Json<Value>> {
    let keys = request.keys.ok_or_else(|| ApiError::bad_request("keys must be a hotkey such as ctrl+c"))?;
    send_to_agent(&state, &AgentRequest::Chord(agent::chord(&keys).map_err(ApiError::bad_request)?)).await?;
    Ok(empty())
}

pub async fn key_down(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Key>,
) -> Reply<Json<Value>> {
    hold_key(&state, request.key, Press::Down).await
}

pub async fn key_up(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Key>,
) -> Reply<Json<Value>> {
    hold_key(&state, request.key, Press::Up).await
}

async fn hold_key(state: &DesktopState, key: String, press: Press) -> Reply<Json<Value>> {
    agent::key(&key).map_err(ApiError::bad_request)?;
    send_to_agent(state, &AgentRequest::Key { key, press }).await?;
    Ok(empty())
}

async fn send_to_agent(state: &DesktopState, request: &AgentRequest) -> Reply<()> {
    call_agent(state, request).await.map(drop)
}

fn empty() -> Json<Value> {
    Json(json!({}))
}

fn point(x: Option<i32>, y: Option<i32>, names: &str) -> Reply<Point> {
    match (x, y) {
        (Some(x), Some(y)) if COORDINATES.contains(&x) && COORDINATES.contains(&y) => Ok(Point { x, y }),
        _ => Err(ApiError::bad_request(format!("{names} must be non-negative pixel coordinates"))),
    }
}

/// Returns `None`, meaning the current pointer position, if both coordinates are omitted.
fn optional_point(x: Option<i32>, y: Option<i32>) -> Reply<Option<Point>> {
    match (x, y) {
        (None, None) => Ok(None),
        (x, y) => point(x, y, "x and y").map(Some),
    }
}

fn modifiers(names: Option<Vec<String>>) -> Reply<Vec<String>> {
    const MODIFIERS_MAX: usize = 8;
    let names = names.unwrap_or_default();
    if names.len() > MODIFIERS_MAX {
        return Err(ApiError::bad_request(format!("at most {MODIFIERS_MAX} modifiers")));
    }
    agent::modifiers(&names).map_err(ApiError::bad_request)
}
