//! Finds out what a request is for and whether it may: the API, or a place in a sandbox. Connecting to it comes after that.

use std::borrow::Cow;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::ids::SandboxId;
use atoll_api::preview_host::{PreviewHost, PreviewSubject};
use atoll_api::sandbox_token::{Part, SandboxToken};
use atoll_mesh::dial::{ByteStream, DIAL_DEADLINE_MS, DirectoryError, IdleTimer};
use http::{HeaderMap, Method};
use pingora::http::RequestHeader;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tracing::Instrument;

use crate::admission::unix_now;
use crate::answer::{self, Answer};
use crate::cors::{self, Cors};
use crate::destination::Destination;
use crate::file_link;
use crate::head::{self, Head, parse_host};
use crate::headers::{self, Audience};
use crate::ledger;
use crate::page::Page;
use crate::proxy::Doors;
use crate::refusal::Refusal;
use crate::route::{self, Route};
use crate::span;
use crate::target;
use crate::traffic::Door;
use crate::visit::Visit;
use crate::warning::Warning;
use crate::{cookie, credentials, login};

/// Longer than the dialer's own deadline, so it only matters if the dialer misses that.
const DIAL_TIMEOUT: Duration = Duration::from_millis(DIAL_DEADLINE_MS + 2_000);

const SKIP_ACTIVITY_HEADER: &str = "x-daytona-skip-last-activity-update";
/// From a client's own proxy, which tells the program what it was asked for.
const TRUST_HOST_HEADER: &str = "x-daytona-trust-forwarded-host";

pub enum Received {
    /// The edge answers by itself.
    Answered(Answer),
    Api,
    Sandbox(Destination),
}

impl Doors {
    /// `raw_head`: HTTP/1 only.
    pub(crate) async fn receive(
        &self,
        request: &RequestHeader,
        raw_head: Option<&[u8]>,
        visit: &mut Visit,
    ) -> Result<Received, Refusal> {
        let raw_target = request.raw_path();
        let host = head::check(&Head {
            method: &request.method,
            version: request.version,
            headers: &request.headers,
            raw_target,
            authority: request.uri.authority().map(|authority| authority.as_str()),
            raw_head,
        })?;
        let host = visit.host.insert(host);
        let origin_form = target::origin_form(raw_target)
            .ok_or(Refusal::BadRequest("the request target must be a path"))?;

        let route = match self.directory.domain(&host.name) {
            Some((sandbox_id, port)) => route::of_custom_domain(sandbox_id, port, &origin_form),
            None => route::route(host, &origin_form, &self.preview_domain)?,
        };
        visit.door = match &route {
            Route::Preview(_) | Route::PreviewPath { .. } => Door::PREVIEW,
            Route::Toolbox { .. } => Door::TOOLBOX,
            Route::Api => Door::API,
        };
        visit.traced.record("atoll.door", visit.door.name());
        let destination = match route {
            Route::Preview(preview) if login::is_return(&origin_form) => {
                return Box::pin(self.return_from_login(&preview, &origin_form, visit))
                    .await
                    .map(Received::Answered);
            }
            Route::Preview(preview) => {
                let page = Page::of(&request.headers, visit.host.as_ref(), &preview, &self.preview_domain);
                let (host, key) = (visit.public_host().to_owned(), self.keys.cookie_key());
                let warning = Warning { host: &host, folder: "", key: &key };
                if self.preview_warning
                    && let Some(answer) =
                        warning.accepted(request, &origin_form, page, visit.approach.transport)
                {
                    return Ok(Received::Answered(answer));
                }
                match self.receive_preview(request, &preview, &origin_form, page, visit).await {
                    // Browsers ask without a credential, and bring it after that.
                    Err(Refusal::Unauthorized) if cors::is_preflight_for_us(request) => {
                        let answer = cors::answer_preflight(&request.headers, page.is_of_same_sandbox());
                        return Ok(Received::Answered(answer));
                    }
                    Err(Refusal::Unauthorized) => {
                        let answer = self.send_to_login(request, &preview, &origin_form, visit);
                        return answer.map(Received::Answered).ok_or(Refusal::Unauthorized);
                    }
                    Ok(to) if self.preview_warning && to.audience != Audience::Daemon => {
                        match warning.before(request, &origin_form) {
                            Some(answer) => return Ok(Received::Answered(answer)),
                            None => to,
                        }
                    }
                    received => received?,
                }
            }
            Route::PreviewPath { preview, prefix, rest } => {
                if Target::port(preview.port) == Target::Daemon {
                    return Err(Refusal::NotFound);
                }
                if rest.first() != Some(&b'/') {
                    return Ok(Received::Answered(answer::moved(&prefix, rest)));
                }
                let page = Page::of(&request.headers, visit.host.as_ref(), &preview, &self.preview_domain);
                let (host, key) = (visit.public_host().to_owned(), self.keys.cookie_key());
                let warning = Warning { host: &host, folder: &prefix, key: &key };
                if let Some(answer) = warning.accepted(request, rest, page, visit.approach.transport) {
                    return Ok(Received::Answered(answer));
                }
                // Its pages have an origin of their own, and no cookies.
                match self.receive_preview(request, &preview, rest, Page::Foreign, visit).await {
                    Err(Refusal::Unauthorized) if cors::is_preflight_for_us(request) => {
                        return Ok(Received::Answered(cors::answer_preflight(&request.headers, false)));
                    }
                    received => {
                        let to = received?;
                        if let Some(answer) = warning.before(request, rest) {
                            return Ok(Received::Answered(answer));
                        }
                        Destination { prefix: Some(prefix), set_cookie: None, ..to }
                    }
                }
            }
            Route::Toolbox { sandbox_id, path, target } => {
                // The toolbox has no such method, so this is a CORS preflight.
                if request.method == Method::OPTIONS && !cors::is_left_to_program(&request.headers) {
                    return Ok(Received::Answered(cors::answer_preflight(&request.headers, false)));
                }
                let prefix = path.prefix(&sandbox_id.to_string());
                self.receive_toolbox(request, sandbox_id, &target, prefix, visit).await?
            }
            Route::Api => return Ok(Received::Api),
        };
        let sandbox_id = destination.sandbox.sandbox_id();
        visit.sandbox_id = Some(sandbox_id);
        visit.traced.record("atoll.sandbox.id", tracing::field::display(sandbox_id));
        Ok(Received::Sandbox(destination))
    }

