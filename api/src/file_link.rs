//! Presigned links to a single file in a sandbox, used by the SDK's `download_url` and `upload_url`:
//!
//! - `GET {toolbox}/{sandbox id}/files/download?path=P&expires=E&signature=S`
//! - `POST {toolbox}/{sandbox id}/files/upload-v2?path=P&expires=E&signature=S`
//!
//! `S` is `v1_` followed by the unpadded base64url HMAC-SHA-256 of `v1:files:{method}:{P}:{E}` under a
//! signing key. `E` is the expiry in Unix seconds, or 0 for none. Clients fetch the key and sign
//! links locally. The key is never stored: any node can derive it from the cluster secret, the key version
//! in the sandbox record, and the issuer that requested it.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::access::{FileGrant, Issuer};
use crate::ids::SandboxId;

const SIGNATURE_PREFIX: &str = "v1_";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileOperation {
    Download,
    Upload,
}

impl FileOperation {
    /// Returns the HTTP method, which is part of the signature.
    pub fn method(self) -> &'static str {
        match self {
            FileOperation::Download => "GET",
            FileOperation::Upload => "POST",
        }
    }

    /// Returns the toolbox route.
    pub fn path(self) -> &'static str {
        match self {
            FileOperation::Download => "/files/download",
            FileOperation::Upload => "/files/upload-v2",
        }
    }
}

/// The decoded parameters of a link. They are untrusted until the signature is verified.
#[derive(Clone, PartialEq, Eq)]
pub struct FileLink {
    pub operation: FileOperation,
    /// The file's path, which may be relative to the working directory.
    pub path: String,
    /// Kept verbatim because the signature covers the text.
    pub expires: String,
    pub signature: String,
}

impl fmt::Debug for FileLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FileLink({} {}, until {})", self.operation.method(), self.path, self.expires)
    }
}

impl FileLink {
    /// Checks the syntax only, to avoid a key lookup for a link that cannot be valid.
    pub fn is_well_formed(&self) -> bool {
        let digest =
            self.signature.strip_prefix(SIGNATURE_PREFIX).and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
        digest.is_some_and(|digest| digest.len() == 32) && self.expires.parse::<u64>().is_ok()
    }
}

/// The root secret from which signing keys and sandbox token keys are derived. All nodes share it, and
/// clients never see it.
#[derive(Clone)]
pub struct SigningSecret([u8; 32]);

impl SigningSecret {
    pub fn new(secret: [u8; 32]) -> SigningSecret {
        SigningSecret(secret)
    }

    /// Derives an issuer's signing key for a sandbox. `version` is the key version from the sandbox record. Until the
    /// cluster is upgraded, all callers share the key that has no issuer.
    pub fn derive_key(&self, sandbox_id: SandboxId, version: u32, issuer: Option<Issuer>) -> SigningKey {
        let mut mac = mac(&self.0);
        mac.update(format!("{sandbox_id}\0{version}").as_bytes());
        if let Some(Issuer { user_id, key, .. }) = issuer {
            let name = key.map_or_else(|| user_id.0.to_string(), |key| key.to_hex());
            mac.update(format!("\0{name}").as_bytes());
        }
        SigningKey { sandbox_id, text: hex::encode(mac.finalize().into_bytes()) }
    }

    /// Returns a keyed MAC for [`crate::sandbox_token`]. It uses a separate key, because clients know the
    /// signing key and could otherwise forge tokens.
    pub(crate) fn token_mac(&self, sandbox_id: SandboxId, version: u32) -> Hmac<Sha256> {
        let mut key = mac(&self.0);
        key.update(format!("token\0{sandbox_id}\0{version}").as_bytes());
        mac(&key.finalize().into_bytes())
    }
}

impl fmt::Debug for SigningSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningSecret(…)")
    }
}

/// Signs and verifies links to one sandbox's files.
pub struct SigningKey {
    sandbox_id: SandboxId,
    text: String,
}

impl SigningKey {
    /// Wraps a key that a client fetched from the API.
    pub fn from_text(sandbox_id: SandboxId, text: String) -> SigningKey {
        SigningKey { sandbox_id, text }
    }

