//! Replicates this node's images to other nodes, so that they survive its loss.
//!
//! This node sends a pinned reference to another node in the region on a `Hold` stream. That node fetches the
//! blobs from any holder over `Blob` streams, and responds once it has the complete image. A saved disk's new blobs
//! follow the request instead if they are small, which spares each save three fetches and their syncs in sequence.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::architecture::Architecture;
use atoll_api::ids::{ImageRef, NodeId};
use atoll_consensus::capture::{Replicas, Retention, TieBreaker};
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::region::{LiveNodes, NodeHealth};
use atoll_images::store::{NameRecord, Origin, Reference, Store};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, read_message, respond, write_message};
use atoll_reconciler::RunnerHandle;
use futures_util::future::{BoxFuture, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tracing::{debug, info, warn};

use crate::replication::Assessment;
use crate::replication::objects::Referrer;

/// Timeout per target node.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a new snapshot waits for the replica of its pulled image. The replication controller takes over after that.
const PULLED_COPY_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of failed targets after which replication stops.
const MAX_FAILURES: usize = 3;
const MAX_MESSAGE_BYTES: usize = 64 * 1024;
/// The limits of the blobs that follow a request, which both nodes keep in memory.
const INLINE_BLOB_BYTES_MAX: u64 = 8 << 20;
const INLINE_BLOBS_MAX: usize = 3;

/// Maximum number of pushed images that are replicated concurrently.
const MAX_CONCURRENT_COPIES: usize = 4;

#[derive(Clone)]
pub struct Replicator {
    pub me: NodeId,
    pub region: RegionGroup,
    pub(crate) cluster: ClusterGroup,
    pub(crate) link: Arc<dyn Link>,
    permits: Arc<Semaphore>,
}

impl Replicator {
    pub fn new(me: NodeId, region: RegionGroup, cluster: ClusterGroup, link: Arc<dyn Link>) -> Replicator {
        Replicator { me, region, cluster, link, permits: Arc::new(Semaphore::new(MAX_CONCURRENT_COPIES)) }
    }

    /// Replicates a pushed image and the records of its names to one more node.
    pub async fn copy_pushed(self, reference: ImageRef, names: Vec<NameRecord>) {
        let hold = HoldRequest {
            reference: reference.clone(),
            replica_names: Some(names),
            ..HoldRequest::default()
        };
        if let Ok(_permit) = self.permits.acquire().await
            && self.copy_once(hold).await.is_empty()
        {
            warn!(%reference, "a pushed image is on this node only");
        }
    }

    /// Replicates an image from an external registry to one more node. Does nothing for an internal image.
    pub(crate) async fn copy_pulled(&self, reference: &ImageRef) {
        let is_external = reference.parse::<Reference>().is_ok_and(|name| !name.is_local());
        if !is_external {
            return;
        }
        let hold = HoldRequest {
            reference: reference.to_owned(),
            replica_names: Some(Vec::new()),
            ..HoldRequest::default()
        };
        if tokio::time::timeout(PULLED_COPY_TIMEOUT, self.copy_once(hold)).await.is_err() {
            info!(%reference, "a pulled image has no replica yet");
        }
    }

    /// Adds the replicas that an object lacks, and returns the nodes that received one.
    pub(crate) async fn repair(&self, assessment: &Assessment) -> BTreeSet<NodeId> {
        let Assessment { object, holders, candidates, .. } = assessment;
        let hold = HoldRequest {
            reference: object.image.clone(),
            replica_names: Some(object.tag().cloned().into_iter().collect()),
            ..HoldRequest::default()
        };
        let architecture = self.region.read(|state| match &object.referrer {
            Referrer::Sandbox { sandbox_id, .. } => {
                state.sandbox_architecture(state.sandboxes.get(sandbox_id)?)
            }
            _ => holders.iter().find_map(|holder| state.node_architecture(*holder)),
        });
        let targets = self.rank(candidates.clone(), holders, &anywhere(assessment.missing()), architecture);
        self.copy_to_first(&targets, assessment.missing(), &hold).await
    }

    /// Replicates an image to up to `count` nodes and returns them. An empty result is not an error; the
    /// image then remains only on this node.
    pub async fn copy(&self, reference: &ImageRef, count: usize) -> BTreeSet<NodeId> {
        self.copy_for(self.me, reference, &anywhere(count)).await
    }

    /// Replicates an image to nodes other than `owner`, and returns those that have confirmed it.
    pub async fn copy_for(
        &self,
        owner: NodeId,
        reference: &ImageRef,
        replicas: &Replicas,
    ) -> BTreeSet<NodeId> {
        let hold = HoldRequest::new(reference, &replicas.retention);
        self.copy_to_first(&self.targets(Some(owner), replicas), replicas.count, &hold).await
    }

    /// Like [`Replicator::copy_for`], for a disk that this node has just saved in `store`.
    pub async fn copy_saved(
        &self,
        store: &Store,
        reference: &ImageRef,
        replicas: &Replicas,
    ) -> BTreeSet<NodeId> {
        let mut hold = HoldRequest::new(reference, &replicas.retention);
        // The previous release would not read the blobs.
        let manifest = reference.parse::<Reference>().ok().and_then(|name| name.digest());
        if let Some(manifest) = manifest.filter(|_| self.cluster.is_upgraded()) {
            let store = store.clone();
            let read =
                tokio::task::spawn_blocking(move || store.read_newest_blobs(manifest, INLINE_BLOB_BYTES_MAX));
            hold.inline_blobs = read.await.unwrap_or_default();
            hold.inline_lengths = hold.inline_blobs.iter().map(|blob| blob.len() as u64).collect();
        }
        self.copy_to_first(&self.targets(Some(self.me), replicas), replicas.count, &hold).await
    }

    /// Like [`Replicator::copy_for`], for an image without an owner. It needs one more replica in the owner's place.
    pub async fn copy_ownerless(&self, reference: &ImageRef, replicas: &Replicas) -> BTreeSet<NodeId> {
        let hold = HoldRequest::new(reference, &replicas.retention);
        self.copy_to_first(&self.targets(None, replicas), replicas.count + 1, &hold).await
    }

    /// Returns the nodes of the region that can store a replica now.
    pub fn live_nodes(&self) -> LiveNodes {
        // Lock order: the cluster's state, then the region's.
        self.cluster.read(|cluster| {
            self.region.read(|region| region.live_nodes(|node_id| cluster.nodes.contains_key(node_id)))
        })
    }

    /// Makes a node fetch and unpack an image, so that a sandbox can start from it immediately.
    pub async fn prepare(&self, node_id: NodeId, reference: &ImageRef) -> Result<(), String> {
        self.request_hold(node_id, &HoldRequest::unpacked(reference)).await
    }

    /// Like [`Replicator::prepare`], but fails if the node would then refuse to create a sandbox. Call this before
    /// discarding the sandbox's current disk.
    pub async fn prepare_start(&self, node_id: NodeId, reference: &ImageRef) -> Result<(), String> {
        self.request_hold(node_id, &HoldRequest { is_for_start: true, ..HoldRequest::unpacked(reference) })
            .await
    }

    async fn copy_once(&self, hold: HoldRequest) -> BTreeSet<NodeId> {
        self.copy_to_first(&self.targets(Some(self.me), &anywhere(1)), 1, &hold).await
    }

    /// Returns the live nodes other than `owner`, best first.
    fn targets(&self, owner: Option<NodeId>, replicas: &Replicas) -> Vec<NodeId> {
        let others: Vec<NodeId> = self.region.read(|state| {
            let up = state.nodes.iter().filter(|(_, node)| node.health != NodeHealth::Down);
            up.map(|(node_id, _)| *node_id).filter(|node_id| Some(*node_id) != owner).collect()
        });
        let architecture = self.region.read(|state| {
            owner.iter().chain(&replicas.preferred).find_map(|node_id| state.node_architecture(*node_id))
        });
        self.rank(others, &owner.into_iter().collect(), replicas, architecture)
    }

    /// Sorts the candidates for a new replica, best first. A node of another `architecture` keeps the data safe, but a
    /// sandbox cannot restart there.
    fn rank(
        &self,
        mut candidates: Vec<NodeId>,
        holders: &BTreeSet<NodeId>,
        Replicas { preferred, tie_breaker, .. }: &Replicas,
        architecture: Option<Architecture>,
    ) -> Vec<NodeId> {
        let foreign = self.region.read(|state| state.foreign_nodes(architecture));
        self.cluster.read(|state| {
            let zone = |node_id: &NodeId| state.nodes.get(node_id).and_then(|node| node.zone.as_ref());
            candidates.retain(|node_id| state.nodes.contains_key(node_id));
            candidates.sort_by_key(|node_id| {
                // A cordoned node may be about to leave, and a zone may fail as a whole.
                let shares_zone = holders.iter().any(|holder| zone(holder) == zone(node_id));
                (
                    state.nodes[node_id].cordoned,
                    shares_zone,
                    foreign.contains(node_id),
                    !preferred.contains(node_id),
                    tie_breaker.rank(*node_id),
                )
            });
        });
        candidates
    }

    /// Tries the targets in order until `count` of them have the image, and returns those nodes.
    async fn copy_to_first(&self, targets: &[NodeId], count: usize, hold: &HoldRequest) -> BTreeSet<NodeId> {
        let reference = &hold.reference;
        let mut holders = BTreeSet::new();
        let mut failures = 0;
        for node_id in targets {
            if holders.len() >= count || failures >= MAX_FAILURES {
                break;
            }
            match self.request_hold(*node_id, hold).await {
                Ok(()) => {
                    holders.insert(*node_id);
                }
                Err(error) => {
                    failures += 1;
                    warn!(%reference, %node_id, error, "cannot replicate an image to a node");
                }
            }
        }
        holders
    }

    async fn request_hold(&self, node_id: NodeId, request: &HoldRequest) -> Result<(), String> {
        let exchange = async {
            let mut stream = self
                .link
                .open(node_id, StreamHeader::Hold, CONNECT_TIMEOUT)
                .await
                .map_err(|error| error.to_string())?;
            write_message(&mut stream, request).await.map_err(|error| error.to_string())?;
            for blob in &request.inline_blobs {
                stream.write_all(blob).await.map_err(|error| error.to_string())?;
            }
            stream.shutdown().await.map_err(|error| error.to_string())?;
            read_message::<_, HoldResponse>(&mut stream, MAX_MESSAGE_BYTES)
                .await
                .map_err(|error| error.to_string())?
        };
        tokio::time::timeout(COPY_TIMEOUT, exchange).await.unwrap_or_else(|_| Err("took too long".to_owned()))
    }
}

/// Describes replicas that may go to any nodes, which are chosen at random.
fn anywhere(count: usize) -> Replicas {
    let tie_breaker = TieBreaker::of(rand::random::<u64>());
    Replicas { count, preferred: BTreeSet::new(), retention: Retention::Named, tie_breaker }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct HoldRequest {
    reference: ImageRef,
    /// An image that this one supersedes.
    #[serde(default)]
    old: Option<ImageRef>,
    /// Retain the image only while the cluster state references it.
    #[serde(default)]
    is_unnamed: bool,
    /// Also unpack the image, so that sandboxes can start from it immediately.
    #[serde(default)]
    is_unpacked: bool,
    /// Fail if the node has too little disk space or memory left to create a sandbox.
    #[serde(default)]
    is_for_start: bool,
    /// If set, the receiver fetches every platform of the image and stores these name records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replica_names: Option<Vec<NameRecord>>,
    /// The lengths of the blobs that follow the request on its stream.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    inline_lengths: Vec<u64>,
    #[serde(skip)]
    inline_blobs: Vec<Vec<u8>>,
}

impl HoldRequest {
    fn unpacked(reference: &ImageRef) -> HoldRequest {
        HoldRequest {
            is_unpacked: true,
            ..HoldRequest::new(reference, &Retention::Unnamed { supersedes: None })
        }
    }

    fn new(reference: &ImageRef, retention: &Retention) -> HoldRequest {
        let hold = HoldRequest { reference: reference.to_owned(), ..HoldRequest::default() };
        match retention {
            Retention::Named => hold,
            Retention::Unnamed { supersedes } => {
                HoldRequest { old: supersedes.clone(), is_unnamed: true, ..hold }
            }
        }
    }
}

type HoldResponse = Result<(), String>;

/// Fetches an image that a peer wants copied to this node, from any node that has it.
pub fn serve_hold<'a>(
    store: &'a Store,
    runner: &'a RunnerHandle,
    mut stream: ByteStream,
) -> BoxFuture<'a, anyhow::Result<()>> {
    Box::pin(async move {
        let HoldRequest {
            reference,
            old,
            is_unnamed,
            is_unpacked,
            is_for_start,
            replica_names,
            inline_lengths,
            ..
        } = read_message(&mut stream, MAX_MESSAGE_BYTES).await?;
        let holding = async {
            store_inline_blobs(store, &mut stream, &inline_lengths)
                .await
                .map_err(|error| error.to_string())?;
            hold(store, &reference, is_unnamed, replica_names).await?;
            supersede(store, old.as_ref());
            if is_unpacked {
                runner.ensure_image(&reference).await.map_err(|error| error.to_string())?;
            }
            if is_for_start && let Some(reason) = runner.refusal().await {
                return Err(reason);
            }
            Ok(())
        };
        let held: HoldResponse = match tokio::time::timeout(COPY_TIMEOUT, holding).await {
            Ok(held) => held,
            Err(_) => Err("took too long".to_owned()),
        };
        match &held {
            Ok(()) => debug!(%reference, "stored an image replica"),
            Err(reason) => info!(%reference, reason, "cannot store a replica of an image"),
        }
        Ok(respond(&mut stream, &held).await?)
    })
}

