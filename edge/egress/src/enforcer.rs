//! Applies egress rules and secret scopes to one connection and its requests, and logs the decisions.

use std::net::SocketAddrV4;
use std::sync::Arc;

use atoll_api::egress::{
    Decision, EgressEvent, HTTP_PORTS, HttpRequest, Protocol, Reason, RuleSource, Ruleset, Verdict,
};
use http::header::{HOST, UPGRADE};
use http::uri::Authority;
use http::{HeaderValue, Method, Request, Uri, Version};
use tokio::sync::watch;

use crate::placeholders::has_placeholder;
use crate::{Guest, Secret};

/// Some servers let these headers replace the method or the path.
const OVERRIDE_HEADERS: [&str; 5] =
    ["x-http-method-override", "x-http-method", "x-method-override", "x-original-url", "x-rewrite-url"];
const LOGGED_CHARS_MAX: usize = 256;
const WRONG_HOST: Decision<'static> =
    Decision::platform_denial("Host must be valid and match the TLS server name");
const NO_TUNNELS: Decision<'static> = Decision::platform_denial("HTTP rules do not allow CONNECT");

/// The original destination of a sandbox's connection.
#[derive(Debug, Clone)]
pub struct Destination {
    pub address: SocketAddrV4,
    /// The names that the sandbox resolved to this address, newest first.
    pub names: Vec<String>,
}

#[derive(Clone)]
pub(crate) struct Enforcer {
    pub(crate) guest: Arc<dyn Guest>,
    pub(crate) destination: Destination,
    /// `None` for plain HTTP, and for TLS without SNI.
    pub(crate) server_name: Option<String>,
    rules: watch::Receiver<Arc<Ruleset>>,
}

/// The explanation that the client receives.
pub(crate) struct Denied(pub(crate) String);

pub(crate) struct Admitted {
    host: Option<String>,
    request: HttpRequest,
    /// The secrets to inject.
    pub(crate) secrets: Vec<Secret>,
    /// The host's other secrets, which are only masked in the response.
    pub(crate) out_of_scope: Vec<Secret>,
}

impl Enforcer {
    pub(crate) fn new(guest: Arc<dyn Guest>, destination: Destination) -> Enforcer {
        Enforcer { rules: guest.rules(), guest, destination, server_name: None }
    }

    pub(crate) fn rules(&self) -> Arc<Ruleset> {
        self.rules.borrow().clone()
    }

    /// Returns whether the sandbox has been given a CA to trust.
    pub(crate) fn terminates_tls(&self) -> bool {
        self.rules().needs_interception() || !self.guest.secrets().is_empty()
    }

    /// Returns whether the host matters. Otherwise the firewall has already decided.
    pub(crate) fn checks_names(&self, rules: &Ruleset) -> bool {
        rules.needs_interception() || !rules.allows_address(*self.destination.address.ip())
    }

