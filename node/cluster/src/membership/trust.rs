//! Maintains this node's certificates, its trusted CAs and the keys sealed in the cluster state. Renews them
//! before they expire, and applies cluster-wide rotations.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use atoll_api::file_link::SigningSecret;
use atoll_api::ids::NodeId;
use atoll_certs::ca::{CaCertificate, ClusterCa};
use atoll_certs::identity::NodeIdentity;
use atoll_certs::public_tls::{PublicCertificates, PublicName};
use atoll_certs::seal::ClusterSecret;
use atoll_certs::ssh_host_key::SshHostKeySeed;
use atoll_common::config::Layout;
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
const LOOK_EVERY: Duration = Duration::from_secs(3600);
const AGAIN_AFTER_FAILURE: Duration = Duration::from_secs(5);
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

/// The secret that signs links to files.
pub fn signing_secret(secret: &ClusterSecret) -> SigningSecret {
    SigningSecret::new(secret.derive("file links"))
}

/// The key that signs the cookies of previews.
pub fn cookie_key(secret: &ClusterSecret) -> CookieKey {
    CookieKey::new(secret.derive("edge cookies"))
}

/// The key behind the credentials for uploads of build contexts.
pub fn objects_key(secret: &ClusterSecret) -> [u8; 32] {
    secret.derive("object storage")
}

/// The desired identity and CA configuration, from the cluster state.
#[derive(Clone, PartialEq)]
struct Wanted {
    identity: ClusterIdentity,
    change: Option<CaChange>,
    cas: NodeCas,
}

impl Wanted {
    fn read(state: &ClusterState) -> Option<Wanted> {
        let (identity, change) = (state.identity.clone()?, state.ca_change.clone());
        Some(Wanted { identity, change, cas: state.cas_wanted() })
    }
}

/// Reissues the node's certificate if it expires soon or was signed by a previous CA. This also works if it
/// expired while the node was offline, because the local replica contains the CA.
pub fn certify_if_due(
    cluster: &ClusterGroup,
    secret: &ClusterSecret,
    layout: &Layout,
    mesh: &MeshEndpoint,
) -> Result<()> {
    let wanted = cluster.read(Wanted::read).context("the cluster has no identity")?;
    let folder = layout.identity_dir();
    let identity = NodeIdentity::load(&folder)?.context("the node's identity is gone")?;
    let now = SystemTime::now();
    let other =
        wanted.change.as_ref().map(|change| CaCertificate::from_pem(change.other_pem())).transpose()?;
    let current = CaCertificate::from_pem(&wanted.identity.ca_certificate_pem)?;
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
            let chain = cluster_ca(&wanted.identity, secret)?.sign_node(&key.csr(), node_id, now);
            key.certify(&chain.context("sign the node's certificate")?, now)?
        }
    };
    let identity = identity.trusting(other);
    identity.save(&folder).context("save the identity")?;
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

pub struct Trust {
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
struct Done {
    wanted: Wanted,
    secret: Arc<ClusterSecret>,
    looked_at: SystemTime,
    public_since: SystemTime,
}

impl Trust {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut changes = self.cluster.changes();
            let mut done = None;
            loop {
                changes.borrow_and_update();
                let pause = match self.keep(&mut done).await {
                    Ok(()) => LOOK_EVERY,
                    Err(error) => {
                        warn!(
                            error = format!("{error:#}"),
                            "certificates and keys are not up to date, trying again"
                        );
                        AGAIN_AFTER_FAILURE
                    }
                };
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tokio::time::sleep(pause) => {}
                    changed = changes.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    async fn keep(&self, done: &mut Option<Done>) -> Result<()> {
        let wanted = self.cluster.read(Wanted::read).context("the cluster has no identity")?;
        let (secret, now) = (self.secrets.now(), SystemTime::now());
        let is_recent = |done: &Done| now.duration_since(done.looked_at).is_ok_and(|age| age < LOOK_EVERY);
        if done.as_ref().is_some_and(|done| done.wanted == wanted && done.secret == secret && is_recent(done))
        {
            return Ok(());
        }
        if done.as_ref().is_none_or(|done| done.secret != secret) {
            secret.save(&self.layout.cluster_secret()).context("save the cluster secret")?;
            self.keys.edge.replace(cookie_key(&secret), signing_secret(&secret));
            self.keys.objects.replace(objects_key(&secret));
        }
        self.keys.ssh.replace(ssh_host_key(&wanted.identity, &secret)?.reveal())?;
        certify_if_due(&self.cluster, &secret, &self.layout, &self.mesh)?;

        let signer =
            |done: &Done| done.wanted.identity.ca_certificate_pem == wanted.identity.ca_certificate_pem;
        let is_young =
            |since: SystemTime| now.duration_since(since).is_ok_and(|age| age < PUBLIC_RENEW_AFTER);
        let public_since = done.as_ref().filter(|done| signer(done)).map(|done| done.public_since);
        let public_since = match public_since.filter(|since| is_young(*since)) {
            Some(since) => since,
            None => {
                let ca = cluster_ca(&wanted.identity, &secret)?;
                self.public.replace(ca.sign_server(&self.public_names, now)?)?;
                std::fs::write(self.layout.ca_certificate(), ca.certificate().to_pem())
                    .context("write the CA certificate")?;
                now
            }
        };
        if wanted.change.is_some() {
            self.report(wanted.cas).await?;
        }
        *done = Some(Done { wanted, secret, looked_at: now, public_since });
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
