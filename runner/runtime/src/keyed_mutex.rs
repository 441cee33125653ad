//! Mutexes with one lock per key. A key takes memory only while it is locked or awaited.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use tokio::sync::OwnedMutexGuard;

/// A mutex per key, for threads.
#[derive(Debug)]
pub(crate) struct KeyedMutex<K> {
    locked: Mutex<BTreeSet<K>>,
    unlocked: Condvar,
}

/// Unlocks the key on drop.
#[must_use]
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
        let mut locked = self.locked.lock();
        self.unlocked.wait_while(&mut locked, |locked| locked.contains(&key));
        locked.insert(key.clone());
        KeyGuard { mutex: self, key }
    }

    /// Locks `key`, or returns `None` if it is already held.
    pub(crate) fn try_lock(&self, key: K) -> Option<KeyGuard<'_, K>> {
        let is_free = self.locked.lock().insert(key.clone());
        is_free.then(|| KeyGuard { mutex: self, key })
    }
}

impl<K: Ord> Drop for KeyGuard<'_, K> {
    fn drop(&mut self) {
        self.mutex.locked.lock().remove(&self.key);
        self.mutex.unlocked.notify_all();
    }
}

/// A mutex per key, for tasks. Waiters get the lock in the order of their arrival.
#[derive(Debug)]
pub struct AsyncKeyedMutex<K> {
    entries: Entries<K>,
}

type Entries<K> = Arc<Mutex<BTreeMap<K, Entry>>>;

#[derive(Debug, Default)]
struct Entry {
    mutex: Arc<tokio::sync::Mutex<()>>,
    /// The number of [`Registration`]s.
    users: usize,
}

/// Keeps a key's entry in the map for one holder or waiter.
struct Registration<K: Ord> {
    entries: Entries<K>,
    key: K,
}

/// Unlocks the key on drop.
#[must_use]
pub struct AsyncKeyGuard<K: Ord> {
    _locked: OwnedMutexGuard<()>,
    _registration: Registration<K>,
}

impl<K> Default for AsyncKeyedMutex<K> {
    fn default() -> AsyncKeyedMutex<K> {
        AsyncKeyedMutex { entries: Arc::default() }
    }
}

impl<K: Ord + Clone> AsyncKeyedMutex<K> {
    /// Locks `key`, waiting while another task holds it. This method is cancel safe.
    pub async fn lock(&self, key: K) -> AsyncKeyGuard<K> {
        let (registration, mutex) = self.register(key);
        let locked = mutex.lock_owned().await;
        AsyncKeyGuard { _locked: locked, _registration: registration }
    }

    /// Locks `key`, or returns `None` if it is already held.
    pub fn try_lock(&self, key: K) -> Option<AsyncKeyGuard<K>> {
        let (registration, mutex) = self.register(key);
        let locked = mutex.try_lock_owned().ok()?;
        Some(AsyncKeyGuard { _locked: locked, _registration: registration })
    }

    fn register(&self, key: K) -> (Registration<K>, Arc<tokio::sync::Mutex<()>>) {
        let mut entries = self.entries.lock();
        let entry = entries.entry(key.clone()).or_default();
        entry.users += 1;
        (Registration { entries: Arc::clone(&self.entries), key }, Arc::clone(&entry.mutex))
    }
}

impl<K: Ord> Drop for Registration<K> {
    fn drop(&mut self) {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(&self.key).expect("a registered key has an entry");
        entry.users -= 1;
        if entry.users == 0 {
            entries.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread;
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn blocking_lock_is_exclusive_per_key_and_leaves_no_entry() {
        let (mutex, holders) = (KeyedMutex::default(), AtomicU32::new(0));
        let other = mutex.lock("other");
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
        assert!(mutex.try_lock("other").is_none());
        drop(other);
        assert!(mutex.locked.lock().is_empty());
    }

    #[test]
    fn async_lock_is_exclusive_per_key_and_leaves_no_entry() {
        let mutex = AsyncKeyedMutex::default();
        let first = mutex.lock("one").now_or_never().unwrap();
        let mut waiter = mutex.lock("one").boxed();
        assert!((&mut waiter).now_or_never().is_none());
        assert!(mutex.try_lock("one").is_none());
        assert!(mutex.try_lock("other").is_some());

        drop(first);
        assert!(mutex.try_lock("one").is_none(), "the waiter comes first");
        let second = waiter.now_or_never().unwrap();
        assert!(mutex.try_lock("one").is_none());
        drop(second);
        assert!(mutex.entries.lock().is_empty());
    }

    #[test]
    fn cancelled_waiters_pass_the_lock_on_and_leave_no_entry() {
        let mutex = AsyncKeyedMutex::default();
        let holder = mutex.try_lock("one").unwrap();
        let [early, late, patient] = [(); 3].map(|()| {
            let mut waiter = mutex.lock("one").boxed();
            assert!((&mut waiter).now_or_never().is_none());
            waiter
        });

        drop(early);
        assert!(mutex.try_lock("one").is_none());
        drop(holder);
        // This waiter has been given the lock, but was not polled again.
        drop(late);
        assert!(patient.now_or_never().is_some());
        assert!(mutex.entries.lock().is_empty());
    }
}
