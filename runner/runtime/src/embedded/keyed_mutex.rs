//! A mutex per key.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

#[derive(Debug)]
pub(crate) struct KeyedMutex<K> {
    taken: Mutex<BTreeSet<K>>,
    ended: Condvar,
}

/// Unlocks the key on drop.
pub(crate) struct KeyGuard<'t, K: Ord> {
    mutex: &'t KeyedMutex<K>,
    key: K,
}

impl<K> Default for KeyedMutex<K> {
    fn default() -> KeyedMutex<K> {
        KeyedMutex { taken: Mutex::default(), ended: Condvar::default() }
    }
}

impl<K: Ord + Clone> KeyedMutex<K> {
    /// Locks `key`, blocking while another thread holds it.
    pub(crate) fn lock(&self, key: K) -> KeyGuard<'_, K> {
        let taken = self.ended.wait_while(self.taken(), |taken| taken.contains(&key));
        taken.unwrap_or_else(PoisonError::into_inner).insert(key.clone());
        KeyGuard { mutex: self, key }
    }

    /// Locks `key`, or returns `None` if it is already held.
    pub(crate) fn try_lock(&self, key: K) -> Option<KeyGuard<'_, K>> {
        self.taken().insert(key.clone()).then(|| KeyGuard { mutex: self, key })
    }
}

impl<K> KeyedMutex<K> {
    fn taken(&self) -> MutexGuard<'_, BTreeSet<K>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord> Drop for KeyGuard<'_, K> {
    fn drop(&mut self) {
        self.mutex.taken().remove(&self.key);
        self.mutex.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn one_thing_is_worked_on_by_one_thread_and_others_do_not_wait() {
        let (mutex, at_once) = (KeyedMutex::default(), AtomicU32::new(0));
        let _other = mutex.lock("other");
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let _guard = mutex.lock("one");
                    assert_eq!(at_once.fetch_add(1, Ordering::SeqCst), 0);
                    thread::sleep(Duration::from_millis(5));
                    at_once.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
    }
}