    /// Decides whether the connection may pass through, must be inspected, or is denied.
    pub(crate) fn decide_connection<'a>(&self, rules: &'a Ruleset) -> Decision<'a> {
        if !self.checks_names(rules) {
            return self.firewall_decision(rules);
        }
        let address = *self.destination.address.ip();
        let hosts = self.hosts(self.server_name.as_deref());
        let decision = Decision::strictest(hosts.map(|host| rules.connection(host, address)));
        // A fully allowed host may share its server with one that has HTTP rules, so `Host` must be checked.
        let is_shared = rules.has_http_rules() && !rules.allows_address(address) && self.is_http_port();
        match decision.verdict == Verdict::Allow && is_shared {
            true => Decision { verdict: Verdict::Inspect, ..decision },
            false => decision,
        }
    }

    fn is_http_port(&self) -> bool {
        let port = self.destination.address.port();
        HTTP_PORTS.contains(&port)
            || self.guest.secrets().iter().flat_map(|it| &it.hosts).any(|it| it.port == port)
    }

    /// Explains why the firewall let the connection reach the proxy.
    pub(crate) fn firewall_decision<'a>(&self, rules: &'a Ruleset) -> Decision<'a> {
        let Destination { address, names } = &self.destination;
        Decision {
            verdict: Verdict::Allow,
            ..rules.connection(names.first().map(String::as_str), *address.ip())
        }
    }

    pub(crate) fn log_connection(&self, decision: &Decision<'_>) {
        if self.rules().logs() {
            let host = self.server_name.as_ref().or(self.destination.names.first()).cloned();
            self.guest.record(EgressEvent { host, ..self.event(Protocol::Tcp, decision) });
        }
    }

    /// Returns the secrets that the TLS server may receive.
    pub(crate) fn secrets(&self) -> Vec<Secret> {
        let Some(host) = &self.server_name else { return Vec::new() };
        let mut secrets = self.guest.secrets();
        let port = self.destination.address.port();
        let precedence = |secret: &Secret| secret.rule.as_ref()?.precedence(host, port);
        let highest = secrets.iter().filter_map(precedence).max();
        secrets
            .retain(|secret| secret.rule.is_none() || (highest.is_some() && precedence(secret) == highest));
        secrets.retain(|secret| secret.allows_host(host, port));
        secrets
    }

    /// Decides and logs a request. If the decision depends on the path, the path is normalized in place.
    pub(crate) fn admit<B>(&self, request: &mut Request<B>) -> Result<Admitted, Denied> {
        let rules = self.rules();
        self.add_missing_host(request);
        let admitted = self.describe(request);
        let scope = self.violated_scope(request, &admitted);
        let decision = match (self.decide_request(&rules, &admitted), &scope) {
            (decision, _) if decision.verdict == Verdict::Deny => decision,
            _ if rules.has_http_rules() && request.method() == Method::CONNECT => NO_TUNNELS,
            (_, Some(scope)) => {
                Decision { verdict: Verdict::Deny, source: RuleSource::Secret, reason: Reason::Other(scope) }
            }
            (decision, None) => decision,
        };
        if rules.logs() {
            self.log_request(request.method(), &admitted, &decision);
        }
        if decision.verdict == Verdict::Deny {
            return Err(Denied::by(&decision));
        }
        if self.depends_on_path(&rules, &admitted) {
            set_path(request.uri_mut(), admitted.request.path())
                .map_err(|error| Denied(error.to_string()))?;
        }
        // An upgrade to another protocol, such as h2c, could carry requests that no rule sees.
        let hides_requests = |protocols: &HeaderValue| match rules.has_http_rules() {
            true => !protocols.as_bytes().eq_ignore_ascii_case(b"websocket"),
            false => protocols.as_bytes().windows(3).any(|name| name.eq_ignore_ascii_case(b"h2c")),
        };
        if self.checks_names(&rules) && request.headers().get_all(UPGRADE).iter().any(hides_requests) {
            request.headers_mut().remove(UPGRADE);
        }
        Ok(admitted)
    }

    /// Completes when the rules no longer allow an uninspected connection, or the request that `upgraded` it.
    pub(crate) async fn revoked(&self, upgraded: Option<&Admitted>) {
        let is_revoked = |rules: &Arc<Ruleset>| match upgraded {
            Some(admitted) => self.decide_request(rules, admitted).verdict != Verdict::Allow,
            None => self.decide_connection(rules).verdict != Verdict::Allow,
        };
        // The connection also ends if the rules are no longer updated.
        let _ = self.rules.clone().wait_for(is_revoked).await;
    }

    /// Returns the hosts that must all be allowed. A client can claim any name, so the claim stands alone only if
    /// the name resolved to this address.
    fn hosts<'a>(&'a self, claimed: Option<&'a str>) -> impl Iterator<Item = Option<&'a str>> {
        let names = &self.destination.names;
        let is_resolved = names.iter().any(|name| Some(name.as_str()) == claimed);
        let others = names.iter().filter(move |_| !is_resolved).map(String::as_str);
        claimed.into_iter().chain(others).map(Some).chain(names.is_empty().then_some(None))
    }

    /// HTTP/1.0 does not require `Host`. Without the header, the server would choose a site that no rule has seen.
    fn add_missing_host<B>(&self, request: &mut Request<B>) {
        if request.version() != Version::HTTP_10
            || request.headers().contains_key(HOST)
            || request.uri().authority().is_some()
        {
            return;
        }
        let Destination { address, names } = &self.destination;
        let name = self.server_name.as_ref().or(names.first());
        let name = name.cloned().unwrap_or_else(|| address.ip().to_string());
        let host = match address.port() {
            80 | 443 => name,
            port => format!("{name}:{port}"),
        };
        if let Ok(host) = HeaderValue::try_from(host) {
            request.headers_mut().insert(HOST, host);
        }
    }

    fn describe<B>(&self, original: &Request<B>) -> Admitted {
        let mut request = HttpRequest::new(original.method().as_str(), original.uri().path());
        let candidates = self.secrets();
        // Rules set their headers only after this decision.
        let added = candidates.iter().filter_map(|secret| Some(secret.rule.as_ref()?.header.as_str()));
        if original.headers().keys().map(|name| name.as_str()).chain(added).any(is_override_header) {
            request = request.into_ambiguous();
        }
        // A request for a host other than the verified one gets no secrets, which prevents domain fronting.
        let host = host_of(original).filter(|host| self.server_name.as_ref().is_none_or(|name| name == host));
        let port = self.destination.address.port();
        let (secrets, out_of_scope) = match &host {
            Some(host) => candidates.into_iter().partition(|it| it.allows_request(host, port, &request)),
            None => Default::default(),
        };
        Admitted { host, request, secrets, out_of_scope }
    }

    fn decide_request<'a>(&self, rules: &'a Ruleset, admitted: &Admitted) -> Decision<'a> {
        let decide = |host| rules.request(host, *self.destination.address.ip(), &admitted.request);
        match admitted.host.as_deref() {
            _ if !self.checks_names(rules) => self.firewall_decision(rules),
            None => WRONG_HOST,
            host => Decision::strictest(self.hosts(host).map(decide)),
        }
    }

    /// Describes the scope of a secret that the request uses although it is out of scope.
    fn violated_scope<B>(&self, request: &Request<B>, admitted: &Admitted) -> Option<String> {
        let secret = admitted.out_of_scope.iter().find(|secret| has_placeholder(request, secret))?;
        let (host, port) = (admitted.host.as_ref()?, self.destination.address.port());
        let scopes = secret.hosts.iter().filter(|it| it.matches(host, port)).map(ToString::to_string);
        Some(truncate(&format!("only {}", scopes.collect::<Vec<_>>().join(", "))))
    }

    fn depends_on_path(&self, rules: &Ruleset, admitted: &Admitted) -> bool {
        let is_inspected =
            |host| rules.connection(host, *self.destination.address.ip()).verdict == Verdict::Inspect;
        admitted.secrets.iter().flat_map(|secret| &secret.hosts).any(|host| !host.scope.is_unlimited())
            || self.hosts(admitted.host.as_deref()).any(is_inspected)
    }

    /// Runs before secrets are injected, and omits the query, headers and body.
    fn log_request(&self, method: &Method, admitted: &Admitted, decision: &Decision<'_>) {
        self.guest.record(EgressEvent {
            host: admitted.host.as_deref().or(self.server_name.as_deref()).map(truncate),
            method: Some(truncate(method.as_str())),
            path: Some(truncate(admitted.request.path())),
            ..self.event(Protocol::Http, decision)
        });
    }

    fn event(&self, protocol: Protocol, decision: &Decision<'_>) -> EgressEvent {
        let to = self.destination.address;
        EgressEvent { address: Some(*to.ip()), port: Some(to.port()), ..EgressEvent::new(protocol, decision) }
    }
}

