//! The pool of parked init processes, and slot allocation. A slot is the number from which a running
//! sandbox's user ids, cgroups and address are derived.

use std::collections::{BTreeSet, VecDeque};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Signal, WaitId, WaitIdOptions, pidfd_send_signal, waitid};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::zygote_client::{ParkedInit, ZygoteClient};
use crate::blocking::blocking;
use crate::embedded::isolation::cgroup::Cgroups;
use crate::embedded::network::{Network, link};
use crate::embedded::storage::disk_pool::REFILL_DELAY;
use crate::runtime::{RuntimeError, host};

/// Pause between two refills, which leaves the CPU to requests that are waiting.
const REFILL_PAUSE: Duration = Duration::from_millis(5);
/// Pause after a failed refill.
const REFILL_RETRY: Duration = Duration::from_secs(5);
/// How long a start waits for a slot. The region reuses a deleted sandbox's capacity at once, but its slot is
/// free only after the teardown.
const SLOT_TIMEOUT: Duration = Duration::from_secs(10);
const PAGE_BYTES: u64 = 4096;
/// Maximum System V shared memory per sandbox. It outlives its processes, so the OOM killer cannot free it.
const SHARED_MEMORY_BYTES: u64 = 256 << 20;

pub(crate) struct Pool {
    zygote_client: ZygoteClient,
    cgroups: Arc<Cgroups>,
    network: Arc<Network>,
    slots: Mutex<Slots>,
    ready: Mutex<VecDeque<ParkedInit>>,
    /// Number of inits to keep ready.
    target: usize,
    /// Number of starts that are creating an init on demand. Refills wait for them.
    on_demand: AtomicUsize,
    refill: Notify,
    /// Notified when a slot is released or an init is parked.
    available: Notify,
    /// Notified when a start has to wait for a slot.
    exhausted: Notify,
}

/// Slots in use.
struct Slots {
    used: BTreeSet<u16>,
    max: u16,
}

impl Pool {
    pub(crate) fn new(
        zygote_client: ZygoteClient,
        cgroups: Arc<Cgroups>,
        network: Arc<Network>,
        slots_max: u16,
        target: usize,
    ) -> Pool {
        let max = slots_max.min(network.layout().slots());
        Pool {
            zygote_client,
            cgroups,
            network,
            slots: Mutex::new(Slots { used: BTreeSet::new(), max }),
            ready: Mutex::default(),
            target,
            on_demand: AtomicUsize::new(0),
            refill: Notify::new(),
            available: Notify::new(),
            exhausted: Notify::new(),
        }
    }

    /// Reserves the slot of an adopted sandbox. Returns `false` if it is already in use.
    pub(crate) fn adopt(&self, slot: u16) -> bool {
        self.slots.lock().used.insert(slot)
    }

    /// Returns a parked init, or creates one, which takes a few milliseconds.
    pub(crate) async fn claim(self: &Arc<Self>) -> Result<ParkedInit, RuntimeError> {
        let deadline = tokio::time::Instant::now() + SLOT_TIMEOUT;
        let init = loop {
            let available = self.available.notified();
            if let Some(init) = self.ready.lock().pop_front() {
                break init;
            }
            let slot = self.slots.lock().allocate();
            match slot {
                Ok(slot) => {
                    self.on_demand.fetch_add(1, Ordering::Relaxed);
                    let created = self.create_init(slot).await;
                    self.on_demand.fetch_sub(1, Ordering::Relaxed);
                    break created?;
                }
                Err(exhausted) => {
                    self.exhausted.notify_one();
                    tokio::time::timeout_at(deadline, available).await.map_err(|_| exhausted)?
                }
            }
        };
        self.refill.notify_one();
        Ok(init)
    }

    /// Returns how many more sandboxes can start without waiting for a slot.
    pub(crate) fn spare_slots(&self) -> usize {
        let parked = self.ready.lock().len();
        let slots = self.slots.lock();
        parked + usize::from(slots.max).saturating_sub(slots.used.len())
    }

    /// Waits until a start finds no free slot.
    pub(crate) async fn wait_for_exhaustion(&self) {
        self.exhausted.notified().await;
    }

