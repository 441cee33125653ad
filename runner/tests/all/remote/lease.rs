//! Tests that lease expiry freezes sandboxes, whether or not the node process is alive.

use std::sync::Arc;
use std::time::Duration;

use atoll_runtime::fake::FakeRuntime;
use atoll_runtime::remote::RemoteRuntime;
use atoll_runtime::{RunnerConnection, Runtime};

use crate::seam::Server;
use crate::world::{Harness, TestDir, eventually, incarnation, spec};

#[tokio::test]
async fn lease_expiry_freezes_sandboxes_until_node_resumes_them() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let server = Server::start(Arc::new(fake.clone()), &dir);
    let runtime = Arc::new(RemoteRuntime::new(server.client()));
    let mut harness =
        Harness::start(dir.config(b"not run by the fake".as_slice()), runtime.clone()).await.unwrap();
    for number in [1, 2, 3] {
        harness.place(number, spec("image"));
        harness.until_running(number).await;
    }

    runtime.lease(Some(Duration::from_secs(2)), vec![incarnation(3, 1)]).await.unwrap();
    assert!(!fake.is_paused(incarnation(1, 1)));
    eventually("both are frozen", async || {
        [1, 2].iter().all(|number| fake.is_paused(incarnation(*number, 1)))
    })
    .await;

    assert!(!fake.is_paused(incarnation(3, 1)), "the exempt sandbox keeps running");
    assert!(runtime.resume(incarnation(1, 1)).await.is_err(), "resume requires a lease");
    assert!(runtime.start(incarnation(2, 1)).await.is_err());
    harness.runner.set_fenced(true);
    runtime.lease(Some(Duration::from_secs(60)), vec![]).await.unwrap();
    assert!(fake.is_paused(incarnation(1, 1)), "a new lease alone does not resume sandboxes");
    harness.runner.set_fenced(false);
    eventually("both are resumed", async || {
        ![1, 2].iter().any(|number| fake.is_paused(incarnation(*number, 1)))
    })
    .await;

    runtime.lease(Some(Duration::ZERO), vec![]).await.unwrap();
    assert!(
        fake.is_paused(incarnation(1, 1)) && fake.is_paused(incarnation(2, 1)),
        "a zero lease freezes sandboxes immediately"
    );
}
