//! Serializes mutating calls per sandbox, even if the node cancels one and sends another before the runner
//! notices.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::runtime::Incarnation;

type SandboxLock = tokio::sync::Mutex<()>;

#[derive(Debug, Default)]
pub(super) struct SandboxLocks {
    locks: Mutex<HashMap<Incarnation, Weak<SandboxLock>>>,
}

impl SandboxLocks {
    /// Locks the sandbox until the guard is dropped.
    pub(super) async fn lock(&self, incarnation: Incarnation) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            match locks.get(&incarnation).and_then(Weak::upgrade) {
                Some(lock) => lock,
                None => {
                    locks.retain(|_, lock| lock.strong_count() > 0);
                    let lock = Arc::new(SandboxLock::default());
                    locks.insert(incarnation, Arc::downgrade(&lock));
                    lock
                }
            }
        };
        lock.lock_owned().await
    }
}
