//! Joins a cluster: generates a key, sends a certificate signing request and receives a certificate.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use atoll_api::ids::{NodeId, RegionOrdinal};
use atoll_certs::identity::{NodeIdentity, NodeKey};
use atoll_certs::join_token::JoinToken;
use atoll_common::config::{Config, Settings};
use atoll_common::files::write_private;
use atoll_consensus::version::COMMAND_VERSION;
use atoll_mesh::dial_back::DialBack;
use atoll_mesh::join::{
    JoinError, JoinRefusal, JoinRequest, JoinResponse, NodeAddresses, NodeCapacity, join,
};
use futures_util::future::BoxFuture;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::membership::bootstrap::prepare_data_dir;
use crate::membership::startup::RESET_HINT;

/// A join starts no further attempts after this long.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);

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
        restores: Option<(uuid::Uuid, RegionOrdinal)>,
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
                restores: restores.map(|(cluster_id, _)| cluster_id),
                restored_ordinal: restores.map(|(_, ordinal)| ordinal),
                dial_back: Some(dial_back),
                probes_members: true,
                settings: Some(explicit.shared().to_string()),
                ..self.request(config, &key)
            };
            let response = tokio::select! {
                response = self.send(&request) => response?,
                Err(error) = dial_back.respond(&socket) => return Err(error).context("respond to the peer's probe"),
            };
            ensure!(
                restores.is_none() || response.bootstraps_region,
                "the region cannot be restored: another node has joined it first"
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
                public_mesh: addresses.public_mesh,
                http: addresses.http,
                https: addresses.https,
                ssh: addresses.ssh,
            },
            capacity: NodeCapacity { total: capacity.total, sandboxes_max: capacity.sandboxes_max },
            command_version: COMMAND_VERSION,
            software_version: env!("CARGO_PKG_VERSION").to_owned(),
            restores: None,
            restored_ordinal: None,
            dial_back: None,
            probes_members: false,
            settings: None,
        }
    }

    async fn send(&self, request: &JoinRequest) -> Result<JoinResponse> {
        until_decided(&self.peers, |peer| join(peer, &self.token, request)).await
    }
}

/// Asks each peer until one of them decides, and waits for a leader if none can. Repeating a join is safe, because
/// the cluster recognizes the node's key.
async fn until_decided<'a, T, F>(peers: &'a [String], ask: impl Fn(&'a str) -> F) -> Result<T>
where
    F: Future<Output = Result<T, JoinError>>,
{
    let deadline = Instant::now() + LEADER_TIMEOUT;
    let mut is_waiting = false;
    loop {
        let (mut failures, mut is_transient) = (Vec::new(), false);
        for peer in peers {
            match ask(peer).await {
                Ok(response) => return Ok(response),
                Err(JoinError::Refused(refusal)) if !matches!(refusal, JoinRefusal::NotNow(_)) => {
                    bail!(refusal)
                }
                Err(error) => {
                    is_transient |= error.is_transient();
                    failures.push(format!("join through {peer}: {error}"));
                }
            }
        }
        let failures = failures.join("\n");
        ensure!(is_transient, "{failures}");
        let timeout_s = LEADER_TIMEOUT.as_secs();
        ensure!(
            Instant::now() < deadline,
            "{failures}\nThe cluster did not decide within {timeout_s} s; check `atoll status`, and run this command again"
        );
        if !std::mem::replace(&mut is_waiting, true) {
            info!(timeout_s, "waiting for the cluster to elect a leader");
        }
        sleep(RETRY_DELAY).await;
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

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// Joins through a dead leader and a follower. Returns the result and the time that it took.
    async fn join_with(follower: impl Fn(Duration) -> Result<(), JoinError>) -> (Result<()>, Duration) {
        let (peers, started) = (["leader", "follower"].map(String::from), Instant::now());
        let ask =
            |peer: &str| ready(if peer == "leader" { Err(dead()) } else { follower(started.elapsed()) });
        (until_decided(&peers, ask).await, started.elapsed())
    }

    fn dead() -> JoinError {
        JoinError::Unreachable { peer: "peer".into(), cause: "no response".into() }
    }

    fn no_leader() -> JoinError {
        JoinRefusal::NotNow("no leader".into()).into()
    }

    #[tokio::test(start_paused = true)]
    async fn join_waits_for_an_election() {
        let (result, _) =
            join_with(|elapsed| if elapsed.as_secs() < 9 { Err(no_leader()) } else { Ok(()) }).await;

        result.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn join_without_a_leader_fails_at_the_deadline() {
        let (result, elapsed) = join_with(|_| Err(no_leader())).await;

        assert!(result.unwrap_err().to_string().contains("no leader"));
        assert!((LEADER_TIMEOUT..=LEADER_TIMEOUT + RETRY_DELAY).contains(&elapsed), "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_and_unreachable_clusters_fail_at_once() {
        for error in [JoinRefusal::TokenExpired.into(), dead()] {
            let (result, elapsed) = join_with(|_| Err(error.clone())).await;

            assert!(result.unwrap_err().to_string().contains(&error.to_string()));
            assert_eq!(elapsed, Duration::ZERO);
        }
    }
}
