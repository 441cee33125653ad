//! The cluster's SSH host key, stored as a 32-byte Ed25519 seed. All nodes share it, so clients see the same
//! host key on every node.

use std::fmt;

use crate::seal::{ClusterSecret, UnsealError};

/// The purpose label used to seal the seed.
pub const PURPOSE: &str = "ssh host key ed25519 seed";

#[derive(Clone, PartialEq, Eq)]
pub struct SshHostKeySeed([u8; 32]);

impl SshHostKeySeed {
    pub fn generate() -> SshHostKeySeed {
        SshHostKeySeed(rand::random())
    }

    /// Returns the private key. Never log it.
    pub fn reveal(&self) -> &[u8; 32] {
        &self.0
    }

    /// Encrypts the seed for storage in the cluster state.
    pub fn seal(&self, secret: &ClusterSecret) -> Vec<u8> {
        secret.seal(PURPOSE, &self.0)
    }

    pub fn unseal(secret: &ClusterSecret, sealed: &[u8]) -> Result<SshHostKeySeed, UnsealError> {
        let seed = secret.unseal(PURPOSE, sealed)?;
        Ok(SshHostKeySeed(seed.try_into().map_err(|_| UnsealError::UnknownFormat)?))
    }
}

impl fmt::Debug for SshHostKeySeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SshHostKeySeed(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_round_trips_and_other_values_are_rejected() {
        let (secret, seed) = (ClusterSecret::generate(), SshHostKeySeed::generate());

        let sealed = seed.seal(&secret);

        assert_eq!(SshHostKeySeed::unseal(&secret, &sealed), Ok(seed));
        assert!(SshHostKeySeed::unseal(&secret, &secret.seal(PURPOSE, b"short")).is_err());
        assert!(SshHostKeySeed::unseal(&secret, &secret.seal("other", &[0; 32])).is_err());
    }
}
