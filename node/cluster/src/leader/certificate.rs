//! Obtains the cluster's public certificate through ACME, and renews it after two thirds of its lifetime. The
//! leader of the `cluster` group stores the certificate in the replicated state, and every node serves it
//! (see `membership::public_certificate`).
//!
//! A renewal loads or creates the account, places an order and completes a challenge for each name. Any node
//! can respond to HTTP and TLS challenges (see `atoll_server::acme`). DNS challenges use the operator's hook
//! (see `dns_hook`). Failures are retried with exponential backoff.

mod authority;
mod dns_hook;
mod domains;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use atoll_certs::public_tls::{PublicCertificate, PublicName, RequestKey};
use atoll_common::config::AcmeConfig;
use atoll_common::secrets::Secrets;
use atoll_consensus::state::cluster::{
    AcmeAccountRecord, AcmeCommand, ClusterCommand, ClusterOutcome, PublicCertificateRecord,
};
use atoll_consensus::{ClusterGroup, Feature};
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::membership::public_certificate::{ACME_ACCOUNT, PUBLIC_KEY, issued};
use authority::{Authority, Credentials, Proof};

/// Leadership changes do not trigger a state notification, so they are polled.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Overall timeout for one certificate. Each step has its own deadline, and DNS propagation may take minutes
/// per name.
const ISSUED_WITHIN: Duration = Duration::from_secs(12 * 3600);
/// Time allowed for a committed entry to reach the nodes outside the quorum.
const REPLICATED_WITHIN: Duration = Duration::from_secs(2);
/// The first retry comes quickly, because the CA may have contacted a node that was still starting.
const AGAIN_SOON: Duration = Duration::from_secs(30);
/// CAs rate-limit failures: Let's Encrypt allows five per name per hour.
const AGAIN_AFTER_FAILURE: Duration = Duration::from_secs(15 * 60);
const AGAIN_AFTER_FAILURE_MAX: Duration = Duration::from_secs(24 * 3600);

pub struct Renewal {
    pub config: AcmeConfig,
    pub cluster: ClusterGroup,
    pub secrets: Arc<Secrets>,
}

