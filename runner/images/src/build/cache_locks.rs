//! Locks for `RUN --mount=type=cache` directories. A lock exists only while it is in use.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::OwnedMutexGuard;

use atoll_runtime::Digest;

type Lock = tokio::sync::Mutex<()>;

#[derive(Debug, Default)]
pub struct Folders(Mutex<HashMap<Digest, Weak<Lock>>>);

impl Folders {
    /// Acquires the lock for `key`. Acquire multiple locks in key order to avoid deadlocks.
    pub async fn take(&self, key: &Digest) -> OwnedMutexGuard<()> {
        self.lock(key).lock_owned().await
    }

    pub fn take_if_free(&self, key: &Digest) -> Option<OwnedMutexGuard<()>> {
        self.lock(key).try_lock_owned().ok()
    }

    fn lock(&self, key: &Digest) -> Arc<Lock> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
    async fn one_has_it_at_a_time_and_nothing_stays_behind() {
        let (folders, key, other) = (Folders::default(), Digest::of(b"a"), Digest::of(b"b"));
        let taken = folders.take(&key).await;

        assert!(folders.take_if_free(&key).is_none());
        let both = folders.take_if_free(&other).unwrap();
        assert_eq!(folders.0.lock().unwrap().len(), 2);
        drop((taken, both));
        drop(folders.take_if_free(&key).unwrap());
        drop(folders.take(&other).await);
        assert_eq!(folders.0.lock().unwrap().len(), 1);
    }
}
