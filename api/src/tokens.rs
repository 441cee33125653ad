//! Credentials: API keys, SSH tokens and preview tokens. Only their SHA-256 hashes are stored.
//!
//! SSH tokens and signed preview tokens start with their region in base 36, so that any node can route the
//! lookup.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::ids::{OrganizationId, ParseIdError, RegionOrdinal, SandboxId};

/// SHA-256 of a token's text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TokenHash([u8; 32]);

impl TokenHash {
    pub fn of(token: &str) -> TokenHash {
        TokenHash(Sha256::digest(token.as_bytes()).into())
    }

    pub fn to_hex(self) -> String {
        hex::encode(self.0)
    }

    /// Returns a public identifier of the token, from which neither the token nor its full hash can be recovered.
    pub fn id(self) -> uuid::Uuid {
        let prefix = self.0.first_chunk().expect("a hash is longer than a UUID");
        uuid::Builder::from_random_bytes(*prefix).into_uuid()
    }
}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}…", hex::encode(&self.0[..4]))
    }
}

macro_rules! secret_text {
    ($(#[$doc:meta])* $name:ident, $what:literal, $expected:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq)]
        pub struct $name(String);

        impl $name {
            /// Returns the plaintext secret. Never log it.
            pub fn reveal(&self) -> &str {
                &self.0
            }

            pub fn hash(&self) -> TokenHash {
                TokenHash::of(&self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let check: fn(&str) -> bool = $check;
                check(text)
                    .then(|| $name(text.to_owned()))
                    .ok_or(ParseIdError { what: $what, expected: $expected })
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:?})"), self.hash())
            }
        }
    };
}

secret_text!(
    /// `dtn_` and 64 hex digits.
    ApiKey, "API key", "dtn_ and 64 hex digits",
    |t| t.strip_prefix("dtn_").is_some_and(|h| h.len() == 64 && h.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b)))
);
secret_text!(
    /// The SSH user name: 32 characters from `a-z0-9`. The first two encode the region.
    SshToken, "SSH token", "32 of a-z and 0-9",
    |t| t.len() == 32 && t.bytes().all(is_base36)
);
secret_text!(
    /// The host label of a signed preview URL: 16 characters from `a-z0-9`. The first two encode the region.
    SignedPreviewToken, "signed preview token", "16 of a-z and 0-9",
    |t| t.len() == 16 && t.bytes().all(is_base36)
);
secret_text!(
    /// The preview token of releases before 0.6.0, which has no issuer: 32 characters from `a-z0-9`. It is derived,
    /// never stored.
    PreviewToken, "preview token", "32 of a-z and 0-9",
    |t| t.len() == 32 && t.bytes().all(is_base36)
);

/// Separates a JWT from an organization ID. The character is valid in a bearer token but never occurs in a
/// JWT.
const ORGANIZATION_SEPARATOR: char = '~';

/// A JWT from the identity provider, and the organization that the user acts in. `None` selects the user's
/// personal organization.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    token: String,
    pub organization: Option<OrganizationId>,
}

impl Login {
    /// Checks only that `token` has the three non-empty parts of a JWT, not its signature. The token may have
    /// an organization suffix from [`Login::with_organization`], which `organization` overrides.
    pub fn parse(token: &str, organization: Option<OrganizationId>) -> Option<Login> {
        let (token, suffix) = match token.split_once(ORGANIZATION_SEPARATOR) {
            Some((token, id)) => (token, Some(OrganizationId(id.parse().ok()?))),
            None => (token, None),
        };
        let is_part = |part: &str| {
            !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
        };
        let is_jwt = token.split('.').count() == 3 && token.split('.').all(is_part);
        is_jwt.then(|| Login { token: token.to_owned(), organization: organization.or(suffix) })
    }

    /// Returns the token with the organization appended, for clients that cannot send the organization
    /// separately.
    pub fn with_organization(&self) -> String {
        match self.organization {
            Some(id) => format!("{}{ORGANIZATION_SEPARATOR}{id}", self.token),
            None => self.token.clone(),
        }
    }

    /// Returns the plaintext token. Never log it.
    pub fn reveal(&self) -> &str {
        &self.token
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({:?}, {:?})", TokenHash::of(&self.token), self.organization)
    }
}

impl ApiKey {
    pub fn from_random(random: [u8; 32]) -> ApiKey {
        ApiKey(format!("dtn_{}", hex::encode(random)))
    }
}

