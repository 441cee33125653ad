//! The messages of the process service, in protobuf's JSON mapping, which omits default values.

use std::collections::HashMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use rustix::process::Signal;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::child::reaper::Exit;
use crate::child::tty::Size;
use crate::e2b::connect::message;

#[derive(Deserialize)]
pub struct StartRequest {
    pub process: Config,
    pub pty: Option<Pty>,
    pub tag: Option<String>,
    /// Defaults to true, for clients that predate the field.
    pub stdin: Option<bool>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Config {
    pub cmd: String,
    pub args: Vec<String>,
    pub envs: HashMap<String, String>,
    pub cwd: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Pty {
    size: PtySize,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PtySize {
    cols: u16,
    rows: u16,
}

impl Pty {
    pub fn size(&self) -> Size {
        Size::clamped(self.size.cols, self.size.rows)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Selector {
    Pid(i64),
    Tag(String),
}

#[derive(Deserialize)]
pub struct ProcessRequest {
    pub process: Selector,
}

#[derive(Deserialize)]
pub struct UpdateRequest {
    pub process: Selector,
    pub pty: Option<Pty>,
}

#[derive(Deserialize)]
pub struct SignalRequest {
    pub process: Selector,
    pub signal: SignalName,
}

#[derive(Deserialize)]
pub enum SignalName {
    #[serde(rename = "SIGNAL_SIGTERM")]
    Term,
    #[serde(rename = "SIGNAL_SIGKILL")]
    Kill,
}

impl From<SignalName> for Signal {
    fn from(name: SignalName) -> Signal {
        match name {
            SignalName::Term => Signal::TERM,
            SignalName::Kill => Signal::KILL,
        }
    }
}

#[derive(Deserialize)]
pub struct InputRequest {
    pub process: Selector,
    pub input: InputData,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InputEvent {
    Start { process: Selector },
    Data { input: InputData },
    Keepalive {},
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InputData {
    Stdin(#[serde(deserialize_with = "from_base64")] Vec<u8>),
    Pty(#[serde(deserialize_with = "from_base64")] Vec<u8>),
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let decoded = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
    decoded.map_err(|error| serde::de::Error::custom(format!("the input is not valid base64: {error}")))
}

pub fn event(kind: &str, fields: Value) -> Bytes {
    message(&json!({ "event": { kind: fields } }))
}

pub fn data_event(stream: &str, bytes: &[u8]) -> Bytes {
    event("data", json!({ stream: BASE64_STANDARD.encode(bytes) }))
}

/// The status texts are those of Go's `os.ProcessState`, which programs may match.
pub fn end_event(exit: Exit) -> Bytes {
    let (code, status) = match exit {
        Exit::Code(code) => (code, format!("exit status {code}")),
        Exit::Signal(number) => match Signal::from_named_raw(number) {
            Some(Signal::KILL) => (-1, "signal: killed".to_owned()),
            Some(Signal::TERM) => (-1, "signal: terminated".to_owned()),
            _ => (-1, format!("signal: {number}")),
        },
    };
    let error = (code != 0).then_some(&status);
    event("end", json!({ "exitCode": code, "exited": code >= 0, "status": status, "error": error }))
}
