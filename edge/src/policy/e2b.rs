//! Routes and authorizes requests from E2B's clients. They address two ports of a sandbox, by host or by headers,
//! and the daemon serves both.

mod link;

use atoll_api::access::Target;
use atoll_api::e2b::{SignedLink, TokenKind};
use atoll_api::ids::SandboxId;
use atoll_api::preview_host::{PreviewHost, PreviewSubject};
use atoll_api::sandbox_token::SandboxToken;
use atoll_mesh::dial::IdleTimer;
use http::Method;

use crate::gateway::Gateway;
use crate::message::Request;
use crate::message::fields::{Fields, Name};
use crate::message::target::{is_internal_path, split_query};
use crate::policy::admission::unix_now;
use crate::policy::cors::{self, Cors};
use crate::policy::credentials::Presented;
use crate::policy::destination::Destination;
use crate::policy::e2b::link::{is_link, link_target, parse_link};
use crate::policy::headers::Audience;
use crate::policy::resolve::Resolution;
use crate::policy::route::Route;
use crate::refusal::Refusal;
use crate::telemetry::audit;
use crate::telemetry::metrics::Endpoint;
use crate::telemetry::request_info::RequestInfo;

/// The path of `E2B_SANDBOX_URL`.
const SANDBOX_PREFIX: &str = "/e2b/sandbox";
/// The path of `atoll_store::s3::BUCKET`.
const BUILD_CONTEXT_PREFIX: &[u8] = b"/atoll-contexts/";
const ENVD_PORT: u16 = 49983;
const INTERPRETER_PORT: u16 = 49999;
/// These RPCs use POST but change nothing, so they are not audited.
const READ_ONLY_RPCS: [&str; 5] = ["/List", "/Stat", "/ListDir", "/WatchDir", "/GetWatcherEvents"];

pub enum E2bRoute<'a> {
    Api,
    /// `address` is an error for a request that names no sandbox, such as a CORS preflight.
    Sandbox {
        address: Result<(SandboxId, u16), Refusal>,
        target: &'a [u8],
    },
}

/// Returns `None` unless the request comes from an E2B client.
pub fn route<'a>(route: &Route<'_>, request: &Request, target: &'a [u8]) -> Option<E2bRoute<'a>> {
    match route {
        // Without an E2B credential, these ports are ordinary previews of the user's own programs.
        Route::Preview(PreviewHost {
            port: port @ (ENVD_PORT | INTERPRETER_PORT),
            subject: PreviewSubject::Sandbox(id),
        }) if has_credential(&request.fields, target) => {
            Some(E2bRoute::Sandbox { address: Ok((*id, *port)), target })
        }
        Route::Api => match target.strip_prefix(SANDBOX_PREFIX.as_bytes()) {
            Some(target @ [b'/', ..]) => {
                Some(E2bRoute::Sandbox { address: address(&request.fields), target })
            }
            // Clients drop the path of `E2B_SANDBOX_URL` from links.
            _ if is_link(target) => Some(E2bRoute::Sandbox { address: address(&request.fields), target }),
            _ => target.starts_with(b"/e2b/").then_some(E2bRoute::Api),
        },
        _ => None,
    }
}

/// Returns the upstream target of a request to `api.{preview domain}`.
pub fn api_target(method: &Method, target: &[u8]) -> Vec<u8> {
    // A template's upload links lead to the object store, at the host that the client used for the API.
    let is_upload = *method == Method::PUT && target.starts_with(BUILD_CONTEXT_PREFIX);
    if is_upload { target.to_vec() } else { [b"/e2b".as_slice(), target].concat() }
}

fn has_credential(fields: &Fields, target: &[u8]) -> bool {
    let announced = fields.text(Name::AccessControlRequestHeaders).unwrap_or_default();
    tokens(fields).next().is_some() || is_link(target) || announced.contains("e2b-")
}

fn tokens(fields: &Fields) -> impl Iterator<Item = SandboxToken> {
    [Name::E2bAccessToken, Name::E2bTrafficToken]
        .into_iter()
        .filter_map(|name| fields.text(name)?.parse().ok())
}

