//! Keeps every restore point, checkpoint, archive, volume, snapshot and pushed image at its configured replica count.
//!
//! A *survey* lists these objects and asks each node which of them it has. It does not trust the holders that Raft has
//! recorded, so it also finds replicas that were deleted or corrupted. Repairs, the status report and `atoll node leave`
//! all use the same survey.

mod assess;
pub(crate) mod inventory;
pub mod mirror;
pub(crate) mod objects;
mod rotation;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName};
use atoll_api_rest::{DiskAtRisk, UnderReplicatedObject};
use atoll_common::clock::now_ms;
use atoll_consensus::capture::report_restore_point;
use atoll_consensus::group::GroupError;
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::{CaptureOutcome, RegionState, SavedDisk};
use atoll_images::store::NameRecord;
use atoll_mesh::link::Link;
use atoll_runtime::Digest;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, StreamExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

pub(crate) use assess::Assessment;
use assess::{Member, assess};
use inventory::Inventory;
use objects::{Object, Referrer};
use rotation::Rotation;

use crate::replicator::Replicator;

const SURVEY_INTERVAL: Duration = Duration::from_secs(15);
/// Added to the interval, so that surveys take a bounded share of the CPU however many objects there are.
const INTERVAL_PER_OBJECT: Duration = Duration::from_millis(10);
const CONCURRENT_REPAIRS: usize = 4;

/// The objects that one survey covers. The leader of the corresponding Raft group repairs them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The disks of this node's region.
    Region,
    /// Snapshots and pushed images.
    Cluster,
}

/// Returns the latest record of each pushed or imported tag, and the nodes that did not list their tags.
pub async fn list_tags(link: &dyn Link, state: &ClusterState) -> (Vec<NameRecord>, BTreeSet<NodeId>) {
    let inventories = join_all(state.nodes.keys().map(|node_id| Inventory::fetch_tags(link, *node_id))).await;
    let responses = state.nodes.keys().zip(&inventories);
    let unreachable = responses.filter(|(_, inventory)| inventory.is_none()).map(|(node_id, _)| *node_id);
    let records = inventories.iter().flatten().flat_map(|inventory| inventory.tags.values());
    let latest = objects::tagged(state, records).iter().filter_map(|object| object.tag().cloned()).collect();
    (latest, unreachable.collect())
}

/// The replication controller of one [`Scope`].
pub struct Replication {
    scope: Scope,
    home: RegionName,
    replicator: Replicator,
    /// The node that was last asked to be evacuated.
    evacuating: watch::Sender<Option<NodeId>>,
    under_replicated: AtomicUsize,
}

impl Replication {
    pub fn new(scope: Scope, home: RegionName, replicator: Replicator) -> Replication {
        Replication {
            scope,
            home,
            replicator,
            evacuating: watch::Sender::new(None),
            under_replicated: AtomicUsize::new(0),
        }
    }

    /// The number of objects that lacked replicas in the last survey. It is 0 unless this node is the leader.
    pub fn under_replicated(&self) -> usize {
        self.under_replicated.load(Ordering::Relaxed)
    }

    /// Starts one attempt to replace a node's replicas. Callers repeat it until [`Replication::report`] is empty.
    pub fn evacuate(&self, node_id: NodeId) {
        self.evacuating.send_replace(Some(node_id));
    }

