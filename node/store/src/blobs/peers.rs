//! The client side of a `Blob` stream: finds blobs and name records on other nodes.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::{NodeId, OrganizationId};
use atoll_consensus::ClusterGroup;
use atoll_images::store::{NameRecord, PeerBlob, Peers, StoreError};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{StreamHeader, call, read_message, write_message};
use atoll_runtime::{Digest, Layer, LayerPart};
use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::time::Instant;
use tracing::debug;

use super::reader;
use super::{AcceptOffer, BlobRequest, BlobResponse, MAX_MESSAGE_BYTES};

/// Number of nodes queried concurrently for a blob.
const BLOB_QUERY_CONCURRENCY: usize = 4;
/// Number of nodes queried concurrently for names. All nodes are queried eventually.
const NAME_QUERY_CONCURRENCY: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout per node, including connection setup.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an unresponsive node is skipped.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(5);
/// How long the last known holder of a blob is queried first.
const HOLDER_TTL: Duration = Duration::from_secs(120);
/// Keeps a request below its size limit.
const MAX_QUERIED_BLOBS: usize = 500;
const MAX_CACHED_HOLDERS: usize = 10_000;
/// Maximum number of retry rounds while all holders of a blob are busy.
const MAX_BUSY_ROUNDS: usize = 20;
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Client for the other nodes' stores. Cheap to clone.
#[derive(Clone)]
pub struct PeerStores(Arc<Inner>);

struct Inner {
    link: Arc<dyn Link>,
    /// The other nodes, nearest first.
    members: Box<dyn Fn() -> Vec<NodeId> + Send + Sync>,
    cache: Mutex<PeerCache>,
    cluster: OnceLock<ClusterGroup>,
}

#[derive(Default)]
struct PeerCache {
    holders: HashMap<Digest, (NodeId, Instant)>,
    swept_at: Option<Instant>,
    unreachable: HashMap<NodeId, Instant>,
}

/// The nodes that did not respond. One of them may have the requested item.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnreachablePeers(pub Vec<NodeId>);

/// A peer has the blob and is waiting for [`Offer::accept`].
pub struct Offer {
    pub peer: NodeId,
    pub bytes: u64,
    stream: ByteStream,
}

impl Offer {
    /// Accepts the offer and streams the blob from offset `from`.
    pub async fn accept(mut self, from: u64) -> Result<ByteStream, LinkError> {
        let broken = |cause: String| LinkError::Broken { peer: self.peer, cause };
        write_message(&mut self.stream, &AcceptOffer { from })
            .await
            .map_err(|error| broken(error.to_string()))?;
        Ok(self.stream)
    }
}

enum BlobLookup {
    Offer(Offer),
    Busy,
    Nothing,
}

impl PeerStores {
    /// `members` returns the other nodes, nearest first.
    pub fn new(link: Arc<dyn Link>, members: impl Fn() -> Vec<NodeId> + Send + Sync + 'static) -> PeerStores {
        let members = Box::new(members);
        PeerStores(Arc::new(Inner { link, members, cache: Mutex::default(), cluster: OnceLock::new() }))
    }

    /// Enables the requests of this release once the cluster is upgraded. Only the first call has an effect.
    pub fn set_cluster(&self, cluster: ClusterGroup) {
        let _ = self.0.cluster.set(cluster);
    }

    /// Queries peers for a blob and returns the first offer.
    pub async fn find(&self, digest: Digest) -> Result<Offer, UnreachablePeers> {
        self.find_among(digest, || self.candidates(&digest)).await
    }

    /// `candidates` returns the nodes to query, and the nodes to report as unreachable without a query.
    async fn find_among(
        &self,
        digest: Digest,
        candidates: impl Fn() -> (Vec<NodeId>, Vec<NodeId>),
    ) -> Result<Offer, UnreachablePeers> {
        let mut unreachable = UnreachablePeers::default();
        for _ in 0..MAX_BUSY_ROUNDS {
            let (candidates, skipped) = candidates();
            unreachable = UnreachablePeers(skipped);
            let mut is_busy = false;
            let requests = candidates.into_iter().map(|peer| async move {
                (peer, self.request_offer(peer, &BlobRequest::Blob { digest }).await)
            });
            let mut responses = futures_util::stream::iter(requests).buffer_unordered(BLOB_QUERY_CONCURRENCY);
            while let Some((peer, found)) = responses.next().await {
                match found {
                    Ok(BlobLookup::Offer(offer)) => {
                        self.cache_holder(digest, peer);
                        return Ok(offer);
                    }
                    Ok(BlobLookup::Busy) => is_busy = true,
                    Ok(BlobLookup::Nothing) => {}
                    Err(error) => {
                        debug!(%peer, %digest, %error, "blob request to a peer failed");
                        self.mark_unreachable(peer);
                        unreachable.0.push(peer);
                    }
                }
            }
            if !is_busy {
                break;
            }
            tokio::time::sleep(BUSY_RETRY_DELAY).await;
        }
        Err(unreachable)
    }