fn address(fields: &Fields) -> Result<(SandboxId, u16), Refusal> {
    let id = fields.text(Name::E2bSandboxId).ok_or(Refusal::BadRequest(
        "the header E2b-Sandbox-Id is missing; file links work without it only if E2B_SANDBOX_URL is unset",
    ))?;
    match fields.text(Name::E2bSandboxPort).map_or(Ok(ENVD_PORT), str::parse) {
        Ok(port @ (ENVD_PORT | INTERPRETER_PORT)) => {
            Ok((id.parse().map_err(|_| Refusal::SandboxNotFound)?, port))
        }
        _ => Err(Refusal::BadRequest(
            "E2b-Sandbox-Port must be 49983 or 49999; use a preview URL for other ports",
        )),
    }
}

fn is_audited(request: &Request, target: &[u8]) -> bool {
    let (path, _) = split_query(target);
    audit::is_mutating(request) && !READ_ONLY_RPCS.iter().any(|name| path.ends_with(name.as_bytes()))
}

impl Gateway {
    pub(crate) async fn resolve_e2b(
        &self,
        route: E2bRoute<'_>,
        request: &Request,
        info: &mut RequestInfo,
    ) -> Result<Resolution, Refusal> {
        info.endpoint = if matches!(route, E2bRoute::Api) { Endpoint::API } else { Endpoint::TOOLBOX };
        info.span.record("atoll.door", info.endpoint.name());
        let E2bRoute::Sandbox { address, target } = route else { return Ok(Resolution::Api) };
        if request.method == Method::OPTIONS {
            return Ok(Resolution::Reply(cors::preflight_reply(&request.fields, false)));
        }
        let (sandbox_id, port) = address?;
        let (presented, target, audience) = if is_link(target) {
            let link = parse_link(&request.method, target).ok_or(Refusal::WrongSignature)?;
            let token = self.signer_of(&link, sandbox_id).await?;
            // The link names the user, so `Authorization` must not reach the daemon.
            (vec![Presented::SandboxToken(token)], link_target(&link), Audience::Daemon)
        } else {
            let prefix = if port == ENVD_PORT { "/e2b/envd" } else { "/e2b/interpreter" };
            let presented = tokens(&request.fields).map(Presented::SandboxToken).collect();
            (presented, [prefix.as_bytes(), target].concat(), Audience::Envd)
        };
        if is_internal_path(&target) {
            return Err(Refusal::NotFound);
        }
        let admitted =
            self.admit(presented, sandbox_id, Target::Daemon, &target, None, |_| String::new()).await?;
        if let Some(caller) = admitted.caller.filter(|_| is_audited(request, &target)) {
            self.audit_sink.record(audit::call(caller, sandbox_id, request, &target, info));
        }
        info.sandbox_id = Some(sandbox_id);
        info.span.record("atoll.sandbox.id", tracing::field::display(sandbox_id));
        Ok(Resolution::Sandbox(Destination {
            sandbox: admitted.sandbox,
            _permit: admitted.permit,
            revocation: Some(admitted.revocation),
            is_running: admitted.is_running,
            audience,
            target,
            request_host: None,
            is_https: admitted.is_https,
            idle_timer: IdleTimer::Reset,
            prefix: Some(SANDBOX_PREFIX.to_owned()),
            cors: Cors::Open,
            set_cookie: None,
        }))
    }

    /// Returns the access token that signed the link.
    async fn signer_of(&self, link: &SignedLink, sandbox_id: SandboxId) -> Result<SandboxToken, Refusal> {
        if link.expires_at_s.is_some_and(|expires_at_s| expires_at_s < unix_now().as_secs()) {
            return Err(Refusal::Expired);
        }
        let facts = self.facts(sandbox_id).await?;
        let token = self.find_signer(&facts, |secret, facts, issuer| {
            Some(TokenKind::Access.derive(secret, facts, issuer)).filter(|token| link.is_signed_with(token))
        });
        token.await?.ok_or(Refusal::WrongSignature)
    }
}
