//! Maintains this node's certificates, its trusted CAs and the keys sealed in the cluster state. Renews them
//! before they expire, and applies cluster-wide rotations.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use atoll_api::cluster_domain::DomainName;
use atoll_api::file_link::SigningSecret;
use atoll_api::ids::NodeId;
use atoll_certs::ca::{CaCertificate, ClusterCa};
use atoll_certs::identity::NodeIdentity;
use atoll_certs::public_tls::{PublicCertificates, PublicName};
use atoll_certs::seal::ClusterSecret;
use atoll_certs::ssh_host_key::SshHostKeySeed;
use atoll_common::config::Layout;
use atoll_common::files::write_public;
use atoll_common::secrets::Secrets;
use atoll_consensus::ClusterGroup;
use atoll_consensus::state::cluster::{
    CaChange, ClusterCommand, ClusterIdentity, ClusterOutcome, ClusterState, NodeCas,
};
use atoll_edge::{CookieKey, EdgeKeys};
use atoll_mesh::endpoint::MeshEndpoint;
use atoll_ssh::HostKey;
use atoll_store::s3::Issuer;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// The purpose under which a CA's key is sealed in the cluster state.
pub const SEALED_CA_KEY: &str = "ca key";
/// Certificates are valid for months, so this need not be exact.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Well before a certificate of [`ClusterCa::sign_server`] expires. Every start issues a new one anyway.
const PUBLIC_RENEW_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);

/// Any member can use the CA: it can admit a node, renew its own certificate, and issue one for its public endpoints.
pub fn cluster_ca(identity: &ClusterIdentity, secret: &ClusterSecret) -> Result<ClusterCa> {
    let key = secret.unseal(SEALED_CA_KEY, &identity.sealed_ca_key).context("unseal the CA key")?;
    let key = String::from_utf8(key).context("read the CA key as text")?;
    ClusterCa::from_pem(&identity.ca_certificate_pem, &key).context("read the CA")
}

pub fn ssh_host_key(identity: &ClusterIdentity, secret: &ClusterSecret) -> Result<SshHostKeySeed> {
    SshHostKeySeed::unseal(secret, &identity.sealed_ssh_host_key).context("unseal the SSH host key")
}

/// The secret that signs file links.
pub fn signing_secret(secret: &ClusterSecret) -> SigningSecret {
    SigningSecret::new(secret.derive("file links"))
}

/// The key that signs preview cookies.
pub fn cookie_key(secret: &ClusterSecret) -> CookieKey {
    CookieKey::new(secret.derive("edge cookies"))
}

/// The key from which upload credentials for build contexts are derived.
pub fn objects_key(secret: &ClusterSecret) -> [u8; 32] {
    secret.derive("object storage")
}

/// The desired identity and CA configuration, from the cluster state.
#[derive(Clone, PartialEq)]
struct DesiredTrust {
    identity: ClusterIdentity,
    change: Option<CaChange>,
    cas: NodeCas,
    domain: Option<DomainName>,
}

impl DesiredTrust {
    fn read(state: &ClusterState) -> Option<DesiredTrust> {
        let (identity, change) = (state.identity.clone()?, state.ca_change.clone());
        let domain = state.cluster_domain.as_ref().map(|domain| domain.settings.name.clone());
        Some(DesiredTrust { identity, change, cas: state.target_cas(), domain })
    }
}

/// Reissues the node's certificate if it expires soon or was signed by a previous CA. This also works if it
/// expired while the node was offline, because the local replica contains the CA.
pub fn renew_node_certificate_if_due(
    cluster: &ClusterGroup,
    secret: &ClusterSecret,
    layout: &Layout,
    mesh: &MeshEndpoint,
) -> Result<()> {
    let desired = cluster.read(DesiredTrust::read).context("the cluster has no identity")?;
    let dir = layout.identity_dir();
    let identity = NodeIdentity::load(&dir)?.context("the node's identity is gone")?;
    let now = SystemTime::now();
    let other =
        desired.change.as_ref().map(|change| CaCertificate::from_pem(change.other_pem())).transpose()?;
    let current = CaCertificate::from_pem(&desired.identity.ca_certificate_pem)?;
    let is_valid = now < identity.renew_after();
    if is_valid && *identity.ca() != current && Some(identity.ca()) != other.as_ref() {
        // CA rotation involves every node, so the replica must be older than this node's certificate.
        return Ok(());
    }
    let is_certified = is_valid && *identity.ca() == current;
    if is_certified && identity.other_ca() == other.as_ref() {
        return Ok(());
    }
    let identity = match is_certified {
        true => identity,
        false => {
            let (key, node_id) = (identity.key().clone(), identity.node_id());
            let chain = cluster_ca(&desired.identity, secret)?.sign_node(&key.csr(), node_id, now);
            key.certify(&chain.context("sign the node's certificate")?, now)?
        }
    };
    let identity = identity.with_other_ca(other);
    identity.save(&dir).context("save the identity")?;
    mesh.renew(identity).context("use the renewed certificate")?;
    info!(is_renewed = !is_certified, "node certificate and trusted CAs are up to date");
    Ok(())
}

