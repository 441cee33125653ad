//! The REST API client that the CLI commands share.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use reqwest::StatusCode;
use reqwest::header::LOCATION;
use reqwest::redirect::Policy;
use serde_json::{Value, json};

use crate::args::ApiArgs;
use crate::commands::login::{self, SavedLogin};
use crate::output::print_line;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for requests that may run for a long time, such as uploads and log streams.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
const DEFAULT_API_URL: &str = "http://127.0.0.1:9100/api";
/// Longer lines are printed in chunks.
const MAX_LINE_BYTES: usize = 64 * 1024;
const NO_KEY: &str =
    "there is no API key; run `atoll login --api-url URL --api-key KEY`, or set --api-key or DAYTONA_API_KEY";

pub struct Client {
    http: reqwest::Client,
    base: String,
    key: String,
}

/// The API URL and credentials, resolved from flags, environment variables and saved logins.
struct ClientConfig {
    base: String,
    key: Option<String>,
    ca_cert: Option<PathBuf>,
}

impl ClientConfig {
    fn resolve(api: &ApiArgs) -> Result<ClientConfig> {
        let profile = api.profile.as_ref().filter(|profile| !profile.is_empty());
        // An explicit profile overrides environment variables, but not flags.
        let applies = |option: &str, value: &dyn AsRef<OsStr>, variable: &str| {
            profile.is_none()
                || std::env::var_os(variable).as_deref() != Some(value.as_ref())
                || has_flag(option, std::env::args_os())
        };
        let explicit_url = api.api_url.as_deref();
        let explicit_url =
            explicit_url.filter(|url| applies("--api-url", url, "DAYTONA_API_URL")).map(normalize_url);
        let key = api.api_key.clone().filter(|key| applies("--api-key", key, "DAYTONA_API_KEY"));
        let ca_cert = api.ca_cert.clone().filter(|path| applies("--ca-cert", path, "ATOLL_CA_CERT"));
        // A saved key is only sent to the URL that it was saved for. That URL is also the default when only
        // the key is given.
        let is_match = |saved: &SavedLogin| {
            explicit_url.is_none_or(|explicit_url| explicit_url == normalize_url(&saved.api_url))
                && key.as_ref().is_none_or(|key| *key == saved.api_key)
        };
        let saved = match profile {
            None => login::find(is_match),
            Some(profile) => {
                let saved = login::load_profile(profile)?;
                ensure!(
                    key.is_some() || is_match(&saved),
                    "the profile {profile} is for {}; omit --api-url, or also pass --api-key",
                    saved.api_url
                );
                // The profile's URL and CA still apply when the key is overridden.
                explicit_url
                    .is_none_or(|explicit_url| explicit_url == normalize_url(&saved.api_url))
                    .then_some(saved)
            }
        };
        let base = explicit_url
            .or_else(|| Some(normalize_url(&saved.as_ref()?.api_url)))
            .unwrap_or(DEFAULT_API_URL)
            .to_owned();
        let ca_cert = ca_cert.or_else(|| saved.as_ref()?.ca_cert.clone());
        Ok(ClientConfig { base, key: key.or_else(|| Some(saved?.api_key)), ca_cert })
    }
}

/// Returns whether `option` was passed on the command line rather than through the environment.
fn has_flag(option: &str, args: impl IntoIterator<Item = OsString>) -> bool {
    let is_flag = |arg: OsString| {
        let arg = arg.to_string_lossy().into_owned();
        arg.strip_prefix(option).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
    };
    args.into_iter().any(is_flag)
}

/// Resolves the API URL without requiring a key.
pub fn resolve_api_url(api: &ApiArgs) -> Result<String> {
    Ok(ClientConfig::resolve(api)?.base)
}

impl Client {
    pub fn new(api: &ApiArgs) -> Result<Client> {
        Client::build(api, reqwest::Client::builder().timeout(REQUEST_TIMEOUT))
    }

    /// Creates a client for long requests, with only a connect timeout.
    pub fn without_timeout(api: &ApiArgs) -> Result<Client> {
        Client::build(api, reqwest::Client::builder().connect_timeout(REQUEST_TIMEOUT))
    }

    /// Converts this client into an MCP backend with the same credentials.
    pub fn into_cluster(self) -> atoll_mcp::Cluster {
        let transport =
            atoll_mcp::HttpClients { api: self.http.clone(), toolboxes: self.http, api_url: self.base };
        atoll_mcp::Cluster::new(transport, &self.key)
    }