    /// Returns the key as the 64 hex digits that clients sign with. Never log it.
    pub fn reveal(&self) -> &str {
        &self.text
    }

    pub fn sign(&self, operation: FileOperation, path: &str, expires: &str) -> String {
        let digest = self.mac(operation, path, expires).finalize().into_bytes();
        format!("{SIGNATURE_PREFIX}{}", URL_SAFE_NO_PAD.encode(digest))
    }

    /// Returns `None` if the signature is invalid. Expiry is checked by [`crate::access::authorize`].
    pub fn verify(&self, link: &FileLink) -> Option<FileGrant> {
        let signature = URL_SAFE_NO_PAD.decode(link.signature.strip_prefix(SIGNATURE_PREFIX)?).ok()?;
        let expires_at_s: u64 = link.expires.parse().ok()?;
        self.mac(link.operation, &link.path, &link.expires).verify_slice(&signature).ok()?;
        let expires_at_ms = if expires_at_s == 0 { u64::MAX } else { expires_at_s.saturating_mul(1000) };
        Some(FileGrant::verified(self.sandbox_id, expires_at_ms))
    }

    fn mac(&self, operation: FileOperation, path: &str, expires: &str) -> Hmac<Sha256> {
        let mut mac = mac(self.text.as_bytes());
        mac.update(format!("v1:files:{}:{path}:{expires}", operation.method()).as_bytes());
        mac
    }
}

fn mac(key: &[u8]) -> Hmac<Sha256> {
    Hmac::new_from_slice(key).expect("HMAC takes a key of any length")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::RegionOrdinal;

    fn key(version: u32) -> SigningKey {
        SigningSecret([7; 32]).derive_key(
            SandboxId::new(RegionOrdinal::new(1).unwrap(), [1; 14]),
            version,
            None,
        )
    }

    fn link(key: &SigningKey, path: &str, expires: &str) -> FileLink {
        let operation = FileOperation::Download;
        let signature = key.sign(operation, path, expires);
        FileLink { operation, path: path.into(), expires: expires.into(), signature }
    }

    #[test]
    fn signature_matches_sdk() {
        let key = SigningKey { sandbox_id: key(0).sandbox_id, text: "sk".into() };

        // hmac.new(b"sk", b"v1:files:GET:/tmp/a b:12", "sha256"), as unpadded base64url.
        assert_eq!(
            key.sign(FileOperation::Download, "/tmp/a b", "12"),
            "v1_c_Ca9gYOAhAX_QMXmA5PhRrTUMO1p1VWCZyQJQec4Yg"
        );
    }

    #[test]
    fn tampered_link_is_rejected() {
        let valid = link(&key(0), "/tmp/x", "12");
        assert!(key(0).verify(&valid).is_some());
        assert!(key(0).verify(&link(&key(0), "/tmp/x", "0")).is_some());

        let truncated = valid.signature[..valid.signature.len() - 2].to_owned();
        for (case, invalid) in [
            ("another file", FileLink { path: "/tmp/y".into(), ..valid.clone() }),
            ("later", FileLink { expires: "13".into(), ..valid.clone() }),
            ("the same number written otherwise", FileLink { expires: "012".into(), ..valid.clone() }),
            ("an upload", FileLink { operation: FileOperation::Upload, ..valid.clone() }),
            ("a shorter signature", FileLink { signature: truncated, ..valid.clone() }),
            ("an empty signature", FileLink { signature: "v1_".into(), ..valid.clone() }),
            (
                "another version",
                FileLink { signature: valid.signature.replace("v1_", "v2_"), ..valid.clone() },
            ),
            ("a key that was replaced", link(&key(1), "/tmp/x", "12")),
            ("no time", link(&key(0), "/tmp/x", "-1")),
        ] {
            assert!(key(0).verify(&invalid).is_none(), "{case}");
            let well_formed =
                !["a shorter signature", "an empty signature", "another version", "no time"].contains(&case);
            assert_eq!(invalid.is_well_formed(), well_formed, "{case}");
        }
    }
}
