//! Who gets one of the limited connections. When all are taken a newcomer queues for a short time, and those that have been idle longest
//! are closed for it. If none is idle it is turned away, with an answer.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::listener::head_timer::HeadClock;

/// Connections that queue or are being turned away. More wait in the kernel's queue.
const QUEUED_MAX: usize = 256;
/// A client that has been idle for less is likely to be sending its next request.
const IDLE_AT_LEAST: Duration = Duration::from_secs(1);
/// Each time, all connections are looked at.
const MAKE_ROOM_EVERY: Duration = Duration::from_millis(100);

/// One per edge, shared by its threads.
pub struct Places {
    free: Arc<Semaphore>,
    queue: Arc<Semaphore>,
    /// Each that queues holds a clone.
    waiters: Arc<()>,
    taken: Mutex<Taken>,
}

struct Taken {
    clocks: HashMap<u64, Arc<HeadClock>>,
    next: u64,
    make_room_at: Instant,
}

/// What a connection needs to have a task.
pub enum Ticket {
    Free(OwnedSemaphorePermit),
    Queued(OwnedSemaphorePermit),
}

/// Of one connection, until it is dropped.
pub struct Place {
    places: Arc<Places>,
    number: u64,
    _permit: OwnedSemaphorePermit,
}

/// Keeps its spot in the queue until it is dropped.
pub struct TurnedAway {
    _spot: OwnedSemaphorePermit,
}

impl Places {
    pub fn new(count: usize) -> Arc<Places> {
        Arc::new(Places {
            free: Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))),
            queue: Arc::new(Semaphore::new(QUEUED_MAX)),
            waiters: Arc::default(),
            taken: Mutex::new(Taken { clocks: HashMap::new(), next: 0, make_room_at: Instant::now() }),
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

    /// `clock` is the connection's, by which it is closed when it is idle and others need its place.
    pub async fn take(
        self: Arc<Places>,
        ticket: Ticket,
        clock: Arc<HeadClock>,
        patience: Duration,
    ) -> Result<Place, TurnedAway> {
        let permit = match ticket {
            Ticket::Free(permit) => permit,
            Ticket::Queued(spot) => {
                let freed = Box::pin(timeout(patience, self.until_free())).await;
                freed.ok().flatten().ok_or(TurnedAway { _spot: spot })?
            }
        };
        let mut taken = self.taken();
        let number = taken.next;
        taken.next += 1;
        taken.clocks.insert(number, clock);
        drop(taken);
        Ok(Place { places: self, number, _permit: permit })
    }

    async fn until_free(&self) -> Option<OwnedSemaphorePermit> {
        let _counted = self.waiters.clone();
        let mut freed = pin!(self.free.clone().acquire_owned());
        loop {
            if self.free.available_permits() == 0 {
                self.make_room();
            }
            if let Ok(permit) = timeout(MAKE_ROOM_EVERY, freed.as_mut()).await {
                return permit.ok();
            }
        }
    }

    /// For as many as there are in the queue.
    fn make_room(&self) {
        let (now, mut taken) = (Instant::now(), self.taken());
        if now < taken.make_room_at {
            return;
        }
        taken.make_room_at = now + MAKE_ROOM_EVERY;
        let idle = taken.clocks.values().filter_map(|clock| Some((clock.idle_since()?, clock)));
        let mut idle: Vec<_> = idle.filter(|(since, _)| *since + IDLE_AT_LEAST <= now).collect();
        idle.sort_unstable_by_key(|(since, _)| *since);
        for (since, clock) in idle.into_iter().take(Arc::strong_count(&self.waiters) - 1) {
            clock.dismiss(since);
        }
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.places.taken().clocks.remove(&self.number);
    }
}
