//! Loads the publicly trusted certificate that this node serves. It comes from the operator's files, or from
//! the cluster state, where the leader stores ACME certificates. Changes are hot-reloaded and apply to new
//! connections.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_certs::public_tls::{CsrKey, PublicCertificate, PublicCertificates};
use atoll_certs::seal::ClusterSecret;
use atoll_common::config::CertificateSource;
use atoll_common::secrets::Secrets;
use atoll_consensus::ClusterGroup;
use atoll_consensus::state::cluster::PublicCertificateRecord;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

/// Purpose labels for the values sealed in the cluster state.
pub const ACME_ACCOUNT: &str = "acme account";
pub const PUBLIC_KEY: &str = "public certificate key";

const FILE_POLL_INTERVAL: Duration = Duration::from_secs(8);
const REREAD_DELAY: Duration = Duration::from_secs(1);

/// Decrypts the record's key and returns the certificate.
pub fn unseal_certificate(
    record: &PublicCertificateRecord,
    secret: &ClusterSecret,
) -> Result<PublicCertificate> {
    let key = secret.unseal(PUBLIC_KEY, &record.sealed_key).context("unseal its key")?;
    Ok(PublicCertificate::from_pem(&record.chain_pem, &CsrKey::from_pkcs8(key))?)
}

pub fn watch_certificates(
    source: Option<CertificateSource>,
    cluster: ClusterGroup,
    secrets: Arc<Secrets>,
    public: Arc<PublicCertificates>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let configured = async {
            match source {
                Some(CertificateSource::Files { chain, key }) => watch_files(chain, key, &public).await,
                Some(CertificateSource::Acme(_)) => watch_configured(&cluster, &secrets, &public).await,
                None => {}
            }
        };
        let watching = async { tokio::join!(configured, watch_domains(&cluster, &secrets, &public)) };
        cancel.run_until_cancelled(watching).await;
    })
}

async fn watch_files(chain: PathBuf, key: PathBuf, public: &PublicCertificates) {
    let (mut current, mut last_error) = (None, None);
    loop {
        match read_files(&chain, &key).await {
            Ok(certificate) => {
                last_error = None;
                if current.as_ref() != Some(&certificate) {
                    install(public, certificate.clone(), "the files");
                    current = Some(certificate);
                }
            }
            Err(error) => {
                let text = format!("{error:#}");
                if last_error.as_ref() != Some(&text) {
                    let fallback = if current.is_some() {
                        "the previous certificate"
                    } else {
                        "the certificate from the cluster CA"
                    };
                    error!(error = text, shown = fallback, "the files of [certificate] cannot be used");
                    last_error = Some(text);
                }
            }
        }
        tokio::time::sleep(FILE_POLL_INTERVAL).await;
    }
}

/// Reads the chain and the key. Renewal does not write both atomically, so a failed read is retried once.
async fn read_files(chain: &Path, key: &Path) -> Result<PublicCertificate> {
    let read = || {
        let (chain, key) = (chain.to_owned(), key.to_owned());
        tokio::task::spawn_blocking(move || PublicCertificate::from_files(&chain, &key))
    };
    if let Ok(certificate) = read().await? {
        return Ok(certificate);
    }
    tokio::time::sleep(REREAD_DELAY).await;
    Ok(read().await??)
}

