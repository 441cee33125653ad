//! Access control for blobs, which are deduplicated across organizations. An organization may read a blob
//! that one of its images references, or that it has just pushed ahead of the manifest.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use atoll_api::ids::OrganizationId;
use atoll_images::store::{Store, StoreError};
use atoll_runtime::Digest;

use super::{PeerStores, Silent, names_of};

/// How long a pushed blob stays readable without a manifest. The store retains it for the same time.
const PUSHED_FOR: Duration = Duration::from_secs(3600);
const PUSHED_MAX: usize = 100_000;
/// How long a positive result is cached, and therefore how long a removed image may stay readable.
const BELIEVED_FOR: Duration = Duration::from_secs(10);
/// Minimum interval between disk scans for blobs that were not found.
const LOOKS_APART: Duration = Duration::from_millis(500);
const ORGANIZATIONS_MAX: usize = 1_000;

pub struct Reach {
    store: Store,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    pushed: HashMap<(OrganizationId, Digest), Instant>,
    led_to: HashMap<OrganizationId, (Instant, Arc<BTreeSet<Digest>>)>,
}

impl Reach {
    pub fn new(store: Store) -> Reach {
        Reach { store, state: Mutex::default() }
    }

    /// Records that the organization has proved possession of the blob.
    pub fn pushed(&self, organization_id: OrganizationId, digest: Digest) {
        let now = Instant::now();
        let mut state = self.state();
        if state.pushed.len() >= PUSHED_MAX {
            state.pushed.retain(|_, since| now.duration_since(*since) < PUSHED_FOR);
        }
        if state.pushed.len() < PUSHED_MAX {
            state.pushed.insert((organization_id, digest), now);
        }
    }

    /// Invalidates the cache. Call this when the organization's names change on this node.
    pub fn named(&self, organization_id: OrganizationId) {
        self.state().led_to.remove(&organization_id);
    }

    /// Returns whether the organization may read the blob, based on local data.
    pub async fn here(&self, organization_id: OrganizationId, digest: Digest) -> Result<bool, StoreError> {
        let known = {
            let state = self.state();
            let pushed = state.pushed.get(&(organization_id, digest));
            if pushed.is_some_and(|since| since.elapsed() < PUSHED_FOR) {
                return Ok(true);
            }
            state.led_to.get(&organization_id).cloned()
        };
        if let Some((at, led_to)) = known {
            let found = led_to.contains(&digest);
            if at.elapsed() < if found { BELIEVED_FOR } else { LOOKS_APART } {
                return Ok(found);
            }
        }
        Ok(self.look(organization_id).await?.contains(&digest))
    }

    /// Checks access locally, then on all reachable peers.
    pub async fn anywhere(
        &self,
        peers: &PeerStores,
        organization_id: OrganizationId,
        digest: Digest,
    ) -> Result<Result<(), Silent>, StoreError> {
        if self.here(organization_id, digest).await? {
            return Ok(Ok(()));
        }
        Ok(peers.reach(organization_id, digest).await)
    }

    async fn look(&self, organization_id: OrganizationId) -> Result<Arc<BTreeSet<Digest>>, StoreError> {
        let at = Instant::now();
        let store = self.store.clone();
        let look = move || store.digests_below(&names_of(organization_id));
        let led_to = tokio::task::spawn_blocking(look).await.map_err(std::io::Error::other)??;
        let led_to = Arc::new(led_to);
        let mut state = self.state();
        if state.led_to.len() >= ORGANIZATIONS_MAX {
            state.led_to.clear();
        }
        state.led_to.insert(organization_id, (at, led_to.clone()));
        Ok(led_to)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
