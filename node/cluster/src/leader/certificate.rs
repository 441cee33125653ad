//! Obtains the cluster's public certificate through ACME, and renews it after two thirds of its lifetime. The
//! leader of the `cluster` group stores the certificate in the replicated state, and every node serves it
//! (see `membership::public_certificate`).
//!
//! A renewal loads or creates the account, places an order and completes a challenge for each name. Any node
//! can respond to HTTP and TLS challenges (see `atoll_server::acme`). DNS challenges use the cluster's name
//! servers (see `own_dns`) or the operator's hook (see `dns_hook`). Failures are retried with exponential backoff.

pub mod account;
mod acme_client;
mod cluster_domain;
mod dns_hook;
mod domains;
mod own_dns;
mod renewal_info;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use atoll_certs::public_tls::{CsrKey, PublicCertificate, PublicName};
use atoll_common::config::AcmeConfig;
use atoll_common::secrets::Secrets;
use atoll_consensus::ClusterGroup;
use atoll_consensus::state::cluster::{AcmeCommand, ClusterCommand, ClusterOutcome, PublicCertificateRecord};
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::domain::Prober;
use crate::membership::public_certificate::{ACME_ACCOUNT, PUBLIC_KEY, unseal_certificate};
use crate::ticker::ticker;
use acme_client::{AcmeClient, ChallengeSolver, Credentials};
use own_dns::OwnDns;
use renewal_info::RenewalInfo;

/// Leadership changes do not trigger a state notification, so they are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Overall timeout for one certificate. Each step has its own deadline, and DNS propagation may take minutes
/// per name.
const ISSUANCE_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// Time allowed for a committed entry to reach the nodes outside the quorum.
const REPLICATION_DELAY: Duration = Duration::from_secs(2);
/// The first retry comes quickly, because the CA may have contacted a node that was still starting.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(30);
/// CAs rate-limit failures: Let's Encrypt allows five per name per hour.
const BASE_BACKOFF: Duration = Duration::from_secs(15 * 60);
const MAX_BACKOFF: Duration = Duration::from_secs(24 * 3600);
/// How much of a failure's message the cluster state keeps.
const MAX_FAILURE_CHARS: usize = 400;

/// Orders all of the cluster's certificates, one at a time, while this node leads the `cluster` group.
pub struct CertificateController {
    /// The ACME settings in `[certificate]`.
    pub configured: Option<AcmeConfig>,
    pub cluster: ClusterGroup,
    pub secrets: Arc<Secrets>,
    pub prober: Arc<Prober>,
}

impl CertificateController {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut backoff, mut attempts) = (Backoff::default(), cluster_domain::Attempts::default());
            let mut orders = domains::OrderLimiter::default();
            let renewal_info = RenewalInfo::default();
            let mut tick = ticker(POLL_INTERVAL);
            let renewing = async {
                loop {
                    tick.tick().await;
                    if !self.is_responsible() {
                        continue;
                    }
                    renewal_info.check_next().await;
                    if let Some(config) = &self.configured {
                        self.renewer(config, &renewal_info).renew_if_due(&mut backoff).await;
                    }
                    let domain = self.cluster.read(|state| state.cluster_domain.clone());
                    let config =
                        domain.as_ref().and_then(|domain| cluster_domain::acme_config(&domain.settings));
                    match domain.as_ref().zip(config.as_ref()) {
                        Some((domain, config)) => {
                            self.renewer(config, &renewal_info)
                                .certify_cluster_domain(domain, &mut attempts)
                                .await
                        }
                        None => attempts = cluster_domain::Attempts::default(),
                    }
                    if let Some(config) = self.configured.as_ref().or(config.as_ref())
                        && self.is_responsible()
                    {
                        self.renewer(config, &renewal_info).certify_next_domain(&mut orders).await;
                    }
                }
            };
            let _: Option<()> = cancel.run_until_cancelled(renewing).await;
        })
    }

    fn is_responsible(&self) -> bool {
        // A leader that is partitioned from its peers is about to lose leadership.
        self.cluster.is_leader() && self.cluster.leader().is_some()
    }

    fn renewer<'a>(
        &'a self,
        config: &'a AcmeConfig,
        renewal_info: &'a RenewalInfo,
    ) -> CertificateRenewer<'a> {
        CertificateRenewer {
            config,
            cluster: &self.cluster,
            secrets: &self.secrets,
            prober: &self.prober,
            renewal_info,
        }
    }
}

/// The delay before the next order for one certificate.
#[derive(Default)]
struct Backoff {
    failures: u32,
    until: Option<Instant>,
}

impl Backoff {
    fn is_over(&self) -> bool {
        self.until.is_none_or(|until| until <= Instant::now())
    }

    /// Records a failure and returns the delay.
    fn fail(&mut self) -> Duration {
        self.failures += 1;
        let delay = retry_delay(self.failures);
        self.until = Some(Instant::now() + delay);
        delay
    }
}

/// Orders certificates from one CA.
struct CertificateRenewer<'a> {
    config: &'a AcmeConfig,
    cluster: &'a ClusterGroup,
    secrets: &'a Secrets,
    prober: &'a Prober,
    renewal_info: &'a RenewalInfo,
}

