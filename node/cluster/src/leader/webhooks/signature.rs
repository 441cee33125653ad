//! Signs messages according to <https://www.standardwebhooks.com>, so that receivers can use the standard
//! libraries.

use std::fmt::Write as _;

use atoll_certs::seal::ClusterSecret;
use atoll_consensus::state::cluster::WebhookRecord;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::hmac;
use tracing::warn;
use uuid::Uuid;

const KEY_BYTES: usize = 32;

/// The HMAC key of one endpoint.
#[derive(Clone, PartialEq, Eq)]
pub struct SigningKey(Vec<u8>);

impl SigningKey {
    pub fn generate() -> SigningKey {
        SigningKey(rand::random::<[u8; KEY_BYTES]>().to_vec())
    }

    /// Returns the key in the `whsec_` format shown to users.
    pub fn reveal(&self) -> String {
        format!("whsec_{}", BASE64_STANDARD.encode(&self.0))
    }

    pub fn seal(&self, secret: &ClusterSecret, webhook_id: Uuid) -> Vec<u8> {
        secret.seal(&purpose(webhook_id), &self.0)
    }

    /// Decrypts a key. Returns `None` if it was sealed with a different cluster secret.
    pub fn unseal(secret: &ClusterSecret, webhook_id: Uuid, sealed: &[u8]) -> Option<SigningKey> {
        secret.unseal(&purpose(webhook_id), sealed).ok().map(SigningKey)
    }
}

/// Returns the purpose label used to seal an endpoint's signing key.
pub fn purpose(webhook_id: Uuid) -> String {
    format!("webhook {webhook_id}")
}

/// Returns the current key, plus the previous key during its rotation grace period.
pub fn keys(
    secret: &ClusterSecret,
    webhook_id: Uuid,
    webhook: &WebhookRecord,
    now_ms: u64,
) -> Vec<SigningKey> {
    let replaced = webhook.replaced.iter().filter(|replaced| now_ms < replaced.signs_until_ms);
    let sealed = [&webhook.sealed_secret].into_iter().chain(replaced.map(|replaced| &replaced.sealed));
    let keys: Vec<SigningKey> =
        sealed.filter_map(|sealed| SigningKey::unseal(secret, webhook_id, sealed)).collect();
    if keys.is_empty() {
        warn!(%webhook_id, "the signing secret of a webhook endpoint cannot be read: rotate it");
    }
    keys
}

/// Returns the value of the `webhook-signature` header.
pub fn signature(keys: &[SigningKey], message_id: &str, at_s: u64, body: &str) -> String {
    let mut signatures = String::new();
    for SigningKey(key) in keys {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        let tag = hmac::sign(&key, format!("{message_id}.{at_s}.{body}").as_bytes());
        let space = if signatures.is_empty() { "" } else { " " };
        let _ = write!(signatures, "{space}v1,{}", BASE64_STANDARD.encode(tag));
    }
    signatures
}

#[cfg(test)]
mod tests {
    use standardwebhooks::Webhook;

    use super::*;

    #[test]
    fn standard_library_verifies_signature_with_either_key() {
        let (old, new, other) = (SigningKey::generate(), SigningKey::generate(), SigningKey::generate());
        let at_s = atoll_common::clock::now_ms() / 1_000;
        let body = r#"{"event":"sandbox.created"}"#;
        let signature = signature(&[new.clone(), old.clone()], "msg_c_1_2", at_s, body);
        let mut headers = http::HeaderMap::new();
        headers.insert("webhook-id", "msg_c_1_2".parse().unwrap());
        headers.insert("webhook-timestamp", at_s.to_string().parse().unwrap());
        headers.insert("webhook-signature", signature.parse().unwrap());
        let verify = |key: &SigningKey, body: &str| {
            Webhook::new(&key.reveal()).unwrap().verify(body.as_bytes(), &headers).is_ok()
        };

        assert!(verify(&old, body) && verify(&new, body));
        assert!(!verify(&other, body) && !verify(&new, "{}"));
    }

    #[test]
    fn sealed_key_is_bound_to_endpoint_and_cluster() {
        let (secret, key) = (ClusterSecret::generate(), SigningKey::generate());
        let sealed = key.seal(&secret, Uuid::from_u128(1));

        assert!(SigningKey::unseal(&secret, Uuid::from_u128(1), &sealed) == Some(key));
        assert!(SigningKey::unseal(&secret, Uuid::from_u128(2), &sealed).is_none());
        assert!(SigningKey::unseal(&ClusterSecret::generate(), Uuid::from_u128(1), &sealed).is_none());
    }
}
