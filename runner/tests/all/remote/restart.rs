//! Tests restarting the runner while the node and its sandboxes keep running.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::ids::Generation;
use atoll_runtime::fake::{FakeCall, FakeRuntime};
use atoll_runtime::remote::RemoteRuntime;
use atoll_runtime::{Exit, Runtime, RuntimeError};

use crate::seam::Server;
use crate::world::{Harness, TestDir, eventually, incarnation, sandbox, spec};

const DAEMON: &[u8] = b"not run by the fake";

struct Host {
    fake: FakeRuntime,
    dir: TestDir,
}

impl Host {
    fn new() -> Host {
        Host { fake: FakeRuntime::new(), dir: TestDir::new() }
    }

    /// Starts a server on a fixed socket path.
    fn server(&self) -> Server {
        Server::start_at(self.dir.path().join("r.sock"), Arc::new(self.fake.clone()), &self.dir, |_| ())
    }

    async fn harness(&self, server: &Server) -> Harness {
        let runtime = Arc::new(RemoteRuntime::new(server.client()));
        Harness::start(self.dir.config(DAEMON), runtime).await.unwrap()
    }
}

#[tokio::test]
async fn sandboxes_and_node_survive_runner_restart() {
    let host = Host::new();
    let server = host.server();
    let mut harness = host.harness(&server).await;
    for number in [1, 2] {
        harness.place(number, spec("image"));
        harness.until_running(number).await;
    }

    server.stop().await;
    let runner = harness.runner.clone();
    let dialled =
        tokio::spawn(async move { runner.dial(sandbox(1), Generation(1), Target::Daemon).await.map(drop) });
    harness.place(3, spec("image"));
    // A sandbox exits while the runner is down.
    host.fake
        .simulate_exit(incarnation(2, 1), Exit { code: Some(7), out_of_memory: false, kernel_panic: false });
    let _server = host.server();

    assert_eq!(dialled.await.unwrap(), Ok(()), "a dial waits for the runner's return");
    let reason = harness.until_failed(2).await;
    assert!(reason.contains("exit code 7"), "{reason}");
    eventually("the sandbox placed during the outage is running", async || {
        harness.runner.status().counts.serving == 2
    })
    .await;
    assert_eq!(host.fake.calls(FakeCall::Start), 3, "nothing was started twice");
    assert_eq!(harness.runner.status().counts.failed, 1);
}

#[tokio::test(start_paused = true)]
async fn runner_outage_is_reported_without_failing_sandboxes() {
    let host = Host::new();
    let server = host.server();
    let mut harness = host.harness(&server).await;
    harness.place(1, spec("image"));
    harness.until_running(1).await;
    let runtime = RemoteRuntime::new(server.client());

    server.stop().await;
    let list_error = runtime.list().await.unwrap_err();
    let prepare_error = runtime.prepare().await.unwrap_err();
    tokio::time::sleep(Duration::from_secs(600)).await;

    for error in [list_error, prepare_error] {
        assert!(
            matches!(&error, RuntimeError::Host(text) if text.contains("start `atoll runner`")),
            "{error}"
        );
    }
    let status = harness.runner.status();
    assert_eq!((status.counts.serving, status.counts.failed), (1, 0), "{status:?}");
    assert!(status.host_problem.is_some_and(|problem| problem.contains("no runner is listening")));
    let _server = host.server();
    eventually("the host problem is cleared", async || {
        tokio::time::sleep(Duration::from_secs(5)).await;
        harness.runner.status().host_problem.is_none()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_without_a_runner_is_avoided_at_once_and_unready_after_ten_seconds() {
    let host = Host::new();
    let server = host.server();
    let mut harness = host.harness(&server).await;
    harness.place(1, spec("image"));
    harness.until_running(1).await;
    assert!(!harness.runner.is_failing());

    server.stop().await;
    eventually("the node is avoided", async || harness.runner.is_failing()).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(harness.runner.status().unready_reason(), None, "the runner may be restarting");

    tokio::time::sleep(Duration::from_secs(6)).await;
    let reason = harness.runner.status().unready_reason().unwrap();
    assert!(reason.contains("systemctl start atoll-runner"), "{reason}");

    let _server = host.server();
    eventually("the node is no longer avoided", async || !harness.runner.is_failing()).await;
}