impl SshToken {
    pub fn from_random(region: RegionOrdinal, random: [u8; 30]) -> SshToken {
        SshToken(with_region_prefix(region, &random))
    }

    pub fn region(&self) -> RegionOrdinal {
        region_of(&self.0)
    }
}

impl SignedPreviewToken {
    pub fn from_random(region: RegionOrdinal, random: [u8; 14]) -> SignedPreviewToken {
        SignedPreviewToken(with_region_prefix(region, &random))
    }

    pub fn region(&self) -> RegionOrdinal {
        region_of(&self.0)
    }
}

impl PreviewToken {
    /// Computes the HMAC-SHA-256 of the sandbox ID under the cluster secret, so any node can derive the token
    /// without storing it.
    pub fn derive(cluster_secret: &[u8; 32], sandbox_id: SandboxId) -> PreviewToken {
        use hmac::{KeyInit, Mac};
        let mut mac =
            hmac::Hmac::<Sha256>::new_from_slice(cluster_secret).expect("HMAC takes a key of any length");
        mac.update(b"atoll preview token 1");
        mac.update(sandbox_id.to_string().as_bytes());
        let digest: [u8; 32] = mac.finalize().into_bytes().into();
        PreviewToken(digest.iter().map(|b| base36_digit(*b)).collect())
    }
}

fn is_base36(b: u8) -> bool {
    b.is_ascii_digit() || b.is_ascii_lowercase()
}

/// Maps a random byte to a base-36 digit. The modulo bias (7/256 versus 8/256) costs less than 0.02 of the
/// 5.17 bits per digit.
fn base36_digit(byte: u8) -> char {
    char::from(b"0123456789abcdefghijklmnopqrstuvwxyz"[usize::from(byte) % 36])
}

fn with_region_prefix(region: RegionOrdinal, random: &[u8]) -> String {
    let prefix = region.to_base36();
    prefix.iter().map(|b| char::from(*b)).chain(random.iter().map(|b| base36_digit(*b))).collect()
}

fn region_of(token: &str) -> RegionOrdinal {
    let bytes = token.as_bytes();
    RegionOrdinal::from_base36([bytes[0], bytes[1]]).expect("the parser admits only base-36 digits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_encode_region() {
        let region = RegionOrdinal::new(37).unwrap();

        let ssh = SshToken::from_random(region, [255; 30]);
        let preview = SignedPreviewToken::from_random(region, [3; 14]);

        assert_eq!(ssh.reveal().parse::<SshToken>().unwrap().region(), region);
        assert_eq!(preview.reveal().parse::<SignedPreviewToken>().unwrap().region(), region);
    }

    #[test]
    fn debug_output_redacts_secret() {
        let key = ApiKey::from_random([7; 32]);

        assert!(!format!("{key:?}").contains("0707"));
    }

    #[test]
    fn preview_token_depends_on_secret_and_sandbox() {
        let id = |n| SandboxId::new(RegionOrdinal::new(0).unwrap(), [n; 14]);

        let token = PreviewToken::derive(&[1; 32], id(1));

        assert_eq!(token, PreviewToken::derive(&[1; 32], id(1)));
        assert_ne!(token, PreviewToken::derive(&[1; 32], id(2)));
        assert_ne!(token, PreviewToken::derive(&[2; 32], id(1)));
        assert!(token.reveal().parse::<PreviewToken>().is_ok());
    }

    #[test]
    fn login_round_trips_with_organization_suffix() {
        let id = |n| OrganizationId(uuid::Uuid::from_u128(n));
        let login = Login::parse("eyJ.x.y", Some(id(1))).unwrap();

        let text = login.with_organization();

        assert_eq!(Login::parse(&text, None), Some(login));
        assert_eq!(Login::parse(&text, Some(id(2))).unwrap().organization, Some(id(2)));
        assert_eq!(Login::parse("eyJ.x.y~", None), None);
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        assert!("dtn_".parse::<ApiKey>().is_err());
        assert!("dtn_ZZ".parse::<ApiKey>().is_err());
        assert!("A".repeat(32).parse::<SshToken>().is_err());
        assert!("é".repeat(16).parse::<SshToken>().is_err());
        assert!("".parse::<SignedPreviewToken>().is_err());
    }
}
