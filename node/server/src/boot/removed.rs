//! Stops the sandboxes of a removed node, because they may now run elsewhere. Leases do not cover this: small regions
//! have none, and nodes that were removed together renew each other's.

use std::time::Duration;

use atoll_common::config::Config;
use atoll_process::runner;
use atoll_runtime::{FoundState, Runtime, RuntimeError};
use tracing::{error, info};

const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Keeps the disks, which may have the only copy of recent changes.
pub(super) async fn stop_sandboxes(config: &Config) {
    let runtime = runner::remote(config);
    let mut result = Ok(());
    // A start that was in flight may complete after an attempt, so a success is repeated too.
    for attempt in 0..MAX_ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        result = stop_all(&*runtime).await;
    }
    if let Err(error) = result {
        error!(%error, "sandboxes may still run on this removed node; run `atoll node reset`");
    }
}

async fn stop_all(runtime: &dyn Runtime) -> Result<(), RuntimeError> {
    let mut result = Ok(());
    for found in runtime.list().await? {
        if matches!(found.state, FoundState::Stopped { .. }) {
            continue;
        }
        match runtime.stop(found.incarnation, 0).await {
            Ok(()) => {
                info!(sandbox_id = %found.incarnation.sandbox_id, "stopped a sandbox of this removed node")
            }
            Err(error) => result = Err(error),
        }
    }
    result
}
