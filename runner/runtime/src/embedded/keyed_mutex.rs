//! A mutex per key.

use std::collections::BTreeSet;

use parking_lot::{Condvar, Mutex, MutexGuard};

#[derive(Debug)]
pub(crate) struct KeyedMutex<K> {
    locked: Mutex<BTreeSet<K>>,
    unlocked: Condvar,
}

/// Unlocks the key on drop.
pub(crate) struct KeyGuard<'t, K: Ord> {
    mutex: &'t KeyedMutex<K>,
    key: K,
}

impl<K> Default for KeyedMutex<K> {
    fn default() -> KeyedMutex<K> {
        KeyedMutex { locked: Mutex::default(), unlocked: Condvar::default() }
    }
}

impl<K: Ord + Clone> KeyedMutex<K> {
    /// Locks `key`, blocking while another thread holds it.
    pub(crate) fn lock(&self, key: K) -> KeyGuard<'_, K> {
        let mut locked = self.locked();
        self.unlocked.wait_while(&mut locked, |locked| locked.contains(&key));
        locked.insert(key.clone());
        KeyGuard { mutex: self, key }
    }

    /// Locks `key`, or returns `None` if it is already held.
    pub(crate) fn try_lock(&self, key: K) -> Option<KeyGuard<'_, K>> {
        self.locked().insert(key.clone()).then(|| KeyGuard { mutex: self, key })
    }
}

impl<K> KeyedMutex<K> {
    fn locked(&self) -> MutexGuard<'_, BTreeSet<K>> {
        self.locked.lock()
    }
}

impl<K: Ord> Drop for KeyGuard<'_, K> {
    fn drop(&mut self) {
        self.mutex.locked().remove(&self.key);
        self.mutex.unlocked.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn lock_is_exclusive_per_key() {
        let (mutex, holders) = (KeyedMutex::default(), AtomicU32::new(0));
        let _other = mutex.lock("other");
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let _guard = mutex.lock("one");
                    assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0);
                    thread::sleep(Duration::from_millis(5));
                    holders.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
    }
}
