//! Stateless credentials for an organization's build contexts. The session token contains the organization,
//! the expiry and the requester, authenticated by an HMAC derived from the cluster secret. The secret key is
//! derived from the same claim.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use atoll_api::ids::OrganizationId;
use atoll_api::{access, wire};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

use super::errors::S3Error;

/// Long enough to upload a large context over a slow connection, because SDKs do not renew credentials
/// mid-upload. Shorter than the store's grace period for unreferenced blobs, so that parts are not collected
/// before the upload completes.
pub const CREDENTIALS_TTL: Duration = Duration::from_secs(45 * 60);
const VERSION: u8 = 1;
/// Layout: version, organization ID, expiry in Unix seconds, salt. The requester may follow.
const CLAIM_BYTES: usize = 1 + 16 + 8 + 8;
/// Layout: organization ID, expiry in Unix milliseconds. The requester may follow.
const TICKET_CLAIM_BYTES: usize = 16 + 8;
const MAC_BYTES: usize = 32;

/// Issues and verifies credentials and other HMAC-signed values. All nodes of a cluster share the key.
#[derive(Clone)]
pub struct Issuer(Arc<ArcSwap<hmac::Key>>);

#[derive(Clone, PartialEq, Eq)]
pub struct Issued {
    pub access_key: String,
    pub secret: String,
    pub session_token: String,
}

impl std::fmt::Debug for Issued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued").field("access_key", &self.access_key).finish_non_exhaustive()
    }
}

/// The organization of a verified session token, and the secret key that its bearer must sign with.
pub(super) struct VerifiedSession {
    pub(super) organization_id: OrganizationId,
    pub(super) secret: String,
    pub(super) requester: Option<access::Issuer>,
}

impl Issuer {
    /// `key` is derived from the cluster's secret for this purpose only.
    pub fn new(key: [u8; 32]) -> Issuer {
        Issuer(Arc::new(ArcSwap::from_pointee(hmac::Key::new(hmac::HMAC_SHA256, &key))))
    }

    /// Rotates the key, which invalidates everything issued earlier.
    pub fn replace(&self, key: [u8; 32]) {
        self.0.store(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &key)));
    }

    pub fn issue(
        &self,
        organization_id: OrganizationId,
        expires_at_s: u64,
        salt: [u8; 8],
        requester: Option<access::Issuer>,
    ) -> Issued {
        let mut claim = [0; CLAIM_BYTES];
        claim[0] = VERSION;
        claim[1..17].copy_from_slice(organization_id.0.as_bytes());
        claim[17..25].copy_from_slice(&expires_at_s.to_be_bytes());
        claim[25..].copy_from_slice(&salt);
        let claim = with_requester(&claim, requester);
        let token = [&claim[..], &self.sign("session", &[&claim])].concat();
        Issued {
            access_key: access_key(&salt),
            secret: self.secret(&claim),
            session_token: URL_SAFE_NO_PAD.encode(token),
        }
    }

    pub(super) fn verify_session(
        &self,
        presented_access_key: &str,
        session_token: &str,
        now_s: u64,
    ) -> Result<VerifiedSession, S3Error> {
        let token = URL_SAFE_NO_PAD.decode(session_token).map_err(|_| S3Error::InvalidToken)?;
        let (signed, mac) = token.split_last_chunk::<MAC_BYTES>().ok_or(S3Error::InvalidToken)?;
        let (claim, requester) = signed.split_first_chunk::<CLAIM_BYTES>().ok_or(S3Error::InvalidToken)?;
        if claim[0] != VERSION || !self.verify("session", &[signed], mac) {
            return Err(S3Error::InvalidToken);
        }
        let mut organization_id = [0; 16];
        organization_id.copy_from_slice(&claim[1..17]);
        let mut expires_at_s = [0; 8];
        expires_at_s.copy_from_slice(&claim[17..25]);
        if u64::from_be_bytes(expires_at_s) <= now_s {
            return Err(S3Error::ExpiredToken);
        }
        if access_key(&claim[25..]) != presented_access_key {
            return Err(S3Error::InvalidAccessKeyId);
        }
        Ok(VerifiedSession {
            organization_id: OrganizationId(uuid::Uuid::from_bytes(organization_id)),
            secret: self.secret(signed),
            requester: parse_requester(requester).ok_or(S3Error::InvalidToken)?,
        })
    }

    /// Issues a bearer ticket for subscribing to the organization's sandbox events until it expires.
    pub fn ticket(
        &self,
        organization_id: OrganizationId,
        expires_at_ms: u64,
        requester: Option<access::Issuer>,
    ) -> String {
        let claim = [organization_id.0.as_bytes().as_slice(), &expires_at_ms.to_be_bytes()].concat();
        let claim = with_requester(&claim, requester);
        URL_SAFE_NO_PAD.encode([claim.as_slice(), &self.sign("ticket", &[&claim])].concat())
    }

    /// Returns the ticket's organization and requester. The caller must check that the requester is not revoked.
    pub fn verify_ticket(
        &self,
        ticket: &str,
        now_ms: u64,
    ) -> Option<(OrganizationId, Option<access::Issuer>)> {
        let ticket = URL_SAFE_NO_PAD.decode(ticket).ok()?;
        let (signed, mac) = ticket.split_last_chunk::<MAC_BYTES>()?;
        let (claim, requester) = signed.split_first_chunk::<TICKET_CLAIM_BYTES>()?;
        let (organization_id, expires_at_ms) = claim.split_first_chunk::<16>()?;
        let is_valid = self.verify("ticket", &[signed], mac)
            && now_ms < u64::from_be_bytes(expires_at_ms.try_into().ok()?);
        let organization_id = is_valid.then(|| OrganizationId(uuid::Uuid::from_bytes(*organization_id)))?;
        Some((organization_id, parse_requester(requester)?))
    }

    fn secret(&self, claim: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(self.sign("secret key", &[claim]))
    }

    /// Computes the HMAC of `fields`, using `purpose` for domain separation.
    pub(super) fn sign(&self, purpose: &str, fields: &[&[u8]]) -> [u8; MAC_BYTES] {
        let mut mac = [0; MAC_BYTES];
        mac.copy_from_slice(hmac::sign(&self.0.load(), &framed(purpose, fields)).as_ref());
        mac
    }

    /// Verifies an HMAC in constant time.
    pub(super) fn verify(&self, purpose: &str, fields: &[&[u8]], mac: &[u8]) -> bool {
        hmac::verify(&self.0.load(), &framed(purpose, fields), mac).is_ok()
    }
}

