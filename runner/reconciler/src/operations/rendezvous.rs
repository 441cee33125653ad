//! Lets the operations of a joint checkpoint wait for each other. An operation that ends early, for any reason, counts
//! as having arrived.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// One operation's part in the rendezvous.
pub(crate) struct Participant {
    prepared: Barrier,
    frozen: Barrier,
    has_changes: Arc<AtomicBool>,
}

pub(super) struct Barrier(TaskTrackerToken);

impl Participant {
    pub(crate) fn group(size: usize) -> Vec<Participant> {
        let (trackers, has_changes) = ([(); 2].map(|()| TaskTracker::new()), Arc::<AtomicBool>::default());
        let participant = |_| {
            let [prepared, frozen] = trackers.each_ref().map(|tracker| Barrier(tracker.token()));
            Participant { prepared, frozen, has_changes: has_changes.clone() }
        };
        (0..size).map(participant).collect()
    }

    /// Waits until all disks are ready to be frozen. Returns the barrier at which to wait once this disk is frozen, or
    /// `None` if no disk has changed.
    pub(super) async fn prepared(self, has_changed: bool) -> Option<Barrier> {
        self.has_changes.fetch_or(has_changed, Ordering::SeqCst);
        self.prepared.wait().await;
        self.has_changes.load(Ordering::SeqCst).then_some(self.frozen)
    }
}

impl Barrier {
    pub(super) async fn wait(self) {
        let tracker = self.0.task_tracker().clone();
        tracker.close();
        drop(self);
        tracker.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll<F: Future>(future: Pin<&mut F>) -> Option<F::Output> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    #[test]
    fn all_freeze_if_one_has_changed_and_none_waits_for_one_that_has_ended() {
        let [unchanged, changed, failed] = Participant::group(3).try_into().ok().unwrap();
        let (mut unchanged, mut changed) = (pin!(unchanged.prepared(false)), pin!(changed.prepared(true)));
        assert!(poll(unchanged.as_mut()).is_none() && poll(changed.as_mut()).is_none());

        drop(failed);
        let [first, second] = [unchanged, changed].map(|prepared| poll(prepared).unwrap().unwrap());

        let mut first = pin!(first.wait());
        assert!(poll(first.as_mut()).is_none());
        assert!(poll(pin!(second.wait())).is_some() && poll(first).is_some());
    }
}
