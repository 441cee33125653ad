//! The REST API client that the CLI commands share.

pub mod address;
pub mod config;
pub mod exported_key;
mod failover;
mod hints;
pub mod http;
mod id_prefix;
pub mod known_nodes;
#[cfg(feature = "node")]
pub mod local_root;
pub mod nearest;
pub mod partial;
pub mod preview_hosts;
pub mod probe;
mod received;
pub mod responses;
mod transport;
mod warnings;

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use atoll_api_rest::{Cluster, JoinToken};
use reqwest::StatusCode;
use reqwest::header::LOCATION;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::args::ApiArgs;
use crate::commands::login;
use config::ClientConfig;
use failover::Failover;
pub use failover::MAX_ATTEMPTS;
use http::Timeout;
pub use received::Received;
use responses::ErrorDetails;

/// The timeout for requests that may run for a long time, such as uploads and log streams.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Longer lines are printed in chunks.
const MAX_LINE_BYTES: usize = 64 * 1024;
const NO_KEY: &str = "there is no API key; run `atoll login`, or set --api-key or DAYTONA_API_KEY";

pub struct Client {
    failover: Failover,
    base: String,
    source: String,
    key: String,
}

/// An error that names the cluster in use.
#[derive(Debug)]
struct ClusterError {
    status: Option<StatusCode>,
    message: String,
    cluster: String,
}

impl Display for ClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n  cluster: {}", self.message, self.cluster)
    }
}

impl std::error::Error for ClusterError {}

/// Returns the HTTP status of the response that caused `error`.
pub fn error_status(error: &anyhow::Error) -> Option<StatusCode> {
    error.downcast_ref::<ClusterError>()?.status
}

/// Converts a JSON response to its type.
pub fn parse<T: DeserializeOwned>(response: Value) -> Result<T> {
    serde_json::from_value(response).context("this version cannot parse the response")
}

/// Resolves the API URL without requiring a key.
pub fn resolve_api_url(api: &ApiArgs) -> Result<String> {
    Ok(ClientConfig::resolve(api)?.base)
}

impl Client {
    pub fn new(api: &ApiArgs) -> Result<Client> {
        Client::build(ClientConfig::resolve(api)?, Timeout::Request)
    }

    /// Creates a client for long requests, with only a connect timeout.
    pub fn without_timeout(api: &ApiArgs) -> Result<Client> {
        Client::build(ClientConfig::resolve(api)?, Timeout::Connect)
    }

    /// Converts this client into an MCP backend with the same credentials.
    pub fn into_cluster(self) -> atoll_mcp::Cluster {
        let (http, key) = (self.failover.primary.http.clone(), self.key.clone());
        let clients =
            atoll_mcp::HttpClients { api: http.clone(), toolboxes: http, api_url: self.base.clone() };
        atoll_mcp::Cluster::new(clients, &key).with_transport(Arc::new(self))
    }

    pub fn request(&self, method: reqwest::Method, url: &str) -> reqwest::RequestBuilder {
        self.request_without_auth(method, url).bearer_auth(&self.key)
    }

    /// Builds a request without the API key.
    pub fn request_without_auth(&self, method: reqwest::Method, url: &str) -> reqwest::RequestBuilder {
        self.failover.primary.http.request(method, url)
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    /// Describes the cluster in use and why it was selected.
    pub fn describe(&self) -> String {
        format!("{} ({})", self.base, self.source)
    }

    /// Creates an error that names the cluster.
    pub fn error(&self, message: impl Display) -> anyhow::Error {
        self.cluster_error(None, message.to_string())
    }

    fn cluster_error(&self, status: Option<StatusCode>, message: String) -> anyhow::Error {
        let mut cluster = self.describe();
        for other in login::dev_clusters().iter().filter(|other| other.url() != self.base) {
            cluster += &format!("\n  to use a running dev cluster instead: --api-url {}", other.url());
        }
        ClusterError { status, message, cluster }.into()
    }

    pub fn build(config: ClientConfig, timeout: Timeout) -> Result<Client> {
        #[cfg(feature = "node")]
        let config = local_root::complete(config)?;
        let ClientConfig { base, source, key, ca_cert, known_nodes } = config;
        let key = key.filter(|key| !key.is_empty()).with_context(|| format!("{base}: {NO_KEY}"))?;
        if let Some(c) = key.chars().find(|c| !c.is_ascii_graphic()) {
            bail!("the API key contains the invalid character {c:?}; copy the key again");
        }
        let ca_pem = ca_cert.as_deref().map(http::read_ca).transpose()?;
        Ok(Client { failover: Failover::new(&base, ca_pem, known_nodes, timeout)?, base, source, key })
    }

    pub async fn join_token(&self, ttl_s: u64, uses: u32) -> Result<String> {
        let body = json!({ "ttlSeconds": ttl_s, "uses": uses });
        Ok(self.post::<JoinToken>("/cluster/tokens", body).await?.token)
    }

    /// Returns the name and voter count of each Raft group.
    pub async fn groups(&self) -> Result<Vec<(String, usize)>> {
        let cluster: Cluster = self.get("/cluster").await?;
        Ok(cluster.groups.into_iter().map(|group| (group.name, group.voters.len())).collect())
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        parse(self.send(reqwest::Method::GET, path, None).await?)
    }

    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: Value) -> Result<T> {
        parse(self.send(reqwest::Method::POST, path, Some(body)).await?)
    }

