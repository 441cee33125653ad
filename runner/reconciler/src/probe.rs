//! While the circuit breaker is open, starts a throwaway sandbox to check whether the node has recovered.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Resources;
use atoll_runtime::{Incarnation, blocking};
use tokio::time::{sleep, timeout};

use crate::mount::Mounts;
use crate::operations::Operations;
use crate::reconcile::{Operation, OperationError};

const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
const STEP_DEADLINE: Duration = Duration::from_secs(60);

/// Returns a fixed incarnation, so that each probe cleans up after the previous one.
fn incarnation() -> Incarnation {
    Incarnation::for_build([0; 14])
}

/// Runs forever. `image` must not be user-supplied, because a user's image may be the cause of the failures.
pub(crate) async fn run_probe_loop(operations: &Operations, mounts: Mounts, image: &str) {
    if blocking(move || mounts.list()).await.is_ok_and(|leftovers| leftovers.contains(&incarnation())) {
        let _ = step(operations, Operation::Remove).await;
    }
    let breaker = &operations.breaker;
    loop {
        breaker.opened().await;
        tracing::warn!("sandbox starts keep failing; avoiding this node until a probe succeeds");
        let mut backoff = INITIAL_BACKOFF;
        while breaker.is_open() {
            sleep(backoff).await;
            match probe(operations, image).await {
                Err(OperationError::Transient(reason) | OperationError::Shortage(reason)) => {
                    tracing::warn!(reason, "the probe has failed");
                }
                // A missing or faulty probe image is inconclusive, so let real creates decide.
                result => {
                    tracing::info!(?result, "this node accepts sandboxes again");
                    breaker.close();
                }
            }
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}

async fn probe(operations: &Operations, image: &str) -> Result<(), OperationError> {
    let spec = Arc::new(spec(image));
    let started = async {
        step(operations, Operation::Remove).await?;
        // The node may lack the image and be unable to fetch it.
        step(operations, Operation::Provide(spec.clone())).await.map_err(|_| OperationError::ImageMissing)?;
        step(operations, Operation::Create(spec.clone())).await?;
        step(operations, Operation::Start(spec)).await
    };
    let started = started.await;
    started.and(step(operations, Operation::Remove).await)
}

async fn step(operations: &Operations, operation: Operation) -> Result<(), OperationError> {
    let done = timeout(STEP_DEADLINE, operations.perform(incarnation(), operation)).await;
    match done.unwrap_or_else(|_| Err(OperationError::Transient("a probe step timed out".into()))) {
        // A lost lease is temporary and does not indicate whether the node is healthy.
        Err(OperationError::LeaseExpired) => Err(OperationError::Transient("this node has no lease".into())),
        done => done,
    }
}

pub(crate) fn spec(image: &str) -> RunnerSpec {
    RunnerSpec {
        snapshot: "probe".to_owned(),
        image: image.into(),
        user: "root".to_owned(),
        env: BTreeMap::new(),
        entrypoint: Vec::new(),
        resources: Resources { cpu: 1, memory_gib: 1, disk_gib: 1 },
        egress: RunnerEgress { block_all: true, ..RunnerEgress::default() },
        allow_sudo: false,
        link: None,
        kind: Default::default(),
        secrets: Default::default(),
        buckets: Default::default(),
        volume_versions: Vec::new(),
        isolation: Default::default(),
        docker: false,
        services: Default::default(),
        dir_redirects: false,
        organization_id: None,
    }
}
