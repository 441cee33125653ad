//! Limits the number of open client connections. At the limit, a new connection queues briefly while the
//! longest-idle connections are closed. If no connection is idle, the new connection is rejected with 503.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::listener::head_timer::HeadTimer;

/// Connections that queue or are being turned away. More wait in the kernel's queue.
const QUEUED_MAX: usize = 256;
/// A client that has been idle for less is likely to be sending its next request.
const IDLE_AT_LEAST: Duration = Duration::from_secs(1);
/// Each time, all connections are looked at.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

/// One per edge, shared by its threads.
pub struct ConnectionLimiter {
    free: Arc<Semaphore>,
    queue: Arc<Semaphore>,
    /// Each that queues holds a clone.
    waiters: Arc<()>,
    active: Mutex<Active>,
}

struct Active {
    timers: HashMap<u64, Arc<HeadTimer>>,
    next: u64,
    next_eviction_at: Instant,
}

/// What a connection needs to have a task.
pub enum Ticket {
    Free(OwnedSemaphorePermit),
    Queued(OwnedSemaphorePermit),
}

/// Of one connection, until it is dropped.
pub struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    number: u64,
    _permit: OwnedSemaphorePermit,
}

/// Keeps its spot in the queue until it is dropped.
pub struct Rejected {
    _spot: OwnedSemaphorePermit,
}

impl ConnectionLimiter {
    pub fn new(count: usize) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter {
            free: Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))),
            queue: Arc::new(Semaphore::new(QUEUED_MAX)),
            waiters: Arc::default(),
            active: Mutex::new(Active { timers: HashMap::new(), next: 0, next_eviction_at: Instant::now() }),
        })
    }

    /// Waits while the queue is full, too.
    pub async fn ticket(&self) -> Option<Ticket> {
        tokio::select! {
            biased;
            permit = self.free.clone().acquire_owned() => permit.ok().map(Ticket::Free),
            spot = self.queue.clone().acquire_owned() => spot.ok().map(Ticket::Queued),
        }
    }

    /// `timer` is the connection's, by which it is closed when it is idle and others need its place.
    pub async fn take(
        self: Arc<ConnectionLimiter>,
        ticket: Ticket,
        timer: Arc<HeadTimer>,
        queue_timeout: Duration,
    ) -> Result<ConnectionPermit, Rejected> {
        let permit = match ticket {
            Ticket::Free(permit) => permit,
            Ticket::Queued(spot) => {
                let freed = Box::pin(timeout(queue_timeout, self.until_free())).await;
                freed.ok().flatten().ok_or(Rejected { _spot: spot })?
            }
        };
        let mut active = self.active();
        let number = active.next;
        active.next += 1;
        active.timers.insert(number, timer);
        drop(active);
        Ok(ConnectionPermit { limiter: self, number, _permit: permit })
    }

    async fn until_free(&self) -> Option<OwnedSemaphorePermit> {
        let _counted = self.waiters.clone();
        let mut freed = pin!(self.free.clone().acquire_owned());
        loop {
            if self.free.available_permits() == 0 {
                self.evict_idle();
            }
            if let Ok(permit) = timeout(EVICTION_INTERVAL, freed.as_mut()).await {
                return permit.ok();
            }
        }
    }

    /// For as many as there are in the queue.
    fn evict_idle(&self) {
        let (now, mut active) = (Instant::now(), self.active());
        if now < active.next_eviction_at {
            return;
        }
        active.next_eviction_at = now + EVICTION_INTERVAL;
        let idle = active.timers.values().filter_map(|timer| Some((timer.idle_since()?, timer)));
        let mut idle: Vec<_> = idle.filter(|(since, _)| *since + IDLE_AT_LEAST <= now).collect();
        idle.sort_unstable_by_key(|(since, _)| *since);
        for (since, timer) in idle.into_iter().take(Arc::strong_count(&self.waiters) - 1) {
            timer.dismiss(since);
        }
    }

    fn active(&self) -> MutexGuard<'_, Active> {
        self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.active().timers.remove(&self.number);
    }
}