    /// Returns untyped JSON, to be printed, dropped or passed to [`parse`].
    pub async fn send(&self, method: reqwest::Method, path: &str, body: Option<Value>) -> Result<Value> {
        let path = self.expand_id_prefix(path).await?;
        self.send_to(method, &self.url(&path), body).await
    }

    pub async fn send_to(&self, method: reqwest::Method, url: &str, body: Option<Value>) -> Result<Value> {
        let mut request = self.request(method, url);
        if let Some(body) = body {
            request = request.json(&body);
        }
        let response = self.send_checked(request, url).await?;
        let bytes = response.bytes().await.context("read the response")?;
        Ok(serde_json::from_slice(&bytes).unwrap_or(Value::Null))
    }

    /// Fetches a plain text response.
    pub async fn get_text(&self, url: &str) -> Result<String> {
        let response = self.send_checked(self.request(reqwest::Method::GET, url), url).await?;
        let bytes = response.bytes().await.context("read the response")?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Streams a text response, passing complete lines to `print` as they arrive.
    pub async fn follow(&self, url: &str, print: impl Fn(&str)) -> Result<()> {
        let request = self.request(reqwest::Method::GET, url).timeout(LONG_TIMEOUT);
        let mut response = self.send_checked(request, url).await?;
        let mut pending = Vec::new();
        while let Some(chunk) = response.chunk().await.context("read the response")? {
            pending.extend_from_slice(&chunk);
            let end = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1);
            let end = if pending.len() > MAX_LINE_BYTES { pending.len() } else { end };
            if end > 0 {
                print(&String::from_utf8_lossy(&pending[..end]));
                pending.drain(..end);
            }
        }
        print(&String::from_utf8_lossy(&pending));
        Ok(())
    }

    /// Sends the request and converts a non-success status into an error.
    pub async fn send_checked(
        &self,
        request: reqwest::RequestBuilder,
        url: &str,
    ) -> Result<reqwest::Response> {
        let response = self.execute(request, url).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let bytes = response.bytes().await.context("read the response")?;
        let error: ErrorDetails = serde_json::from_slice(&bytes).unwrap_or_default();
        let hint = self.hint(status, url, error.code.as_deref()).await;
        let error = error.message.as_deref().unwrap_or(status.canonical_reason().unwrap_or(status.as_str()));
        Err(self.cluster_error(Some(status), format!("{error}{hint}")))
    }

    /// Sends the request, and explains connection failures and redirects.
    pub async fn execute(&self, request: reqwest::RequestBuilder, url: &str) -> Result<reqwest::Response> {
        let response = self.send_with_failover(request, url).await?;
        // Do not follow redirects, which could leak the API key to another address.
        if let Some(location) =
            response.headers().get(LOCATION).filter(|_| response.status().is_redirection())
        {
            bail!("{url} redirects to {}; use that address", String::from_utf8_lossy(location.as_bytes()));
        }
        // Toolbox responses come from the sandbox, which is untrusted.
        if url.starts_with(&self.base) {
            warnings::print(response.headers());
        }
        Ok(response)
    }
}

/// Chooses a hint by the error's text, because reqwest does not expose the kind of a TLS error.
fn connection_hint(cause: &str) -> &'static str {
    if cause.contains("certificate") {
        "check the host name, and log in with the output of `atoll cluster login-command` or with --ca-cert"
    } else if cause.contains("corrupt message") {
        "this port does not use TLS; use the HTTPS port, or start the URL with http://"
    } else if cause.contains("HTTP version") {
        "this port does not use plain HTTP; start the URL with https://"
    } else {
        "check that the node is running, or choose another with --api-url or --profile"
    }
}