    /// Returns the first offer of a layer's part from a node that is not `excluded`.
    pub async fn find_part(&self, layer: Layer, part: &LayerPart, excluded: &[NodeId]) -> Option<Offer> {
        let request = &BlobRequest::LayerPart { layer, part: part.clone() };
        let (mut first, _) = self.candidates(&layer.diff_id);
        first.retain(|peer| !excluded.contains(peer));
        // Ask the last holder alone, because a layer's objects are requested one by one.
        let others = first.split_off(first.len().min(1));
        for peers in [first, others] {
            let requests = futures_util::stream::iter(peers)
                .map(|peer| async move { (peer, self.request_offer(peer, request).await) });
            let mut responses = requests.buffer_unordered(BLOB_QUERY_CONCURRENCY);
            while let Some((peer, found)) = responses.next().await {
                match found {
                    Ok(BlobLookup::Offer(offer)) => {
                        self.cache_holder(layer.diff_id, peer);
                        return Some(offer);
                    }
                    Ok(BlobLookup::Busy | BlobLookup::Nothing) => {}
                    Err(_) => self.mark_unreachable(peer),
                }
            }
        }
        None
    }

    /// Reads a blob from byte `from` on, and continues from another node if one fails. Returns the length of the whole
    /// blob, and its remaining bytes.
    pub async fn read(
        &self,
        digest: Digest,
        from: u64,
    ) -> Result<(u64, impl AsyncRead + Send + Unpin + use<>), UnreachablePeers> {
        let offer = self.find(digest).await?;
        let bytes = offer.bytes;
        Ok((bytes, reader::read(self.clone(), digest, offer, from.min(bytes))))
    }

    fn receive(&self, digest: Digest, offer: Offer, from: u64) -> PeerBlob {
        let bytes = offer.bytes;
        let from = if from > bytes { 0 } else { from };
        PeerBlob { bytes, from, content: Box::new(reader::read(self.clone(), digest, offer, from)) }
    }

    /// Returns all peers' records for names that start with `prefix`, and the peers that did not respond.
    pub async fn records_with_prefix(&self, prefix: &str) -> (Vec<NameRecord>, UnreachablePeers) {
        self.query_records(&BlobRequest::NameRecords { prefix: prefix.to_owned() }).await
    }

    /// Returns all peers' records for a name, and the peers that did not respond.
    pub async fn records_for(&self, name: &str) -> (Vec<NameRecord>, UnreachablePeers) {
        self.query_records(&BlobRequest::NameRecord { name: name.to_owned() }).await
    }

    /// Succeeds if another node knows an image of the organization that refers to the digest.
    pub async fn check_access(
        &self,
        organization_id: OrganizationId,
        digest: Digest,
    ) -> Result<(), UnreachablePeers> {
        let (responses, unreachable) =
            self.query_all(&BlobRequest::HasAccess { organization_id, digest }).await;
        if responses.contains(&BlobResponse::HasAccess(true)) { Ok(()) } else { Err(unreachable) }
    }

    /// Broadcasts a name record to all reachable nodes. The others fetch it later; see `GarbageCollector`.
    pub async fn announce(&self, named: &NameRecord) {
        self.query_all(&BlobRequest::Announce(named.clone())).await;
    }

    async fn query_records(&self, request: &BlobRequest) -> (Vec<NameRecord>, UnreachablePeers) {
        let (responses, unreachable) = self.query_all(request).await;
        let records = responses.into_iter().flat_map(|response| match response {
            BlobResponse::NameRecords(records) => records,
            _ => Vec::new(),
        });
        (records.collect(), unreachable)
    }

    /// Sends a request to each of the nodes, which may include this one.
    pub(crate) async fn query(
        &self,
        nodes: Vec<NodeId>,
        request: &BlobRequest,
        timeout: Duration,
    ) -> Vec<(NodeId, Result<BlobResponse, LinkError>)> {
        let requests = nodes.into_iter().map(|peer| async move {
            (peer, call(&*self.0.link, peer, StreamHeader::Blob, request, timeout).await)
        });
        futures_util::stream::iter(requests).buffer_unordered(NAME_QUERY_CONCURRENCY).collect().await
    }

    async fn query_all(&self, request: &BlobRequest) -> (Vec<BlobResponse>, UnreachablePeers) {
        let (members, skipped) = self.members();
        let (mut responses, mut unreachable) = (Vec::new(), UnreachablePeers(skipped));
        for (peer, response) in self.query(members, request, REQUEST_TIMEOUT).await {
            match response {
                Ok(response) => responses.push(response),
                Err(error) => {
                    debug!(%peer, %error, "image query to a peer failed");
                    self.mark_unreachable(peer);
                    unreachable.0.push(peer);
                }
            }
        }
        (responses, unreachable)
    }

