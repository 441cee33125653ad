//! Rotates the cluster secret, the CA and the SSH host key without downtime.

use std::time::SystemTime;

use atoll_certs::ca::ClusterCa;
use atoll_certs::seal::ClusterSecret;
use atoll_certs::ssh_host_key::SshHostKeySeed;
use atoll_cluster::leader::webhooks::signature;
use atoll_cluster::membership::public_certificate::{ACME_ACCOUNT, PUBLIC_KEY};
use atoll_cluster::membership::trust::SEALED_CA_KEY;
use atoll_cluster::owner::buckets;
use atoll_cluster::owner::secrets::{AUTHORITY_SEED, seal_purpose};
use atoll_common::secrets::{NEXT_SECRET, SETTINGS_SECRETS};
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterIdentity, ClusterOutcome, ClusterRejection, Resealed, Sealed,
};
use atoll_ops::{OpError, RotationTarget};
use atoll_store::credentials::password_purpose;
use tracing::{info, warn};

use super::ClusterHandler;
use crate::region::unavailable;
use crate::sandboxes::telemetry;

/// Maximum attempts when sealed values are modified concurrently.
const MAX_ATTEMPTS: usize = 10;

impl ClusterHandler {
    pub(crate) async fn rotate(&self, kind: RotationTarget) -> Result<(), OpError> {
        if matches!(kind, RotationTarget::Secret | RotationTarget::Ca) {
            // A joining node receives the current keys, so the tokens must be gone before the new keys exist.
            self.propose(self.cluster.read(|state| state.revoke_all_join_tokens())).await?;
        }
        for _ in 0..MAX_ATTEMPTS {
            self.cluster.linearize().await.map_err(unavailable)?;
            let identity = self.cluster.read(|state| state.identity.clone());
            let identity = identity.ok_or_else(|| OpError::Internal("the cluster has no identity".into()))?;
            let command = match kind {
                RotationTarget::Secret => self.new_secret(),
                RotationTarget::Ca => self.new_ca(&identity),
                RotationTarget::SshHostKey => ClusterCommand::ReplaceSshHostKey {
                    after: SshHostKeySeed::generate().seal(&self.secrets.current()),
                    before: identity.sealed_ssh_host_key,
                },
            };
            match self.cluster.propose(command).await.map_err(unavailable)? {
                ClusterOutcome::Applied => {
                    info!(?kind, "replaced");
                    return Ok(());
                }
                ClusterOutcome::Rejected(ClusterRejection::SealedChanged) => {}
                ClusterOutcome::Rejected(rejection) => {
                    return Err(OpError::Conflict(rejection.to_string()));
                }
            }
        }
        Err(OpError::Conflict("another key rotation is in progress; try again".into()))
    }

    fn new_ca(&self, identity: &ClusterIdentity) -> ClusterCommand {
        let ca = ClusterCa::generate(identity.cluster_id, SystemTime::now());
        ClusterCommand::IntroduceCa {
            certificate_pem: ca.certificate().to_pem(),
            before: identity.sealed_ca_key.clone(),
            sealed_key: self.secrets.current().seal(SEALED_CA_KEY, ca.private_key_pem().as_bytes()),
        }
    }

    fn new_secret(&self) -> ClusterCommand {
        // Read the sealed values before the secret, so that a concurrent rotation causes the command to be
        // rejected.
        let sealed = self.cluster.read(|state| state.sealed());
        let (old, new) = (self.secrets.current(), ClusterSecret::generate());
        let reseal = |(kind, before): (Sealed, Vec<u8>)| {
            if matches!(kind, Sealed::AcmeAccount | Sealed::PublicKey | Sealed::DomainKey) {
                // Anyone who knew the old secret could use these to impersonate the cluster, so they are not
                // resealed. Once they cannot be decrypted, the leader obtains new ones through ACME.
                return Resealed { id: kind, after: before.clone(), before };
            }
            let purpose = purpose_of(&kind);
            let after = match old.unseal(&purpose, &before) {
                Ok(plaintext) => new.seal(&purpose, &plaintext),
                Err(error) => {
                    warn!(purpose, %error, "skipping a value that cannot be decrypted");
                    before.clone()
                }
            };
            Resealed { id: kind, before, after }
        };
        let resealed = sealed.into_iter().map(reseal).collect();
        ClusterCommand::ReplaceSecret { secret: old.seal(NEXT_SECRET, new.reveal()), resealed }
    }
}

fn purpose_of(kind: &Sealed) -> String {
    match kind {
        Sealed::CaKey | Sealed::NextCaKey => SEALED_CA_KEY.to_owned(),
        Sealed::SshHostKey => atoll_certs::ssh_host_key::PURPOSE.to_owned(),
        Sealed::RegistryPassword(registry_id) => password_purpose(*registry_id),
        Sealed::Secret(secret_id) => seal_purpose(*secret_id),
        Sealed::Settings => SETTINGS_SECRETS.to_owned(),
        Sealed::AuthoritySeed => AUTHORITY_SEED.to_owned(),
        Sealed::BackupSecrets => atoll_api::backups::SEAL_PURPOSE.to_owned(),
        Sealed::AcmeAccount => ACME_ACCOUNT.to_owned(),
        Sealed::PublicKey | Sealed::DomainKey => PUBLIC_KEY.to_owned(),
        Sealed::Collector(organization_id) => telemetry::purpose(*organization_id),
        Sealed::BucketKey(bucket_id) => buckets::seal_purpose(*bucket_id),
        Sealed::Webhook(webhook_id) | Sealed::ReplacedWebhook(webhook_id) => signature::purpose(*webhook_id),
    }
}