    /// Refills the pool until `shutdown` is cancelled. An init that is being created is always finished.
    pub(crate) async fn keep_full(self: Arc<Self>, shutdown: CancellationToken) {
        loop {
            while self.ready.lock().len() < self.target && !shutdown.is_cancelled() {
                if self.on_demand.load(Ordering::Relaxed) == 0 {
                    let Ok(slot) = self.slots.lock().allocate() else { break };
                    match self.create_init(slot).await {
                        Ok(init) => {
                            self.ready.lock().push_back(init);
                            self.available.notify_waiters();
                        }
                        Err(error) => {
                            tracing::warn!(%error, "cannot park an init ahead of time");
                            let _ = tokio::time::timeout(REFILL_RETRY, shutdown.cancelled()).await;
                        }
                    }
                }
                tokio::time::sleep(REFILL_PAUSE).await;
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.refill.notified() => tokio::time::sleep(REFILL_DELAY).await,
            }
        }
    }

    /// Removes the slot's cgroups and network, and frees the slot.
    pub(crate) async fn release(&self, slot: u16) {
        let cgroup = self.cgroups.slot(slot);
        let removed =
            blocking(move || cgroup.remove().map_err(host("remove a sandbox's control groups"))).await;
        let detached = self.network.detach(slot).await;
        match removed.and(detached) {
            Ok(()) => {
                self.slots.lock().used.remove(&slot);
                self.available.notify_waiters();
                self.refill.notify_one();
            }
            // Keep the slot reserved.
            Err(error) => tracing::error!(slot, %error, "cannot release a sandbox's resources"),
        }
    }

    /// Releases slots orphaned by a previous process. Call this after all calls to [`Pool::adopt`].
    pub(crate) async fn release_unused(&self) -> Result<(), RuntimeError> {
        let (cgroups, layout) = (self.cgroups.clone(), self.network.layout());
        let found = blocking(move || {
            let veths = link::attached(&layout).map_err(|error| RuntimeError::Host(error.to_string()))?;
            let groups = cgroups.slots().map_err(host("list control groups"))?;
            Ok(groups.into_iter().chain(veths).collect::<BTreeSet<_>>())
        });
        for slot in found.await? {
            let in_use = self.slots.lock().used.contains(&slot);
            if !in_use {
                self.release(slot).await;
            }
        }
        Ok(())
    }

    /// Kills all parked inits.
    pub(crate) async fn drain(&self) {
        let ready: Vec<ParkedInit> = self.ready.lock().drain(..).collect();
        for init in ready {
            self.discard(init).await;
        }
    }

    pub(crate) async fn discard(&self, init: ParkedInit) {
        let slot = init.slot;
        let reaped = blocking(move || {
            let _ = pidfd_send_signal(&init.pidfd, Signal::KILL);
            // Fails if it is not our child.
            let _ = waitid(WaitId::PidFd(init.pidfd.as_fd()), WaitIdOptions::EXITED);
            Ok(())
        });
        let _ = reaped.await;
        self.release(slot).await;
    }

    async fn create_init(self: &Arc<Self>, slot: u16) -> Result<ParkedInit, RuntimeError> {
        let pool = self.clone();
        let parked = blocking(move || {
            let cgroup = pool.cgroups.create(slot).map_err(host("create a sandbox's cgroups"))?;
            let pages = SHARED_MEMORY_BYTES / PAGE_BYTES;
            pool.zygote_client.park(slot, cgroup, pages).map_err(host("create a sandbox's namespaces"))
        });
        let mut init = match parked.await {
            Ok(init) => init,
            Err(error) => {
                self.release(slot).await;
                return Err(error);
            }
        };
        let start = Instant::now();
        let attached = match init.network_namespace.try_clone() {
            Ok(namespace) => self.network.attach(slot, namespace).await,
            Err(error) => Err(host("hold a network namespace")(error)),
        };
        match attached {
            Ok(lease) => init.address = Some(lease.address),
            Err(error) => {
                self.discard(init).await;
                return Err(error);
            }
        }
        init.timings.network_us = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
        Ok(init)
    }
}

impl Slots {
    fn allocate(&mut self) -> Result<u16, RuntimeError> {
        let free = (0..self.max).find(|slot| !self.used.contains(slot));
        let slot = free.ok_or_else(|| {
            RuntimeError::NoSlot(format!("all {} slots for running sandboxes are taken", self.max))
        })?;
        self.used.insert(slot);
        Ok(slot)
    }
}
