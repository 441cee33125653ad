//! Verifies one presented credential against the directory.

use atoll_api::access::{Caller, Credential, FileGrant, Issuer, PreviewGrant, SandboxFacts};
use atoll_api::file_link::{FileLink, SigningSecret};
use atoll_api::permissions::Permission;
use atoll_api::sandbox_token::ToolboxScope;
use atoll_api::tokens::{ApiKey, SignedPreviewToken};
use atoll_mesh::dial::{self, DirectoryError};
use tokio::time::timeout;

use crate::gateway::Gateway;
use crate::policy::admission::DIRECTORY_TIMEOUT;
use crate::policy::cookie::{Claim, Source};
use crate::policy::credentials::Presented;
use crate::policy::push_credential;
use crate::refusal::Refusal;

/// A genuine credential that has not been revoked. It may have expired, or be meant for another target.
pub struct Authenticated {
    pub credential: Credential,
    /// The issuer that the credential ends with, unless the directory revokes the credential itself.
    pub issuer: Option<Issuer>,
}

impl From<Credential> for Authenticated {
    fn from(credential: Credential) -> Authenticated {
        Authenticated { credential, issuer: None }
    }
}

impl Gateway {
    /// Returns `None` for an invalid credential, and an error if a lookup fails. `grant` is the record of the request's
    /// signed URL, if the caller has already looked it up.
    pub(crate) async fn authenticate(
        &self,
        presented: &Presented,
        facts: &SandboxFacts,
        scope: ToolboxScope,
        grant: Option<&PreviewGrant>,
        now_ms: u64,
    ) -> Result<Option<Authenticated>, Refusal> {
        let from_caller = |caller: Caller, key| {
            let issuer = Some(caller.issuer(key));
            Some(Authenticated { credential: Credential::Caller(caller), issuer })
        };
        let legacy = |hash| {
            Some(Credential::LegacyPreviewToken { hash, is_upgraded: self.directory.is_upgraded() }.into())
        };
        let derived = match presented {
            Presented::ApiKey(key) => {
                return Ok(
                    found(self.api_key(key).await)?.and_then(|caller| from_caller(caller, Some(key.hash())))
                );
            }
            Presented::Login(login) => {
                return match with_timeout(self.directory.login(login)).await {
                    Ok(caller) => Ok(from_caller(caller, None)),
                    Err(DirectoryError::Unreachable(_)) => Err(Refusal::Unreachable),
                    Err(_) => Ok(None),
                };
            }
            Presented::LegacyTokenInHeader(hash) | Presented::LegacyTokenInQuery(hash) => legacy(*hash),
            Presented::Cookie(claim @ Claim { source: Source::Legacy, .. }) => {
                legacy(facts.preview_token_hash)
                    .filter(|_| claim.issued_at_ms() >= facts.previews_revoked_at_ms)
            }
            Presented::SignedLabel(token)
            | Presented::Cookie(Claim { source: Source::SignedUrl(token), .. }) => {
                let grant = match grant {
                    Some(grant) => Some(grant.clone()),
                    None => found(self.signed_preview(token).await)?,
                };
                grant.map(|grant| Credential::SignedPreview(grant).into())
            }
            Presented::SandboxToken(token)
            | Presented::TokenInQuery(token)
            | Presented::Cookie(Claim { source: Source::Token(token), .. }) => {
                let verify =
                    |secret: &SigningSecret, version| token.verify(secret, version, facts.sandbox_id);
                let is_plausible = token.unverified_claims_match(facts.sandbox_id, now_ms);
                self.verify_signed(facts, is_plausible, verify).await?.map(|grant| Authenticated {
                    issuer: grant.issuer(facts.organization_id),
                    credential: Credential::Token(grant, scope),
                })
            }
            Presented::FileLink(link) => Box::pin(self.verify_file_link(link, facts))
                .await?
                .map(|(grant, issuer)| Authenticated { credential: Credential::FileLink(grant), issuer }),
            Presented::Anonymous => Some(Credential::Anonymous.into()),
        };
        let is_revoked = !self.may_use_sandboxes(derived.as_ref().and_then(|derived| derived.issuer)).await;
        Ok(derived.filter(|_| !is_revoked))
    }

