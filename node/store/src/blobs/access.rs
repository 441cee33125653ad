//! Access control for blobs, which are deduplicated across organizations. An organization may read a blob
//! that one of its images references, or that it has just pushed ahead of the manifest.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::OrganizationId;
use atoll_images::store::{Store, StoreError};
use atoll_runtime::Digest;
use parking_lot::Mutex;

use super::{PeerStores, UnreachablePeers, name_prefix};

/// How long a pushed blob stays readable without a manifest. The store retains it for the same time.
const PUSHED_TTL: Duration = Duration::from_secs(3600);
const MAX_PUSHED: usize = 100_000;
/// How long a positive result is cached, and therefore how long a removed image may stay readable.
const POSITIVE_CACHE_TTL: Duration = Duration::from_secs(10);
/// Minimum interval between disk scans for blobs that were not found.
const NEGATIVE_CACHE_TTL: Duration = Duration::from_millis(500);
const MAX_CACHED_ORGANIZATIONS: usize = 1_000;

pub struct BlobAccess {
    store: Store,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    pushed: HashMap<(OrganizationId, Digest), Instant>,
    referenced: HashMap<OrganizationId, (Instant, Arc<BTreeSet<Digest>>)>,
}

impl BlobAccess {
    pub fn new(store: Store) -> BlobAccess {
        BlobAccess { store, state: Mutex::default() }
    }

    /// Records that the organization has proved possession of the blob.
    pub fn record_push(&self, organization_id: OrganizationId, digest: Digest) {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.pushed.len() >= MAX_PUSHED {
            state.pushed.retain(|_, since| now.duration_since(*since) < PUSHED_TTL);
        }
        if state.pushed.len() < MAX_PUSHED {
            state.pushed.insert((organization_id, digest), now);
        }
    }

    /// Invalidates the cache. Call this when the organization's names change on this node.
    pub fn invalidate(&self, organization_id: OrganizationId) {
        self.state.lock().referenced.remove(&organization_id);
    }

    /// Returns whether the organization may read the blob, based on local data.
    pub async fn check_local(
        &self,
        organization_id: OrganizationId,
        digest: Digest,
    ) -> Result<bool, StoreError> {
        let cached = {
            let state = self.state.lock();
            let pushed = state.pushed.get(&(organization_id, digest));
            if pushed.is_some_and(|since| since.elapsed() < PUSHED_TTL) {
                return Ok(true);
            }
            state.referenced.get(&organization_id).cloned()
        };
        if let Some((at, referenced)) = cached {
            let found = referenced.contains(&digest);
            if at.elapsed() < if found { POSITIVE_CACHE_TTL } else { NEGATIVE_CACHE_TTL } {
                return Ok(found);
            }
        }
        Ok(self.scan(organization_id).await?.contains(&digest))
    }

    /// Checks access locally, then on all reachable peers.
    pub async fn check(
        &self,
        peers: &PeerStores,
        organization_id: OrganizationId,
        digest: Digest,
    ) -> Result<Result<(), UnreachablePeers>, StoreError> {
        if self.check_local(organization_id, digest).await? {
            return Ok(Ok(()));
        }
        Ok(peers.check_access(organization_id, digest).await)
    }

    async fn scan(&self, organization_id: OrganizationId) -> Result<Arc<BTreeSet<Digest>>, StoreError> {
        let at = Instant::now();
        let store = self.store.clone();
        let scan = move || store.digests_with_prefix(&name_prefix(organization_id));
        let referenced = tokio::task::spawn_blocking(scan).await.map_err(std::io::Error::other)??;
        let referenced = Arc::new(referenced);
        let mut state = self.state.lock();
        if state.referenced.len() >= MAX_CACHED_ORGANIZATIONS {
            state.referenced.clear();
        }
        state.referenced.insert(organization_id, (at, referenced.clone()));
        Ok(referenced)
    }
}
