//! Resolves a request to the API, an authorized sandbox port or a local reply, and connects to the upstream.

use std::borrow::Cow;
use std::time::Duration;

use atoll_api::access::{AuthorizedSandbox, Target};
use atoll_api::ids::SandboxId;
use atoll_api::preview_host::{PreviewHost, PreviewSubject};
use atoll_api::sandbox_token::SandboxToken;
use atoll_mesh::dial::{ByteStream, DirectoryError, IdleTimer, WAKE_DEADLINE_MS};
use atoll_mesh::early_tunnel::{EarlyTunnel, Redial, Replay};
use http::Method;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tracing::Instrument;

use crate::gateway::Gateway;
use crate::local_reply::{self, LocalReply};
use crate::message::Request;
use crate::message::fields::{Fields, Name};
use crate::message::target;
use crate::message::validation::{self, parse_host};
use crate::policy::admission::unix_now;
use crate::policy::cookie;
use crate::policy::cors::{self, Cors};
use crate::policy::credentials;
use crate::policy::destination::Destination;
use crate::policy::e2b;
use crate::policy::file_link;
use crate::policy::headers::Audience;
use crate::policy::initiator::Initiator;
use crate::policy::login;
use crate::policy::route::{self, Route};
use crate::policy::warning::Warning;
use crate::refusal::Refusal;
use crate::telemetry::audit;
use crate::telemetry::metrics::Endpoint;
use crate::telemetry::request_info::RequestInfo;
use crate::telemetry::span;

/// Longer than the dialer's own deadline, so it only matters if the dialer misses that.
const DIAL_TIMEOUT: Duration = Duration::from_millis(WAKE_DEADLINE_MS + 2_000);

#[expect(clippy::large_enum_variant, reason = "boxing would add an allocation to every request")]
pub enum Resolution {
    /// The edge responds locally.
    Reply(LocalReply),
    Api,
    Sandbox(Destination),
}

