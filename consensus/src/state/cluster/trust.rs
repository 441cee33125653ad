//! Online rotation of the cluster secret, the CA and the SSH host key.
//!
//! ```text
//! IntroduceCa ──all nodes trust both──▶ new CA signs ──all certificates reissued──▶ old CA removed
//! ```
//! A node that is down blocks the rotation until it returns or is removed, because it could not authenticate
//! its peers otherwise.

use std::collections::BTreeMap;

use atoll_api::ids::{NodeId, OrganizationId, SandboxId};
use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterRejection, ClusterState};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CaChange {
    /// The new CA does not sign until all nodes trust it.
    Introduced { certificate_pem: String, sealed_key: Vec<u8> },
    /// The new CA signs. The previous CA stays trusted until no node needs it.
    Signing { previous_pem: String },
}

impl CaChange {
    /// Returns the CA that nodes trust in addition to the signing CA.
    pub fn other_pem(&self) -> &str {
        match self {
            CaChange::Introduced { certificate_pem: pem, .. } | CaChange::Signing { previous_pem: pem } => {
                pem
            }
        }
    }
}

/// The CAs that a node uses, identified by sequence numbers starting at 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCas {
    /// The CA that signed the node's certificate.
    pub certified_by: u32,
    /// The newest CA that the node trusts.
    pub newest_trusted: u32,
}

/// A value in the state that is sealed with the cluster's secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Sealed {
    CaKey,
    /// The key of a CA that was introduced but does not sign yet.
    NextCaKey,
    SshHostKey,
    RegistryPassword(uuid::Uuid),
    /// A secret's data key.
    Secret(uuid::Uuid),
    AuthoritySeed,
    /// A webhook endpoint's signing secret.
    Webhook(uuid::Uuid),
    /// A webhook endpoint's previous signing secret.
    ReplacedWebhook(uuid::Uuid),
    AcmeAccount,
    /// The private key of the public TLS certificate.
    PublicKey,
    /// A bucket's credentials.
    BucketKey(SandboxId),
    /// The data key for the headers sent to an organization's collector.
    Collector(OrganizationId),
    /// The private key of the certificate for the cluster's domain.
    DomainKey,
    /// The secrets among the cluster-wide settings.
    Settings,
    /// The passphrase and the bucket key of scheduled backups.
    BackupSecrets,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resealed {
    #[serde(rename = "what")]
    pub id: Sealed,
    pub before: Vec<u8>,
    pub after: Vec<u8>,
}

impl ClusterState {
    /// Returns all values that are sealed with the cluster secret.
    pub fn sealed(&self) -> BTreeMap<Sealed, Vec<u8>> {
        let mut all: BTreeMap<Sealed, Vec<u8>> = BTreeMap::new();
        if let Some(identity) = &self.identity {
            all.insert(Sealed::CaKey, identity.sealed_ca_key.clone());
            all.insert(Sealed::SshHostKey, identity.sealed_ssh_host_key.clone());
        }
        if let Some(CaChange::Introduced { sealed_key, .. }) = &self.ca_change {
            all.insert(Sealed::NextCaKey, sealed_key.clone());
        }
        let passwords = self.registries.iter();
        all.extend(
            passwords.map(|(id, registry)| (Sealed::RegistryPassword(*id), registry.sealed_password.clone())),
        );
        all.extend(self.secrets.iter().map(|(id, secret)| (Sealed::Secret(*id), secret.sealed_key.clone())));
        all.extend(self.authority_seed.iter().map(|seed| (Sealed::AuthoritySeed, seed.clone())));
        all.extend(self.settings.sealed_secrets.iter().map(|sealed| (Sealed::Settings, sealed.clone())));
        all.extend(self.backups.iter().map(|record| (Sealed::BackupSecrets, record.sealed_secrets.clone())));
        let account = self.acme_account.iter();
        all.extend(account.map(|account| (Sealed::AcmeAccount, account.sealed_credentials.clone())));
        let certificate = self.public_certificate.iter();
        all.extend(certificate.map(|certificate| (Sealed::PublicKey, certificate.sealed_key.clone())));
        let certificate = self.cluster_domain.iter().flat_map(|domain| &domain.certificate);
        all.extend(certificate.map(|certificate| (Sealed::DomainKey, certificate.sealed_key.clone())));
        all.extend(
            self.buckets.iter().map(|(id, bucket)| (Sealed::BucketKey(*id), bucket.sealed_key.clone())),
        );
        for (id, organization) in &self.organizations {
            let collector = organization.settings.collector.iter();
            all.extend(collector.map(|collector| (Sealed::Collector(*id), collector.sealed_key.clone())));
        }
        for (id, webhook) in &self.webhooks {
            all.insert(Sealed::Webhook(*id), webhook.sealed_secret.clone());
            let replaced = webhook.replaced.iter();
            all.extend(replaced.map(|secret| (Sealed::ReplacedWebhook(*id), secret.sealed.clone())));
        }
        all
    }

