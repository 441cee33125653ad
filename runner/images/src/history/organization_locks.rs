//! A mutex per organization, with a bounded wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::OrganizationId;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

pub(super) struct OrganizationLocks(Mutex<BTreeMap<OrganizationId, Arc<AsyncMutex<()>>>>);

impl OrganizationLocks {
    pub(super) const fn new() -> OrganizationLocks {
        OrganizationLocks(Mutex::new(BTreeMap::new()))
    }

    /// Returns `None` if the lock is still held after `timeout`.
    pub(super) async fn lock(&self, id: OrganizationId, timeout: Duration) -> Option<OwnedMutexGuard<()>> {
        tokio::time::timeout(timeout, self.mutex(id).lock_owned()).await.ok()
    }

    fn mutex(&self, id: OrganizationId) -> Arc<AsyncMutex<()>> {
        let mut mutexes = self.0.lock();
        // Each guard and each waiter holds a reference.
        mutexes.retain(|_, mutex| Arc::strong_count(mutex) > 1);
        mutexes.entry(id).or_default().clone()
    }
}