impl Gateway {
    /// Validates, routes and authorizes a request. See [`validation::check`] for `raw_head`.
    pub(crate) async fn resolve(
        &self,
        request: &Request,
        raw_head: Option<&[u8]>,
        info: &mut RequestInfo,
    ) -> Result<Resolution, Refusal> {
        let host = info.host.insert(validation::check(request, raw_head)?);
        if let Some(refusal) = &self.rejects_all {
            return Err(refusal.clone());
        }
        let origin_form = target::origin_form(&request.target)
            .ok_or(Refusal::BadRequest("the request target must be a path"))?;

        let route = route::route(host, &origin_form, &self.preview_domains.for_host(&host.name));
        let route = match route {
            // A custom domain is never under the preview domain.
            Ok(route @ (Route::Preview(_) | Route::E2bApi)) => route,
            route => match self.directory.domain(&host.name) {
                Some((sandbox_id, port)) => route::for_custom_domain(sandbox_id, port, &origin_form),
                None => route?,
            },
        };
        if let Some(route) = e2b::route(&route, request, &origin_form) {
            info.is_e2b = true;
            return Box::pin(self.resolve_e2b(route, request, info)).await;
        }
        info.endpoint = match &route {
            Route::Preview(_) | Route::PreviewPath { .. } => Endpoint::PREVIEW,
            Route::Toolbox { .. } => Endpoint::TOOLBOX,
            Route::Api | Route::E2bApi => Endpoint::API,
        };
        info.span.record("atoll.door", info.endpoint.name());
        let destination = match route {
            Route::Preview(preview) if login::is_callback(&origin_form) => {
                return Box::pin(self.handle_login_callback(&preview, &origin_form, info))
                    .await
                    .map(Resolution::Reply);
            }
            Route::Preview(preview) => {
                let initiator =
                    Initiator::classify(&request.fields, info.public_host(), &preview, &self.preview_domains);
                let host = self.preview_warning.then(|| info.public_host().to_owned());
                let warning = host.as_deref().map(|host| Warning { host, prefix: "", keys: &self.keys });
                if let Some(warning) = &warning
                    && let Some(reply) =
                        warning.handle_accept(request, &origin_form, initiator, info.client_info.transport)
                {
                    return Ok(Resolution::Reply(reply));
                }
                match self.resolve_preview(request, &preview, &origin_form, initiator, info).await {
                    // Browsers send the preflight without credentials, and include them in the actual
                    // request.
                    Err(Refusal::Unauthorized) if cors::should_handle_preflight(request) => {
                        let reply = cors::preflight_reply(&request.fields, initiator.may_send_cookies());
                        return Ok(Resolution::Reply(reply));
                    }
                    Err(Refusal::Unauthorized) => {
                        let reply = self.login_redirect(request, &preview, &origin_form, info);
                        return reply.map(Resolution::Reply).ok_or(Refusal::Unauthorized);
                    }
                    Ok(resolved) if resolved.audience != Audience::Daemon => {
                        match warning.and_then(|warning| warning.intercept(request, &origin_form)) {
                            Some(reply) => return Ok(Resolution::Reply(reply)),
                            None => resolved,
                        }
                    }
                    result => result?,
                }
            }
            Route::PreviewPath { preview, prefix, rest } => {
                if Target::port(preview.port) == Target::Daemon {
                    return Err(Refusal::NotFound);
                }
                if rest.first() != Some(&b'/') {
                    return Ok(Resolution::Reply(local_reply::trailing_slash_redirect(&prefix, rest)));
                }
                let initiator =
                    Initiator::classify(&request.fields, info.public_host(), &preview, &self.preview_domains);
                let host = info.public_host().to_owned();
                let warning = Warning { host: &host, prefix: &prefix, keys: &self.keys };
                if let Some(reply) =
                    warning.handle_accept(request, rest, initiator, info.client_info.transport)
                {
                    return Ok(Resolution::Reply(reply));
                }
                // Path-based previews have an opaque origin and no cookies.
                match self.resolve_preview(request, &preview, rest, Initiator::Foreign, info).await {
                    Err(Refusal::Unauthorized) if cors::should_handle_preflight(request) => {
                        return Ok(Resolution::Reply(cors::preflight_reply(&request.fields, false)));
                    }
                    result => {
                        let resolved = result?;
                        if let Some(reply) = warning.intercept(request, rest) {
                            return Ok(Resolution::Reply(reply));
                        }
                        Destination { prefix: Some(prefix), set_cookie: None, ..resolved }
                    }
                }
            }
            Route::Toolbox { sandbox_id, path, target } => {
                // The toolbox has no such method, so this is a CORS preflight.
                if request.method == Method::OPTIONS && !cors::is_disabled(&request.fields) {
                    return Ok(Resolution::Reply(cors::preflight_reply(&request.fields, false)));
                }
                let prefix = path.prefix(&sandbox_id.to_string());
                self.resolve_toolbox(request, sandbox_id, &target, prefix, info).await?
            }
            Route::Api => return Ok(Resolution::Api),
            Route::E2bApi => {
                info.is_e2b = true;
                info.api_target = Some(e2b::api_target(&request.method, &origin_form));
                return Ok(Resolution::Api);
            }
        };
        let sandbox_id = destination.sandbox.sandbox_id();
        info.sandbox_id = Some(sandbox_id);
        info.span.record("atoll.sandbox.id", tracing::field::display(sandbox_id));
        Ok(Resolution::Sandbox(destination))
    }

