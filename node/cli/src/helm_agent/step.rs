//! The I/O of one step: observes the state, and performs the actions that were decided from it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use atoll_api::ids::NodeId;
use atoll_api_rest::Cluster;
use reqwest::Method;
use tokio::time::{sleep, timeout};

use super::decide::{self, Action, Outcome, Plan};
use super::kubernetes::Kubernetes;
use super::observed::{
    BOOTSTRAP, Credentials, INITIALIZED, MACHINE_PREFIX, MachineState, Machines, Observed, Pods, RESET,
};
use super::{files, host_and_port, log_line};
use crate::args::{ApiArgs, HelmAgentArgs, NodeArgs};
use crate::client::{Client, error_status, parse};
use crate::commands::cluster::{node_removal, nodes};

const HTTPS_PORT_OFFSET: u16 = 1;
const MESH_PORT_OFFSET: u16 = 3;
const TOKEN_TTL_S: u64 = 300;
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const ERASE_TIMEOUT: Duration = Duration::from_secs(30);
const ERASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct Step<'a> {
    args: &'a HelmAgentArgs,
    kubernetes: Kubernetes,
    pub observed: Observed,
    /// The node that reported the cluster's status.
    peer: Option<Peer>,
}

impl<'a> Step<'a> {
    pub async fn observe(args: &'a HelmAgentArgs, kubernetes: Kubernetes) -> Result<Step<'a>> {
        let state = kubernetes.state().await?;
        let pods = kubernetes.pods().await?;
        let secret = kubernetes.secret().await?;
        let is_draining = kubernetes.is_draining(&args.machine).await?;
        let expected_nodes =
            if state.get(INITIALIZED).is_some() { 0 } else { kubernetes.expected_nodes().await? };
        // The status is read after the disk, so that it lists a node that has just joined.
        let local = files::observe()?;
        let (peer, cluster) = match find_peer(args, &pods, &secret).await {
            Ok((peer, cluster)) => (Some(peer), Ok(cluster)),
            Err(error) => (None, Err(format!("{error:#}"))),
        };
        let observed = Observed { state, pods, secret, is_draining, local, expected_nodes, cluster };
        Ok(Step { args, kubernetes, observed, peer })
    }

    pub async fn observe_machines(&self) -> Result<Machines> {
        let mut deleted = BTreeSet::new();
        for machine in decide::machines_without_pods(&self.observed) {
            if self.kubernetes.is_deleted(machine).await {
                deleted.insert(machine.to_owned());
            }
        }
        let draining = self.kubernetes.draining_machines().await?;
        Ok(Machines { draining, deleted, agent_replicas: self.kubernetes.agent_replicas().await? })
    }

    pub async fn execute(&self, plan: Plan) -> Result<Outcome> {
        for action in plan.actions {
            Box::pin(self.perform(action)).await?;
        }
        Ok(plan.outcome)
    }

    pub async fn perform(&self, action: Action) -> Result<()> {
        let (kubernetes, state) = (&self.kubernetes, &self.observed.state);
        let own_key = format!("{MACHINE_PREFIX}{}", self.args.machine);
        match action {
            Action::Record(machine) => {
                log_line(&format!("recording the machine's state as {}", machine.name()));
                kubernetes.set_state(&own_key, machine.name()).await
            }
            Action::RecordInitialized => kubernetes.set_state(INITIALIZED, "true").await,
            Action::ClaimBootstrap => self.claim_bootstrap().await,
            Action::ClaimLeave => {
                kubernetes.swap_state(state, &own_key, Some(MachineState::Leaving.name())).await
            }
            Action::Forget(machine) => {
                kubernetes.swap_state(state, &format!("{MACHINE_PREFIX}{machine}"), None).await
            }
            Action::Init => {
                log_line("creating the cluster");
                files::write_line(files::INSTRUCTION, "init")
            }
            Action::Join => self.join().await,
            Action::FinishSetup => {
                [files::CLAIM, files::JOIN_ATTEMPT].into_iter().try_for_each(files::remove)
            }
            Action::CancelInstruction => files::remove(files::INSTRUCTION),
            Action::PublishCredentials(address) => self.publish_credentials(&address).await,
            Action::Uncordon(id) => nodes::cordon(&self.node_args(id)?, false).await,
            Action::Leave(id) => {
                log_line("leaving the cluster");
                node_removal::leave(&self.node_args(id)?, false).await
            }
            Action::RemoveLost { id, name } => self.remove_lost(id, &name).await,
            Action::Erase => erase().await,
            Action::ScaleAgents(replicas) => {
                log_line(&format!("scaling the agents to {replicas}"));
                kubernetes.scale_agents(replicas).await
            }
        }
    }

    async fn claim_bootstrap(&self) -> Result<()> {
        // An earlier claim is reused, because a request that timed out may still store it.
        let claim = match &self.observed.local.claim {
            Some(claim) => claim.clone(),
            None => format!("{} {}", self.args.machine, hex::encode(rand::random::<[u8; 16]>())),
        };
        files::write_line(files::CLAIM, &claim)?;
        self.kubernetes.swap_state(&self.observed.state, BOOTSTRAP, Some(&claim)).await
    }

    async fn join(&self) -> Result<()> {
        let peer = self.peer()?;
        let token = Client::new(&peer.api)?.join_token(TOKEN_TTL_S, 1).await?;
        log_line(&format!("joining through {}", peer.mesh));
        files::write_line(files::JOIN_ATTEMPT, "")?;
        files::write_line(files::INSTRUCTION, &format!("join {token} {}", peer.mesh))
    }

    async fn publish_credentials(&self, address: &str) -> Result<()> {
        let Observed { secret, local, .. } = &self.observed;
        let mut update = local.credentials.clone();
        update.api_key = update.api_key.filter(|_| secret.api_key.is_none());
        let key = secret.api_key.as_ref().or(update.api_key.as_ref()).context("there is no API key")?;
        let node = Peer::new(self.args, address, key, files::NODE_CA);
        // The key may have been revoked, or the disk may belong to another cluster.
        if node.status().await.is_ok() {
            self.kubernetes.update_secret(update).await?;
            log_line(&format!("updated the Secret {}-admin", self.args.release));
        }
        Ok(())
    }

    async fn remove_lost(&self, id: NodeId, name: &str) -> Result<()> {
        node_removal::remove(&self.node_args(id)?, false).await.with_context(|| {
            format!(
                "the node {name} is lost and stays a member while some of its data has no other replica; \
                 see `atoll cluster remove-node --force --dry-run {name}`"
            )
        })
    }

    fn node_args(&self, id: NodeId) -> Result<NodeArgs> {
        Ok(NodeArgs { node: id.to_string(), dry_run: false, api: self.peer()?.api.clone() })
    }

    fn peer(&self) -> Result<&Peer> {
        self.peer.as_ref().context("no node is ready")
    }
}

struct Peer {
    api: ApiArgs,
    mesh: String,
}

impl Peer {
    fn new(args: &HelmAgentArgs, address: &str, key: &str, ca_file: &str) -> Peer {
        let api = ApiArgs {
            api_url: Some(format!(
                "https://{}/api",
                host_and_port(address, args.base_port + HTTPS_PORT_OFFSET)
            )),
            api_key: Some(key.to_owned()),
            ca_cert: Some(ca_file.into()),
            profile: None,
        };
        Peer { api, mesh: host_and_port(address, args.base_port + MESH_PORT_OFFSET) }
    }

