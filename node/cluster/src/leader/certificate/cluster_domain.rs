//! Obtains the wildcard certificate of the cluster's own domain.
//!
//! CAs limit failed validations, so the first order waits until the operator has delegated the domain.

use std::time::{Duration, SystemTime};

use anyhow::Context;
use atoll_common::config::AcmeConfig;
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterDomainCommand, ClusterDomainRecord, DomainSettings,
};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::acme_client::ChallengeSolver;
use super::{Backoff, CertificateRenewer, MAX_FAILURE_CHARS, commit, matches_config};
use crate::domain::zone::delegation_check;

const ISSUANCE_TIMEOUT: Duration = Duration::from_secs(600);
const DELEGATION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// After this time, the leader orders without having seen the delegation. Its resolver may differ from the CA's.
const DELEGATION_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the ACME settings of the domain. Custom domains use them too, if the nodes' files have none.
pub(super) fn acme_config(settings: &DomainSettings) -> Option<AcmeConfig> {
    let acme = settings.acme.clone()?;
    Some(AcmeConfig {
        directory: acme.directory,
        names: settings.name.certificate_names(),
        dns_hook: None,
        tls_alpn: true,
        email: acme.email,
        ca_file: None,
        ca_pem: acme.ca_pem,
        external_account: None,
    })
}

/// The orders that this node has attempted as leader since the operator last enabled the domain.
#[derive(Default)]
pub(super) struct Attempts {
    backoff: Backoff,
    first_check_at: Option<Instant>,
    next_check_at: Option<Instant>,
    is_delegated: bool,
    /// Whether the cluster state has this node's last failure.
    has_recorded_failure: bool,
}

impl CertificateRenewer<'_> {
    pub(super) async fn certify_cluster_domain(&self, domain: &ClusterDomainRecord, attempts: &mut Attempts) {
        if !self.is_domain_due(domain) {
            return;
        }
        // Enabling the domain again clears its failure, and ends the backoff.
        if attempts.has_recorded_failure && domain.failure.is_none() {
            *attempts = Attempts::default();
        }
        let may_order = domain.certificate.is_some() || self.is_ready_for_first_order(attempts).await;
        if !may_order || !attempts.backoff.is_over() {
            return;
        }
        let solver = ChallengeSolver::Dns { hook: None, own: self.own_dns() };
        let issued =
            timeout(ISSUANCE_TIMEOUT, self.obtain(&self.config.names, domain.certificate.as_ref(), solver))
                .await;
        let outcome = issued.context("the order timed out").flatten().map_err(|error| {
            let delay = attempts.backoff.fail();
            let error: String = format!("{error:#}").chars().take(MAX_FAILURE_CHARS).collect();
            warn!(error, "no certificate for the cluster's domain, trying again in {} s", delay.as_secs());
            error
        });
        let has_failed = outcome.is_err();
        let certify = ClusterDomainCommand::Certify { name: domain.settings.name.clone(), outcome };
        let recorded = commit(self.cluster, ClusterCommand::ClusterDomain(Box::new(certify))).await;
        attempts.has_recorded_failure = has_failed && recorded.is_ok();
        match recorded {
            Ok(()) if has_failed => {}
            // Otherwise certificates would be ordered in a tight loop.
            Ok(())
                if self
                    .cluster
                    .read(|state| state.cluster_domain.clone())
                    .is_some_and(|it| self.is_domain_due(&it)) =>
            {
                attempts.backoff.fail();
                warn!("the new certificate for the cluster's domain is already due for renewal");
            }
            Ok(()) => attempts.backoff = Backoff::default(),
            Err(error) => {
                attempts.backoff.fail();
                warn!(error = format!("{error:#}"), "cannot record the order for the cluster's domain");
            }
        }
    }

    fn is_domain_due(&self, domain: &ClusterDomainRecord) -> bool {
        let current = domain.certificate.as_ref().filter(|record| matches_config(record, self.config));
        current.is_none_or(|record| self.needs_renewal(record, SystemTime::now()))
    }

    async fn is_ready_for_first_order(&self, attempts: &mut Attempts) -> bool {
        let first_check_at = *attempts.first_check_at.get_or_insert_with(Instant::now);
        if !attempts.is_delegated && attempts.next_check_at.is_none_or(|at| at <= Instant::now()) {
            let check = self.cluster.read(|state| delegation_check(state, &Default::default()));
            let Some(check) = check else { return false };
            attempts.is_delegated = check.run().await.works;
            attempts.next_check_at = Some(Instant::now() + DELEGATION_CHECK_INTERVAL);
            if attempts.is_delegated {
                attempts.backoff = Backoff::default();
            }
        }
        attempts.is_delegated || first_check_at.elapsed() >= DELEGATION_TIMEOUT
    }
}