    /// Lists the objects that lack replicas, or that would lack some without the node `leaving`.
    pub fn report(
        &self,
        leaving: Option<NodeId>,
    ) -> BoxFuture<'_, Result<Vec<UnderReplicatedObject>, GroupError>> {
        Box::pin(async move {
            let describe = |assessment: Assessment| UnderReplicatedObject {
                kind: assessment.object.kind,
                name: assessment.object.name,
                image: assessment.object.image.to_string(),
                nodes: assessment.holders.into_iter().collect(),
                desired_replicas: assessment.target,
            };
            Ok(self
                .survey(leaving, objects::disks)
                .await?
                .into_iter()
                .filter(|assessment| assessment.missing() > 0)
                .map(describe)
                .collect())
        })
    }

    /// Lists the disks that would lose data without the node `leaving`, or else without the nodes that are down.
    pub fn disks_at_risk(&self, leaving: Option<NodeId>) -> Vec<DiskAtRisk> {
        match self.scope {
            Scope::Cluster => Vec::new(),
            Scope::Region => self.replicator.region.read(|state| {
                objects::disks_at_risk(
                    state,
                    &leaving.map_or_else(|| state.down_nodes(), |node_id| [node_id].into()),
                )
            }),
        }
    }

    pub fn run(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let loops = async { tokio::join!(self.repair_periodically(), self.evacuate_on_request()) };
            cancel.run_until_cancelled(loops).await;
        })
    }

    async fn repair_periodically(&self) {
        let mut degraded_before: BTreeSet<Digest> = BTreeSet::new();
        let mut rotation = Rotation::default();
        loop {
            let is_leader = match self.scope {
                Scope::Region => self.replicator.region.is_leader(),
                Scope::Cluster => self.replicator.cluster.is_leader(),
            };
            let mut surveyed = Vec::new();
            if is_leader {
                surveyed = self.survey_or_skip(None, |state| rotation.next(state, &degraded_before)).await;
            }
            // Another leader may have left disks degraded, and a skipped survey does not say which ones are.
            if surveyed.is_empty() {
                rotation = Rotation::default();
            }
            let degraded = surveyed.iter().filter(|assessment| assessment.missing() > 0);
            self.under_replicated.store(degraded.clone().count(), Ordering::Relaxed);
            let degraded: BTreeSet<Digest> = degraded.map(|assessment| assessment.object.manifest).collect();
            // A repair needs a second survey, which must not wait longer in a large catalogue. Disks are
            // excluded, because some of their restore points are always in transit.
            let is_urgent = matches!(self.scope, Scope::Cluster) && !degraded.is_subset(&degraded_before);
            let counted = if is_urgent { 0 } else { surveyed.len() as u32 };
            let interval = SURVEY_INTERVAL + INTERVAL_PER_OBJECT * counted;
            // Waiting for a second survey avoids copying a node's data because of a short restart.
            surveyed.retain(|assessment| {
                assessment.missing() == 0 || degraded_before.contains(&assessment.object.manifest)
            });
            // An object without a reachable replica has no source to copy from.
            surveyed.retain(|assessment| !assessment.holders.is_empty());
            degraded_before = degraded;
            self.repair_all(surveyed).await;
            tokio::time::sleep(interval).await;
        }
    }

    async fn evacuate_on_request(&self) {
        let mut requests = self.evacuating.subscribe();
        while requests.changed().await.is_ok() {
            let leaving = *requests.borrow_and_update();
            self.repair_all(self.survey_or_skip(leaving, objects::disks).await).await;
        }
    }

    async fn survey_or_skip(
        &self,
        leaving: Option<NodeId>,
        disks: impl FnOnce(&RegionState) -> Vec<Object>,
    ) -> Vec<Assessment> {
        self.survey(leaving, disks)
            .await
            .inspect_err(|error| debug!(%error, "replica survey skipped"))
            .unwrap_or_default()
    }

    /// `disks` selects the objects of [`Scope::Region`].
    async fn survey(
        &self,
        leaving: Option<NodeId>,
        disks: impl FnOnce(&RegionState) -> Vec<Object>,
    ) -> Result<Vec<Assessment>, GroupError> {
        let Replicator { cluster, region, link, .. } = &self.replicator;
        match self.scope {
            Scope::Region => region.linearize().await?,
            Scope::Cluster => cluster.linearize().await?,
        }
        let nodes: Vec<(NodeId, RegionName)> = cluster.read(|state| {
            let in_scope = state
                .nodes
                .iter()
                .filter(|(_, node)| self.scope == Scope::Cluster || node.region == self.home);
            in_scope.map(|(node_id, node)| (*node_id, node.region.clone())).collect()
        });
        let (objects, inventories) = match self.scope {
            Scope::Region => (region.read(disks), nodes.iter().map(|_| Some(Inventory::default())).collect()),
            Scope::Cluster => {
                let inventories =
                    join_all(nodes.iter().map(|(node_id, _)| Inventory::fetch_tags(link.as_ref(), *node_id)))
                        .await;
                let tags = inventories.iter().flatten().flat_map(|inventory| inventory.tags.values());
                (
                    cluster.read(|state| [objects::snapshots(state), objects::tagged(state, tags)].concat()),
                    inventories,
                )
            }
        };
        let listed = objects.as_slice();
        let members = nodes.into_iter().zip(inventories).map(|((node_id, region), inventory)| async move {
            let inventory = async { inventory?.with_objects(link.as_ref(), node_id, listed).await }.await;
            Member { node_id, region, inventory }
        });
        let members = join_all(members).await;
        Ok(objects.into_iter().filter_map(|object| assess(object, &members, leaving)).collect())
    }

    async fn repair_all(&self, surveyed: Vec<Assessment>) {
        stream::iter(surveyed)
            .for_each_concurrent(CONCURRENT_REPAIRS, |assessment| self.repair(assessment))
            .await;
    }

    async fn repair(&self, mut assessment: Assessment) {
        if assessment.missing() > 0 {
            for node_id in self.replicator.repair(&assessment).await {
                info!(image = %assessment.object.image, %node_id, "replica added");
                assessment.holders.insert(node_id);
            }
        }
        self.record_holders(assessment).await;
    }

    /// Corrects the holders in a sandbox's record, which decide whether and where the sandbox fails over.
    async fn record_holders(&self, assessment: Assessment) {
        let is_complete = assessment.missing() == 0;
        let Assessment { object, mut holders, candidates, .. } = assessment;
        let Referrer::Sandbox { sandbox_id, placement, saved } = object.referrer else { return };
        if !is_complete {
            // An unreachable node may return with its replica.
            holders.extend(saved.holders.iter().filter(|node_id| !candidates.contains(node_id)));
        }
        if holders == saved.holders {
            return;
        }
        // The state machine ignores this report if the sandbox has a newer restore point or owner by now.
        let outcome = CaptureOutcome::Taken(SavedDisk { holders, ..saved });
        let report = report_restore_point(sandbox_id, placement, outcome, now_ms());
        if let Err(error) = self.replicator.region.propose(report).await {
            debug!(%sandbox_id, %error, "holders not recorded; the next survey retries");
        }
    }
}
