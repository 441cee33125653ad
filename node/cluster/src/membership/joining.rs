//! Joins a cluster: generates a key, sends a certificate signing request and receives a certificate.

use std::collections::BTreeMap;
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use atoll_api::ids::NodeId;
use atoll_certs::identity::{NodeIdentity, NodeKey};
use atoll_certs::join_token::JoinToken;
use atoll_common::config::{Config, Settings};
use atoll_common::files::write_private;
use atoll_consensus::feature::COMMAND_VERSION;
use atoll_mesh::dial_back::DialBack;
use atoll_mesh::join::{
    JoinError, JoinRefusal, JoinRequest, JoinResponse, NodeAddresses, NodeCapacity, join,
};
use futures_util::future::BoxFuture;
use tokio::net::UdpSocket;

use crate::membership::bootstrap::prepare_data_dir;
use crate::membership::startup::RESET_HINT;

/// The cluster to join.
pub struct JoinTarget {
    pub token: JoinToken,
    /// The mesh addresses to try, in order.
    pub peers: Vec<String>,
}

impl JoinTarget {
    /// Joins the cluster and returns the node's identity. The join can be repeated until the caller saves that identity.
    /// `explicit` has the settings that the node does not inherit. See [`JoinRequest::restores`] for the last argument.
    pub fn request_admission<'a>(
        &'a self,
        config: &'a Config,
        explicit: &'a Settings,
        restores: Option<uuid::Uuid>,
    ) -> BoxFuture<'a, Result<NodeIdentity>> {
        Box::pin(async move {
            prepare_data_dir(config)?;
            let key = NodeKey::load_or_generate(&config.layout().identity_dir())
                .context("generate the node's key")?;
            let socket = UdpSocket::bind(config.listen.mesh).await;
            let socket =
                socket.with_context(|| format!("listen for the mesh on {} (UDP)", config.listen.mesh))?;
            let dial_back = DialBack::generate();
            let request = JoinRequest {
                restores,
                dial_back: Some(dial_back),
                settings: Some(explicit.shared().to_string()),
                ..self.request(config, &key)
            };
            let response = tokio::select! {
                response = self.send(&request) => response?,
                Err(error) = dial_back.respond(&socket) => return Err(error).context("respond to the peer's probe"),
            };
            ensure!(
                restores.is_none() || response.bootstraps_region,
                "the region cannot be restored: another node has joined it first, or the peer runs an older release"
            );
            save_response(config, &response)?;
            response.identity(key, SystemTime::now()).context("read the node's certificate")
        })
    }

    /// Confirms that an existing node is a member of this cluster. Changes nothing on this machine.
    pub fn confirm_membership<'a>(
        &'a self,
        config: &'a Config,
        identity: &'a NodeIdentity,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            ensure!(
                identity.ca().fingerprint() == self.token.ca_fingerprint(),
                "this machine has a node whose CA differs from the token's. To erase that node, {RESET_HINT}"
            );
            self.send(&self.request(config, identity.key())).await.map(drop)
        })
    }

    fn request(&self, config: &Config, key: &NodeKey) -> JoinRequest {
        let (addresses, capacity) = (config.addresses(), config.capacity());
        JoinRequest {
            token_secret: self.token.secret().clone(),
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
            restores: None,
            dial_back: None,
            settings: None,
        }
    }

    /// Sends the request to each peer until one of them decides.
    async fn send(&self, request: &JoinRequest) -> Result<JoinResponse> {
        let mut failures = Vec::new();
        for peer in &self.peers {
            match join(peer, &self.token, request).await {
                Ok(response) => return Ok(response),
                Err(JoinError::Refused(refusal)) if !matches!(refusal, JoinRefusal::NotNow(_)) => {
                    bail!(refusal)
                }
                Err(error) => failures.push(format!("join through {peer}: {error}")),
            }
        }
        bail!("{}", failures.join("\n"))
    }
}

fn save_response(config: &Config, response: &JoinResponse) -> Result<()> {
    let layout = config.layout();
    if response.denies_private_networks {
        config.deny_private_networks_by_default()?;
    }
    write_private(&layout.inherited_settings(), response.settings.as_bytes())
        .context("save the inherited settings")?;
    response.cluster_secret.save(&layout.cluster_secret()).context("save the cluster secret")?;
    std::fs::write(layout.ca_certificate(), &response.ca_pem).context("write the CA certificate")?;
    let peers: BTreeMap<NodeId, &str> =
        response.peers.iter().map(|peer| (peer.node_id, peer.mesh.as_str())).collect();
    write_private(&layout.first_peers(), &serde_json::to_vec_pretty(&peers)?).context("write the seed peers")
}
