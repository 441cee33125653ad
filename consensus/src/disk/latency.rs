//! The response time of a simulated disk.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::raft::random;

pub struct SimulatedLatency {
    base: Duration,
    /// Each call waits up to this much longer, which reorders concurrent calls as a thread pool does.
    jitter: Duration,
    stalled_until: Mutex<Instant>,
}

impl SimulatedLatency {
    pub fn new(base: Duration, jitter: Duration) -> SimulatedLatency {
        SimulatedLatency { base, jitter, stalled_until: Mutex::new(Instant::now()) }
    }

    /// Makes the calls that begin within `duration` wait until it is over.
    pub fn stall(&self, duration: Duration) {
        *self.stalled_until.lock() = Instant::now() + duration;
    }

    pub(super) async fn wait(&self) {
        let extra =
            if self.jitter.is_zero() { self.jitter } else { self.jitter * (random() % 100) as u32 / 100 };
        let stalled_until = *self.stalled_until.lock();
        sleep_until(stalled_until.max(Instant::now()) + self.base + extra).await;
    }
}