    async fn request_offer(&self, peer: NodeId, request: &BlobRequest) -> Result<BlobLookup, LinkError> {
        let exchange = async {
            let broken = |cause: String| LinkError::Broken { peer, cause };
            let mut stream = self.0.link.open_transfer(peer, StreamHeader::Blob, CONNECT_TIMEOUT).await?;
            let request = write_message(&mut stream, request).await;
            request.map_err(|error| broken(error.to_string()))?;
            let response = read_message(&mut stream, MAX_MESSAGE_BYTES).await;
            Ok(match response.map_err(|error| broken(error.to_string()))? {
                BlobResponse::Offer { bytes } => BlobLookup::Offer(Offer { peer, bytes, stream }),
                BlobResponse::Busy => BlobLookup::Busy,
                _ => BlobLookup::Nothing,
            })
        };
        let result = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
        result.unwrap_or(Err(LinkError::TimedOut(peer)))
    }

    /// Returns the nodes to query for a blob, in order, and the nodes to skip.
    fn candidates(&self, digest: &Digest) -> (Vec<NodeId>, Vec<NodeId>) {
        let (mut members, skipped) = self.members();
        let holder =
            self.0.cache.lock().holders.get(digest).filter(|(_, at)| at.elapsed() < HOLDER_TTL).copied();
        if let Some((holder, _)) = holder
            && let Some(at) = members.iter().position(|member| *member == holder)
        {
            members[..=at].rotate_right(1);
        }
        (members, skipped)
    }

    /// Returns the nodes to query, and the nodes skipped because they were recently unresponsive.
    fn members(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let members = (self.0.members)();
        let mut cache = self.0.cache.lock();
        cache.unreachable.retain(|_, since| since.elapsed() < UNREACHABLE_BACKOFF);
        members.into_iter().partition(|member| !cache.unreachable.contains_key(member))
    }

    fn mark_unreachable(&self, peer: NodeId) {
        self.0.cache.lock().unreachable.insert(peer, Instant::now());
    }

    /// Removes a cached holder after it failed to deliver the blob.
    pub(super) fn evict_holder(&self, digest: &Digest, peer: NodeId) {
        let mut cache = self.0.cache.lock();
        if cache.holders.get(digest).is_some_and(|(holder, _)| *holder == peer) {
            cache.holders.remove(digest);
        }
    }

    fn cache_holder(&self, digest: Digest, peer: NodeId) {
        let mut cache = self.0.cache.lock();
        if cache.swept_at.is_none_or(|at| at.elapsed() >= HOLDER_TTL / 10) {
            cache.holders.retain(|_, (_, at)| at.elapsed() < HOLDER_TTL);
            cache.swept_at = Some(Instant::now());
        }
        if cache.holders.len() < MAX_CACHED_HOLDERS {
            cache.holders.insert(digest, (peer, Instant::now()));
        }
    }
}

#[async_trait]
impl Peers for PeerStores {
    async fn blob(&self, digest: &Digest, from: u64) -> Option<PeerBlob> {
        Some(self.receive(*digest, self.find(*digest).await.ok()?, from))
    }

    /// Queries every node, because one that was skipped as unresponsive may be back with the only copy.
    async fn bucket_blob(&self, digest: &Digest, from: u64) -> Result<Option<PeerBlob>, StoreError> {
        match self.find_among(*digest, || ((self.0.members)(), Vec::new())).await {
            Ok(offer) => Ok(Some(self.receive(*digest, offer, from))),
            Err(UnreachablePeers(nodes)) if nodes.is_empty() => Ok(None),
            Err(_) => Err(StoreError::NotFound(format!(
                "no node that responds has {digest}: try again when all nodes are up, or pull or push the image again"
            ))),
        }
    }

    async fn served_by(&self, host: &str, blobs: &[Digest]) -> Vec<Digest> {
        if !self.0.cluster.get().is_some_and(ClusterGroup::is_upgraded) {
            return Vec::new();
        }
        let blobs = blobs.iter().copied().take(MAX_QUERIED_BLOBS).collect();
        let (responses, _) = self.query_all(&BlobRequest::Served { host: host.to_owned(), blobs }).await;
        let served = responses.into_iter().flat_map(|response| match response {
            BlobResponse::Digests(blobs) => blobs,
            _ => Vec::new(),
        });
        served.collect()
    }

    async fn name(&self, name: &str) -> Option<NameRecord> {
        let (records, _) = self.records_for(name).await;
        records
            .into_iter()
            .filter(|record| record.name == name)
            .fold(None, |latest, record| NameRecord::newer(latest, Some(record)))
    }
}