fn with_requester(claim: &[u8], requester: Option<access::Issuer>) -> Vec<u8> {
    let encoded =
        requester.map(|requester| wire::encode(&requester).expect("an issuer can always be encoded"));
    [claim, &encoded.unwrap_or_default()].concat()
}

fn parse_requester(bytes: &[u8]) -> Option<Option<access::Issuer>> {
    if bytes.is_empty() { Some(None) } else { wire::decode(bytes).ok() }
}

/// Length-prefixes each field, so that the encoding is unambiguous.
fn framed(purpose: &str, fields: &[&[u8]]) -> Vec<u8> {
    let mut message = Vec::new();
    for field in [purpose.as_bytes()].iter().chain(fields) {
        message.extend_from_slice(&(field.len() as u64).to_be_bytes());
        message.extend_from_slice(field);
    }
    message
}

fn access_key(salt: &[u8]) -> String {
    format!("ATOLL{}", hex::encode_upper(salt))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 1_700_000_000;

    fn issuer() -> Issuer {
        Issuer::new([7; 32])
    }

    fn organization() -> OrganizationId {
        OrganizationId(uuid::Uuid::from_u128(9))
    }

    fn requester() -> Option<access::Issuer> {
        Some(access::Caller::anonymous().issuer(None))
    }

    #[test]
    fn credentials_are_valid_on_any_node_until_expiry() {
        let expires_at_s = NOW_S + 60;
        let issued = issuer().issue(organization(), expires_at_s, [1; 8], requester());

        let verified =
            issuer().verify_session(&issued.access_key, &issued.session_token, expires_at_s - 1).unwrap();

        assert_eq!((verified.organization_id, verified.secret), (organization(), issued.secret));
        assert_eq!(verified.requester, requester());
        let expired = issuer().verify_session(&issued.access_key, &issued.session_token, expires_at_s);
        assert!(matches!(expired, Err(S3Error::ExpiredToken)));
    }

    #[test]
    fn tampered_token_is_rejected() {
        let issued = issuer().issue(organization(), NOW_S + 60, [1; 8], requester());
        let token = URL_SAFE_NO_PAD.decode(&issued.session_token).unwrap();

        for at in 0..token.len() * 8 {
            let mut changed = token.clone();
            changed[at / 8] ^= 1 << (at % 8);
            let verified =
                issuer().verify_session(&issued.access_key, &URL_SAFE_NO_PAD.encode(changed), NOW_S);
            assert!(matches!(verified, Err(S3Error::InvalidToken)), "bit {at}");
        }
        for token in ["", "?", "AAAA", &issued.session_token[1..]] {
            assert!(matches!(
                issuer().verify_session(&issued.access_key, token, NOW_S),
                Err(S3Error::InvalidToken)
            ));
        }
    }

    #[test]
    fn foreign_cluster_or_wrong_access_key_is_rejected() {
        let issued = issuer().issue(organization(), NOW_S + 60, [1; 8], requester());

        let foreign = Issuer::new([8; 32]).verify_session(&issued.access_key, &issued.session_token, NOW_S);
        let other = issuer().verify_session("ATOLL0000000000000000", &issued.session_token, NOW_S);

        assert!(matches!(foreign, Err(S3Error::InvalidToken)));
        assert!(matches!(other, Err(S3Error::InvalidAccessKeyId)));
    }

    #[test]
    fn expired_or_tampered_ticket_is_rejected() {
        let ticket = issuer().ticket(organization(), 5, requester());

        assert_eq!(issuer().verify_ticket(&ticket, 4), Some((organization(), requester())));
        assert_eq!(issuer().verify_ticket(&ticket, 5), None);
        assert_eq!(Issuer::new([8; 32]).verify_ticket(&ticket, 4), None);
        let session = issuer().issue(organization(), NOW_S + 60, [1; 8], None).session_token;
        for other in ["", "AAAA", &ticket[1..], &format!("{ticket}AAAA"), &session] {
            assert_eq!(issuer().verify_ticket(other, 4), None, "{other}");
        }
        let bytes = URL_SAFE_NO_PAD.decode(&ticket).unwrap();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(issuer().verify_ticket(&URL_SAFE_NO_PAD.encode(changed), 4), None, "byte {at}");
        }
    }

    #[test]
    fn field_boundaries_affect_the_mac() {
        assert_ne!(issuer().sign("a", &[b"bc"]), issuer().sign("ab", &[b"c"]));
        assert_ne!(issuer().sign("a", &[b"b", b"c"]), issuer().sign("a", &[b"bc"]));
    }
}