    pub fn request(&self, method: reqwest::Method, url: &str) -> reqwest::RequestBuilder {
        self.http.request(method, url).bearer_auth(&self.key)
    }

    /// Builds a request without the API key.
    pub fn request_without_auth(&self, method: reqwest::Method, url: &str) -> reqwest::RequestBuilder {
        self.http.request(method, url)
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    fn build(api: &ApiArgs, builder: reqwest::ClientBuilder) -> Result<Client> {
        let ClientConfig { base, key, ca_cert } = ClientConfig::resolve(api)?;
        let key = key.context(NO_KEY)?;
        let mut builder = builder.no_proxy().redirect(Policy::none());
        if let Some(path) = ca_cert {
            let pem = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            builder = builder.tls_certs_only([reqwest::Certificate::from_pem(&pem).context("read the CA")?]);
        }
        Ok(Client { http: builder.build().context("create an HTTP client")?, base, key })
    }

    pub async fn join_token(&self, ttl_s: u64, uses: u32) -> Result<String> {
        let body = json!({ "ttlSeconds": ttl_s, "uses": uses });
        let response = self.send(reqwest::Method::POST, "/cluster/tokens", Some(body)).await?;
        Ok(str_field(&response, "token")?.to_owned())
    }

    pub async fn create_token(&self, ttl_s: u64, uses: u32) -> Result<()> {
        print_line(self.join_token(ttl_s, uses).await?);
        Ok(())
    }

    /// Returns the name and voter count of each Raft group.
    pub async fn groups(&self) -> Result<Vec<(String, usize)>> {
        let cluster = self.send(reqwest::Method::GET, "/cluster", None).await?;
        let groups = cluster["groups"].as_array().context("response has no groups")?;
        groups
            .iter()
            .map(|group| {
                Ok((str_field(group, "name")?.to_owned(), group["voters"].as_array().map_or(0, Vec::len)))
            })
            .collect()
    }

    pub async fn send(&self, method: reqwest::Method, path: &str, body: Option<Value>) -> Result<Value> {
        self.send_to(method, &self.url(path), body).await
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
    async fn send_checked(&self, request: reqwest::RequestBuilder, url: &str) -> Result<reqwest::Response> {
        let response = execute(request, url).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let bytes = response.bytes().await.context("read the response")?;
        let error: Value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        let error = error["message"].as_str().unwrap_or(status.as_str());
        Err(anyhow!("{error}{}", self.hint(status, url)))
    }

    /// Returns a hint to append to the error message.
    fn hint(&self, status: StatusCode, url: &str) -> String {
        match status {
            StatusCode::UNAUTHORIZED => {
                format!(": log in with `atoll login --api-url {} --api-key KEY`", self.base)
            }
            StatusCode::NOT_FOUND => {
                let path = url.strip_prefix(&self.base).unwrap_or_default();
                let list = LIST_COMMANDS.iter().find(|(prefix, _)| path.starts_with(prefix));
                list.map(|(_, command)| format!(": see `atoll {command}`")).unwrap_or_default()
            }
            _ => String::new(),
        }
    }
}

/// Maps an API path prefix to the command that lists its resources.
const LIST_COMMANDS: [(&str, &str); 4] = [
    ("/sandbox/", "sandbox list"),
    ("/snapshots/", "snapshot list"),
    ("/volumes/", "volume list"),
    ("/api-keys/", "key list"),
];

async fn execute(request: reqwest::RequestBuilder, url: &str) -> Result<reqwest::Response> {
    let response = request.send().await.map_err(|error| {
        let hint = match error.is_connect() {
            true => ": check that the node is running, or choose another with `--api-url` or `--profile`",
            false => "",
        };
        anyhow!(error.without_url()).context(format!("no response from {url}{hint}"))
    })?;
    // Do not follow redirects, which could leak the API key to another address.
    if let Some(location) = response.headers().get(LOCATION).filter(|_| response.status().is_redirection()) {
        bail!("{url} redirects to {}; use that address", String::from_utf8_lossy(location.as_bytes()));
    }
    Ok(response)
}

fn normalize_url(url: &str) -> &str {
    url.trim_end_matches('/')
}

pub fn str_field<'a>(value: &'a Value, key: &str) -> Result<&'a str> {
    value[key].as_str().with_context(|| format!("response has no {key}"))
}
