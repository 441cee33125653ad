//! First stage: this node's identity, mesh endpoint, replicas of the Raft groups, and the keys in the cluster's state.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use atoll_api::ids::NodeId;
use atoll_certs::identity::NodeIdentity;
use atoll_certs::public_tls::{PublicCertificates, PublicName};
use atoll_certs::seal::ClusterSecret;
use atoll_certs::ssh_host_key::SshHostKeySeed;
use atoll_cluster::context::NodeContext;
use atoll_cluster::leader::pacing;
use atoll_cluster::leader::region::retry_until_decided;
use atoll_cluster::membership::admission::{Admission, Membership};
use atoll_cluster::membership::peers::Peers;
use atoll_cluster::membership::trust::{cluster_ca, renew_node_certificate_if_due, ssh_host_key};
use atoll_cluster::membership::{bootstrap, startup};
use atoll_cluster::owner::moves::LocalMover;
use atoll_cluster::settings::{LiveSettings, startup_timing};
use atoll_common::config::{Config, Layout, NodeUrl, Timing};
use atoll_common::secrets::Secrets;
use atoll_consensus::lease::Grants;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterIdentity, ClusterOutcome, ClusterRejection};
use atoll_consensus::{ClusterGroup, Compaction, Consensus, ConsensusConfig, RegionGroup, Timings};
use atoll_mesh::endpoint::{MeshConfig, MeshEndpoint};
use atoll_mesh::link::Link;
use atoll_mesh::stream::GroupName;
use tracing::warn;

use super::Process;
use super::threads::Threads;
use crate::streams::Streams;

const REPLICA_POLL: Duration = Duration::from_millis(100);

pub(super) struct Replicas {
    pub(super) me: NodeId,
    /// Whether this node has never served requests.
    pub(super) is_joining: bool,
    pub(super) secrets: Arc<Secrets>,
    pub(super) settings: Arc<LiveSettings>,
    pub(super) mesh: MeshEndpoint,
    pub(super) link: Arc<dyn Link>,
    pub(super) consensus: Arc<Consensus>,
    pub(super) cluster: ClusterGroup,
    pub(super) region: RegionGroup,
    pub(super) peers: Arc<Peers>,
    pub(super) grants: Arc<Grants>,
    pub(super) streams: Arc<Streams>,
    pub(super) ssh_host_key: SshHostKeySeed,
    pub(super) public: Arc<PublicCertificates>,
    _threads: Threads,
}

impl Replicas {
    pub(super) fn context(&self, config: &Config) -> NodeContext {
        NodeContext {
            me: self.me,
            home: config.region.clone(),
            consensus: self.consensus.clone(),
            cluster: self.cluster.clone(),
            region: self.region.clone(),
            link: self.link.clone(),
            peers: self.peers.clone(),
            secrets: self.secrets.clone(),
            settings: self.settings.clone(),
        }
    }

