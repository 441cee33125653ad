//! A lock per blob, so that concurrent fetches download the blob once.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use atoll_runtime::Digest;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// Holds weak references, so a fetch needs no cleanup and can be cancelled at any point.
#[derive(Default)]
pub struct FetchLocks(Mutex<HashMap<Digest, Weak<AsyncMutex<()>>>>);

impl FetchLocks {
    pub async fn lock(&self, digest: Digest) -> OwnedMutexGuard<()> {
        self.mutex(digest).lock_owned().await
    }

    fn mutex(&self, digest: Digest) -> Arc<AsyncMutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, mutex| mutex.strong_count() > 0);
        let mutex = locks.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(digest, Arc::downgrade(&mutex));
        mutex
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn cancelled_fetches_do_not_accumulate() {
        let locks = FetchLocks::default();
        for number in 0..10 {
            let digest = Digest::of(&[number]);
            let holder = locks.lock(digest).now_or_never().unwrap();
            let mut waiter = locks.lock(digest).boxed();
            assert!((&mut waiter).now_or_never().is_none());
            drop((holder, waiter));
        }

        assert_eq!(locks.0.lock().len(), 1);
    }
}