    async fn status(&self) -> Result<Cluster> {
        let client = Client::new(&self.api)?;
        let response = timeout(STATUS_TIMEOUT, client.send(Method::GET, "/cluster", None)).await;
        parse(response.context("no response")??)
    }
}

async fn find_peer(args: &HelmAgentArgs, pods: &Pods, secret: &Credentials) -> Result<(Peer, Cluster)> {
    let (Some(key), Some(ca_pem)) = (&secret.api_key, &secret.ca_pem) else {
        bail!("the Secret {}-admin has no api-key or no ca.pem", args.release)
    };
    files::write_line(files::SECRET_CA, ca_pem)?;
    let mut reason = "no node is ready".to_owned();
    for pod in decide::peers(args, pods) {
        let peer = Peer::new(args, &pod.address, key, files::SECRET_CA);
        let status = peer.status().await;
        let problem = match status {
            Ok(cluster) if decide::is_current(&cluster) => return Ok((peer, cluster)),
            Ok(_) => "no leader is known".to_owned(),
            Err(error) => match error_status(&error) {
                Some(status) => format!("status {status}"),
                // The further lines are hints for interactive use.
                None => format!("{error:#}").lines().next().unwrap_or_default().to_owned(),
            },
        };
        reason = format!("{}: {problem}", pod.address);
    }
    bail!("{reason}")
}

/// The wait lets the Services drop the node before its machine disappears.
async fn erase() -> Result<()> {
    log_line("waiting for the node's pod to erase the node, which has left the cluster");
    files::write_line(files::INSTRUCTION, RESET)?;
    let started = Instant::now();
    while files::has_node()? && started.elapsed() < ERASE_TIMEOUT {
        sleep(ERASE_POLL_INTERVAL).await;
    }
    Ok(())
}