    async fn resolve_preview(
        &self,
        request: &Request,
        preview: &PreviewHost,
        origin_form: &[u8],
        initiator: Initiator,
        info: &mut RequestInfo,
    ) -> Result<Destination, Refusal> {
        let dial_target = Target::port(preview.port);
        let audience = match dial_target {
            Target::Daemon => Audience::Daemon,
            Target::Port(port) => Audience::UserCode { port },
        };
        let (target, query_key) = target::take_query_parameter(origin_form, credentials::QUERY_KEY);
        let (target, query_token) = take_token(&target);
        if dial_target == Target::Daemon && target::is_internal_path(&target) {
            return Err(Refusal::NotFound);
        }
        let label = || match &preview.subject {
            PreviewSubject::Sandbox(id) => id.to_string(),
            PreviewSubject::Signed(token) => token.reveal().to_owned(),
        };
        let accepts_cookies = match (dial_target, initiator) {
            (_, Initiator::External | Initiator::Foreign) => false,
            // The daemon runs commands, so even the sandbox's own pages may not reach it with cookies.
            (Target::Daemon, Initiator::SameSandbox) => false,
            _ => true,
        };
        let cookie = (accepts_cookies && request.fields.has(Name::Cookie)).then(|| {
            cookie::find_valid(
                &self.keys.cookie_key(),
                &request.fields,
                &label(),
                preview.port,
                unix_now().as_secs(),
            )
        });
        let cookie = cookie.flatten();

        let (sandbox_id, grant) = match &preview.subject {
            PreviewSubject::Sandbox(id) => (*id, None),
            PreviewSubject::Signed(token) => match self.signed_preview(token).await {
                Ok(grant) => (grant.sandbox_id, Some(grant)),
                Err(DirectoryError::NotFound) => return Err(Refusal::Expired),
                Err(error) => return Err(error.into()),
            },
        };
        let cookie = cookie.filter(|claim| claim.sandbox_id == sandbox_id);
        let presented = credentials::extract(
            &request.fields,
            query_key.as_deref(),
            query_token.as_deref(),
            cookie,
            Some(&preview.subject),
            None,
        );
        let transport = info.client_info.transport;
        let admitted = self
            .admit(presented, sandbox_id, dial_target, &target, grant, |claim| {
                cookie::issue(&self.keys.cookie_key(), &label(), claim, transport)
            })
            .await;
        info.is_e2b_preview = match &admitted {
            Ok(admitted) => admitted.is_e2b,
            Err(Refusal::Unauthorized) => {
                Box::pin(self.facts(sandbox_id)).await.is_ok_and(|facts| facts.is_e2b)
            }
            Err(_) => sandbox_id.has_e2b_mark(),
        };
        let admitted = admitted?;
        if let Some(caller) = admitted.caller.filter(|_| audit::is_mutating(request)) {
            self.audit_sink.record(audit::call(caller, sandbox_id, request, &target, info));
        }
        info.is_key_unknown = admitted.is_key_unknown;
        if admitted.has_explicit_credential
            && let Some(host) = trusted_forwarded_host(&request.fields)
        {
            info.client_info.host = Some(host);
        }
        Ok(Destination {
            sandbox: admitted.sandbox,
            _permit: admitted.permit,
            revocation: Some(admitted.revocation),
            is_running: admitted.is_running,
            audience,
            target: target.into_owned(),
            request_host: admitted.request_host,
            is_https: admitted.is_https,
            idle_timer: idle_timer(&request.fields),
            prefix: None,
            cors: Cors::for_preview(request, initiator),
            set_cookie: admitted.set_cookie,
        })
    }

    async fn resolve_toolbox(
        &self,
        request: &Request,
        sandbox_id: SandboxId,
        rest: &[u8],
        prefix: String,
        info: &RequestInfo,
    ) -> Result<Destination, Refusal> {
        let (target, query_key) = target::take_query_parameter(rest, credentials::QUERY_KEY);
        let (target, query_token) = take_token(&target);
        if target::is_internal_path(&target) {
            return Err(Refusal::NotFound);
        }
        span::record_route(&*self.traces, &info.span, &request.method, span::TOOLBOX_ROUTE);
        let link = file_link::find(&request.method, &target);
        let target = match &link {
            Some(link) => Cow::Owned(file_link::upstream_target(link)),
            None => target,
        };
        let presented = credentials::extract(
            &request.fields,
            query_key.as_deref(),
            query_token.as_deref(),
            None,
            None,
            link,
        );
        let admitted =
            self.admit(presented, sandbox_id, Target::Daemon, &target, None, |_| String::new()).await?;
        if let Some(caller) = admitted.caller.filter(|_| audit::is_mutating(request)) {
            self.audit_sink.record(audit::call(caller, sandbox_id, request, &target, info));
        }
        let cors_disabled = cors::is_disabled(&request.fields);
        Ok(Destination {
            sandbox: admitted.sandbox,
            _permit: admitted.permit,
            revocation: Some(admitted.revocation),
            is_running: admitted.is_running,
            audience: Audience::Daemon,
            target: target.into_owned(),
            request_host: None,
            is_https: false,
            idle_timer: idle_timer(&request.fields),
            prefix: Some(prefix),
            cors: if cors_disabled { Cors::Passthrough } else { Cors::Open },
            set_cookie: None,
        })
    }