    pub(super) async fn start(process: &Process) -> Result<Replicas> {
        let Process { config, layout, tasks, cancel } = process;
        let identity = NodeIdentity::load(&layout.identity_dir())?.with_context(|| {
            format!(
                "{} holds no node; run `atoll cluster init` or `atoll node join` first",
                config.data_dir.display()
            )
        })?;
        let secret = ClusterSecret::load(&layout.cluster_secret()).context("load the cluster secret")?;
        let secret = secret.context("the cluster secret is missing beside the identity")?;
        let me = identity.node_id();

        let seed_peers = load_seed_peers(layout)?;
        let seeds: Vec<NodeId> = seed_peers.keys().copied().collect();
        let membership = Arc::new(Membership::new(config.region.clone(), seed_peers));
        let threads = Threads::start()?;
        let mesh = {
            let _drivers = threads.drivers.enter();
            MeshEndpoint::bind(MeshConfig::listening_on(config.listen.mesh), identity, membership.clone())
                .with_context(|| format!("listen for the mesh on {} (UDP)", config.listen.mesh))?
        };
        let link: Arc<dyn Link> = Arc::new(mesh.clone());

        let timing = startup_timing(config)?;
        let grants = Arc::new(Grants::new(Duration::from_millis(timing.self_fence_after_ms)));
        let consensus =
            Consensus::open(consensus_config(config, &timing, me, threads.raft.clone()), link.clone())
                .await
                .context("open the replicas")?;
        let consensus = Arc::new(consensus);
        let region_name = GroupName::Region(config.region.clone());
        consensus.host(region_name).await.context("host the region's replica")?;
        let cluster = consensus.cluster();
        let region = consensus.region(&config.region).context("the region is hosted above")?;
        tasks.spawn(cancel.clone().run_until_cancelled_owned(membership.follow(cluster.clone())));
        tasks.spawn(cancel.clone().run_until_cancelled_owned(pacing::expedite_owners(region.clone())));
        let heartbeats = pacing::configure_heartbeats(consensus.clone(), &timing);
        tasks.spawn(cancel.clone().run_until_cancelled_owned(heartbeats));

        let peers = Arc::new(Peers::new(me));
        let streams = Arc::new(Streams {
            consensus: consensus.clone(),
            peers: peers.clone(),
            region: region.clone(),
            moves: LocalMover::default(),
            tunnels: threads.tunnels.clone(),
            open_tunnels: Default::default(),
            drivers: threads.drivers.clone(),
            services: OnceLock::new(),
        });
        let secrets = Arc::new(Secrets::new(cluster.clone(), secret));
        let settings = Arc::new(LiveSettings::new(config.clone(), timing, cluster.clone(), secrets.clone())?);
        let admission = Arc::new(Admission {
            link: link.clone(),
            cluster: cluster.clone(),
            secrets: secrets.clone(),
            settings: settings.clone(),
        });
        let (endpoint, handler, stop) = (mesh.clone(), streams.clone(), cancel.clone());
        tasks.spawn(async move { endpoint.serve(handler, admission, stop).await });

        // An election can take long on a slow machine, so a stop must be able to interrupt this.
        let bootstrapped = cancel.run_until_cancelled(bootstrap_if_pending(config, &consensus)).await;
        bootstrapped.context("stopped while bootstrapping the cluster")??;
        let synced = async {
            let keys = wait_for_cluster_state(&cluster, &secrets, me).await;
            let is_joining = cluster.read(|state| state.nodes.get(&me).is_some_and(|node| node.is_joining));
            if is_joining {
                startup::wait_for_region(&cluster, &region, &config.region, me).await?;
            }
            anyhow::Ok((keys, is_joining))
        };
        let ((identity, secret), is_joining) = tokio::select! {
            synced = synced => synced?,
            error = startup::detect_removal(&cluster, &*link, &seeds) => return Err(error),
            () = cancel.cancelled() => bail!("stopped while waiting for the cluster's state"),
        };
        // The next stages start from the stored settings. The task logs and retries a failure.
        let _ = settings.refresh();
        tasks.spawn(cancel.clone().run_until_cancelled_owned(settings.clone().follow()));
        // The certificate may have expired while this node was offline, and peers would reject it.
        renew_node_certificate_if_due(&cluster, &secret, layout, &mesh)?;
        let ssh_host_key = ssh_host_key(&identity, &secret)?;
        let ca = cluster_ca(&identity, &secret)?;
        let certificate = ca.sign_server(&public_names(config)?, SystemTime::now())?;
        Ok(Replicas {
            me,
            is_joining,
            secrets,
            settings,
            mesh,
            link,
            consensus,
            cluster,
            region,
            peers,
            grants,
            streams,
            ssh_host_key,
            public: PublicCertificates::new(certificate)?,
            _threads: threads,
        })
    }

    pub(super) async fn stop(self) {
        self.consensus.shutdown().await;
        self.mesh.close().await;
    }
}

fn load_seed_peers(layout: &Layout) -> Result<BTreeMap<NodeId, String>> {
    match std::fs::read(layout.first_peers()) {
        Ok(bytes) => serde_json::from_slice(&bytes).context("read the first peers"),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(error).context("read the first peers"),
    }
}

