//! Lets one thread at a time work on each of many things.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

#[derive(Debug)]
pub(crate) struct Turns<K> {
    taken: Mutex<BTreeSet<K>>,
    ended: Condvar,
}

/// Ends when it is dropped.
pub(crate) struct Turn<'t, K: Ord> {
    turns: &'t Turns<K>,
    of: K,
}

impl<K> Default for Turns<K> {
    fn default() -> Turns<K> {
        Turns { taken: Mutex::default(), ended: Condvar::default() }
    }
}

impl<K: Ord + Clone> Turns<K> {
    /// Blocks while another thread has it.
    pub(crate) fn take(&self, of: K) -> Turn<'_, K> {
        let taken = self.ended.wait_while(self.taken(), |taken| taken.contains(&of));
        taken.unwrap_or_else(PoisonError::into_inner).insert(of.clone());
        Turn { turns: self, of }
    }

    /// `None` while another thread has it.
    pub(crate) fn take_if_free(&self, of: K) -> Option<Turn<'_, K>> {
        self.taken().insert(of.clone()).then(|| Turn { turns: self, of })
    }
}

impl<K> Turns<K> {
    fn taken(&self) -> MutexGuard<'_, BTreeSet<K>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord> Drop for Turn<'_, K> {
    fn drop(&mut self) {
        self.turns.taken().remove(&self.of);
        self.turns.ended.notify_all();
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
        let (turns, at_once) = (Turns::default(), AtomicU32::new(0));
        let _other = turns.take("other");
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let _turn = turns.take("one");
                    assert_eq!(at_once.fetch_add(1, Ordering::SeqCst), 0);
                    thread::sleep(Duration::from_millis(5));
                    at_once.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
    }
}
