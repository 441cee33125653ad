//! The access log, with one record per request. Records omit credentials and users' application data: the
//! query, tokens in the path, and the host and path of previews.

use std::fmt;

use atoll_api::ids::SandboxId;
use atoll_api::tokens::{SignedPreviewToken, SshToken};
use serde::Serialize;

use crate::telemetry::metrics::Endpoint;
use crate::telemetry::request_info::{Outcome, RequestInfo};

/// The access log record of a completed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Access {
    pub request_id: String,
    /// The client address, followed by each proxy's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<String>,
    /// `api`, `toolbox` or `preview`, or `none` if the request was rejected before routing.
    #[serde(rename = "door")]
    pub endpoint: &'static str,
    pub method: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sandbox_id: Option<SandboxId>,
    /// Absent if the client disconnected before the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    pub sent_bytes: u64,
    pub took_ms: u64,
}

/// A sink for access records. Implementations must not block.
pub trait AccessLog: fmt::Debug + Send + Sync + 'static {
    fn record(&self, access: Access);
}

const TEXT_CHARS_MAX: usize = 512;

pub(crate) fn access(info: &RequestInfo, outcome: &Outcome<'_>, took_ms: u64) -> Access {
    let path = outcome.request.path();
    let path = if info.endpoint == Endpoint::TOOLBOX { strip_proxied_path(&path) } else { &path };
    let path = info.endpoint.logs_paths().then(|| redact_tokens(path));
    let addresses = info.client_info.addresses.as_ref().and_then(|addresses| addresses.to_str().ok());
    Access {
        request_id: info.request_id.as_str().to_owned(),
        addresses: addresses.map(truncate),
        endpoint: info.endpoint.name(),
        method: truncate(outcome.request.method.as_str()),
        path,
        sandbox_id: info.sandbox_id,
        status: (outcome.status > 0).then_some(outcome.status),
        sent_bytes: outcome.sent_bytes as u64,
        took_ms,
    }
}

/// Truncates a toolbox path after `…/proxy/PORT`, because the rest belongs to the user's application.
fn strip_proxied_path(path: &str) -> &str {
    let Some((_, proxied)) = path.split_once("/proxy/") else { return path };
    let port_end = proxied.find('/').unwrap_or(proxied.len());
    &path[..path.len() - proxied.len() + port_end]
}

/// Masks the tokens that some API routes have in their path.
fn redact_tokens(path: &str) -> String {
    let is_token =
        |segment: &str| segment.parse::<SignedPreviewToken>().is_ok() || segment.parse::<SshToken>().is_ok();
    let segments = path.split('/').map(|segment| if is_token(segment) { "***" } else { segment });
    truncate(&segments.collect::<Vec<_>>().join("/"))
}

/// Limits the length of client-controlled text.
fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;

    use super::*;

    #[test]
    fn tokens_are_redacted_but_ids_are_not() {
        let region = RegionOrdinal::new(3).unwrap();
        let token = SignedPreviewToken::from_random(region, [7; 14]);
        let id = SandboxId::new(region, [9; 14]);
        let path = format!("/api/sandbox/{id}/ports/3000/signed-preview-url/{}/expire", token.reveal());

        let logged = redact_tokens(&path);

        assert_eq!(logged, format!("/api/sandbox/{id}/ports/3000/signed-preview-url/***/expire"));
        assert_eq!(redact_tokens(&"/é".repeat(1000)).chars().count(), TEXT_CHARS_MAX);
    }

    #[test]
    fn proxied_path_is_truncated_after_port() {
        for (path, logged) in [
            ("/toolbox/i/proxy/3000/users/ada", "/toolbox/i/proxy/3000"),
            ("/api/toolbox/i/toolbox/proxy/3000/proxy/1/x", "/api/toolbox/i/toolbox/proxy/3000"),
            ("/toolbox/i/proxy/3000", "/toolbox/i/proxy/3000"),
            ("/toolbox/i/files/info", "/toolbox/i/files/info"),
        ] {
            assert_eq!(strip_proxied_path(path), logged);
        }
    }
}