    fn sealed_mut(&mut self, id: Sealed) -> Option<&mut Vec<u8>> {
        match id {
            Sealed::CaKey => Some(&mut self.identity.as_mut()?.sealed_ca_key),
            Sealed::SshHostKey => Some(&mut self.identity.as_mut()?.sealed_ssh_host_key),
            Sealed::NextCaKey => match &mut self.ca_change {
                Some(CaChange::Introduced { sealed_key, .. }) => Some(sealed_key),
                _ => None,
            },
            Sealed::RegistryPassword(id) => Some(&mut self.registries.get_mut(&id)?.sealed_password),
            Sealed::Settings => self.settings.sealed_secrets.as_mut(),
            Sealed::AuthoritySeed => self.authority_seed.as_mut(),
            Sealed::BackupSecrets => Some(&mut self.backups.as_mut()?.sealed_secrets),
            Sealed::Secret(id) => Some(&mut self.secrets.get_mut(&id)?.sealed_key),
            Sealed::AcmeAccount => Some(&mut self.acme_account.as_mut()?.sealed_credentials),
            Sealed::PublicKey => Some(&mut self.public_certificate.as_mut()?.sealed_key),
            Sealed::DomainKey => Some(&mut self.cluster_domain.as_mut()?.certificate.as_mut()?.sealed_key),
            Sealed::BucketKey(id) => Some(&mut self.buckets.get_mut(&id)?.sealed_key),
            Sealed::Collector(id) => {
                Some(&mut self.organizations.get_mut(&id)?.settings.collector.as_mut()?.sealed_key)
            }
            Sealed::Webhook(id) => Some(&mut self.webhooks.get_mut(&id)?.sealed_secret),
            Sealed::ReplacedWebhook(id) => Some(&mut self.webhooks.get_mut(&id)?.replaced.as_mut()?.sealed),
        }
    }

    pub(super) fn replace_secret(&mut self, secret: Vec<u8>, resealed: Vec<Resealed>) -> ApplyResult {
        if self.new_secrets.last() == Some(&secret) {
            return Ok(());
        }
        let expected = resealed.iter().map(|value| (value.id, value.before.clone())).collect();
        if self.sealed() != expected {
            return Err(ClusterRejection::SealedChanged);
        }
        for Resealed { id, after, .. } in resealed {
            if let Some(value) = self.sealed_mut(id) {
                *value = after;
            }
        }
        self.new_secrets.push(secret);
        Ok(())
    }

    pub(super) fn replace_ssh_host_key(&mut self, before: &[u8], after: Vec<u8>) -> ApplyResult {
        let key = self.sealed_mut(Sealed::SshHostKey).ok_or(ClusterRejection::NotFound)?;
        if *key != after && *key != before {
            return Err(ClusterRejection::SealedChanged);
        }
        *key = after;
        Ok(())
    }

    pub(super) fn introduce_ca(
        &mut self,
        certificate_pem: String,
        before: &[u8],
        sealed_key: Vec<u8>,
    ) -> ApplyResult {
        let identity = self.identity.as_ref().ok_or(ClusterRejection::NotFound)?;
        match &self.ca_change {
            Some(change) if change.other_pem() == certificate_pem => Ok(()),
            // A duplicate command, applied after the new CA started signing.
            _ if identity.ca_certificate_pem == certificate_pem => Ok(()),
            Some(_) => Err(ClusterRejection::CaIsBeingReplaced),
            None if identity.sealed_ca_key != before => Err(ClusterRejection::SealedChanged),
            None => {
                self.ca_change = Some(CaChange::Introduced { certificate_pem, sealed_key });
                Ok(())
            }
        }
    }

    /// Returns the CAs that each node must report to complete the current stage.
    pub fn target_cas(&self) -> NodeCas {
        let is_next_trusted = matches!(self.ca_change, Some(CaChange::Introduced { .. }));
        NodeCas { certified_by: self.ca_number, newest_trusted: self.ca_number + u32::from(is_next_trusted) }
    }

    /// Returns the nodes that the CA rotation is waiting for.
    pub fn nodes_blocking_ca_rotation(&self) -> Vec<NodeId> {
        if self.ca_change.is_none() {
            return Vec::new();
        }
        let target = self.target_cas();
        let pending = self.nodes.iter().filter(|(_, node)| node.cas != target);
        pending.map(|(node_id, _)| *node_id).collect()
    }

    /// Advances the CA rotation if possible. Runs after every command, because removing a node can also
    /// unblock it.
    pub(super) fn advance_ca(&mut self) {
        while self.ca_change.is_some() && self.nodes_blocking_ca_rotation().is_empty() {
            if let (Some(CaChange::Introduced { certificate_pem, sealed_key }), Some(identity)) =
                (self.ca_change.take(), &mut self.identity)
            {
                identity.sealed_ca_key = sealed_key;
                let previous_pem = std::mem::replace(&mut identity.ca_certificate_pem, certificate_pem);
                self.ca_number += 1;
                self.ca_change = Some(CaChange::Signing { previous_pem });
            }
        }
    }
}
