//! The browser login flow for private previews.
//!
//! ```text
//! preview ──307──▶ dashboard: login, signed token ──▶ preview/.atoll/login?token ──303, cookie──▶ preview
//! ```
//!
//! An attacker can start this flow for a user with any return path, so the token never appears in the URL of
//! a page that the sandbox serves.

use atoll_api::access::{Target, is_reserved_port};
use atoll_api::preview_host::{PreviewHost, PreviewSubject};
use atoll_api::tokens::SignedPreviewToken;
use http::Method;
use url::form_urlencoded::byte_serialize;

use crate::gateway::Gateway;
use crate::local_reply::LocalReply;
use crate::message::Request;
use crate::message::target::{split_query, take_query_parameter};
use crate::policy::cookie::{self, Claim};
use crate::policy::credentials::{Presented, QUERY_KEY};
use crate::policy::initiator::is_top_level_navigation;
use crate::policy::warning::safe_return_path;
use crate::refusal::Refusal;
use crate::telemetry::request_info::RequestInfo;

const CALLBACK_PATH: &[u8] = b"/.atoll/login";

impl Gateway {
    /// Returns a redirect to the login page, or `None` if the request cannot use the login flow.
    pub(crate) fn login_redirect(
        &self,
        request: &Request,
        preview: &PreviewHost,
        target: &[u8],
        info: &RequestInfo,
    ) -> Option<LocalReply> {
        let (page, PreviewSubject::Sandbox(sandbox_id)) =
            (self.login_page.as_ref()?.url()?, &preview.subject)
        else {
            return None;
        };
        if request.method != Method::GET
            || is_reserved_port(preview.port)
            || !is_top_level_navigation(&request.fields)
        {
            return None;
        }
        let path: String = byte_serialize(&take_query_parameter(target, QUERY_KEY).0).collect();
        let host = &info.host.as_ref()?.name;
        let page = self.preview_domains.login_page(host).unwrap_or_else(|| page.to_owned());
        let host: String = byte_serialize(host.as_bytes()).collect();
        Some(redirect(307, format!("{page}/{sandbox_id}/{}?host={host}&path={path}", preview.port)))
    }

    pub(crate) async fn handle_login_callback(
        &self,
        preview: &PreviewHost,
        target: &[u8],
        info: &RequestInfo,
    ) -> Result<LocalReply, Refusal> {
        let token = take_query_parameter(target, "token")
            .1
            .and_then(|token| token.parse::<SignedPreviewToken>().ok());
        let (PreviewSubject::Sandbox(sandbox_id), Some(token), false) =
            (&preview.subject, token, is_reserved_port(preview.port))
        else {
            return Err(Refusal::Unauthorized);
        };
        let grant = self.signed_preview(&token).await?;
        let issue = |claim: &Claim| {
            cookie::issue(&self.keys.cookie_key(), &sandbox_id.to_string(), claim, info.client_info.transport)
        };
        let (presented, port) = (vec![Presented::SignedLabel(token)], Target::Port(preview.port));
        let admitted = self.admit(presented, *sandbox_id, port, b"/", Some(grant), issue).await?;
        let mut reply = redirect(303, safe_return_path(take_query_parameter(target, "path").1));
        reply.headers.extend(admitted.set_cookie.map(|cookie| ("set-cookie", cookie)));
        Ok(reply)
    }
}

pub fn is_callback(target: &[u8]) -> bool {
    split_query(target).0 == CALLBACK_PATH
}

fn redirect(status: u16, location: String) -> LocalReply {
    let headers = vec![
        ("location", location),
        ("cache-control", "no-store".to_owned()),
        ("content-length", "0".to_owned()),
    ];
    LocalReply { status, headers, body: Vec::new() }
}
