//! A toolbox client that calls one sandbox through one node and records the outcome of each operation.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::percent;
use futures_util::{SinkExt, StreamExt};
use reqwest::Method;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::http::Request;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::spec::{ToolboxSpec, truncated};
use crate::harness::world::{TestResponse, TestSandbox, World};

const SOCKET_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Served,
    /// Rejected with a 503 that points to the desktop snapshot.
    NeedsDesktop,
    /// Not served, or not as documented.
    Failed(String),
}

pub struct ToolboxClient<'w> {
    pub world: &'w World,
    pub spec: &'w ToolboxSpec,
    pub sandbox: &'w TestSandbox<'w>,
    /// The node that receives the requests. It does not own the sandbox.
    pub node: usize,
    /// The URL prefix for each operation's path.
    prefix: String,
    pub outcomes: BTreeMap<String, Outcome>,
}

/// A request's parameters and body. The spec supplies its method and path.
#[derive(Default)]
pub struct Call {
    parameters: Vec<(&'static str, String)>,
    query: Vec<(&'static str, String)>,
    content_type: Option<&'static str>,
    body: Option<Vec<u8>>,
}

pub fn call() -> Call {
    Call::default()
}

impl Call {
    pub fn param(mut self, name: &'static str, value: impl ToString) -> Call {
        self.parameters.push((name, value.to_string()));
        self
    }

    pub fn query(mut self, name: &'static str, value: impl ToString) -> Call {
        self.query.push((name, value.to_string()));
        self
    }

    pub fn json(mut self, body: Value) -> Call {
        (self.content_type, self.body) = (Some("application/json"), Some(body.to_string().into_bytes()));
        self
    }

    pub fn text(mut self, body: &str) -> Call {
        self.body = Some(body.as_bytes().to_vec());
        self
    }

    /// Sets a multipart body. Each part is a field name, including any further disposition parameters, and
    /// its content.
    pub fn form(mut self, parts: &[(&str, &str)]) -> Call {
        let parts = parts.iter().map(|(name, content)| {
            format!("--of-the-form\r\nContent-Disposition: form-data; name={name}\r\n\r\n{content}\r\n")
        });
        let body = parts.collect::<String>() + "--of-the-form--\r\n";
        self.content_type = Some("multipart/form-data; boundary=of-the-form");
        self.body = Some(body.into_bytes());
        self
    }

    fn path(&self, template: &str) -> String {
        let path = self
            .parameters
            .iter()
            .fold(template.to_owned(), |path, (name, value)| path.replace(&format!("{{{name}}}"), value));
        assert!(!path.contains('{'), "{path} lacks a parameter");
        path
    }

    fn target(&self, template: &str) -> String {
        let query = self
            .query
            .iter()
            .map(|(name, value)| format!("{name}={}", percent::encode_except(value.as_bytes(), b"/")));
        let query = query.collect::<Vec<_>>().join("&");
        let path = self.path(template);
        if query.is_empty() { path } else { format!("{path}?{query}") }
    }
}

/// The text received on a WebSocket, and its close code and reason.
#[derive(Default, Debug)]
pub struct Transcript {
    pub text: String,
    pub close: Option<(u16, String)>,
}

impl<'w> ToolboxClient<'w> {
    pub fn new(
        world: &'w World,
        spec: &'w ToolboxSpec,
        sandbox: &'w TestSandbox<'w>,
        prefix: String,
    ) -> ToolboxClient<'w> {
        let node = world.non_owner(sandbox);
        ToolboxClient { world, spec, sandbox, node, prefix, outcomes: BTreeMap::new() }
    }

    /// Calls an operation and validates the response. Returns the body, or null if it is not JSON.
    pub fn call(&mut self, name: &str, call: Call) -> Value {
        let response = self.call_raw(name, call);
        serde_json::from_str(&response.body).unwrap_or(Value::Null)
    }

    pub fn call_raw(&mut self, name: &str, call: Call) -> TestResponse {
        let operation = self.spec.operation(name).clone();
        let method = operation.method.parse().expect("a method");
        let response = self.send(method, &call.target(&operation.path), call);
        self.record(name, self.validate(&operation.success, &operation.response, &response));
        response
    }

    fn validate(&self, success: &[u16], ty: &str, response: &TestResponse) -> Outcome {
        if !success.contains(&response.status) {
            return match self.is_desktop_required(response) {
                true => Outcome::NeedsDesktop,
                false => Outcome::Failed(format!("{}: {}", response.status, response.body.trim())),
            };
        }
        let mismatch = match ty {
            "empty" if response.status == 204 && !response.body.is_empty() => {
                Some("a 204 has a body".to_owned())
            }
            "empty" | "websocket" => None,
            "bytes" | "multipart" => response.body.is_empty().then(|| "an empty body".to_owned()),
            ty => match serde_json::from_str(&response.body) {
                Ok(value) => self.spec.mismatch(ty, &value),
                Err(error) => Some(format!("{error}: {}", response.body)),
            },
        };
        mismatch.map_or(Outcome::Served, Outcome::Failed)
    }

    fn is_desktop_required(&self, response: &TestResponse) -> bool {
        let Ok(mut body) = serde_json::from_str::<Value>(&response.body) else { return false };
        let mentions_desktop = body["message"].as_str().is_some_and(|message| message.contains("desktop"));
        // Clients accept unknown error codes.
        body["code"].take();
        response.status == 503 && mentions_desktop && self.spec.mismatch("ErrorResponse", &body).is_none()
    }

    pub fn send(&self, method: Method, target: &str, call: Call) -> TestResponse {
        let url = format!("{}{}{target}", self.world.cluster.node(self.node).http, self.prefix);
        let mut request = self.world.http.request(method, url).bearer_auth(&self.world.cluster.ready.api_key);
        request = request.header("x-daytona-sdk-version", "0.226.1");
        if let Some(content_type) = call.content_type {
            request = request.header("content-type", content_type);
        }
        if let Some(body) = call.body {
            request = request.body(body);
        }
        self.world.send(request)
    }

    pub fn record_status(&mut self, name: &str, success: u16, response: &TestResponse) {
        self.record(name, self.validate(&[success], "bytes", response));
    }

    /// Records an outcome. The first failure takes precedence.
    pub fn record(&mut self, name: &str, outcome: Outcome) {
        let recorded = self.outcomes.entry(name.to_owned()).or_insert_with(|| outcome.clone());
        if matches!(outcome, Outcome::Failed(_)) && !matches!(recorded, Outcome::Failed(_)) {
            *recorded = outcome;
        }
    }

    /// Records a failure unless `condition` holds, for checks beyond the response schema.
    pub fn check(&mut self, name: &str, condition: bool, actual: impl std::fmt::Debug) {
        if !condition {
            self.record(name, Outcome::Failed(format!("unexpected response: {actual:?}")));
        }
    }

    /// Calls a route that is not in the spec.
    pub fn extra(
        &mut self,
        name: &str,
        method: Method,
        target: &str,
        call: Call,
        success: u16,
        ty: &str,
    ) -> TestResponse {
        let response = self.send(method, target, call);
        self.record(name, self.validate(&[success], ty, &response));
        response
    }

    pub fn socket(&mut self, name: &str, target: &str, messages: Vec<Message>) -> Transcript {
        self.exchange(name, self.request(target), messages, |_| false)
    }

    /// Builds a WebSocket request for the toolbox.
    pub fn request(&self, target: &str) -> Request<()> {
        let base = self.world.cluster.node(self.node).http.replace("http://", "ws://");
        let mut request = format!("{base}{}{target}", self.prefix).into_client_request().unwrap();
        let bearer = format!("Bearer {}", self.world.cluster.ready.api_key);
        request.headers_mut().insert("authorization", bearer.parse().unwrap());
        request.headers_mut().insert("x-daytona-sdk-version", "0.226.1".parse().unwrap());
        request
    }

    /// Builds a WebSocket request for a preview URL.
    pub fn preview_request(&self, label: &str, token: &str, target: &str) -> Request<()> {
        let base = self.world.cluster.node(self.node).http.replace("http://", "ws://");
        let mut request = format!("{base}{target}").into_client_request().unwrap();
        let host = format!("{label}.{}", self.world.cluster.ready.preview_domain);
        request.headers_mut().insert("host", host.parse().unwrap());
        request.headers_mut().insert("x-daytona-preview-token", token.parse().unwrap());
        request
    }

    /// Sends `messages`, then reads until the peer closes or `is_done` returns true.
    pub fn exchange(
        &mut self,
        name: &str,
        request: Request<()>,
        messages: Vec<Message>,
        is_done: impl Fn(&str) -> bool,
    ) -> Transcript {
        let session = async {
            let (mut socket, _) = tokio_tungstenite::connect_async(request).await?;
            for message in messages {
                socket.send(message).await?;
            }
            let mut transcript = Transcript::default();
            while let Some(message) = socket.next().await {
                match message {
                    Ok(Message::Text(text)) => transcript.text.push_str(&text),
                    Ok(Message::Binary(bytes)) => transcript.text.push_str(&String::from_utf8_lossy(&bytes)),
                    Ok(Message::Close(frame)) => {
                        transcript.close = frame.map(|frame| (frame.code.into(), frame.reason.to_string()));
                    }
                    Ok(_) => {}
                    Err(_) if transcript.close.is_some() => break,
                    Err(error) => return Err(error),
                }
                if is_done(&transcript.text) {
                    break;
                }
            }
            Ok(transcript)
        };
        match self.world.block_on(async { tokio::time::timeout(SOCKET_TIMEOUT, session).await }) {
            Ok(Ok(transcript)) => {
                self.record(name, Outcome::Served);
                transcript
            }
            Ok(Err(Error::Http(response))) => {
                let body = response.body().as_deref().map(String::from_utf8_lossy).unwrap_or_default();
                self.record(name, Outcome::Failed(format!("{}: {}", response.status(), body.trim())));
                Transcript::default()
            }
            Ok(Err(error)) => {
                self.record(name, Outcome::Failed(error.to_string()));
                Transcript::default()
            }
            Err(_) => {
                self.record(name, Outcome::Failed(format!("not closed within {SOCKET_TIMEOUT:?}")));
                Transcript::default()
            }
        }
    }

    /// Runs a helper command without recording an outcome.
    pub fn run(&self, command: &str) -> String {
        let (code, output) = self.world.exec(self.node, self.sandbox, command);
        assert_eq!(code, 0, "{command}: {output}");
        output
    }

    pub fn expect_text(&mut self, name: &str, response: &Value, field: &str, expected: &str) {
        let condition = response[field] == json!(expected);
        self.check(name, condition, truncated(response));
    }
}
