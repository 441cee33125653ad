//! Deletes the layers and bucket caches that no sandbox uses.
//!
//! Deleting a large layer can take minutes, and a full disk can make the cleanup fail. Neither may keep the runner from
//! serving its sandboxes.

use std::sync::Arc;
use std::time::Duration;

use super::Shared;
use crate::runtime::RuntimeError;

/// Long enough for a cleanup that only renews this runner's claims on layers.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Starts a cleanup, unless one is running. After [`WAIT_MAX`], it continues in the background.
pub(super) async fn start(shared: &Arc<Shared>) {
    let Ok(running) = shared.cleanup_lock.clone().try_lock_owned() else { return };
    let task = shared.tasks.spawn_blocking({
        let shared = shared.clone();
        move || {
            let _running = running;
            if let Err(error) = shared.context.buckets.sweep() {
                tracing::error!(%error, "cannot remove the caches of exited bucket clients");
            }
            if let Err(error) = collect_layers(&shared) {
                tracing::error!(%error, "cannot remove unused layers");
            }
        }
    });
    let _ = tokio::time::timeout(WAIT_MAX, task).await;
}

/// Blocking.
pub(super) fn collect_layers(shared: &Shared) -> Result<(), RuntimeError> {
    let _guard = shared.collect_lock.lock();
    shared.context.collect_layers(&shared.all())
}
