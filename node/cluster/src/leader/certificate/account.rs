//! Creates the cluster's ACME account.

use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api_rest::AcmeExternalAccount;
use atoll_common::config::AcmeConfig;
use atoll_common::secrets::Secrets;
use atoll_consensus::state::cluster::{AcmeAccountRecord, DomainSettings};
use futures_util::future::BoxFuture;

use super::acme_client::AcmeClient;
use super::cluster_domain::acme_config;
use crate::membership::public_certificate::ACME_ACCOUNT;

/// An API request waits for the CA.
const BINDING_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates an account at the domain's CA. Only this step needs `external`, which some CAs accept only once.
pub fn bind<'a>(
    settings: &'a DomainSettings,
    external: &'a AcmeExternalAccount,
    secrets: &'a Secrets,
) -> BoxFuture<'a, Result<AcmeAccountRecord>> {
    Box::pin(async move {
        let config = acme_config(settings).context("the domain has no ACME CA")?;
        let created = tokio::time::timeout(BINDING_TIMEOUT, create(&config, Some(external), secrets)).await;
        created.context("the CA did not respond; try again")?.map(|(_, account)| account)
    })
}

/// Reads the external account of `[certificate]`, if it has one.
pub(super) fn configured_binding(config: &AcmeConfig) -> Result<Option<AcmeExternalAccount>> {
    let Some((key_id, path)) = &config.external_account else { return Ok(None) };
    let key = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    Ok(Some(AcmeExternalAccount { key_id: key_id.clone(), key }))
}

pub(super) async fn create(
    config: &AcmeConfig,
    external: Option<&AcmeExternalAccount>,
    secrets: &Secrets,
) -> Result<(AcmeClient, AcmeAccountRecord)> {
    let (client, credentials) = AcmeClient::new(config, external).await?;
    let account = AcmeAccountRecord {
        directory: config.directory.clone(),
        thumbprint: client.thumbprint().to_owned(),
        sealed_credentials: secrets.current().seal(ACME_ACCOUNT, credentials.reveal()),
    };
    Ok((client, account))
}