/// Serves the certificates of the cluster's own domain and of custom domains, and TLS-ALPN-01 challenges.
async fn watch_domains(cluster: &ClusterGroup, secrets: &Secrets, public: &PublicCertificates) {
    let mut changes = cluster.changes();
    let (mut seen, mut challenges, mut domains) = (None, BTreeMap::new(), BTreeMap::new());
    loop {
        changes.borrow_and_update();
        if let Some(new) =
            cluster.read(|state| (state.acme_proofs != challenges).then(|| state.acme_proofs.clone()))
        {
            challenges = new;
            if let Err(error) = public.set_challenges(&challenges) {
                error!(%error, "cannot serve ACME challenges");
            }
        }
        sync_domains(cluster, secrets, public, &mut domains);
        sync_cluster_domain(cluster, secrets, public, &mut seen);
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Reloads the certificate of the cluster's domain. `seen` is the record that was loaded last.
fn sync_cluster_domain(
    cluster: &ClusterGroup,
    secrets: &Secrets,
    public: &PublicCertificates,
    seen: &mut Option<PublicCertificateRecord>,
) {
    let updated = cluster.read(|state| {
        let record = state.cluster_domain.as_ref().and_then(|domain| domain.certificate.as_ref());
        (record != seen.as_ref()).then(|| record.cloned())
    });
    let Some(record) = updated else { return };
    let certificate =
        record.as_ref().map(|record| unseal_certificate(record, &secrets.current())).transpose();
    if let Err(error) = certificate.and_then(|certificate| Ok(public.set_for_cluster_domain(certificate)?)) {
        error!(error = format!("{error:#}"), "the certificate of the cluster's domain cannot be used");
    }
    *seen = record;
}

/// Serves the ACME certificate for the names in `[certificate]`.
async fn watch_configured(cluster: &ClusterGroup, secrets: &Secrets, public: &PublicCertificates) {
    let (mut changes, mut seen) = (cluster.changes(), None);
    loop {
        changes.borrow_and_update();
        // The key is resealed whenever the cluster secret rotates, so compare only the chain to detect
        // changes.
        let updated = cluster.read(|state| {
            let record = state.public_certificate.as_ref()?;
            (seen.as_ref() != Some(&record.chain_pem)).then(|| record.clone())
        });
        if let Some(record) = updated {
            match unseal_certificate(&record, &secrets.current()) {
                Ok(certificate) => install(public, certificate, "the authority"),
                Err(error) => {
                    let error = format!("{error:#}");
                    error!(
                        error,
                        "the cluster's public certificate cannot be used, its leader will get another"
                    );
                }
            }
            seen = Some(record.chain_pem);
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Reloads custom domain certificates. `seen` maps each domain to its sealed key, which changes with every
/// new certificate.
fn sync_domains(
    cluster: &ClusterGroup,
    secrets: &Secrets,
    public: &PublicCertificates,
    seen: &mut BTreeMap<String, Vec<u8>>,
) {
    let updated: Vec<(String, PublicCertificateRecord)> = cluster.read(|state| {
        for name in seen.keys().filter(|name| !state.domains.contains_key(*name)) {
            public.set_for_domain(name, None);
        }
        seen.retain(|name, _| state.domains.contains_key(name));
        let certified =
            state.domains.iter().filter_map(|(name, domain)| Some((name, domain.certificate.as_ref()?)));
        let updated = certified.filter(|(name, record)| seen.get(*name) != Some(&record.sealed_key));
        updated.map(|(name, record)| (name.clone(), record.clone())).collect()
    });
    for (name, record) in updated {
        match unseal_certificate(&record, &secrets.current())
            .and_then(|certificate| Ok(certificate.certified()?))
        {
            Ok(certificate) => public.set_for_domain(&name, Some(certificate)),
            Err(error) => {
                info!(name, %error, "the domain's certificate cannot be used, the leader will get another")
            }
        }
        seen.insert(name, record.sealed_key);
    }
}

fn install(public: &PublicCertificates, certificate: PublicCertificate, from: &str) {
    match public.set_trusted(certificate) {
        Ok(()) => info!(from, "serving a new public certificate"),
        Err(error) => error!(%error, from, "cannot load the new public certificate"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use atoll_certs::ca::ClusterCa;

    use super::*;

    /// Generates a certificate and key with OpenSSL, as an operator would.
    fn generate_certificate(dir: &Path, days: u32) {
        let (chain, key) = (dir.join("chain.pem"), dir.join("key.pem"));
        let output = std::process::Command::new("openssl")
            .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"])
            .args(["-subj", "/CN=a.example", "-addext", "subjectAltName=DNS:a.example"])
            .args([
                "-set_serial",
                "0x87654321",
                "-addext",
                "subjectKeyIdentifier=69885B6B87464041E1B37B847BA0AE2CDE01C8D4",
            ])
            .args(["-addext", "authorityKeyIdentifier=keyid:always"])
            .args(["-days", &days.to_string(), "-keyout"])
            .arg(key)
            .arg("-out")
            .arg(chain)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    #[test]
    fn the_renewal_id_has_the_issuers_key_and_the_serial_with_its_leading_zero() {
        let dir = tempfile::tempdir().unwrap();
        generate_certificate(dir.path(), 1);

        let certificate =
            PublicCertificate::from_files(&dir.path().join("chain.pem"), &dir.path().join("key.pem"));

        assert_eq!(certificate.unwrap().renewal_id().unwrap(), "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE");
    }

    #[tokio::test(start_paused = true)]
    async fn changed_files_are_reloaded_and_invalid_files_ignored() {
        let ca = ClusterCa::generate(uuid::Uuid::nil(), SystemTime::now());
        let own = ca.sign_server(&["localhost".parse().unwrap()], SystemTime::now()).unwrap();
        let public = PublicCertificates::new(own).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (chain, key) = (dir.path().join("chain.pem"), dir.path().join("key.pem"));
        let expires_in_days = |days: u64| {
            let remaining =
                public.trusted_until().and_then(|until| until.duration_since(SystemTime::now()).ok());
            remaining.is_some_and(|remaining| remaining.as_secs().div_ceil(86_400) == days)
        };
        let wait_for_reload = async || tokio::time::sleep(FILE_POLL_INTERVAL * 2).await;

        let scenario = async {
            wait_for_reload().await;
            assert_eq!(public.trusted_until(), None);
            generate_certificate(dir.path(), 10);
            wait_for_reload().await;
            assert!(expires_in_days(10));
            std::fs::write(&chain, "half a f").unwrap();
            wait_for_reload().await;
            assert!(expires_in_days(10));
            generate_certificate(dir.path(), 20);
            wait_for_reload().await;
            assert!(expires_in_days(20));
        };
        tokio::select! {
            () = watch_files(chain.clone(), key, &public) => {}
            () = scenario => {}
        }
    }
}