impl Denied {
    pub(crate) fn by(decision: &Decision<'_>) -> Denied {
        Denied(format!("egress denied by the {} rule \"{}\"", decision.source, decision.reason))
    }
}

/// Treats `_` as `-`, because CGI-style servers map both to the same variable name.
fn is_override_header(name: &str) -> bool {
    OVERRIDE_HEADERS.iter().any(|known| known.split('-').eq(name.split(['-', '_'])))
}

/// Returns the lowercase host, or `None` unless the URI and all `Host` headers agree on one.
fn host_of<B>(request: &Request<B>) -> Option<String> {
    let headers =
        request.headers().get_all(HOST).iter().map(|host| Authority::try_from(host.as_bytes()).ok());
    let mut hosts = headers.chain(request.uri().authority().cloned().map(Some)).map(|authority| {
        let authority = authority.filter(|authority| !authority.as_str().contains('@'))?;
        Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
    });
    let first = hosts.next()??;
    hosts.all(|host| host.as_ref() == Some(&first)).then_some(first)
}

fn set_path(uri: &mut Uri, path: &str) -> Result<(), http::Error> {
    if uri.path() != path {
        let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        *uri = http::uri::Builder::from(uri.clone()).path_and_query(target).build()?;
    }
    Ok(())
}

fn truncate(text: &str) -> String {
    text.chars().take(LOGGED_CHARS_MAX).collect()
}
