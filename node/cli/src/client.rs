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
use crate::commands::login::{self, Known};
use crate::output::say;

const DEADLINE: Duration = Duration::from_secs(60);
/// The timeout for requests that may run for a long time, such as uploads and log streams.
pub const LONG: Duration = Duration::from_secs(24 * 60 * 60);
const THIS_MACHINE: &str = "http://127.0.0.1:9100/api";
/// Longer lines are printed in chunks.
const LINE_BYTES_MAX: usize = 64 * 1024;
const NO_KEY: &str =
    "there is no API key; run `atoll login --api-url URL --api-key KEY`, or set --api-key or DAYTONA_API_KEY";

pub struct Client {
    http: reqwest::Client,
    base: String,
    key: String,
}

/// The API URL and credentials, resolved from flags, environment variables and saved logins.
struct Caller {
    base: String,
    key: Option<String>,
    ca_cert: Option<PathBuf>,
}

impl Caller {
    fn of(api: &ApiArgs) -> Result<Caller> {
        let profile = api.profile.as_ref().filter(|profile| !profile.is_none());
        // An explicit profile overrides environment variables, but not flags.
        let is_meant = |option: &str, value: &dyn AsRef<OsStr>, variable: &str| {
            profile.is_none()
                || std::env::var_os(variable).as_deref() != Some(value.as_ref())
                || is_given(option, std::env::args_os())
        };
        let given = api.api_url.as_deref();
        let given = given.filter(|url| is_meant("--api-url", url, "DAYTONA_API_URL")).map(plain);
        let key = api.api_key.clone().filter(|key| is_meant("--api-key", key, "DAYTONA_API_KEY"));
        let ca_cert = api.ca_cert.clone().filter(|path| is_meant("--ca-cert", path, "ATOLL_CA_CERT"));
        // A saved key is only sent to the URL that it was saved for. That URL is also the default when only
        // the key is given.
        let fits = |known: &Known| {
            given.is_none_or(|given| given == plain(&known.api_url))
                && key.as_ref().is_none_or(|key| *key == known.api_key)
        };
        let known = match profile {
            None => login::known(fits),
            Some(profile) => {
                let known = login::of_profile(profile)?;
                ensure!(
                    key.is_some() || fits(&known),
                    "the profile {profile} is for {}; omit --api-url, or also pass --api-key",
                    known.api_url
                );
                // The profile's URL and CA still apply when the key is overridden.
                given.is_none_or(|given| given == plain(&known.api_url)).then_some(known)
            }
        };
        let base = given.or_else(|| Some(plain(&known.as_ref()?.api_url))).unwrap_or(THIS_MACHINE).to_owned();
        let ca_cert = ca_cert.or_else(|| known.as_ref()?.ca_cert.clone());
        Ok(Caller { base, key: key.or_else(|| Some(known?.api_key)), ca_cert })
    }
}

/// Returns whether `option` was passed on the command line rather than through the environment.
fn is_given(option: &str, words: impl IntoIterator<Item = OsString>) -> bool {
    let is_it = |word: OsString| {
        let word = word.to_string_lossy().into_owned();
        word.strip_prefix(option).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
    };
    words.into_iter().any(is_it)
}

/// Resolves the API URL without requiring a key.
pub fn address(api: &ApiArgs) -> Result<String> {
    Ok(Caller::of(api)?.base)
}

impl Client {
    pub fn new(api: &ApiArgs) -> Result<Client> {
        Client::build(api, reqwest::Client::builder().timeout(DEADLINE))
    }

    /// Creates a client for long requests, with only a connect timeout.
    pub fn without_deadline(api: &ApiArgs) -> Result<Client> {
        Client::build(api, reqwest::Client::builder().connect_timeout(DEADLINE))
    }

    /// Converts this client into an MCP backend with the same credentials.
    pub fn into_cluster(self) -> atoll_mcp::Cluster {
        let ways = atoll_mcp::Ways { api: self.http.clone(), toolboxes: self.http, api_url: self.base };
        atoll_mcp::Cluster::new(ways, &self.key)
    }

    pub fn request(&self, method: reqwest::Method, url: &str) -> reqwest::RequestBuilder {
        self.http.request(method, url).bearer_auth(&self.key)
    }

