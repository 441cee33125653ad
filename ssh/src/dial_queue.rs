//! Limits the concurrent dials of one login. A client may open hundreds of channels at once, and a busy sandbox would
//! then accept each of them too late.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_mesh::dial::{DialError, WAKE_DEADLINE_MS};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// A backstop in case the dialer exceeds [`WAKE_DEADLINE_MS`].
const DIAL_TIMEOUT: Duration = Duration::from_millis(WAKE_DEADLINE_MS + 2_000);
/// The daemon closes connections if more than 64 have not sent their preamble.
const CONCURRENT_DIALS_MAX: usize = 32;

pub(crate) struct DialQueue {
    permits: Semaphore,
    /// The number of dials that have succeeded.
    connected: AtomicU64,
}

impl DialQueue {
    pub(crate) fn new() -> DialQueue {
        DialQueue { permits: Semaphore::new(CONCURRENT_DIALS_MAX), connected: AtomicU64::new(0) }
    }

    /// Runs `dial` in its turn. The wait does not count against the dial's timeout, and lasts only while the sandbox
    /// accepts the dials before it.
    pub(crate) async fn run<T>(
        &self,
        dial: impl Future<Output = Result<T, DialError>>,
    ) -> Result<T, DialError> {
        let mut turn = pin!(self.permits.acquire());
        let _permit = loop {
            let before = self.connected.load(Ordering::Relaxed);
            match timeout(DIAL_TIMEOUT, &mut turn).await {
                Ok(permit) => break permit,
                Err(_) if self.connected.load(Ordering::Relaxed) > before => {}
                Err(_) => return Err(DialError::TimedOut),
            }
        };
        let stream = timeout(DIAL_TIMEOUT, dial).await.unwrap_or(Err(DialError::TimedOut))?;
        self.connected.fetch_add(1, Ordering::Relaxed);
        Ok(stream)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep};

    use super::*;

    const BURST: usize = 512;

    /// Returns how many dials of a burst succeed, if each takes `duration`.
    async fn successes(duration: Duration) -> usize {
        let queue = Arc::new(DialQueue::new());
        let dial = |queue: Arc<DialQueue>| async move {
            let connect = async {
                sleep(duration).await;
                Ok(())
            };
            queue.run(connect).await
        };
        let dials: JoinSet<_> = (0..BURST).map(|_| dial(queue.clone())).collect();
        dials.join_all().await.iter().flatten().count()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_sandbox_gets_every_dial_of_a_burst() {
        assert_eq!(successes(DIAL_TIMEOUT / 2).await, BURST);
    }

    #[tokio::test(start_paused = true)]
    async fn a_sandbox_that_accepts_nothing_fails_the_whole_burst_in_time() {
        let start = Instant::now();

        assert_eq!(successes(DIAL_TIMEOUT * 100).await, 0);

        assert!(start.elapsed() <= DIAL_TIMEOUT * 2, "{:?}", start.elapsed());
    }
}