    pub(crate) async fn may_use_sandboxes(&self, issuer: Option<Issuer>) -> bool {
        match issuer {
            Some(issuer) => self.directory.issuer_may(issuer, &[Permission::WriteSandboxes]).await,
            None => true,
        }
    }

    async fn verify_file_link(
        &self,
        link: &FileLink,
        facts: &SandboxFacts,
    ) -> Result<Option<(FileGrant, Option<Issuer>)>, Refusal> {
        if !link.is_well_formed() {
            return Ok(None);
        }
        let verify = |secret: &SigningSecret, version, issuer| {
            Some((secret.derive_key(facts.sandbox_id, version, issuer).verify(link)?, issuer))
        };
        if !self.directory.is_upgraded()
            && let Some(shared) =
                self.verify_signed(facts, true, |secret, version| verify(secret, version, None)).await?
        {
            return Ok(Some(shared));
        }
        self.find_signer(facts, |secret, facts, issuer| {
            verify(secret, facts.signing_key_version, Some(issuer))
        })
        .await
    }

    /// Verifies a link that a client has signed. A link does not name its issuer, so this tries each issuer of the
    /// organization.
    pub(crate) async fn find_signer<T>(
        &self,
        facts: &SandboxFacts,
        verify: impl Fn(&SigningSecret, &SandboxFacts, Issuer) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let issuers = self.directory.issuers(facts.organization_id);
        if let Some(found) = self.try_issuers(facts, &issuers, &verify).await {
            return Ok(Some(found));
        }
        // The local replicas may not have seen a new issuer or a key rotation yet.
        let latest = with_timeout(self.directory.sandbox_consistent(facts.sandbox_id));
        let (latest, ()) = tokio::join!(latest, self.directory.refresh_issuers());
        let (latest, latest_issuers) = (latest?, self.directory.issuers(facts.organization_id));
        if latest.signing_key_version == facts.signing_key_version && latest_issuers == issuers {
            return Ok(None);
        }
        Ok(self.try_issuers(&latest, &latest_issuers, &verify).await)
    }

    async fn try_issuers<T>(
        &self,
        facts: &SandboxFacts,
        issuers: &[Issuer],
        verify: &impl Fn(&SigningSecret, &SandboxFacts, Issuer) -> Option<T>,
    ) -> Option<T> {
        let secret = self.keys.signing_secret();
        for issuer in issuers {
            if let Some(found) = verify(&secret, facts, *issuer) {
                return Some(found);
            }
            // An organization can have thousands of keys, and other requests share this thread.
            tokio::task::coop::consume_budget().await;
        }
        None
    }

    async fn verify_signed<T>(
        &self,
        facts: &SandboxFacts,
        is_plausible: bool,
        verify: impl Fn(&SigningSecret, u32) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let signing_secret = self.keys.signing_secret();
        let verify = |version| verify(&signing_secret, version);
        Ok(with_timeout(dial::verify_signed(self.directory.as_ref(), facts, is_plausible, verify)).await?)
    }

    pub(crate) async fn api_key(&self, key: &ApiKey) -> Result<Caller, DirectoryError> {
        with_timeout(self.directory.api_key(key)).await.map(push_credential::restrict)
    }

    pub(crate) async fn signed_preview(
        &self,
        token: &SignedPreviewToken,
    ) -> Result<PreviewGrant, DirectoryError> {
        with_timeout(self.directory.signed_preview(token)).await
    }
}

async fn with_timeout<T>(
    lookup: impl Future<Output = Result<T, DirectoryError>>,
) -> Result<T, DirectoryError> {
    let result = timeout(DIRECTORY_TIMEOUT, lookup).await;
    result.unwrap_or_else(|_| Err(DirectoryError::Unreachable("timed out".to_owned())))
}

fn found<T>(result: Result<T, DirectoryError>) -> Result<Option<T>, DirectoryError> {
    match result {
        Err(DirectoryError::NotFound) => Ok(None),
        result => result.map(Some),
    }
}