impl CertificateRenewer<'_> {
    /// Renews the certificate for the names in `[certificate]`.
    async fn renew_if_due(&self, backoff: &mut Backoff) {
        if !backoff.is_over() || !self.is_due(SystemTime::now()) {
            return;
        }
        let issued = tokio::time::timeout(ISSUANCE_TIMEOUT, self.renew()).await;
        match issued.context("certificate issuance timed out").flatten() {
            Ok(()) => *backoff = Backoff::default(),
            Err(error) => {
                let delay = backoff.fail();
                warn!(
                    error = format!("{error:#}"),
                    names = self.config.names.join(" "),
                    "no public certificate, trying again in {} s or when this node restarts",
                    delay.as_secs()
                );
            }
        }
    }

    fn is_due(&self, now: SystemTime) -> bool {
        let record = self.cluster.read(|state| state.public_certificate.clone());
        let Some(record) = record.filter(|record| matches_config(record, self.config)) else { return true };
        self.needs_renewal(&record, now)
    }

    fn needs_renewal(&self, record: &PublicCertificateRecord, now: SystemTime) -> bool {
        let Ok(certificate) = unseal_certificate(record, &self.secrets.current()) else { return true };
        certificate.renew_after().is_none_or(|due| now >= due)
            || certificate.renewal_id().is_some_and(|id| self.renewal_info.is_due(id, self.config, now))
    }

    async fn renew(&self) -> Result<()> {
        let solver = match self.config.dns_hook.as_deref() {
            Some(hook) => ChallengeSolver::Dns { hook: Some(hook), own: self.own_dns() },
            None => self.node_solver(),
        };
        let current = self.cluster.read(|state| state.public_certificate.clone());
        let record = self.obtain(&self.config.names, current.as_ref(), solver).await?;
        propose(self.cluster, AcmeCommand::PutCertificate(record)).await?;
        // Treat this as a failure, or certificates would be ordered in a tight loop.
        ensure!(!self.is_due(SystemTime::now()), "the new certificate is already due for renewal");
        Ok(())
    }

    fn node_solver(&self) -> ChallengeSolver<'_> {
        if self.config.tls_alpn { ChallengeSolver::Tls(self.cluster) } else { ChallengeSolver::Http }
    }

    fn own_dns(&self) -> OwnDns<'_> {
        OwnDns { cluster: self.cluster, prober: self.prober }
    }

    async fn obtain(
        &self,
        names: &[String],
        current: Option<&PublicCertificateRecord>,
        solver: ChallengeSolver<'_>,
    ) -> Result<PublicCertificateRecord> {
        info!(names = names.join(" "), "ordering a public certificate");
        let mut client = self.acme_client().await?;
        let public_names: Vec<PublicName> = names.iter().cloned().map(PublicName::Dns).collect();
        let (key, request) = CsrKey::generate(&public_names)?;
        let replaces = current
            .filter(|record| record.directory == self.config.directory)
            .and_then(|record| unseal_certificate(record, &self.secrets.current()).ok()?.renewal_id());
        let mut chain = client.order_certificate(names, replaces.as_deref(), &request, solver).await;
        if chain.as_ref().is_err_and(acme_client::is_unknown_account) {
            info!("the ACME account no longer exists; creating another");
            client = self.create_account().await?;
            chain = client.order_certificate(names, None, &request, solver).await;
        }
        let chain_pem = chain?;
        PublicCertificate::from_pem(&chain_pem, &key).context("parse the issued certificate")?;
        Ok(PublicCertificateRecord {
            chain_pem,
            sealed_key: self.secrets.current().seal(PUBLIC_KEY, key.reveal()),
            names: names.to_vec(),
            directory: self.config.directory.clone(),
        })
    }

    /// Returns a client for the cluster's ACME account. Creates an account if this node has no usable one.
    async fn acme_client(&self) -> Result<AcmeClient> {
        let account = self.cluster.read(|state| state.acme_account.clone());
        let account = account.filter(|account| account.directory == self.config.directory);
        let sealed = account.map(|account| account.sealed_credentials);
        match sealed.and_then(|sealed| self.secrets.current().unseal(ACME_ACCOUNT, &sealed).ok()) {
            Some(credentials) => {
                AcmeClient::from_credentials(self.config, Credentials::from_bytes(credentials)).await
            }
            None => self.create_account().await,
        }
    }

    async fn create_account(&self) -> Result<AcmeClient> {
        let external = account::configured_binding(self.config)?;
        let (client, account) = account::create(self.config, external.as_ref(), self.secrets).await?;
        // Every node needs the account to respond to HTTP challenges. A lagging node costs one failed
        // attempt.
        propose(self.cluster, AcmeCommand::PutAccount(account)).await?;
        Ok(client)
    }
}

async fn publish_challenges(cluster: &ClusterGroup, digests: BTreeMap<String, [u8; 32]>) -> Result<()> {
    propose(cluster, AcmeCommand::PutProofs(digests)).await?;
    tokio::time::sleep(REPLICATION_DELAY).await;
    Ok(())
}

async fn propose(cluster: &ClusterGroup, command: AcmeCommand) -> Result<()> {
    commit(cluster, ClusterCommand::Acme(Box::new(command))).await
}

async fn commit(cluster: &ClusterGroup, command: ClusterCommand) -> Result<()> {
    match cluster.propose(command).await? {
        ClusterOutcome::Applied => Ok(()),
        ClusterOutcome::Rejected(rejection) => bail!("the cluster rejected it: {rejection}"),
    }
}

fn matches_config(record: &PublicCertificateRecord, config: &AcmeConfig) -> bool {
    record.names == config.names && record.directory == config.directory
}

fn retry_delay(failures: u32) -> Duration {
    if failures <= 1 {
        return FIRST_RETRY_DELAY;
    }
    let factor = 2u32.saturating_pow(failures - 2);
    BASE_BACKOFF.saturating_mul(factor).min(MAX_BACKOFF)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_grows_exponentially_up_to_cap() {
        let minutes = [2, 3, 4, 8, 9, u32::MAX].map(|failures| retry_delay(failures).as_secs() / 60);

        assert_eq!(retry_delay(1), FIRST_RETRY_DELAY);
        assert_eq!(minutes, [15, 30, 60, 960, 1440, 1440]);
    }
}
