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
    pub door: &'static str,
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
    fn note(&self, access: Access);
}

const TEXT_CHARS_MAX: usize = 512;

pub(crate) fn access(info: &RequestInfo, outcome: &Outcome<'_>, took_ms: u64) -> Access {
    let path = outcome.request.path();
    let path = if info.endpoint == Endpoint::TOOLBOX { without_programs_path(&path) } else { &path };
    let path = info.endpoint.shows_paths().then(|| without_tokens(path));
    let addresses = info.client_info.addresses.as_ref().and_then(|addresses| addresses.to_str().ok());
    Access {
        request_id: info.request_id.as_str().to_owned(),
        addresses: addresses.map(short),
        door: info.endpoint.name(),
        method: short(outcome.request.method.as_str()),
        path,
        sandbox_id: info.sandbox_id,
        status: (outcome.status > 0).then_some(outcome.status),
        sent_bytes: outcome.sent_bytes as u64,
        took_ms,
    }
}

/// Truncates a toolbox path after `…/proxy/PORT`, because the rest belongs to the user's application.
fn without_programs_path(path: &str) -> &str {
    let Some((_, of_program)) = path.split_once("/proxy/") else { return path };
    let port_end = of_program.find('/').unwrap_or(of_program.len());
    &path[..path.len() - of_program.len() + port_end]
}

/// Masks the tokens that some API routes have in their path.
fn without_tokens(path: &str) -> String {
    let is_token =
        |word: &str| word.parse::<SignedPreviewToken>().is_ok() || word.parse::<SshToken>().is_ok();
    let words = path.split('/').map(|word| if is_token(word) { "***" } else { word });
    short(&words.collect::<Vec<_>>().join("/"))
}

/// Limits the length of client-controlled text.
fn short(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;

    use super::*;

    #[test]
    fn a_token_in_a_path_is_not_shown_and_an_id_is() {
        let region = RegionOrdinal::new(3).unwrap();
        let token = SignedPreviewToken::from_random(region, [7; 14]);
        let id = SandboxId::new(region, [9; 14]);
        let path = format!("/api/sandbox/{id}/ports/3000/signed-preview-url/{}/expire", token.reveal());

        let presented = without_tokens(&path);

        assert_eq!(presented, format!("/api/sandbox/{id}/ports/3000/signed-preview-url/***/expire"));
        assert_eq!(without_tokens(&"/é".repeat(1000)).chars().count(), TEXT_CHARS_MAX);
    }

    #[test]
    fn of_a_program_behind_a_toolbox_only_the_port_is_shown() {
        for (path, presented) in [
            ("/toolbox/i/proxy/3000/users/ada", "/toolbox/i/proxy/3000"),
            ("/api/toolbox/i/toolbox/proxy/3000/proxy/1/x", "/api/toolbox/i/toolbox/proxy/3000"),
            ("/toolbox/i/proxy/3000", "/toolbox/i/proxy/3000"),
            ("/toolbox/i/files/info", "/toolbox/i/files/info"),
        ] {
            assert_eq!(without_programs_path(path), presented);
        }
    }
}
