//! The cluster's public TLS certificate, obtained through ACME. Every node serves it, and the leader renews
//! it.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterState};

/// The cluster's ACME account.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccountRecord {
    /// The ACME directory URL.
    pub directory: String,
    /// Thumbprint of the account key, which lets any node respond to challenges.
    pub thumbprint: String,
    pub sealed_credentials: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicCertificateRecord {
    /// The certificate chain, leaf first.
    pub chain_pem: String,
    pub sealed_key: Vec<u8>,
    /// The requested names. A change triggers a new certificate.
    pub names: Vec<String>,
    pub directory: String,
}

impl fmt::Debug for AcmeAccountRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcmeAccountRecord").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl fmt::Debug for PublicCertificateRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PublicCertificateRecord").field("names", &self.names).finish_non_exhaustive()
    }
}

/// Each command replaces the current value. A value sealed with an outdated cluster secret cannot be
/// unsealed, so the leader recreates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeCommand {
    PutAccount(AcmeAccountRecord),
    PutCertificate(PublicCertificateRecord),
    PutProofs(BTreeMap<String, [u8; 32]>),
}

impl ClusterState {
    pub(super) fn apply_to_acme(&mut self, command: AcmeCommand) -> ApplyResult {
        match command {
            AcmeCommand::PutAccount(account) => self.acme_account = Some(account),
            AcmeCommand::PutProofs(proofs) => self.acme_proofs = proofs,
            AcmeCommand::PutCertificate(certificate) => self.public_certificate = Some(certificate),
        }
        Ok(())
    }
}
