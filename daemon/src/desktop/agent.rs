//! `atoll-daemon desktop-agent`: a helper that runs as the user, queries and controls the X server, and
//! handles one request per line.
//!
//! It exits when stdin closes or the X server disconnects. The daemon restarts it on the next request.

mod keyboard;
mod keys;
mod pointer;
mod screenshot;
mod windows;

use std::io::{BufRead, Write};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use x11rb::connection::Connection;
use x11rb::errors::{ConnectionError, ReplyError};
use x11rb::protocol::xproto::{ConnectionExt as _, Screen};
use x11rb::protocol::xtest::ConnectionExt as _;
use x11rb::rust_connection::RustConnection;

pub use keys::{chord, key, modifiers};
pub use pointer::Button;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentRequest {
    /// Checks whether the window manager and the accessibility bus are available.
    #[serde(rename = "seen")]
    Readiness,
    Display,
    Windows,
    Picture(ScreenshotOptions),
    Pointer,
    Move(Point),
    Click {
        at: Option<Point>,
        button: Button,
        clicks: u32,
        modifiers: Vec<String>,
    },
    Drag {
        from: Point,
        to: Point,
        button: Button,
        modifiers: Vec<String>,
    },
    Scroll {
        at: Option<Point>,
        direction: Direction,
        amount: u32,
        modifiers: Vec<String>,
    },
    Button {
        at: Option<Point>,
        button: Button,
        press: Press,
    },
    Type(String),
    /// Keys to press in order and release in reverse order.
    Chord(Vec<String>),
    Key {
        key: String,
        press: Press,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    pub x: i32,
    pub y: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    Up,
    Down,
    Left,
    Right,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Press {
    Down,
    Up,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ScreenshotOptions {
    /// Defaults to the whole screen.
    pub region: Option<Region>,
    pub format: Format,
    /// JPEG quality, from 1 to 100.
    pub quality: u8,
    pub scale: f32,
    pub show_cursor: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    pub x: i32,
    pub y: i32,
    pub width: i32,
    pub height: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    Png,
    #[serde(alias = "jpg")]
    Jpeg,
    Webp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    pub window_manager: bool,
    pub accessibility: bool,
}

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The request is invalid.
    #[error("{0}")]
    Refused(String),
    /// The X server has disconnected or does not support the operation.
    #[error("{0}")]
    Unavailable(String),
}

impl From<ConnectionError> for AgentError {
    fn from(error: ConnectionError) -> AgentError {
        AgentError::Unavailable(format!("lost the connection to the X server: {error}"))
    }
}

impl From<ReplyError> for AgentError {
    fn from(error: ReplyError) -> AgentError {
        match error {
            ReplyError::ConnectionError(error) => error.into(),
            ReplyError::X11Error(error) => {
                AgentError::Refused(format!("the X server rejected the request: {:?}", error.error_kind))
            }
        }
    }
}

pub struct Agent {
    connection: RustConnection,
    screen: Screen,
    keyboard: keyboard::Keyboard,
}

pub fn serve_stdio() -> Result<()> {
    let mut agent = None;
    let mut output = std::io::stdout().lock();
    for line in std::io::stdin().lock().lines() {
        let line = line.context("read a request")?;
        let request: AgentRequest = serde_json::from_str(&line).context("parse a request")?;
        let response = match &mut agent {
            Some(agent) => Agent::handle(agent, &request),
            None => match Agent::connect() {
                Ok(connected) => agent.insert(connected).handle(&request),
                Err(error) => Err(AgentError::Unavailable(format!("{error:#}"))),
            },
        };
        let (line, keep_running) = match response {
            Ok(value) => (json!({ "ok": value }), true),
            Err(AgentError::Refused(message)) => (json!({ "refused": message }), true),
            Err(AgentError::Unavailable(message)) => (json!({ "unavailable": message }), false),
        };
        serde_json::to_writer(&mut output, &line).context("write a response")?;
        output.write_all(b"\n").and_then(|()| output.flush()).context("write a response")?;
        if !keep_running {
            break;
        }
    }
    Ok(())
}

impl Agent {
    fn connect() -> Result<Agent> {
        let (connection, number) = x11rb::connect(None).context("connect to the X server")?;
        let screen = connection.setup().roots[number].clone();
        connection.xtest_get_version(2, 2)?.reply().context("the X server has no XTEST")?;
        let keyboard = keyboard::Keyboard::read(&connection).context("read the keyboard's map")?;
        Ok(Agent { connection, screen, keyboard })
    }

    fn handle(&mut self, request: &AgentRequest) -> Result<Value, AgentError> {
        match request {
            AgentRequest::Readiness => self.readiness().map(|readiness| json!(readiness)),
            AgentRequest::Display => Ok(json!({
                "id": 0, "x": 0, "y": 0, "isActive": true,
                "width": self.screen.width_in_pixels, "height": self.screen.height_in_pixels,
            })),
            AgentRequest::Windows => self.windows(),
            AgentRequest::Picture(options) => self.screenshot(options),
            AgentRequest::Pointer => self.pointer().map(|point| json!(point)),
            AgentRequest::Move(to) => self.move_to(*to).and_then(|()| self.pointer_json()),
            AgentRequest::Click { at, button, clicks, modifiers } => {
                self.with_modifiers(modifiers, |agent| agent.click(*at, *button, *clicks))?;
                self.pointer_json()
            }
            AgentRequest::Drag { from, to, button, modifiers } => {
                self.with_modifiers(modifiers, |agent| agent.drag(*from, *to, *button))?;
                self.pointer_json()
            }
            AgentRequest::Scroll { at, direction, amount, modifiers } => {
                self.with_modifiers(modifiers, |agent| agent.scroll(*at, *direction, *amount))?;
                self.pointer_json()
            }
            AgentRequest::Button { at, button, press } => {
                self.press_button(*at, *button, *press)?;
                self.pointer_json()
            }
            AgentRequest::Type(text) => self.type_text(text).map(|()| Value::Null),
            AgentRequest::Chord(keys) => self.press_chord(keys).map(|()| Value::Null),
            AgentRequest::Key { key, press } => self.press_key(key, *press).map(|()| Value::Null),
        }
    }

    /// Waits until the X server has processed all previous requests.
    fn sync(&self) -> Result<(), AgentError> {
        self.connection.get_input_focus()?.reply()?;
        Ok(())
    }

    fn fake_input(&self, kind: u8, detail: u8, at: Point) -> Result<(), AgentError> {
        let (x, y) = (at.x as i16, at.y as i16);
        self.connection.xtest_fake_input(kind, detail, x11rb::CURRENT_TIME, self.screen.root, x, y, 0)?;
        self.connection.flush()?;
        Ok(())
    }

    fn atom(&self, name: &str) -> Result<u32, AgentError> {
        Ok(self.connection.intern_atom(false, name.as_bytes())?.reply()?.atom)
    }
}