impl Renewal {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut failures, mut next) = (0, Instant::now());
            let mut orders = domains::Orders::default();
            let renewing = async {
                loop {
                    if Instant::now() >= next && self.is_mine() && self.is_due(SystemTime::now()) {
                        let issued = tokio::time::timeout(ISSUED_WITHIN, self.renew()).await;
                        match issued.context("certificate issuance timed out").flatten() {
                            Ok(()) => failures = 0,
                            Err(error) => {
                                failures += 1;
                                let pause = pause_after(failures);
                                next = Instant::now() + pause;
                                warn!(
                                    error = format!("{error:#}"),
                                    names = self.config.names.join(" "),
                                    "no public certificate, trying again in {} s or when this node restarts",
                                    pause.as_secs()
                                );
                            }
                        }
                    }
                    if self.is_mine() {
                        self.certify_next_domain(&mut orders).await;
                    }
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            };
            let _: Option<()> = cancel.run_until_cancelled(renewing).await;
        })
    }

    fn is_mine(&self) -> bool {
        // A leader that is partitioned from its peers is about to lose leadership.
        self.cluster.is_leader() && self.cluster.leader().is_some() && self.cluster.supports(Feature::Acme)
    }

    fn is_due(&self, now: SystemTime) -> bool {
        let record = self.cluster.read(|state| state.public_certificate.clone());
        let Some(record) = record.filter(|record| is_as_asked(record, &self.config)) else { return true };
        self.is_worn(&record, now)
    }

    fn is_worn(&self, record: &PublicCertificateRecord, now: SystemTime) -> bool {
        let certificate = issued(record, &self.secrets.now());
        certificate.ok().and_then(|certificate| certificate.renew_after()).is_none_or(|due| now >= due)
    }

    async fn renew(&self) -> Result<()> {
        let proof = self.config.dns_hook.as_deref().map_or_else(|| self.proof_by_nodes(), Proof::Dns);
        let record = self.obtain(&self.config.names, proof).await?;
        put(&self.cluster, AcmeCommand::PutCertificate(record)).await?;
        // Treat this as a failure, or certificates would be ordered in a tight loop.
        ensure!(!self.is_due(SystemTime::now()), "the new certificate is already due for renewal");
        Ok(())
    }

    fn proof_by_nodes(&self) -> Proof<'_> {
        if self.config.tls_alpn { Proof::Tls(&self.cluster) } else { Proof::Http }
    }

    async fn obtain(&self, names: &[String], proof: Proof<'_>) -> Result<PublicCertificateRecord> {
        info!(names = names.join(" "), "ordering a public certificate");
        let mut authority = self.known_authority().await?;
        let public_names: Vec<PublicName> = names.iter().cloned().map(PublicName::Dns).collect();
        let (key, request) = RequestKey::generate(&public_names)?;
        let mut chain = authority.certify(names, &request, proof).await;
        if chain.as_ref().is_err_and(authority::has_forgotten_us) {
            info!("the ACME account no longer exists; creating another");
            authority = self.new_authority().await?;
            chain = authority.certify(names, &request, proof).await;
        }
        let chain_pem = chain?;
        PublicCertificate::from_pem(&chain_pem, &key).context("parse the issued certificate")?;
        Ok(PublicCertificateRecord {
            chain_pem,
            sealed_key: self.secrets.now().seal(PUBLIC_KEY, key.reveal()),
            names: names.to_vec(),
            directory: self.config.directory.clone(),
        })
    }

    /// Returns a client for the cluster's ACME account. Creates an account if this node has no usable one.
    async fn known_authority(&self) -> Result<Authority> {
        let account = self.cluster.read(|state| state.acme_account.clone());
        let account = account.filter(|account| account.directory == self.config.directory);
        let sealed = account.map(|account| account.sealed_credentials);
        match sealed.and_then(|sealed| self.secrets.now().unseal(ACME_ACCOUNT, &sealed).ok()) {
            Some(credentials) => Authority::known(&self.config, Credentials::from_bytes(credentials)).await,
            None => self.new_authority().await,
        }
    }

    async fn new_authority(&self) -> Result<Authority> {
        let (authority, credentials) = Authority::new(&self.config).await?;
        let account = AcmeAccountRecord {
            directory: self.config.directory.clone(),
            thumbprint: authority.thumbprint().to_owned(),
            sealed_credentials: self.secrets.now().seal(ACME_ACCOUNT, credentials.reveal()),
        };
        // Every node needs the account to respond to HTTP challenges. A lagging node costs one failed
        // attempt.
        put(&self.cluster, AcmeCommand::PutAccount(account)).await?;
        Ok(authority)
    }
}

async fn publish_proofs(cluster: &ClusterGroup, digests: BTreeMap<String, [u8; 32]>) -> Result<()> {
    cluster.require(Feature::TlsAlpnChallenges, "does not support TLS-ALPN-01")?;
    put(cluster, AcmeCommand::PutProofs(digests)).await?;
    tokio::time::sleep(REPLICATED_WITHIN).await;
    Ok(())
}

async fn put(cluster: &ClusterGroup, command: AcmeCommand) -> Result<()> {
    match cluster.propose(ClusterCommand::Acme(Box::new(command))).await? {
        ClusterOutcome::Applied => Ok(()),
        ClusterOutcome::Rejected(rejection) => bail!("the cluster rejected it: {rejection}"),
    }
}

fn is_as_asked(record: &PublicCertificateRecord, config: &AcmeConfig) -> bool {
    record.names == config.names && record.directory == config.directory
}

fn pause_after(failures: u32) -> Duration {
    if failures <= 1 {
        return AGAIN_SOON;
    }
    let doubled = 2u32.saturating_pow(failures - 2);
    AGAIN_AFTER_FAILURE.saturating_mul(doubled).min(AGAIN_AFTER_FAILURE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_is_left_alone_longer_after_each_failure() {
        let minutes = [2, 3, 4, 8, 9, u32::MAX].map(|failures| pause_after(failures).as_secs() / 60);

        assert_eq!(pause_after(1), AGAIN_SOON);
        assert_eq!(minutes, [15, 30, 60, 960, 1440, 1440]);
    }
}