    async fn receive_preview(
        &self,
        request: &RequestHeader,
        preview: &PreviewHost,
        origin_form: &[u8],
        page: Page,
        visit: &mut Visit,
    ) -> Result<Destination, Refusal> {
        let dialed = Target::port(preview.port);
        let audience = match dialed {
            Target::Daemon => Audience::Daemon,
            Target::Port(port) => Audience::UserCode { port },
        };
        let (target, query_key) = target::take_query_parameter(origin_form, credentials::QUERY_KEY);
        let (target, query_token) = take_token(&target);
        if dialed == Target::Daemon && target::is_internal_path(&target) {
            return Err(Refusal::NotFound);
        }
        let label = match &preview.subject {
            PreviewSubject::Sandbox(id) => id.to_string(),
            PreviewSubject::Signed(token) => token.reveal().to_owned(),
        };
        let cookie = cookie::verified(
            &self.keys.cookie_key(),
            &request.headers,
            &label,
            preview.port,
            unix_now().as_secs(),
        )
        .filter(|_| match (dialed, page) {
            (_, Page::Foreign) => false,
            // It runs commands, and is no program of the user's.
            (Target::Daemon, Page::SameSandbox) => false,
            _ => true,
        });

        // Only the directory knows the sandbox of a signed label. If the link has expired, a cookie that outlives it
        // names the sandbox.
        let grant = match (&preview.subject, &cookie) {
            (PreviewSubject::Sandbox(_), _) => None,
            (PreviewSubject::Signed(token), cookie) => match self.signed_preview(token).await {
                Ok(grant) => Some(grant),
                Err(_) if cookie.is_some() => None,
                Err(DirectoryError::NotFound) => return Err(Refusal::Expired),
                Err(error) => return Err(error.into()),
            },
        };
        let sandbox_id = match (&preview.subject, &grant, &cookie) {
            (PreviewSubject::Sandbox(id), _, _) => *id,
            (PreviewSubject::Signed(_), Some(grant), _) => grant.sandbox_id,
            (PreviewSubject::Signed(_), None, Some(claim)) => claim.sandbox_id,
            (PreviewSubject::Signed(_), None, None) => return Err(Refusal::Expired),
        };
        let cookie = cookie.filter(|claim| claim.sandbox_id == sandbox_id);
        let shown = credentials::shown(
            &request.headers,
            query_key.as_deref(),
            query_token.as_deref(),
            cookie,
            Some(&preview.subject),
            None,
        );
        let transport = visit.approach.transport;
        let admitted = self
            .admit(shown, sandbox_id, dialed, part_of(&target), grant, |claim| {
                cookie::issue(&self.keys.cookie_key(), &label, claim, transport)
            })
            .await?;
        if let Some(caller) = admitted.caller.filter(|_| ledger::is_change(request)) {
            self.ledger.note(ledger::call(caller, sandbox_id, request, &target, visit));
        }
        if admitted.is_proven
            && let Some(host) = told_host(&request.headers)
        {
            visit.approach.host = Some(host);
        }
        Ok(Destination {
            sandbox: admitted.sandbox,
            _seat: admitted.seat,
            is_running: admitted.is_running,
            audience,
            target: target.into_owned(),
            idle_timer: idle_timer(&request.headers),
            prefix: None,
            cors: Cors::of_preview(request, page),
            set_cookie: admitted.set_cookie,
        })
    }

