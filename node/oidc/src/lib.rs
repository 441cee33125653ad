//! Verifies OpenID Connect tokens. Claims are trusted only after the signature has been verified with one of
//! the provider's keys.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod client;
mod endpoints;
mod keys;
mod signature;

use std::collections::HashSet;
use std::sync::{Arc, Once};

use jsonwebtoken::{Algorithm, Validation, decode, decode_header, get_current_timestamp};
use serde::Deserialize;
use serde_json::Value;

pub use client::{Client, Grant, TokenResponse};
use endpoints::Endpoints;
use keys::Keys;

/// The maximum token size. Tokens that list the user's groups can reach about 10 KiB.
pub const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// The accepted algorithms. Symmetric algorithms are never accepted.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];

pub struct Provider {
    endpoints: Endpoints,
    audiences: HashSet<String>,
    keys: Arc<Keys>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserIdentity {
    /// The `sub` claim, which is unique at the provider and never reassigned.
    pub subject: String,
    pub name: Option<String>,
    pub email: Option<String>,
    /// `None` if the token makes no statement about it.
    pub email_verified: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The token has the wrong issuer or audience.
    #[error("the token is not from {issuer}, or not for this service")]
    Foreign { issuer: String },
    #[error("the login has expired; log in again")]
    Expired,
    #[error("the token is not valid: {0}")]
    Invalid(String),
    #[error("the identity provider cannot be reached: {0}")]
    Unreachable(String),
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    sub: String,
    aud: Audience,
    exp: u64,
    name: Option<String>,
    preferred_username: Option<String>,
    email: Option<String>,
    email_verified: Option<Value>,
    /// Entra ID's replacement for `email_verified`: the user's tenant owns the address's domain.
    xms_edov: Option<Value>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Many(Vec<String>),
}

impl Provider {
    /// Creates a verifier. `issuer` must match the provider's issuer exactly, and tokens must name one of the
    /// `audiences`.
    pub fn new(
        issuer: &str,
        audiences: impl IntoIterator<Item = String>,
        http: reqwest::Client,
    ) -> Result<Provider, String> {
        static INSTALLED: Once = Once::new();
        INSTALLED.call_once(|| {
            let _ = signature::PROVIDER.install_default();
        });
        if !endpoints::is_secure(issuer) {
            return Err("it must begin with https://".to_owned());
        }
        let endpoints = Endpoints { issuer: issuer.to_owned(), http };
        let keys = Keys::new(endpoints.clone());
        Ok(Provider { endpoints, audiences: audiences.into_iter().collect(), keys })
    }

    pub fn issuer(&self) -> &str {
        &self.endpoints.issuer
    }

    pub async fn identify(&self, token: &str) -> Result<UserIdentity, LoginError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(LoginError::Invalid(format!("it has more than {TOKEN_BYTES_MAX} bytes")));
        }
        // Check the unverified claims first, so that tokens for other services never trigger a key fetch.
        let unverified: Claims = jsonwebtoken::dangerous::insecure_decode_claims(token).map_err(invalid)?;
        self.check_claims(&unverified)?;
        let header = decode_header(token).map_err(invalid)?;
        if !ALGORITHMS.contains(&header.alg) {
            return Err(LoginError::Invalid(format!("it is signed by {:?}", header.alg)));
        }
        let key = self.keys.find(header.kid.as_deref(), header.alg).await?;
        let mut validation = Validation::new(header.alg);
        validation.validate_nbf = true;
        validation.set_issuer(&[&self.endpoints.issuer]);
        validation.aud = Some(self.audiences.clone());
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        let claims = decode::<Claims>(token, &key, &validation).map_err(invalid)?.claims;
        let text = |text: Option<String>| text.filter(|text| !text.trim().is_empty());
        Ok(UserIdentity {
            subject: claims.sub,
            name: text(claims.name).or(text(claims.preferred_username)),
            email: text(claims.email),
            email_verified: claims.email_verified.or(claims.xms_edov).as_ref().map(is_true),
        })
    }

    fn check_claims(&self, claims: &Claims) -> Result<(), LoginError> {
        let audience_matches = match &claims.aud {
            Audience::One(one) => self.audiences.contains(one),
            Audience::Many(many) => many.iter().any(|one| self.audiences.contains(one)),
        };
        if claims.iss != self.endpoints.issuer || !audience_matches {
            return Err(LoginError::Foreign { issuer: self.endpoints.issuer.clone() });
        }
        if claims.exp.saturating_add(Validation::default().leeway) < get_current_timestamp() {
            return Err(LoginError::Expired);
        }
        Ok(())
    }
}

/// Returns the token's expiry in Unix seconds. Does not check the signature, so the token must already be
/// verified.
pub fn expires_at(token: &str) -> Option<u64> {
    jsonwebtoken::dangerous::insecure_decode_claims::<Claims>(token).ok().map(|claims| claims.exp)
}

/// Reads a boolean claim, which some providers send as a string.
fn is_true(claim: &Value) -> bool {
    claim.as_bool().unwrap_or_else(|| matches!(claim.as_str(), Some("true" | "1")))
}

fn invalid(error: jsonwebtoken::errors::Error) -> LoginError {
    use jsonwebtoken::errors::ErrorKind;
    match error.kind() {
        ErrorKind::ExpiredSignature => LoginError::Expired,
        _ => LoginError::Invalid(error.to_string()),
    }
}

#[cfg(test)]
mod tests;
