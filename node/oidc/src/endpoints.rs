//! Discovery of the provider's endpoints, and size-limited requests to them.

use std::time::Duration;

use reqwest::Response;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use url::Url;

const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const DOCUMENT_BYTES_MAX: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct Endpoints {
    pub(crate) issuer: String,
    pub(crate) http: reqwest::Client,
}

/// The discovery document. Issuers of workload tokens have no authorization or token endpoint.
#[derive(Deserialize)]
pub(crate) struct Metadata {
    issuer: String,
    pub(crate) jwks_uri: String,
    pub(crate) authorization_endpoint: Option<String>,
    pub(crate) token_endpoint: Option<String>,
    pub(crate) token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Endpoints {
    pub(crate) async fn discover(&self) -> Result<Metadata, String> {
        let base = self.issuer.trim_end_matches('/');
        let metadata: Metadata = self.get(&format!("{base}/.well-known/openid-configuration")).await?;
        if metadata.issuer != self.issuer {
            return Err(format!("the provider's issuer is {}; set that as the issuer", metadata.issuer));
        }
        Ok(metadata)
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, String> {
        let response = self.http.get(url).timeout(FETCH_TIMEOUT).send().await;
        read_json(response.and_then(Response::error_for_status).map_err(|error| error_chain(&error))?).await
    }
}

pub(crate) async fn read_json<T: DeserializeOwned>(mut response: Response) -> Result<T, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| error_chain(&error))? {
        body.extend_from_slice(&chunk);
        if body.len() > DOCUMENT_BYTES_MAX {
            return Err(format!("{}: the response is too long", response.url()));
        }
    }
    serde_json::from_slice(&body)
        .map_err(|error| format!("{} ({}): {error}", response.url(), response.status()))
}

/// Whether `url` uses TLS or stays on this machine.
pub(crate) fn is_secure(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| {
        let is_loopback = matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
        url.scheme() == "https" || (url.scheme() == "http" && is_loopback)
    })
}

/// Formats an error with its source chain, which `reqwest` omits.
pub(crate) fn error_chain(error: &reqwest::Error) -> String {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}
