//! Lets a create wait for the pull and the build of its image, for as long as its client does.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_consensus::state::region::TimeoutChange;
use atoll_ops::{SandboxView, regional as ops};
use atoll_rest::adapter::{ApiError, Requester};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::create::with_retries;
use crate::protocol::permanent_failure;
use crate::readiness::{deadline, wait_until_running};

const WAIT_MAX: Duration = Duration::from_secs(600);
/// Adds time for the create itself, the changes of the timeout and the cleanup.
pub(crate) const REQUEST_TIMEOUT: Duration = WAIT_MAX.saturating_add(Duration::from_secs(180));
/// A shorter wait counts toward the sandbox's timeout, which saves most creates two Raft commands.
const SHORT_WAIT: Duration = Duration::from_secs(5);

/// Waits until the sandbox runs. After a long wait, its timeout of `seconds` counts from then.
pub(crate) async fn wait(
    requester: &Requester,
    view: SandboxView,
    seconds: u32,
) -> Result<SandboxView, ApiError> {
    let short_wait = SHORT_WAIT.min(Duration::from_secs(seconds.into()) / 2);
    let sandbox_id = view.sandbox_id;
    if let Ok(running) = timeout(short_wait, wait_until_running(requester, view)).await {
        return running;
    }
    let view = set_timeout(requester, sandbox_id, seconds.saturating_add(WAIT_MAX.as_secs() as u32)).await?;
    let late = |_| {
        let minutes = WAIT_MAX.as_secs() / 60;
        permanent_failure(format!(
            "the sandbox did not start within {minutes} minutes; try again to continue the pull of its image"
        ))
    };
    timeout(WAIT_MAX, wait_until_running(requester, view)).await.map_err(late)??;
    set_timeout(requester, sandbox_id, seconds).await
}

async fn set_timeout(
    requester: &Requester,
    sandbox_id: SandboxId,
    seconds: u32,
) -> Result<SandboxView, ApiError> {
    let set = ops::SetTimeout { sandbox: sandbox_id.into(), change: TimeoutChange::Set(seconds) };
    with_retries(deadline(), || requester.perform(set.clone())).await
}

/// Deletes a sandbox if its request is dropped, because its client has given up and will never learn its ID.
pub(crate) struct Unclaimed(Option<(Arc<Requester>, SandboxId)>);

impl Unclaimed {
    pub(crate) fn new(requester: Arc<Requester>, sandbox_id: SandboxId) -> Unclaimed {
        Unclaimed(Some((requester, sandbox_id)))
    }

    pub(crate) fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for Unclaimed {
    fn drop(&mut self) {
        // No task is left to await this. The operation has a timeout, and so has the sandbox if it fails.
        if let (Some((requester, sandbox_id)), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(
                async move { requester.perform(ops::Delete { sandbox: sandbox_id.into() }).await.ok() },
            );
        }
    }
}