/// Handles to the listener keys that are derived from, or sealed with, the cluster secret.
pub struct ListenerKeys {
    pub edge: EdgeKeys,
    pub objects: Issuer,
    pub ssh: HostKey,
}

pub struct TrustController {
    pub me: NodeId,
    pub cluster: ClusterGroup,
    pub secrets: Arc<Secrets>,
    pub layout: Layout,
    pub mesh: MeshEndpoint,
    pub public: Arc<PublicCertificates>,
    pub public_names: Vec<PublicName>,
    pub keys: ListenerKeys,
}

/// The configuration that was last applied.
struct AppliedTrust {
    desired: DesiredTrust,
    secret: Arc<ClusterSecret>,
    checked_at: SystemTime,
    public_issued_at: SystemTime,
}

impl TrustController {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut changes = self.cluster.changes();
            let mut applied = None;
            loop {
                changes.borrow_and_update();
                let delay = match self.reconcile(&mut applied).await {
                    Ok(()) => CHECK_INTERVAL,
                    Err(error) => {
                        warn!(
                            error = format!("{error:#}"),
                            "certificates and keys are not up to date, trying again"
                        );
                        RETRY_DELAY
                    }
                };
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tokio::time::sleep(delay) => {}
                    changed = changes.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    async fn reconcile(&self, applied: &mut Option<AppliedTrust>) -> Result<()> {
        let desired = self.cluster.read(DesiredTrust::read).context("the cluster has no identity")?;
        let (secret, now) = (self.secrets.current(), SystemTime::now());
        let is_recent = |applied: &AppliedTrust| {
            now.duration_since(applied.checked_at).is_ok_and(|age| age < CHECK_INTERVAL)
        };
        if applied.as_ref().is_some_and(|applied| {
            applied.desired == desired && applied.secret == secret && is_recent(applied)
        }) {
            return Ok(());
        }
        if applied.as_ref().is_none_or(|applied| applied.secret != secret) {
            secret.save(&self.layout.cluster_secret()).context("save the cluster secret")?;
            self.keys.edge.replace(cookie_key(&secret), signing_secret(&secret));
            self.keys.objects.replace(objects_key(&secret));
        }
        self.keys.ssh.replace(ssh_host_key(&desired.identity, &secret)?.reveal())?;
        renew_node_certificate_if_due(&self.cluster, &secret, &self.layout, &self.mesh)?;

        let is_unchanged = |applied: &AppliedTrust| {
            applied.desired.identity.ca_certificate_pem == desired.identity.ca_certificate_pem
                && applied.desired.domain == desired.domain
        };
        let is_fresh =
            |since: SystemTime| now.duration_since(since).is_ok_and(|age| age < PUBLIC_RENEW_AFTER);
        let public_issued_at =
            applied.as_ref().filter(|applied| is_unchanged(applied)).map(|applied| applied.public_issued_at);
        let public_issued_at = match public_issued_at.filter(|since| is_fresh(*since)) {
            Some(since) => since,
            None => {
                let ca = cluster_ca(&desired.identity, &secret)?;
                let domain_names =
                    desired.domain.iter().flat_map(DomainName::certificate_names).map(PublicName::Dns);
                let mut names = self.public_names.clone();
                names.extend(domain_names.filter(|name| !self.public_names.contains(name)));
                self.public.replace(ca.sign_server(&names, now)?)?;
                let (path, pem) = (self.layout.ca_certificate(), ca.certificate().to_pem());
                if std::fs::read_to_string(&path).ok().as_ref() != Some(&pem) {
                    write_public(&path, pem.as_bytes()).context("write the CA certificate")?;
                }
                now
            }
        };
        if desired.change.is_some() {
            self.report(desired.cas).await?;
        }
        *applied = Some(AppliedTrust { desired, secret, checked_at: now, public_issued_at });
        Ok(())
    }

    /// Reports the CAs that this node uses. A CA rotation advances once every node has reported.
    async fn report(&self, cas: NodeCas) -> Result<()> {
        if self.cluster.read(|state| state.nodes.get(&self.me).is_some_and(|node| node.cas == cas)) {
            return Ok(());
        }
        match self.cluster.propose(ClusterCommand::NoteCas { node_id: self.me, cas }).await? {
            ClusterOutcome::Applied => Ok(()),
            ClusterOutcome::Rejected(rejection) => {
                bail!("cannot record this node's CA: {rejection}")
            }
        }
    }
}