/// Stores the blobs concurrently. A damaged one gets another digest, so the node then fetches the right one.
async fn store_inline_blobs(store: &Store, stream: &mut ByteStream, lengths: &[u64]) -> anyhow::Result<()> {
    let is_within_limits =
        lengths.len() <= INLINE_BLOBS_MAX && lengths.iter().all(|bytes| *bytes <= INLINE_BLOB_BYTES_MAX);
    anyhow::ensure!(is_within_limits, "the request has too many or too large blobs");
    let mut blobs: Vec<Vec<u8>> = lengths.iter().map(|bytes| vec![0; *bytes as usize]).collect();
    for blob in &mut blobs {
        stream.read_exact(blob).await?;
    }
    try_join_all(blobs.iter().map(|blob| store.put_bytes(blob))).await?;
    Ok(())
}

/// Lets the store evict a sandbox's previous restore point under disk pressure. A sandbox that keeps writing produces
/// a new one every second.
pub fn supersede(store: &Store, old: Option<&ImageRef>) {
    if let Some(old) = old.and_then(|old| old.parse().ok()) {
        store.supersede(&old);
    }
}

/// Lets the store delete a pinned image as soon as it is unused.
pub async fn retire_image(store: &Store, image: &ImageRef) {
    let digest = image.parse::<Reference>().ok().and_then(|reference| reference.digest());
    let store = store.clone();
    if let Some(digest) = digest {
        let _ = tokio::task::spawn_blocking(move || store.retire(digest)).await;
    }
}

