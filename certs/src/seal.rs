//! The cluster secret, and encryption at rest for sensitive values in the replicated state.
//!
//! A sealed value consists of a version byte (1), a random 12-byte nonce, and the AES-256-GCM ciphertext and
//! tag. The key is derived from the secret with HKDF. The purpose is authenticated as associated data, so one
//! sealed value cannot be substituted for another.

use std::fmt;
use std::io;
use std::path::Path;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf;
use serde::{Deserialize, Serialize};

use crate::private_file;

const VERSION: u8 = 1;

/// The secret shared by all members. Nodes receive it when they join. It is never stored in the replicated
/// state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterSecret([u8; 32]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    /// The value was written by a newer version, or is not a sealed value.
    #[error("this version does not support its encryption format")]
    UnknownFormat,
    /// The secret or purpose is wrong, or the value was modified.
    #[error("it was sealed with another secret or for another purpose, or it was changed")]
    AuthenticationFailed,
}

impl ClusterSecret {
    pub fn generate() -> ClusterSecret {
        ClusterSecret(rand::random())
    }

    pub fn from_bytes(bytes: [u8; 32]) -> ClusterSecret {
        ClusterSecret(bytes)
    }

    /// Returns the raw bytes for deriving other secrets. Never log or store them.
    pub fn reveal(&self) -> &[u8; 32] {
        &self.0
    }

    /// Derives a cluster-wide secret for `purpose`.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"atoll cluster secret, derived 1");
        let mut secret = [0; 32];
        salt.extract(&self.0)
            .expand(&[purpose.as_bytes()], hkdf::HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut secret))
            .expect("32 bytes is one block of HKDF");
        secret
    }

    pub fn seal(&self, purpose: &str, plaintext: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut buffer = plaintext.to_vec();
        self.key()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(purpose), &mut buffer)
            .expect("AES-GCM seals anything below 64 GiB");
        [&[VERSION][..], &nonce, &buffer].concat()
    }

    pub fn unseal(&self, purpose: &str, sealed: &[u8]) -> Result<Vec<u8>, UnsealError> {
        let (nonce, buffer) = sealed
            .strip_prefix(&[VERSION])
            .and_then(|rest| rest.split_first_chunk::<NONCE_LEN>())
            .ok_or(UnsealError::UnknownFormat)?;
        let mut buffer = buffer.to_vec();
        let length = self
            .key()
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(purpose), &mut buffer)
            .map_err(|_| UnsealError::AuthenticationFailed)?
            .len();
        buffer.truncate(length);
        Ok(buffer)
    }

    fn key(&self) -> LessSafeKey {
        let key = hkdf::Salt::new(hkdf::HKDF_SHA256, b"atoll seal 1")
            .extract(&self.0)
            .expand(&[b"aes-256-gcm"], &AES_256_GCM)
            .map(UnboundKey::from)
            .expect("a key of AES-256 is one block of HKDF");
        LessSafeKey::new(key)
    }

    /// Loads the secret, or returns `None` if the file does not exist.
    pub fn load(path: &Path) -> io::Result<Option<ClusterSecret>> {
        let Some(bytes) = private_file::read(path)? else { return Ok(None) };
        let mut secret = [0; 32];
        hex::decode_to_slice(bytes.trim_ascii(), &mut secret).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidData, "the cluster secret must be 64 hex digits")
        })?;
        Ok(Some(ClusterSecret(secret)))
    }

    pub fn save(&self, path: &Path) -> io::Result<()> {
        private_file::write(path, format!("{}\n", hex::encode(self.0)).as_bytes())
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seal_round_trips() {
        let secret = ClusterSecret::generate();

        for plaintext in [&b""[..], b"x", &[7; 70_000]] {
            let sealed = secret.seal("registry password", plaintext);
            assert_eq!(secret.unseal("registry password", &sealed).unwrap(), plaintext);
        }
    }

    #[test]
    fn wrong_purpose_or_secret_fails() {
        let secret = ClusterSecret::generate();

        let sealed = secret.seal("one", b"text");

        assert_eq!(secret.unseal("two", &sealed), Err(UnsealError::AuthenticationFailed));
        assert_eq!(ClusterSecret::generate().unseal("one", &sealed), Err(UnsealError::AuthenticationFailed));
    }

    #[test]
    fn tampering_and_truncation_are_detected() {
        let secret = ClusterSecret::generate();
        let sealed = secret.seal("one", b"text");

        for offset in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[offset] ^= 0x10;
            assert!(secret.unseal("one", &changed).is_err(), "byte {offset}");
            assert!(secret.unseal("one", &sealed[..offset]).is_err(), "cut at {offset}");
        }
    }

    #[test]
    fn sealing_twice_gives_different_bytes() {
        let secret = ClusterSecret::generate();

        assert_ne!(secret.seal("one", b"text"), secret.seal("one", b"text"));
    }

    #[test]
    fn derived_secrets_depend_on_secret_and_purpose() {
        let derive = |secret: u8, purpose| ClusterSecret::from_bytes([secret; 32]).derive(purpose);

        assert_eq!(derive(7, "one"), derive(7, "one"));
        assert_ne!(derive(7, "one"), derive(7, "two"));
        assert_ne!(derive(7, "one"), derive(8, "one"));
    }

    #[test]
    fn secret_round_trips_through_file_and_is_redacted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.secret");
        let secret = ClusterSecret::from_bytes([7; 32]);

        secret.save(&path).unwrap();

        assert_eq!(ClusterSecret::load(&path).unwrap(), Some(secret.clone()));
        assert_eq!(ClusterSecret::load(&dir.path().join("absent")).unwrap(), None);
        assert!(!format!("{secret:?}").contains('7'));
        private_file::write(&path, b"07").unwrap();
        assert!(ClusterSecret::load(&path).is_err());
    }
}
