//! Admits a request if one of its credentials is valid and grants access to the target.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::access::{self, AuthorizedSandbox, Caller, Credential, PreviewGrant, SandboxFacts, Target};
use atoll_api::ids::SandboxId;
use atoll_api::labels::request_host;
use atoll_api::sandbox::Phase;
use atoll_api::sandbox_token::ToolboxScope;
use tokio::time::timeout;

use crate::gateway::Gateway;
use crate::message::target::split_query;
use crate::policy::authentication::Authenticated;
use crate::policy::cookie::{self, Claim, Source};
use crate::policy::credentials::Presented;
use crate::policy::fair_share::RequestPermit;
use crate::policy::revocation::{Admission, Revocation};
use crate::refusal::Refusal;
use crate::telemetry::audit;

pub const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(10);

impl Gateway {
    /// Tries the credentials in order; the first valid one admits the request. If there is none, returns the most
    /// specific denial. `request_target` is the request target for the sandbox.
    pub(crate) async fn admit(
        &self,
        presented: Vec<Presented>,
        sandbox_id: SandboxId,
        target: Target,
        request_target: &[u8],
        grant: Option<PreviewGrant>,
        issue: impl Fn(&Claim) -> String,
    ) -> Result<Admitted, Refusal> {
        let facts = self.facts(sandbox_id).await?;
        let (now_ms, scope) = (unix_now_ms(), part_of(request_target));
        let (mut denial, mut is_key_unknown) = (Refusal::Unauthorized, false);
        for presented in presented {
            let result = self.authenticate(&presented, &facts, scope, grant.as_ref(), now_ms).await;
            let Authenticated { credential, issuer } = match result {
                Ok(Some(authenticated)) => authenticated,
                Ok(None) => {
                    is_key_unknown |= matches!(presented, Presented::ApiKey(_));
                    if matches!(presented, Presented::FileLink(_)) && denial == Refusal::Unauthorized {
                        denial = Refusal::WrongSignature;
                    }
                    continue;
                }
                Err(reason) if matches!(presented, Presented::ApiKey(_)) => return Err(reason),
                Err(reason) => {
                    denial = reason;
                    continue;
                }
            };
            match access::authorize(&credential, &facts, target, now_ms) {
                Ok(sandbox) => {
                    // A credential proves nothing on a public port, which may become private later.
                    let is_private = !facts.is_public(target);
                    let has_explicit_credential =
                        is_private && !matches!(presented, Presented::Cookie(_) | Presented::Anonymous);
                    let source =
                        is_private.then(|| self.cookie_source(&presented, &credential, target)).flatten();
                    let set_cookie = source.zip(port_of(target)).map(|(source, port)| {
                        issue(&Claim {
                            sandbox_id,
                            port,
                            expires_at_s: now_ms / 1000 + cookie::MAX_AGE_S,
                            source,
                        })
                    });
                    let is_running = facts.phase == Phase::Running;
                    let admission = Admission { presented, issuer, sandbox_id, target, scope, at_ms: now_ms };
                    let revocation = Revocation::Denied(admission);
                    let caller = (target == Target::Daemon).then(|| audit::caller_for(credential, &facts));
                    let permit = self
                        .fair_share
                        .try_acquire(facts.organization_id, sandbox_id)
                        .ok_or(Refusal::Overloaded)?;
                    let pattern_and_port = facts.request_host.as_deref().zip(port_of(target));
                    return Ok(Admitted {
                        sandbox,
                        permit,
                        revocation,
                        is_running,
                        is_e2b: facts.is_e2b,
                        has_explicit_credential,
                        is_key_unknown,
                        set_cookie,
                        caller,
                        is_https: port_of(target).is_some_and(|port| facts.https_ports.contains(&port)),
                        request_host: pattern_and_port
                            .and_then(|(pattern, port)| request_host::expand(pattern, port)),
                    });
                }
                // Keep the first specific reason. The final, anonymous attempt gives a less useful one.
                Err(reason) if denial == Refusal::Unauthorized => denial = reason.into(),
                Err(_) => {}
            }
        }
        Err(denial)
    }

    pub(crate) async fn facts(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, Refusal> {
        if let Some(facts) = self.directory.sandbox_cached(sandbox_id) {
            return Ok(facts);
        }
        let found = timeout(DIRECTORY_TIMEOUT, self.directory.sandbox(sandbox_id)).await;
        Ok(found.map_err(|_| Refusal::Unreachable)??)
    }

    /// Returns `None` unless the credential is exchanged for a cookie.
    fn cookie_source(
        &self,
        presented: &Presented,
        credential: &Credential,
        target: Target,
    ) -> Option<Source> {
        match (presented, credential) {
            (Presented::TokenInQuery(_), Credential::Token(grant, _)) => {
                Some(Source::Token(grant.narrow(&self.keys.signing_secret(), target)))
            }
            (Presented::SignedLabel(token), _) if self.directory.is_upgraded() => {
                Some(Source::SignedUrl(token.clone()))
            }
            (Presented::SignedLabel(_) | Presented::LegacyTokenInQuery(_), _) => Some(Source::Legacy),
            _ => None,
        }
    }
}

pub struct Admitted {
    pub sandbox: AuthorizedSandbox,
    pub permit: RequestPermit,
    pub revocation: Revocation,
    pub is_running: bool,
    pub is_e2b: bool,
    /// Whether the client explicitly presented a valid credential, other than a cookie, for a private target.
    pub has_explicit_credential: bool,
    /// Whether the client presented an API key that the cluster does not recognize.
    pub is_key_unknown: bool,
    /// The session cookie to issue in exchange for the credential.
    pub set_cookie: Option<String>,
    /// The caller to audit, for toolbox requests.
    pub caller: Option<Caller>,
    /// The `Host` that the sandbox's owner has chosen for its servers.
    pub request_host: Option<String>,
    /// Whether the port is declared to speak HTTPS.
    pub is_https: bool,
}

fn part_of(target: &[u8]) -> ToolboxScope {
    ToolboxScope::for_path(&String::from_utf8_lossy(split_query(target).0))
}

fn port_of(target: Target) -> Option<u16> {
    match target {
        Target::Daemon => Some(access::DAEMON_PORT),
        Target::Port(port) => Some(port),
    }
}

pub fn unix_now_ms() -> u64 {
    u64::try_from(unix_now().as_millis()).unwrap_or(u64::MAX)
}

pub fn unix_now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
