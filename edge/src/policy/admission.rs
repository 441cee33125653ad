//! Authenticates and authorizes a request by checking its credentials against the directory's record of the
//! sandbox.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::access::{self, AuthorizedSandbox, Caller, Credential, PreviewGrant, SandboxFacts, Target};
use atoll_api::file_link::SigningSecret;
use atoll_api::ids::SandboxId;
use atoll_api::labels::request_host;
use atoll_api::permissions::Permission;
use atoll_api::sandbox::Phase;
use atoll_api::sandbox_token::ToolboxScope;
use atoll_mesh::dial::{self, DirectoryError};
use tokio::time::timeout;

use crate::gateway::Gateway;
use crate::message::target::split_query;
use crate::policy::cookie::{self, Claim};
use crate::policy::credentials::Presented;
use crate::policy::fair_share::RequestPermit;
use crate::policy::push_credential;
use crate::policy::revocation::Revocation;
use crate::refusal::Refusal;
use crate::telemetry::audit;

const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(10);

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
        let now = unix_now();
        let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let (mut denial, mut is_key_unknown) = (Refusal::Unauthorized, false);
        for presented in presented {
            // Credentials are not validated on a public port, so issue no cookie: the port may become private
            // later.
            let issues_cookie = matches!(presented, Presented::TokenInQuery(_) | Presented::SignedLabel(_))
                && !facts.is_public(target);
            // Likewise, a credential proves nothing on a public port.
            let has_explicit_credential =
                !matches!(presented, Presented::Cookie(_) | Presented::Anonymous) && !facts.is_public(target);
            let key = if let Presented::ApiKey(key) = &presented { Some(key.hash()) } else { None };
            let credential = match presented {
                Presented::ApiKey(key) => match self.api_key(&key).await {
                    Ok(caller) => Credential::Caller(caller),
                    Err(DirectoryError::NotFound) => {
                        is_key_unknown = true;
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                },
                Presented::Login(login) => match self.login(&login).await {
                    Ok(caller) => Credential::Caller(caller),
                    Err(DirectoryError::Unreachable(_)) if denial == Refusal::Unauthorized => {
                        denial = Refusal::Unreachable;
                        continue;
                    }
                    Err(_) => continue,
                },
                Presented::TokenInHeader(hash) | Presented::TokenInQuery(hash) => {
                    Credential::PreviewToken(hash)
                }
                Presented::Cookie(claim) if claim.issued_at_ms() < facts.previews_revoked_at_ms => continue,
                Presented::Cookie(claim) => Credential::SignedPreview(PreviewGrant {
                    sandbox_id: claim.sandbox_id,
                    port: claim.port,
                    expires_at_ms: claim.expires_at_s.saturating_mul(1000),
                }),
                Presented::SignedLabel(_) => match grant.clone() {
                    Some(grant) => Credential::SignedPreview(grant),
                    None => continue,
                },
                Presented::FileLink(link) => {
                    let verify = |secret: &SigningSecret, version| {
                        secret.derive_key(sandbox_id, version).verify(&link)
                    };
                    match self.verify_signed(&facts, link.is_well_formed(), verify).await? {
                        Some(grant) => Credential::FileLink(grant),
                        None => {
                            if denial == Refusal::Unauthorized {
                                denial = Refusal::WrongSignature;
                            }
                            continue;
                        }
                    }
                }
                Presented::SandboxToken(token) => {
                    let verify = |secret: &SigningSecret, version| token.verify(secret, version, sandbox_id);
                    let is_plausible = token.unverified_claims_match(sandbox_id, now_ms);
                    match self.verify_signed(&facts, is_plausible, verify).await {
                        Ok(Some(grant)) => {
                            if let Some(issuer) = grant.issuer(facts.organization_id)
                                && !self.directory.issuer_may(issuer, Permission::WriteSandboxes).await
                            {
                                continue;
                            }
                            Credential::Token(grant, part_of(request_target))
                        }
                        Ok(None) => continue,
                        Err(reason) => {
                            denial = reason;
                            continue;
                        }
                    }
                }
                Presented::Anonymous => Credential::Anonymous,
            };
            match access::authorize(&credential, &facts, target, now_ms) {
                Ok(sandbox) => {
                    let set_cookie = match (issues_cookie, port_of(target)) {
                        (true, Some(port)) => Some(issue(&Claim {
                            sandbox_id,
                            port,
                            expires_at_s: now.as_secs() + cookie::MAX_AGE_S,
                        })),
                        _ => None,
                    };
                    let is_running = facts.phase == Phase::Running;
                    let revocation = Revocation::for_credential(&credential, key, &facts)
                        .filter(|_| !facts.is_public(target));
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

    async fn verify_signed<T>(
        &self,
        facts: &SandboxFacts,
        is_plausible: bool,
        verify: impl Fn(&SigningSecret, u32) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let signing_secret = self.keys.signing_secret();
        let verify = |version| verify(&signing_secret, version);
        let verified = dial::verify_signed(self.directory.as_ref(), facts, is_plausible, verify);
        Ok(timeout(DIRECTORY_TIMEOUT, verified).await.map_err(|_| Refusal::Unreachable)??)
    }

    pub(crate) async fn api_key(
        &self,
        key: &atoll_api::tokens::ApiKey,
    ) -> Result<atoll_api::access::Caller, DirectoryError> {
        let found = timeout(DIRECTORY_TIMEOUT, self.directory.api_key(key)).await;
        found.unwrap_or_else(|_| Err(timeout_error())).map(push_credential::restrict)
    }

    async fn login(
        &self,
        login: &atoll_api::tokens::Login,
    ) -> Result<atoll_api::access::Caller, DirectoryError> {
        timeout(DIRECTORY_TIMEOUT, self.directory.login(login)).await.unwrap_or_else(|_| Err(timeout_error()))
    }

    pub(crate) async fn signed_preview(
        &self,
        token: &atoll_api::tokens::SignedPreviewToken,
    ) -> Result<PreviewGrant, DirectoryError> {
        timeout(DIRECTORY_TIMEOUT, self.directory.signed_preview(token))
            .await
            .unwrap_or_else(|_| Err(timeout_error()))
    }
}

pub struct Admitted {
    pub sandbox: AuthorizedSandbox,
    pub permit: RequestPermit,
    pub revocation: Option<Revocation>,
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

fn timeout_error() -> DirectoryError {
    DirectoryError::Unreachable("timed out".to_owned())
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

pub fn unix_now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
