//! Offers the isolation level `vm` once a guest has booted on this node. Many cloud machines have a `/dev/kvm` that
//! cannot run one.

use std::time::Duration;

use atoll_api::isolation::Isolation;
use atoll_runtime::{Runtime, RuntimeError, Unsupported};
use futures_util::future::BoxFuture;
use tracing::warn;

use super::region::RegionController;

const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

impl RegionController {
    /// Boots test guests until one works. The offer of an earlier process stands until a test fails.
    pub fn offer_vm<'a>(&'a self, runtime: &'a dyn Runtime) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if !self.has_vm {
                return;
            }
            let mut delay = RETRY_DELAY_MIN;
            loop {
                match self.test_guest(runtime).await {
                    Ok(()) => return self.register_vm(true).await,
                    // The runner may start after the node. No guest was booted, so the delay does not grow.
                    Err(_) if is_runner_down(runtime) => delay = RETRY_DELAY_MIN,
                    // A full node says nothing about its guests.
                    Err(RuntimeError::NoSlot(_) | RuntimeError::Exhausted(_)) => {}
                    Err(error) => {
                        warn!(%error, "this node does not offer virtual machines, because a test guest has failed");
                        self.register_vm(false).await;
                    }
                }
                tokio::time::sleep(delay).await;
                delay = (delay * 2).min(RETRY_DELAY_MAX);
            }
        })
    }

    async fn test_guest(&self, runtime: &dyn Runtime) -> Result<(), RuntimeError> {
        // Such a node does not use KVM, and each of its sandboxes already tests the guest.
        if self.is_vm_emulated && self.min_isolation == Isolation::Vm {
            return Ok(());
        }
        runtime.self_test().ok_or(Unsupported::SelfTest)?.run(Isolation::Vm).await
    }

    async fn register_vm(&self, is_offered: bool) {
        // An offer would bring back a node that has left.
        let node = self.region.read(|state| state.nodes.get(&self.me).cloned());
        let Some(node) = node.filter(|node| node.vm != is_offered) else { return };
        // An offer without a promise would end the grace period, while the runner may still hold the extended lease.
        let away_ms = Some(node.away_ms).filter(|away_ms| node.fences && *away_ms > 0);
        self.offer(away_ms, Some(is_offered)).await;
    }
}

/// Returns whether the last call could not connect to the runner.
fn is_runner_down(runtime: &dyn Runtime) -> bool {
    runtime.connection().is_some_and(|connection| connection.unreachable_for().is_some())
}

#[cfg(test)]
mod tests {
    use atoll_runtime::remote::{RemoteConfig, RemoteRuntime};

    use super::*;

    #[tokio::test]
    async fn a_test_without_a_runner_is_not_blamed_on_the_guest() {
        let dir = tempfile::tempdir().unwrap();
        let config = RemoteConfig { socket: dir.path().join("runner.sock"), data_dir: dir.path().to_owned() };
        let runtime = RemoteRuntime::new(config);
        assert!(!is_runner_down(&runtime));

        assert!(runtime.self_test().unwrap().run(Isolation::Vm).await.is_err());

        assert!(is_runner_down(&runtime));
    }
}
