//! Serves the cluster's domain while it is enabled: HTTPS on port 443 of every node, and DNS on port 53 of the name
//! servers. Without a domain, neither port is open.

mod addresses;
mod frame_policy;
mod sockets;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_cluster::domain::addresses::{PublicAddress, is_private_in_public_zone, public_address};
use atoll_cluster::domain::zone::zone;
use atoll_cluster::domain::{NodeReport, Prober};
use atoll_cluster::routing::region_links::RegionLinks;
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::{ClusterGroup, RegionGroup};
use atoll_dns::DnsServer;
use atoll_edge::EdgeDomain;
use atoll_process::low_ports::LowPorts;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use addresses::{AddressCache, local_addresses};
pub use frame_policy::allow_preview_frames;
use sockets::{DnsSockets, HttpsSockets};

/// How often a node checks itself, and how often a name server probes all nodes.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node may go without reaching a Raft leader. It outlasts an election.
const LEADER_GRACE: Duration = Duration::from_secs(5);

pub struct DomainController {
    pub me: NodeId,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    pub prober: Arc<Prober>,
    pub region_links: Arc<RegionLinks>,
    pub edge: EdgeDomain,
    pub ports: LowPorts,
    /// The address of `listen.https`.
    pub https: Option<SocketAddr>,
}

/// When this node last reached each group's leader. A replica's own view is not enough, because a partitioned learner
/// never forgets its leader.
struct LeaderContact {
    cluster: Mutex<Instant>,
    region: Mutex<Instant>,
}

/// The resources that exist only while the domain is enabled.
#[derive(Default)]
struct Serving {
    addresses: AddressCache,
    https: HttpsSockets,
    dns: DnsSockets,
    server: Option<DnsServer>,
    report: NodeReport,
}

impl DomainController {
    pub async fn run(self, cancel: CancellationToken) {
        let serving = async {
            loop {
                self.wait_for(|state| state.cluster_domain.is_some()).await;
                tokio::select! {
                    () = self.serve() => {}
                    () = self.wait_for(|state| state.cluster_domain.is_none()) => {}
                }
                self.withdraw();
            }
        };
        tokio::select! {
            () = serving => {}
            () = self.update_edge() => {}
            () = cancel.cancelled() => self.withdraw(),
        }
    }

    /// Takes this node out of DNS answers, and closes port 443.
    fn withdraw(&self) {
        self.prober.publish(None);
        self.prober.retain_peers(&[]);
        self.edge.set_listeners(Vec::new());
    }

    /// Tells the edge about the domain at once, because the API may already return URLs with it.
    async fn update_edge(&self) {
        let name =
            |state: &ClusterState| state.cluster_domain.as_ref().map(|domain| domain.settings.name.clone());
        loop {
            let current = self.cluster.read(name);
            self.edge.set_name(current.clone());
            self.wait_for(|state| name(state) != current).await;
        }
    }

    async fn wait_for(&self, condition: impl Fn(&ClusterState) -> bool) {
        let mut changes = self.cluster.changes();
        while !self.cluster.read(&condition) {
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn serve(&self) {
        let contact =
            LeaderContact { cluster: Mutex::new(Instant::now()), region: Mutex::new(Instant::now()) };
        let watch_cluster = async {
            loop {
                // Only name servers use the result.
                if !self.cluster.read(|state| self.is_name_server(state))
                    || self.cluster.linearize().await.is_ok()
                {
                    *contact.cluster.lock() = Instant::now();
                }
                sleep(ROUND_INTERVAL).await;
            }
        };
        let watch_region = async {
            loop {
                if self.region.linearize().await.is_ok() {
                    *contact.region.lock() = Instant::now();
                }
                sleep(ROUND_INTERVAL).await;
            }
        };
        let rounds = async {
            let mut serving = Serving::default();
            loop {
                let next = Instant::now() + ROUND_INTERVAL;
                self.reconcile(&mut serving, &contact).await;
                sleep_until(next).await;
            }
        };
        tokio::select! {
            () = watch_cluster => {}
            () = watch_region => {}
            () = rounds => {}
        }
    }

    async fn reconcile(&self, serving: &mut Serving, contact: &LeaderContact) {
        let public = serving.addresses.resolve(self.cluster.read(|state| self.public_address(state))).await;
        let addresses = public.clone().unwrap_or_default();
        let local = public.and_then(|public| local_addresses(&public, self.https));
        let https = serving.https.reconcile(&local, self.https, &self.ports, &self.edge).await;
        let has_leader = contact.region.lock().elapsed() < LEADER_GRACE;
        let fault =
            https.err().or_else(|| (!has_leader).then(|| "it cannot reach its region's leader".to_owned()));
        let is_private = self.cluster.read(|state| is_private_in_public_zone(state, self.me, &addresses));
        let fault =
            fault.or_else(|| is_private.then(|| format!("it has no public address; {}", addresses::HINT)));
        self.update_report(&mut serving.report, |report| {
            report.unreachable_regions = self.region_links.unreachable();
            (report.addresses, report.fault) = (addresses, fault)
        });

        let (nodes, is_name_server) = self
            .cluster
            .read(|state| (state.nodes.keys().copied().collect::<Vec<NodeId>>(), self.is_name_server(state)));
        if !is_name_server {
            serving.dns = DnsSockets::default();
            return self.update_report(&mut serving.report, |report| report.dns_fault = None);
        }
        self.prober.retain_peers(&nodes);
        let reports = self.prober.probe(nodes).await;
        let has_quorum = contact.cluster.lock().elapsed() < LEADER_GRACE;
        let Some(zone) = self.cluster.read(|state| zone(state, &reports, has_quorum)) else { return };
        let challenges = zone.challenges.clone();
        let server = serving.server.get_or_insert_with(|| DnsServer::new(zone.clone()));
        server.set_zone(zone);
        let dns_fault = serving.dns.reconcile(&local, server, &self.ports).await.err();
        self.update_report(&mut serving.report, |report| {
            (report.dns_fault, report.challenges) = (dns_fault, challenges)
        });
    }

    fn update_report(&self, report: &mut NodeReport, update: impl FnOnce(&mut NodeReport)) {
        let before = report.clone();
        update(report);
        for (service, before, now) in
            [("HTTPS", &before.fault, &report.fault), ("DNS", &before.dns_fault, &report.dns_fault)]
        {
            match now {
                _ if before == now => {}
                Some(fault) => warn!(%fault, "this node does not serve {service} for the cluster's domain"),
                None => info!("this node serves {service} for the cluster's domain again"),
            }
        }
        self.prober.publish(Some(report.clone()));
    }

    fn public_address(&self, state: &ClusterState) -> PublicAddress {
        let own = state.cluster_domain.as_ref().zip(state.nodes.get(&self.me));
        own.map_or(PublicAddress::Missing, |(domain, node)| public_address(&domain.settings, self.me, node))
    }

    fn is_name_server(&self, state: &ClusterState) -> bool {
        state.name_servers().iter().any(|(_, node_id)| *node_id == self.me)
    }
}