    async fn receive_toolbox(
        &self,
        request: &RequestHeader,
        sandbox_id: SandboxId,
        rest: &[u8],
        prefix: String,
        visit: &Visit,
    ) -> Result<Destination, Refusal> {
        let (target, query_key) = target::take_query_parameter(rest, credentials::QUERY_KEY);
        let (target, query_token) = take_token(&target);
        if target::is_internal_path(&target) {
            return Err(Refusal::NotFound);
        }
        span::routed(&*self.traces, &visit.traced, &request.method, span::TOOLBOX_ROUTE);
        let link = file_link::find(&request.method, &target);
        let target = match &link {
            Some(link) => Cow::Owned(file_link::target_of(link)),
            None => target,
        };
        let shown = credentials::shown(
            &request.headers,
            query_key.as_deref(),
            query_token.as_deref(),
            None,
            None,
            link,
        );
        let admitted =
            self.admit(shown, sandbox_id, Target::Daemon, part_of(&target), None, |_| String::new()).await?;
        if let Some(caller) = admitted.caller.filter(|_| ledger::is_change(request)) {
            self.ledger.note(ledger::call(caller, sandbox_id, request, &target, visit));
        }
        let is_left = cors::is_left_to_program(&request.headers);
        Ok(Destination {
            sandbox: admitted.sandbox,
            _seat: admitted.seat,
            is_running: admitted.is_running,
            audience: Audience::Daemon,
            target: target.into_owned(),
            idle_timer: idle_timer(&request.headers),
            prefix: Some(prefix),
            cors: if is_left { Cors::Untouched } else { Cors::Open },
            set_cookie: None,
        })
    }

    pub(crate) async fn dial(&self, to: &Destination, visit: &Visit) -> Result<ByteStream, Refusal> {
        let request_id = &visit.request_id;
        let span = tracing::info_span!(
            "request",
            %request_id,
            sandbox_id = %to.sandbox.sandbox_id(),
            generation = to.sandbox.generation().0
        );
        let dialing = async {
            let dialed = self.dial.dial(&to.sandbox, request_id, to.idle_timer).await;
            dialed.map_err(|error| {
                tracing::debug!(%error, "dial failed");
                Refusal::from(error)
            })
        };
        let dialing = dialing.instrument(span).instrument(visit.traced.clone());
        timeout(DIAL_TIMEOUT, dialing).await.map_err(|_| Refusal::TimedOut)?
    }

    /// For all but Pingora's plain requests. Its upgrades pass the same `Gate` as those to a sandbox.
    pub(crate) async fn connect_api(&self) -> Result<ByteStream, Refusal> {
        let stream = UnixStream::connect(&self.api_socket).await.map_err(|error| {
            tracing::warn!(%error, socket = %self.api_socket.display(), "API socket is not answering");
            Refusal::ApiUnavailable
        })?;
        Ok(Box::new(stream))
    }
}

/// A parameter of this name that holds something else is for the program in the sandbox.
fn take_token(target: &[u8]) -> (Cow<'_, [u8]>, Option<String>) {
    let is_token = |value: &str| value.parse::<SandboxToken>().is_ok();
    target::take_query_parameter_like(target, credentials::QUERY_TOKEN, is_token)
}

fn part_of(target: &[u8]) -> Part {
    let (path, _) = target::split_query(target);
    Part::of(&String::from_utf8_lossy(path))
}

/// Clients that only watch a sandbox send a header, so that they do not keep it from being idle.
fn idle_timer(headers: &HeaderMap) -> IdleTimer {
    match headers.get(SKIP_ACTIVITY_HEADER) {
        Some(value) if value.as_bytes().eq_ignore_ascii_case(b"true") => IdleTimer::Ignore,
        _ => IdleTimer::Reset,
    }
}

fn told_host(headers: &HeaderMap) -> Option<String> {
    let trusts = headers.get(TRUST_HOST_HEADER)?.as_bytes().eq_ignore_ascii_case(b"true");
    let host = headers.get(headers::X_FORWARDED_HOST)?.to_str().ok()?;
    trusts.then(|| parse_host(host)).flatten().map(|host| host.text)
}
