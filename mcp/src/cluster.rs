//! A client for the REST API and sandbox toolboxes that uses the caller's credentials.

use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use reqwest::header::LOCATION;
use serde_json::Value;
use uuid::Uuid;

/// More than a model can read, and enough for a screenshot of a large display.
const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;
const TOO_LONG: &str =
    "the response exceeds 16 MiB; write the output to a file and read parts of it with execute_command";
/// Exceeds the maximum command timeout.
const DEADLINE: Duration = Duration::from_secs(660);

/// The HTTP clients and base URL used to reach a cluster.
#[derive(Debug, Clone)]
pub struct Ways {
    pub api: reqwest::Client,
    pub toolboxes: reqwest::Client,
    /// For example, `http://127.0.0.1:9100/api`.
    pub api_url: String,
}

#[derive(Debug, Clone)]
pub struct Cluster {
    ways: Ways,
    key: String,
    /// Additional headers for API requests.
    headers: HeaderMap,
}

/// An error whose message is returned to the tool's caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Other(String),
}

/// The query or body of a request.
pub enum Sends {
    Nothing,
    Query(Vec<(String, String)>),
    Json(Value),
    /// Query parameters and a raw body.
    Bytes(Vec<(String, String)>, Vec<u8>),
}

pub struct Reply {
    pub bytes: Vec<u8>,
    /// Whether the toolbox truncated the results.
    pub is_cut: bool,
}

impl Reply {
    pub fn json(&self) -> Result<Value, Failure> {
        if self.bytes.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&self.bytes)
            .map_err(|error| Failure::Other(format!("the response is not JSON: {error}")))
    }
}

impl Cluster {
    pub fn new(ways: Ways, key: &str) -> Cluster {
        Cluster { ways, key: key.to_owned(), headers: HeaderMap::new() }
    }

    pub fn with_headers(mut self, headers: HeaderMap) -> Cluster {
        self.headers = headers;
        self
    }

    pub async fn api(&self, method: Method, path: &str, sends: Sends) -> Result<Value, Failure> {
        let request = self.ways.api.request(method, format!("{}{path}", self.ways.api_url));
        self.ask(request.headers(self.headers.clone()), sends).await?.json()
    }

    /// Sends a toolbox request. `sandbox` is an ID or a name.
    pub async fn toolbox(
        &self,
        sandbox: &str,
        method: Method,
        path: &str,
        sends: Sends,
    ) -> Result<Reply, Failure> {
        let id = self.id_of(sandbox).await?;
        let api_url = &self.ways.api_url;
        let origin = api_url.strip_suffix("/api").unwrap_or(api_url);
        self.ask(self.ways.toolboxes.request(method, format!("{origin}/toolbox/{id}{path}")), sends).await
    }

    /// Resolves a sandbox name through the API, because toolbox URLs need an ID.
    async fn id_of(&self, sandbox: &str) -> Result<String, Failure> {
        // A name can look like a UUID of another version.
        if sandbox.parse().is_ok_and(|id: Uuid| id.get_version_num() == 8 && id.to_string() == sandbox) {
            return Ok(sandbox.to_owned());
        }
        let found = self.api(Method::GET, &format!("/sandbox/{}", escaped(sandbox)), Sends::Nothing).await?;
        found["id"]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| Failure::NotFound(format!("no sandbox is called {sandbox}")))
    }

    async fn ask(&self, request: reqwest::RequestBuilder, sends: Sends) -> Result<Reply, Failure> {
        let request = request.bearer_auth(&self.key).timeout(DEADLINE);
        let request = match sends {
            Sends::Nothing => request,
            Sends::Query(query) => request.query(&query),
            Sends::Json(body) => request.json(&body),
            Sends::Bytes(query, bytes) => request.query(&query).body(bytes),
        };
        // Omit the URL, which is of no use to the tool's caller.
        let broken = |error: reqwest::Error| {
            Failure::Other(format!("the cluster does not respond: {}", error.without_url()))
        };
        let mut answer = request.send().await.map_err(broken)?;
        let status = answer.status();
        let is_cut = answer.headers().contains_key("x-atoll-truncated");
        let leads_to =
            answer.headers().get(LOCATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let mut bytes = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(broken)? {
            if bytes.len() + chunk.len() > ANSWER_BYTES_MAX {
                return Err(Failure::Other(TOO_LONG.to_owned()));
            }
            bytes.extend_from_slice(&chunk);
        }
        if status.is_success() {
            return Ok(Reply { bytes, is_cut });
        }
        if status.is_redirection() {
            let elsewhere = leads_to.unwrap_or_default();
            return Err(Failure::Other(format!("the cluster's URL is wrong: it redirects to {elsewhere}")));
        }
        let said: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let words = said["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
        Err(if status == StatusCode::NOT_FOUND { Failure::NotFound(words) } else { Failure::Other(words) })
    }
}

/// Percent-encodes `text` as a single path segment.
pub fn escaped(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_segment_whatever_it_is() {
        assert_eq!(escaped("a b/../c?d+é"), "a%20b%2F..%2Fc%3Fd%2B%C3%A9");
    }
}
