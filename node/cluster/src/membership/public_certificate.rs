//! Loads the publicly trusted certificate that this node serves. It comes from the operator's files, or from
//! the cluster state, where the leader stores ACME certificates. Changes are hot-reloaded and apply to new
//! connections.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_certs::public_tls::{PublicCertificate, PublicCertificates, RequestKey};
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

const LOOK_AT_FILES_EVERY: Duration = Duration::from_secs(8);
const BETWEEN_TWO_FILES: Duration = Duration::from_secs(1);

/// Decrypts the record's key and returns the certificate.
pub fn issued(record: &PublicCertificateRecord, secret: &ClusterSecret) -> Result<PublicCertificate> {
    let key = secret.unseal(PUBLIC_KEY, &record.sealed_key).context("unseal its key")?;
    Ok(PublicCertificate::from_pem(&record.chain_pem, &RequestKey::from_pkcs8(key))?)
}

pub fn keep_showing(
    source: CertificateSource,
    cluster: ClusterGroup,
    secrets: Arc<Secrets>,
    public: Arc<PublicCertificates>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let showing = async {
            match source {
                CertificateSource::Files { chain, key } => follow_files(chain, key, &public).await,
                CertificateSource::Acme(_) => follow_cluster(&cluster, &secrets, &public).await,
            }
        };
        cancel.run_until_cancelled(showing).await;
    })
}

async fn follow_files(chain: PathBuf, key: PathBuf, public: &PublicCertificates) {
    let (mut shown, mut complaint) = (None, None);
    loop {
        match read_files(&chain, &key).await {
            Ok(certificate) => {
                complaint = None;
                if shown.as_ref() != Some(&certificate) {
                    show(public, certificate.clone(), "the files");
                    shown = Some(certificate);
                }
            }
            Err(error) => {
                let text = format!("{error:#}");
                if complaint.as_ref() != Some(&text) {
                    let instead = if shown.is_some() { "the previous certificate" } else { "the certificate from the cluster CA" };
                    error!(error = text, shown = instead, "the files of [certificate] cannot be used");
                    complaint = Some(text);
                }
            }
        }
        tokio::time::sleep(LOOK_AT_FILES_EVERY).await;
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
    tokio::time::sleep(BETWEEN_TWO_FILES).await;
    Ok(read().await??)
}

async fn follow_cluster(cluster: &ClusterGroup, secrets: &Secrets, public: &PublicCertificates) {
    let mut changes = cluster.changes();
    let (mut seen, mut proofs, mut domains) = (None, BTreeMap::new(), BTreeMap::new());
    loop {
        changes.borrow_and_update();
        if let Some(new) =
            cluster.read(|state| (state.acme_proofs != proofs).then(|| state.acme_proofs.clone()))
        {
            proofs = new;
            if let Err(error) = public.prove(&proofs) {
                error!(%error, "cannot serve ACME challenges");
            }
        }
        follow_domains(cluster, secrets, public, &mut domains);
        // The key is resealed whenever the cluster secret rotates, so compare only the chain to detect
        // changes.
        let news = cluster.read(|state| {
            let record = state.public_certificate.as_ref()?;
            (seen.as_ref() != Some(&record.chain_pem)).then(|| record.clone())
        });
        if let Some(record) = news {
            match issued(&record, &secrets.now()) {
                Ok(certificate) => show(public, certificate, "the authority"),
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
fn follow_domains(
    cluster: &ClusterGroup,
    secrets: &Secrets,
    public: &PublicCertificates,
    seen: &mut BTreeMap<String, Vec<u8>>,
) {
    let news: Vec<(String, PublicCertificateRecord)> = cluster.read(|state| {
        for name in seen.keys().filter(|name| !state.domains.contains_key(*name)) {
            public.show_for(name, None);
        }
        seen.retain(|name, _| state.domains.contains_key(name));
        let certified =
            state.domains.iter().filter_map(|(name, domain)| Some((name, domain.certificate.as_ref()?)));
        let news = certified.filter(|(name, record)| seen.get(*name) != Some(&record.sealed_key));
        news.map(|(name, record)| (name.clone(), record.clone())).collect()
    });
    for (name, record) in news {
        match issued(&record, &secrets.now()).and_then(|certificate| Ok(certificate.certified()?)) {
            Ok(certificate) => public.show_for(&name, Some(certificate)),
            Err(error) => {
                info!(name, %error, "the domain's certificate cannot be used, the leader will get another")
            }
        }
        seen.insert(name, record.sealed_key);
    }
}

fn show(public: &PublicCertificates, certificate: PublicCertificate, from: &str) {
    match public.show(certificate) {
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
    fn make(dir: &Path, days: u32) {
        let (chain, key) = (dir.join("chain.pem"), dir.join("key.pem"));
        let made = std::process::Command::new("openssl")
            .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"])
            .args(["-subj", "/CN=a.example", "-addext", "subjectAltName=DNS:a.example"])
            .args(["-days", &days.to_string(), "-keyout"])
            .arg(key)
            .arg("-out")
            .arg(chain)
            .output()
            .unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    }

    #[tokio::test(start_paused = true)]
    async fn files_count_again_when_they_change_and_not_while_they_are_broken() {
        let ca = ClusterCa::generate(uuid::Uuid::nil(), SystemTime::now());
        let own = ca.sign_server(&["localhost".parse().unwrap()], SystemTime::now()).unwrap();
        let public = PublicCertificates::new(own).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (chain, key) = (dir.path().join("chain.pem"), dir.path().join("key.pem"));
        let until_days = |days: u64| {
            let left = public.trusted_until().and_then(|until| until.duration_since(SystemTime::now()).ok());
            left.is_some_and(|left| left.as_secs().div_ceil(86_400) == days)
        };
        let passing = async || tokio::time::sleep(LOOK_AT_FILES_EVERY * 2).await;

        let changing = async {
            passing().await;
            assert_eq!(public.trusted_until(), None);
            make(dir.path(), 10);
            passing().await;
            assert!(until_days(10));
            std::fs::write(&chain, "half a f").unwrap();
            passing().await;
            assert!(until_days(10));
            make(dir.path(), 20);
            passing().await;
            assert!(until_days(20));
        };
        tokio::select! {
            () = follow_files(chain.clone(), key, &public) => {}
            () = changing => {}
        }
    }
}
