//! The cluster's SSH host key, which can be rotated at runtime.

use std::sync::Arc;

use anyhow::Context as _;
use arc_swap::ArcSwap;
use russh::keys::PrivateKey;
use russh::keys::ssh_key::private::{Ed25519Keypair, KeypairData};

use crate::config::{SshLimits, russh_config};

/// A handle; clones share the key.
#[derive(Clone)]
pub struct HostKey {
    limits: SshLimits,
    current: Arc<ArcSwap<LoadedKey>>,
}

struct LoadedKey {
    openssh: String,
    russh: Arc<russh::server::Config>,
}

impl HostKey {
    pub(crate) fn new(seed: &[u8; 32], limits: SshLimits) -> anyhow::Result<HostKey> {
        let current = LoadedKey::new(seed, &limits)?;
        Ok(HostKey { limits, current: Arc::new(ArcSwap::from_pointee(current)) })
    }

    /// Returns the public key in OpenSSH format: `ssh-ed25519 AAAA…`.
    pub fn openssh(&self) -> String {
        self.current.load().openssh.clone()
    }

    /// Replaces the key for new connections.
    pub fn replace(&self, seed: &[u8; 32]) -> anyhow::Result<()> {
        self.current.store(Arc::new(LoadedKey::new(seed, &self.limits)?));
        Ok(())
    }

    pub(crate) fn russh(&self) -> Arc<russh::server::Config> {
        self.current.load().russh.clone()
    }
}

impl LoadedKey {
    fn new(seed: &[u8; 32], limits: &SshLimits) -> anyhow::Result<LoadedKey> {
        let key = PrivateKey::new(KeypairData::Ed25519(Ed25519Keypair::from_seed(seed)), "");
        let key = key.context("make SSH host key")?;
        let openssh = key.public_key().to_openssh().context("write SSH host key")?;
        Ok(LoadedKey { openssh, russh: Arc::new(russh_config(limits, key)) })
    }
}
