//! Background tasks that cover all sandboxes: disk pressure monitoring and page cache reclaim.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use super::{Shared, host};
use crate::blocking::blocking;
use crate::embedded::storage::disk_pressure::DiskPressureMonitor;
use crate::embedded::storage::page_cache::PageCacheReclaimer;

/// Monitors disk pressure until the runtime is dropped.
pub(super) async fn watch_disk_pressure(shared: Weak<Shared>) {
    const RETRY_INTERVAL: Duration = Duration::from_secs(1);
    let monitor = Arc::new(Mutex::new(DiskPressureMonitor::default()));
    while let Some(shared) = shared.upgrade() {
        let (context, monitor) = (shared.context.clone(), monitor.clone());
        let all = shared.all();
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
    }
}

/// Reclaims the page cache of idle sandboxes until the runtime is dropped.
pub(super) async fn reclaim_page_cache(shared: Weak<Shared>, interval: Duration) {
    let mut reclaimer = PageCacheReclaimer::default();
    while let Some(all) = shared.upgrade().map(|shared| shared.all()) {
        let task = tokio::task::spawn_blocking(move || {
            reclaimer.reclaim(&all);
            reclaimer
        });
        reclaimer = task.await.unwrap_or_default();
        tokio::time::sleep(interval).await;
    }
}