    /// Builds a request without the API key.
    pub fn plain(&self, method: reqwest::Method, url: &str) -> reqwest::RequestBuilder {
        self.http.request(method, url)
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    fn build(api: &ApiArgs, builder: reqwest::ClientBuilder) -> Result<Client> {
        let Caller { base, key, ca_cert } = Caller::of(api)?;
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
        let answer = self.send(reqwest::Method::POST, "/cluster/tokens", Some(body)).await?;
        Ok(text(&answer, "token")?.to_owned())
    }

    pub async fn create_token(&self, ttl_s: u64, uses: u32) -> Result<()> {
        say(self.join_token(ttl_s, uses).await?);
        Ok(())
    }

    /// Returns the name and voter count of each Raft group.
    pub async fn groups(&self) -> Result<Vec<(String, usize)>> {
        let cluster = self.send(reqwest::Method::GET, "/cluster", None).await?;
        let groups = cluster["groups"].as_array().context("response has no groups")?;
        groups
            .iter()
            .map(|group| {
                Ok((text(group, "name")?.to_owned(), group["voters"].as_array().map_or(0, Vec::len)))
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
        let answer = self.accepted(request, url).await?;
        let bytes = answer.bytes().await.context("read the response")?;
        Ok(serde_json::from_slice(&bytes).unwrap_or(Value::Null))
    }

    /// Fetches a plain text response.
    pub async fn text_of(&self, url: &str) -> Result<String> {
        let answer = self.accepted(self.request(reqwest::Method::GET, url), url).await?;
        let bytes = answer.bytes().await.context("read the response")?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Streams a text response, passing complete lines to `print` as they arrive.
    pub async fn follow(&self, url: &str, print: impl Fn(&str)) -> Result<()> {
        let request = self.request(reqwest::Method::GET, url).timeout(LONG);
        let mut answer = self.accepted(request, url).await?;
        let mut pending = Vec::new();
        while let Some(chunk) = answer.chunk().await.context("read the response")? {
            pending.extend_from_slice(&chunk);
            let whole = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            let whole = if pending.len() > LINE_BYTES_MAX { pending.len() } else { whole };
            if whole > 0 {
                print(&String::from_utf8_lossy(&pending[..whole]));
                pending.drain(..whole);
            }
        }
        print(&String::from_utf8_lossy(&pending));
        Ok(())
    }

    /// Sends the request and converts a non-success status into an error.
    async fn accepted(&self, request: reqwest::RequestBuilder, url: &str) -> Result<reqwest::Response> {
        let answer = answer_to(request, url).await?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let bytes = answer.bytes().await.context("read the response")?;
        let said: Value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        let said = said["message"].as_str().unwrap_or(status.as_str());
        Err(anyhow!("{said}{}", self.advice(status, url)))
    }

    /// Returns a hint to append to the error message.
    fn advice(&self, status: StatusCode, url: &str) -> String {
        match status {
            StatusCode::UNAUTHORIZED => {
                format!(": log in with `atoll login --api-url {} --api-key KEY`", self.base)
            }
            StatusCode::NOT_FOUND => {
                let path = url.strip_prefix(&self.base).unwrap_or_default();
                let list = LISTS.iter().find(|(below, _)| path.starts_with(below));
                list.map(|(_, command)| format!(": see `atoll {command}`")).unwrap_or_default()
            }
            _ => String::new(),
        }
    }
}

/// Maps an API path prefix to the command that lists its resources.
const LISTS: [(&str, &str); 4] = [
    ("/sandbox/", "sandbox list"),
    ("/snapshots/", "snapshot list"),
    ("/volumes/", "volume list"),
    ("/api-keys/", "key list"),
];

async fn answer_to(request: reqwest::RequestBuilder, url: &str) -> Result<reqwest::Response> {
    let answer = request.send().await.map_err(|error| {
        let advice = match error.is_connect() {
            true => ": check that the node is running, or choose another with `--api-url` or `--profile`",
            false => "",
        };
        anyhow!(error.without_url()).context(format!("no response from {url}{advice}"))
    })?;
    // Do not follow redirects, which could leak the API key to another address.
    if let Some(elsewhere) = answer.headers().get(LOCATION).filter(|_| answer.status().is_redirection()) {
        bail!("{url} redirects to {}; use that address", String::from_utf8_lossy(elsewhere.as_bytes()));
    }
    Ok(answer)
}

fn plain(url: &str) -> &str {
    url.trim_end_matches('/')
}

pub fn text<'a>(value: &'a Value, key: &str) -> Result<&'a str> {
    value[key].as_str().with_context(|| format!("response has no {key}"))
}
