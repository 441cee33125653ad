//! Background tasks that cover the [active](super::table) sandboxes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::Shared;
use crate::blocking::blocking;
use crate::embedded::cpu::affinity::{BALANCE_INTERVAL, Samples};
use crate::embedded::cpu::load::{LoadMeter, SATURATED};
use crate::embedded::cpu::shares::Rounds;
use crate::embedded::pressure::disk::DiskPressureMonitor;
use crate::embedded::pressure::page_cache::PageCacheReclaimer;
use crate::embedded::pressure::swap::{RECLAIM_INTERVAL, SwapReclaimer};
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::checkpoints::{index_cache, verification};
use crate::embedded::sandbox::meminfo::{self, MemInfoUpdater};
use crate::embedded::storage::disk_queue::{QUEUE_INTERVAL, QueueLimiter};
use crate::embedded::storage::trim::{TRIM_INTERVAL, Trimmer};
use crate::runtime::{Incarnation, host};

/// Monitors disk pressure until the runtime is dropped.
pub(super) async fn watch_disk_pressure(shared: Weak<Shared>) {
    const RETRY_INTERVAL: Duration = Duration::from_secs(1);
    let monitor = Arc::new(Mutex::new(DiskPressureMonitor::default()));
    while let Some(shared) = shared.upgrade() {
        let (context, monitor) = (shared.context.clone(), monitor.clone());
        let mut activations = shared.sandboxes().activations();
        let all = shared.active();
        let (is_empty, published) = (all.is_empty(), shared.frozen_for_disk.clone());
        drop(shared);
        let task = blocking(move || {
            let mut monitor = monitor.lock();
            let delay = monitor.check(&context.config.state_dir, &all);
            let frozen = monitor.frozen();
            if *published.borrow() != frozen {
                published.send_replace(frozen);
            }
            delay.map_err(host("check free disk space"))
        });
        let delay = task.await.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot monitor free disk space; writers will not be frozen when it runs out");
            RETRY_INTERVAL
        });
        tokio::time::sleep(delay).await;
        if is_empty {
            let _ = activations.changed().await;
        }
    }
}

/// Runs a blocking task on the active sandboxes periodically, until the runtime shuts down. It pauses while there
/// are none.
///
/// The task has its own thread, because a Tokio timer and a round trip to the blocking pool take several
/// wakeups, which cost more than most rounds do.
fn spawn_periodic<State: Default + 'static>(
    shared: &Arc<Shared>,
    name: &str,
    interval: Duration,
    run: impl Fn(&mut State, &[(Incarnation, Arc<Sandbox>)]) + Send + 'static,
) {
    let (weak, shutdown, handle) = (Arc::downgrade(shared), shared.shutdown.clone(), Handle::current());
    let mut activations = shared.sandboxes().activations();
    let periodic = move || {
        let _context = handle.enter();
        let mut state = State::default();
        while !shutdown.is_cancelled() {
            let Some(all) = weak.upgrade().map(|shared| shared.active()) else { return };
            if catch_unwind(AssertUnwindSafe(|| run(&mut state, &all[..]))).is_err() {
                state = State::default();
            }
            if all.is_empty() {
                let _ = handle.block_on(shutdown.run_until_cancelled(activations.changed()));
            }
            drop(all);
            thread::sleep(interval);
        }
    };
    if let Err(error) = thread::Builder::new().name(name.to_owned()).spawn(periodic) {
        tracing::error!(task = name, %error, "cannot start a background task; restart the runner");
    }
}

pub(super) fn spawn_periodic_tasks(shared: &Arc<Shared>) {
    let cgroup = shared.context.cgroups.memory_dir().to_owned();
    spawn_periodic(shared, "swap", RECLAIM_INTERVAL, move |reclaimer, all| {
        SwapReclaimer::reclaim(reclaimer, &cgroup, all)
    });
    spawn_periodic(shared, "page-cache", shared.context.config.idle_after, PageCacheReclaimer::reclaim);
    let total = shared.context.cgroups.memory_gauge().ok();
    spawn_periodic(shared, "meminfo", meminfo::UPDATE_INTERVAL, move |updater: &mut MemInfoUpdater, all| {
        updater.update(total.as_ref().and_then(|total| total.bytes().ok()), all)
    });
    let context = Arc::downgrade(&shared.context);
    spawn_periodic(shared, "trim", TRIM_INTERVAL, move |trimmer: &mut Trimmer, all| {
        let Some(context) = context.upgrade() else { return };
        let caches = context.buckets.cache_dirs().unwrap_or_default();
        trimmer.run(&context.disks, all.iter().map(|(_, sandbox)| sandbox.dir.clone()).chain(caches));
    });
    let (disks, weak) = (shared.context.disks.clone(), Arc::downgrade(shared));
    spawn_periodic(shared, "idle-disks", shared.context.config.idle_after, move |_: &mut (), all| {
        let mut idle = Vec::new();
        for (incarnation, sandbox) in all {
            match sandbox.unmount_disk_if_idle(&disks) {
                Ok(is_idle) => idle.extend(is_idle.then_some(*incarnation)),
                Err(error) => {
                    tracing::warn!(sandbox_id = %incarnation.sandbox_id, %error, "cannot unmount an idle disk; will retry")
                }
            }
        }
        if let Some(shared) = weak.upgrade() {
            shared.sandboxes().end_round(&idle);
        }
    });
    spawn_periodic(shared, "indexes", index_cache::WRITE_INTERVAL, |_: &mut (), all| {
        index_cache::write_all(all)
    });
    spawn_periodic(shared, "verify-saves", verification::INTERVAL, |_: &mut (), all| {
        verification::verify_all(all)
    });
    let state_dir = shared.context.config.state_dir.clone();
    spawn_periodic(shared, "disk-queue", QUEUE_INTERVAL, move |limiter: &mut QueueLimiter, all| {
        limiter.run(&state_dir, all.iter().map(|(_, sandbox)| sandbox.dir.clone()));
    });
    let (allocator, shares) = (shared.context.cpu_allocator.clone(), shared.context.cpu_shares.clone());
    spawn_periodic(shared, "cpu-balance", BALANCE_INTERVAL, move |state: &mut CpuBalance, all| {
        let loads = state.meter.sample();
        if let Some(allocator) = &allocator {
            allocator.balance(&loads, &mut state.affinity, all);
        }
        shares.update(loads.values().any(|load| *load >= SATURATED), &mut state.shares, all);
    });
}

#[derive(Default)]
struct CpuBalance {
    meter: LoadMeter,
    affinity: Samples,
    shares: Rounds,
}
