//! The certificate by which browsers know the cluster, where a public authority gives it by ACME. Every node shows it; the leader renews it.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterState};

/// The cluster as its authority knows it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccountRecord {
    /// The authority's address.
    pub directory: String,
    /// Of the account's key. Any node proves with it that a name leads to the cluster.
    pub thumbprint: String,
    pub sealed_credentials: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicCertificateRecord {
    /// Leaf first.
    pub chain_pem: String,
    pub sealed_key: Vec<u8>,
    /// What was asked for: another list is a reason for another certificate.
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

/// Each replaces what there is. One that was sealed with a cluster secret of before opens for nobody, and the leader makes another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeCommand {
    PutAccount(AcmeAccountRecord),
    PutCertificate(PublicCertificateRecord),
    /// Proposed only if every node supports it.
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
