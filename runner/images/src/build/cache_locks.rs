//! Locks for `RUN --mount=type=cache` directories. A lock exists only while it is in use.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use atoll_runtime::Digest;

type Lock = tokio::sync::Mutex<()>;

#[derive(Debug, Default)]
pub struct CacheLocks(Mutex<HashMap<Digest, Weak<Lock>>>);

impl CacheLocks {
    /// Acquires the lock for `key`. Acquire multiple locks in key order to avoid deadlocks.
    pub async fn acquire(&self, key: &Digest) -> OwnedMutexGuard<()> {
        self.get_or_create(key).lock_owned().await
    }

    pub fn try_acquire(&self, key: &Digest) -> Option<OwnedMutexGuard<()>> {
        self.get_or_create(key).try_lock_owned().ok()
    }

    fn get_or_create(&self, key: &Digest) -> Arc<Lock> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        if let Some(lock) = locks.get(key).and_then(Weak::upgrade) {
            return lock;
        }
        let lock = Arc::new(Lock::default());
        locks.insert(*key, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn locks_are_exclusive_and_freed_when_unused() {
        let (locks, key, other) = (CacheLocks::default(), Digest::of(b"a"), Digest::of(b"b"));
        let first = locks.acquire(&key).await;

        assert!(locks.try_acquire(&key).is_none());
        let second = locks.try_acquire(&other).unwrap();
        assert_eq!(locks.0.lock().len(), 2);
        drop((first, second));
        drop(locks.try_acquire(&key).unwrap());
        drop(locks.acquire(&other).await);
        assert_eq!(locks.0.lock().len(), 1);
    }
}
