//! Limits the number of open client connections. At the limit, a new connection queues briefly while the
//! longest-idle connections are closed. If no connection is idle, the new connection is rejected with 503.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::listener::head_timer::HeadTimer;

/// The maximum number of connections that are queued or being rejected. The rest wait in the listen backlog.
const QUEUED_MAX: usize = 256;
/// A client that has been idle for less than this is probably about to send another request.
const MIN_IDLE_BEFORE_EVICTION: Duration = Duration::from_secs(1);
/// Rate-limits eviction, which scans all connections.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

/// The connection limit, shared by all of the edge's threads.
pub struct ConnectionLimiter {
    free: Arc<Semaphore>,
    queue: Arc<Semaphore>,
    /// The reference count tracks the number of queued connections.
    waiters: Arc<()>,
    active: Mutex<Active>,
}

struct Active {
    timers: HashMap<u64, Arc<HeadTimer>>,
    next_id: u64,
    next_eviction_at: Instant,
}

/// A permit or queue slot, which a connection needs before its task is spawned.
pub enum Ticket {
    Free(OwnedSemaphorePermit),
    Queued(OwnedSemaphorePermit),
}

/// Counts one connection against the limit until dropped.
pub struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    _permit: OwnedSemaphorePermit,
}

/// A rejected connection. Holds its queue slot until dropped.
pub struct Rejected {
    _slot: OwnedSemaphorePermit,
}

impl ConnectionLimiter {
    pub fn new(count: usize) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter {
            free: Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))),
            queue: Arc::new(Semaphore::new(QUEUED_MAX)),
            waiters: Arc::default(),
            active: Mutex::new(Active {
                timers: HashMap::new(),
                next_id: 0,
                next_eviction_at: Instant::now(),
            }),
        })
    }

    /// Waits for a permit or a queue slot.
    pub async fn ticket(&self) -> Option<Ticket> {
        tokio::select! {
            biased;
            permit = self.free.clone().acquire_owned() => permit.ok().map(Ticket::Free),
            slot = self.queue.clone().acquire_owned() => slot.ok().map(Ticket::Queued),
        }
    }

    /// Exchanges a ticket for a permit. The connection's `timer` is used to evict it when it is idle and
    /// other connections are waiting.
    pub async fn acquire(
        self: Arc<ConnectionLimiter>,
        ticket: Ticket,
        timer: Arc<HeadTimer>,
        queue_timeout: Duration,
    ) -> Result<ConnectionPermit, Rejected> {
        let permit = match ticket {
            Ticket::Free(permit) => permit,
            Ticket::Queued(slot) => {
                let freed = Box::pin(timeout(queue_timeout, self.wait_for_permit())).await;
                freed.ok().flatten().ok_or(Rejected { _slot: slot })?
            }
        };
        let mut active = self.active.lock();
        let id = active.next_id;
        active.next_id += 1;
        active.timers.insert(id, timer);
        drop(active);
        Ok(ConnectionPermit { limiter: self, id, _permit: permit })
    }

    async fn wait_for_permit(&self) -> Option<OwnedSemaphorePermit> {
        let _waiter = self.waiters.clone();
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

    /// Evicts up to one idle connection per waiter, longest idle first.
    fn evict_idle(&self) {
        let (now, mut active) = (Instant::now(), self.active.lock());
        if now < active.next_eviction_at {
            return;
        }
        active.next_eviction_at = now + EVICTION_INTERVAL;
        let idle = active.timers.values().filter_map(|timer| Some((timer.idle_since()?, timer)));
        let mut idle: Vec<_> = idle.filter(|(since, _)| *since + MIN_IDLE_BEFORE_EVICTION <= now).collect();
        idle.sort_unstable_by_key(|(since, _)| *since);
        for (since, timer) in idle.into_iter().take(Arc::strong_count(&self.waiters) - 1) {
            timer.evict(since);
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.active.lock().timers.remove(&self.id);
    }
}