    /// Like `dial`, but does not wait for a distant owner. The stream's operations may then fail with a `DialError`.
    pub(crate) async fn dial_for(
        &self,
        request: &Request,
        destination: &Destination,
        info: &RequestInfo,
    ) -> Result<ByteStream, Refusal> {
        let (sandbox, idle_timer) = (&destination.sandbox, destination.idle_timer);
        // WebSockets carry keystrokes, so they stay off the connections for transfers.
        if !request.is_web_socket_upgrade()
            && let Some(tunnel) = self
                .dial
                .dial_early(sandbox, &info.request_id, idle_timer)
                .instrument(info.span.clone())
                .await
        {
            let (dial, sandbox, request_id) = (self.dial.clone(), sandbox.clone(), info.request_id.clone());
            let redial: Redial = Box::pin(async move { dial.dial(&sandbox, &request_id, idle_timer).await });
            let replay = if request.method.is_safe() { Replay::Safe } else { Replay::Unsafe };
            return Ok(Box::new(EarlyTunnel::new(tunnel, replay, redial)));
        }
        self.dial(sandbox, idle_timer, info).await
    }

    pub(crate) async fn dial(
        &self,
        sandbox: &AuthorizedSandbox,
        idle_timer: IdleTimer,
        info: &RequestInfo,
    ) -> Result<ByteStream, Refusal> {
        let request_id = &info.request_id;
        let span = tracing::info_span!(
            "request",
            %request_id,
            sandbox_id = %sandbox.sandbox_id(),
            generation = sandbox.generation().0
        );
        let dialing = async {
            let dialed = self.dial.dial(sandbox, request_id, idle_timer).await;
            dialed.map_err(|error| {
                tracing::debug!(%error, "dial failed");
                Refusal::from(error)
            })
        };
        let dialing = dialing.instrument(span).instrument(info.span.clone());
        timeout(DIAL_TIMEOUT, dialing).await.map_err(|_| Refusal::TimedOut)?
    }

    /// Opens a connection to the API. Pingora uses this only for upgrades, which pass through the same `Gate`
    /// as sandbox upgrades.
    pub(crate) async fn connect_api(&self) -> Result<ByteStream, Refusal> {
        let stream = UnixStream::connect(&self.api_socket).await.map_err(|error| {
            tracing::warn!(%error, socket = %self.api_socket.display(), "the API socket is not responding");
            Refusal::ApiUnavailable
        })?;
        Ok(Box::new(stream))
    }
}

/// Removes a sandbox token from the query. Other values of the same parameter are left for the upstream.
fn take_token(target: &[u8]) -> (Cow<'_, [u8]>, Option<String>) {
    let is_token = |value: &str| value.parse::<SandboxToken>().is_ok();
    target::take_query_parameter_if(target, credentials::QUERY_TOKEN, is_token)
}

/// Monitoring clients send a header so that their requests do not reset the sandbox's idle timer.
fn idle_timer(fields: &Fields) -> IdleTimer {
    if fields.has_value(Name::SkipActivityUpdate, "true") { IdleTimer::Ignore } else { IdleTimer::Reset }
}

/// Returns the original host, if the client's own proxy reports it and asks for it to be trusted.
fn trusted_forwarded_host(fields: &Fields) -> Option<String> {
    let host =
        fields.text(Name::ForwardedHost).filter(|_| fields.has_value(Name::TrustForwardedHost, "true"))?;
    parse_host(host).map(|host| host.text)
}