async fn hold(
    store: &Store,
    reference: &ImageRef,
    is_unnamed: bool,
    replica_names: Option<Vec<NameRecord>>,
) -> HoldResponse {
    let name: Reference = reference.parse().map_err(|error| format!("{error}"))?;
    // Only `fetch_replica` is sure not to contact the registry of an external image.
    let Some(digest) = name.digest().filter(|_| name.is_local() || replica_names.is_some()) else {
        return Err("only internal images with a digest are replicated".to_owned());
    };
    if let Some(names) = replica_names {
        store.fetch_replica(digest).await.map_err(|error| error.to_string())?;
        return names
            .iter()
            .try_for_each(|named| store.import_name(named))
            .map_err(|error| error.to_string());
    }
    if is_unnamed {
        return store.pull_unnamed(&name, digest).await.map_err(|error| error.to_string());
    }
    let pulled = store.pull_replica(reference).await.map_err(|error| error.to_string())?;
    if store.local_record(&name).is_some_and(|record| record.is_removed()) {
        return Err("the image was removed meanwhile".to_owned());
    }
    // The image stays while the cluster's records refer to it. After that it may be evicted, like any fetched image.
    store.set_name(&name, pulled.digest, Origin::Fetched).map(drop).map_err(|error| error.to_string())
}