fn consensus_config(
    config: &Config,
    timing: &Timing,
    node_id: NodeId,
    runtime: tokio::runtime::Handle,
) -> ConsensusConfig {
    let timings = Timings {
        heartbeat_ms: timing.raft_heartbeat_ms,
        election_min_ms: timing.election_min_ms,
        election_max_ms: timing.election_max_ms,
        no_leader_after_ms: timing.no_leader_ms,
    };
    ConsensusConfig {
        node_id,
        data_dir: config.layout().consensus_dir(),
        timings,
        cluster_timings: timings.with_round_trip(timing.region_round_trip_ms),
        compaction: Compaction::default(),
        runtime,
    }
}

async fn bootstrap_if_pending(config: &Config, consensus: &Consensus) -> Result<()> {
    let Some(commands) = bootstrap::pending_commands(config)? else { return Ok(()) };
    consensus.bootstrap(GroupName::Cluster).await.context("bootstrap the cluster's Raft group")?;
    for command in commands {
        let cluster = consensus.cluster();
        match retry_until_decided("bootstrap the cluster", || cluster.propose(command.clone())).await {
            ClusterOutcome::Applied => {}
            // An earlier process crashed after this proposal, before it removed the file.
            ClusterOutcome::Rejected(ClusterRejection::AlreadyBootstrapped)
                if matches!(command, ClusterCommand::Bootstrap { .. }) => {}
            ClusterOutcome::Rejected(rejection) => bail!("cluster initialization was rejected: {rejection}"),
        }
    }
    bootstrap::mark_complete(config)
}

/// Waits for cluster state that includes this node and that its secret can decrypt. A new node replays the log, whose
/// early entries may predate a secret rotation or describe a region that was removed since.
async fn wait_for_cluster_state(
    cluster: &ClusterGroup,
    secrets: &Secrets,
    me: NodeId,
) -> (ClusterIdentity, Arc<ClusterSecret>) {
    let mut changes = cluster.changes();
    let mut has_warned = false;
    loop {
        changes.borrow_and_update();
        if let Some(identity) =
            cluster.read(|state| state.identity.clone().filter(|_| state.nodes.contains_key(&me)))
        {
            let secret = secrets.current();
            match cluster_ca(&identity, &secret) {
                Ok(_) => return (identity, secret),
                Err(error) if !has_warned => {
                    warn!("this node's secret cannot decrypt the cluster's state yet: {error:#}");
                    has_warned = true;
                }
                Err(_) => {}
            }
        }
        let _ = tokio::time::timeout(REPLICA_POLL, changes.changed()).await;
    }
}

pub(super) fn public_names(config: &Config) -> Result<Vec<PublicName>> {
    let addresses = config.addresses();
    let domain = &config.preview_domain;
    let mut names: Vec<PublicName> = Vec::new();
    for name in ["localhost", "127.0.0.1", domain, &format!("*.{domain}")] {
        names.push(name.parse()?);
    }
    for url in addresses.https.iter().chain([&addresses.http]) {
        names.push(url.parse::<NodeUrl>().with_context(|| format!("cannot advertise {url}"))?.host().clone());
    }
    names.sort_by_cached_key(PublicName::to_string);
    names.dedup();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use atoll_common::config::Listen;

    use super::*;

    #[test]
    fn the_certificate_covers_the_hosts_of_urls_without_a_port() {
        let address = "127.0.0.1:9100".parse().unwrap();
        let listen = Listen { http: address, https: None, ssh: address, mesh: address };
        let mut config = Config::new("n1".into(), "eu".parse().unwrap(), "/data".into(), listen);
        config.advertise.http = Some("http://[fd00::5]".parse().unwrap());
        config.advertise.https = Some("https://n1.example.org/".parse().unwrap());

        let names: Vec<String> = public_names(&config).unwrap().iter().map(PublicName::to_string).collect();

        assert_eq!(
            names,
            [
                "*.preview.localhost",
                "127.0.0.1",
                "fd00::5",
                "localhost",
                "n1.example.org",
                "preview.localhost"
            ]
        );
    }
}
