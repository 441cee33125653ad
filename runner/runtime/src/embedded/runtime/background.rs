//! Background tasks that cover all sandboxes.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use super::{Shared, host};
use crate::blocking::blocking;
use crate::embedded::isolation::affinity::BALANCE_INTERVAL;
use crate::embedded::reclaim::{RECLAIM_INTERVAL, SwapReclaimer};
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::meminfo::{self, MemInfoUpdater};
use crate::embedded::storage::disk_pressure::DiskPressureMonitor;
use crate::embedded::storage::page_cache::PageCacheReclaimer;
use crate::embedded::storage::trim::{TRIM_INTERVAL, Trimmer};
use crate::runtime::Incarnation;

/// Monitors disk pressure until the runtime is dropped.
pub(super) async fn watch_disk_pressure(shared: Weak<Shared>) {
    const RETRY_INTERVAL: Duration = Duration::from_secs(1);
    let monitor = Arc::new(Mutex::new(DiskPressureMonitor::default()));
    while let Some(shared) = shared.upgrade() {
        let (context, monitor) = (shared.context.clone(), monitor.clone());
        let (mut added, all) = (shared.sandbox_added.subscribe(), shared.all());
        let is_empty = all.is_empty();
        drop(shared);
        let task = blocking(move || {
            let mut monitor = monitor.lock().unwrap_or_else(PoisonError::into_inner);
            monitor.check(&context.config.state_dir, &all).map_err(host("check free disk space"))
        });
        let delay = task.await.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot monitor free disk space; writers will not be frozen when it runs out");
            RETRY_INTERVAL
        });
        tokio::time::sleep(delay).await;
        if is_empty {
            let _ = added.changed().await;
        }
    }
}

/// Runs a blocking task on all sandboxes periodically, until the runtime shuts down. It pauses while there are none.
fn spawn_periodic<State: Default + Send + 'static>(
    shared: &Arc<Shared>,
    interval: Duration,
    run: impl Fn(&mut State, &[(Incarnation, Arc<Sandbox>)]) + Clone + Send + 'static,
) {
    let weak = Arc::downgrade(shared);
    let mut added = shared.sandbox_added.subscribe();
    let periodic = async move {
        let mut state = State::default();
        while let Some(all) = weak.upgrade().map(|shared| shared.all()) {
            let (run, is_empty) = (run.clone(), all.is_empty());
            let task = tokio::task::spawn_blocking(move || {
                run(&mut state, &all[..]);
                state
            });
            state = task.await.unwrap_or_default();
            if is_empty {
                let _ = added.changed().await;
            }
            tokio::time::sleep(interval).await;
        }
    };
    shared.tasks.spawn(shared.shutdown.clone().run_until_cancelled_owned(periodic));
}

pub(super) fn spawn_periodic_tasks(shared: &Arc<Shared>) {
    let cgroup = shared.context.cgroups.memory_dir().to_owned();
    spawn_periodic(shared, RECLAIM_INTERVAL, move |reclaimer, all| {
        SwapReclaimer::reclaim(reclaimer, &cgroup, all)
    });
    spawn_periodic(shared, shared.context.config.idle_after, PageCacheReclaimer::reclaim);
    spawn_periodic(shared, meminfo::UPDATE_INTERVAL, MemInfoUpdater::update);
    let context = Arc::downgrade(&shared.context);
    spawn_periodic(shared, TRIM_INTERVAL, move |trimmer: &mut Trimmer, all| {
        let Some(context) = context.upgrade() else { return };
        let caches = context.buckets.cache_dirs().unwrap_or_default();
        trimmer.run(&context.disks, all.iter().map(|(_, sandbox)| sandbox.dir.clone()).chain(caches));
    });
    if let Some(allocator) = shared.context.cpu_allocator.clone() {
        spawn_periodic(shared, BALANCE_INTERVAL, move |samples, all| allocator.balance(samples, all));
    }
}
