//! Joins a cluster: generates a key, sends a certificate signing request and receives a certificate.

use std::collections::BTreeMap;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use atoll_api::ids::NodeId;
use atoll_certs::identity::{NodeIdentity, NodeKey};
use atoll_certs::join_token::JoinToken;
use atoll_common::config::Config;
use atoll_common::files::write_private;
use atoll_consensus::feature::COMMAND_VERSION;
use atoll_mesh::join::{JoinRequest, NodeAddresses, NodeCapacity, join};
use futures_util::future::BoxFuture;

use crate::membership::bootstrap::prepare_data_dir;

pub fn join_cluster<'a>(
    config: &'a Config,
    peer: &'a str,
    token: &'a JoinToken,
) -> BoxFuture<'a, Result<NodeId>> {
    Box::pin(async move {
        let identity = request_admission(config, peer, token, None).await?;
        identity.save(&config.layout().identity_dir()).context("save the identity")?;
        Ok(identity.node_id())
    })
}

/// Joins the cluster and returns the node's identity. The join can be repeated until the caller saves that identity.
/// See [`JoinRequest::restores`] for the last argument.
pub fn request_admission<'a>(
    config: &'a Config,
    peer: &'a str,
    token: &'a JoinToken,
    restores: Option<uuid::Uuid>,
) -> BoxFuture<'a, Result<NodeIdentity>> {
    Box::pin(async move {
        let layout = config.layout();
        prepare_data_dir(config)?;
        let key = NodeKey::load_or_generate(&layout.identity_dir()).context("generate the node's key")?;
        let (addresses, capacity) = (config.addresses(), config.capacity());
        let request = JoinRequest {
            token_secret: token.secret().clone(),
            csr_der: key.csr(),
            name: config.name.clone(),
            region: config.region.clone(),
            zone: config.zone.clone().unwrap_or_default(),
            addresses: NodeAddresses {
                mesh: addresses.mesh,
                http: addresses.http,
                https: addresses.https,
                ssh: addresses.ssh,
            },
            capacity: NodeCapacity { total: capacity.total, sandboxes_max: capacity.sandboxes_max },
            command_version: COMMAND_VERSION,
            software_version: env!("CARGO_PKG_VERSION").to_owned(),
            restores,
        };
        let response = join(peer, token, &request).await.with_context(|| format!("join through {peer}"))?;

        ensure!(
            restores.is_none() || response.bootstraps_region,
            "the region cannot be restored: another node has joined it first, or {peer} runs an older release"
        );
        if response.denies_private_networks {
            config.deny_private_networks_by_default()?;
        }
        response.cluster_secret.save(&layout.cluster_secret()).context("save the cluster secret")?;
        std::fs::write(layout.ca_certificate(), &response.ca_pem).context("write the CA certificate")?;
        let peers: BTreeMap<NodeId, String> =
            response.peers.iter().map(|peer| (peer.node_id, peer.mesh.clone())).collect();
        write_private(&layout.first_peers(), &serde_json::to_vec_pretty(&peers)?)
            .context("write the first peers")?;
        response.identity(key, SystemTime::now()).context("read the node's certificate")
    })
}
