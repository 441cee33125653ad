//! A client for the REST API and sandbox toolboxes that uses the caller's credentials.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::warning;
use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use reqwest::header::LOCATION;
use serde_json::Value;
use uuid::Uuid;

/// More than a model can read, and enough for a screenshot of a large display.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
const TOO_LONG: &str =
    "the response exceeds 16 MiB; write the output to a file and read parts of it with execute_command";
/// Exceeds the maximum command timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(660);

/// The HTTP clients and base URL used to reach a cluster.
#[derive(Debug, Clone)]
pub struct HttpClients {
    pub api: reqwest::Client,
    pub toolboxes: reqwest::Client,
    /// For example, `http://127.0.0.1:9100/api`.
    pub api_url: String,
}

/// Sends requests in place of the [`HttpClients`], for example to another node.
pub trait Transport: Send + Sync {
    /// The error explains why there is no response.
    fn execute(
        &self,
        request: reqwest::Request,
    ) -> Pin<Box<dyn Future<Output = Result<reqwest::Response, String>> + Send + '_>>;
}

impl fmt::Debug for dyn Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}

#[derive(Debug, Clone)]
pub struct Cluster {
    clients: HttpClients,
    key: String,
    /// Additional headers for API requests.
    headers: HeaderMap,
    /// The warnings in the API's successful responses.
    warnings: Arc<Mutex<Vec<String>>>,
    transport: Option<Arc<dyn Transport>>,
}

/// An error whose message is returned to the tool's caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ToolError {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Other(String),
}

/// The query or body of a request.
pub enum Payload {
    Empty,
    Query(Vec<(String, String)>),
    Json(Value),
    /// Query parameters and a raw body.
    Bytes(Vec<(String, String)>, Vec<u8>),
}

pub struct Reply {
    pub bytes: Vec<u8>,
    /// Whether the toolbox truncated the results.
    pub is_truncated: bool,
    pub warnings: Vec<String>,
}

impl Reply {
    pub fn json(&self) -> Result<Value, ToolError> {
        if self.bytes.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&self.bytes)
            .map_err(|error| ToolError::Other(format!("the response is not JSON: {error}")))
    }
}

impl Cluster {
    pub fn new(clients: HttpClients, key: &str) -> Cluster {
        Cluster {
            clients,
            key: key.to_owned(),
            headers: HeaderMap::new(),
            warnings: Arc::default(),
            transport: None,
        }
    }

    pub fn with_transport(mut self, transport: Arc<dyn Transport>) -> Cluster {
        self.transport = Some(transport);
        self
    }

    pub fn with_headers(mut self, headers: HeaderMap) -> Cluster {
        self.headers = headers;
        self
    }

    /// Returns a client for one tool call, which does not share its warnings with concurrent calls.
    pub(crate) fn for_call(&self) -> Cluster {
        Cluster { warnings: Arc::default(), ..self.clone() }
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock())
    }

    pub async fn api(&self, method: Method, path: &str, payload: Payload) -> Result<Value, ToolError> {
        let request = self.clients.api.request(method, format!("{}{path}", self.clients.api_url));
        let mut reply = self.send(request.headers(self.headers.clone()), payload).await?;
        self.warnings.lock().append(&mut reply.warnings);
        reply.json()
    }

    /// Sends a toolbox request. `sandbox` is an ID or a name.
    pub async fn toolbox(
        &self,
        sandbox: &str,
        method: Method,
        path: &str,
        payload: Payload,
    ) -> Result<Reply, ToolError> {
        let id = self.resolve_id(sandbox).await?;
        let api_url = &self.clients.api_url;
        let origin = api_url.strip_suffix("/api").unwrap_or(api_url);
        self.send(self.clients.toolboxes.request(method, format!("{origin}/toolbox/{id}{path}")), payload)
            .await
    }

    /// Resolves a sandbox name through the API, because toolbox URLs need an ID.
    async fn resolve_id(&self, sandbox: &str) -> Result<String, ToolError> {
        // A name can look like a UUID of another version.
        if sandbox.parse().is_ok_and(|id: Uuid| id.get_version_num() == 8 && id.to_string() == sandbox) {
            return Ok(sandbox.to_owned());
        }
        let found =
            self.api(Method::GET, &format!("/sandbox/{}", encode_segment(sandbox)), Payload::Empty).await?;
        found["id"]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| ToolError::NotFound(format!("there is no sandbox named {sandbox}")))
    }

    async fn send(&self, request: reqwest::RequestBuilder, payload: Payload) -> Result<Reply, ToolError> {
        let request = request.bearer_auth(&self.key).timeout(REQUEST_TIMEOUT);
        let request = match payload {
            Payload::Empty => request,
            Payload::Query(query) => request.query(&query),
            Payload::Json(body) => request.json(&body),
            Payload::Bytes(query, bytes) => request.query(&query).body(bytes),
        };
        let unreachable = |cause: String| ToolError::Other(format!("cannot reach the cluster: {cause}"));
        // Omit the URL, which is of no use to the tool's caller.
        let transport_error = |error: reqwest::Error| unreachable(error.without_url().to_string());
        let mut response = match &self.transport {
            Some(transport) => {
                let request = request.build().map_err(transport_error)?;
                transport.execute(request).await.map_err(unreachable)?
            }
            None => request.send().await.map_err(transport_error)?,
        };
        let status = response.status();
        let is_truncated = response.headers().contains_key("x-atoll-truncated");
        let values = response.headers().get_all(warning::HEADER);
        let warnings =
            values.iter().filter_map(|value| value.to_str().ok()).flat_map(warning::decode).collect();
        let location =
            response.headers().get(LOCATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(transport_error)? {
            if bytes.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(ToolError::Other(TOO_LONG.to_owned()));
            }
            bytes.extend_from_slice(&chunk);
        }
        if status.is_success() {
            return Ok(Reply { bytes, is_truncated, warnings });
        }
        if status.is_redirection() {
            let target = location.unwrap_or_default();
            return Err(ToolError::Other(format!("the cluster's URL is wrong: it redirects to {target}")));
        }
        let error_body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let message = error_body["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
        Err(if status == StatusCode::NOT_FOUND {
            ToolError::NotFound(message)
        } else {
            ToolError::Other(message)
        })
    }
}

/// Percent-encodes `text` as a single path segment.
pub fn encode_segment(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_encoded_as_one_segment() {
        assert_eq!(encode_segment("a b/../c?d+é"), "a%20b%2F..%2Fc%3Fd%2B%C3%A9");
    }
}
