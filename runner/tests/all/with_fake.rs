//! Tests the actor, mounts, hello and dialling against a fake runtime.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::ids::Generation;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Desired, Phase};
use atoll_images::store::{ConfigChange, Registries, Store, StoreConfig};
use atoll_reconciler::{
    CheckpointPolicy, MigrationScope, Origin, ReadyError, ReportKind, RunnerConfig, RunnerDialError,
};
use atoll_runtime::fake::{FakeCall, FakeDaemon, FakeLayer, FakeRuntime, Fault};
use atoll_runtime::{Exit, LayerFormat, RuntimeError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::through;
use crate::world::{Harness, TestDir, eventually, incarnation, sandbox, spec};

const DAEMON: &[u8] = b"not run by the fake";

fn test_spec() -> RunnerSpec {
    spec("image")
}

async fn start_harness(fake: &FakeRuntime, dir: &TestDir) -> Harness {
    Harness::start(dir.config(DAEMON), through(Arc::new(fake.clone()), dir)).await.unwrap()
}

fn exit(code: i64) -> Exit {
    Exit { code: Some(code), out_of_memory: false, kernel_panic: false }
}

#[tokio::test]
async fn placed_sandbox_runs_and_daemon_is_dialable() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;

    harness.place(1, test_spec());
    harness.until_running(1).await;

    let mut stream = harness.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.unwrap();
    stream.write_all(b"GET /version HTTP/1.1\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn dial_errors_are_distinguished() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let config = RunnerConfig { connections_per_sandbox_max: 1, ..dir.config(DAEMON) };
    let mut harness = Harness::start(config, through(Arc::new(fake.clone()), &dir)).await.unwrap();
    fake.serve(3000, Arc::new(|_, stream| Box::pin(async move { drop(stream) })));
    harness.place_as(1, 5, test_spec(), Desired::Running, Phase::Pending);
    harness.place_as(2, 1, test_spec(), Desired::Stopped, Phase::Pending);
    harness.until_running(1).await;
    let runner = harness.runner.clone();
    let dial = |number, generation, port| {
        let runner = runner.clone();
        async move { runner.dial(sandbox(number), Generation(generation), Target::port(port)).await.map(drop) }
    };

    assert_eq!(dial(9, 1, 3000).await, Err(RunnerDialError::NotHere));
    assert_eq!(dial(1, 4, 3000).await, Err(RunnerDialError::Stale { current: Generation(5) }));
    assert_eq!(dial(1, 6, 3000).await, Err(RunnerDialError::NotHere));
    assert_eq!(dial(2, 1, 3000).await, Err(RunnerDialError::NotRunning));
    assert_eq!(dial(1, 5, 3001).await, Err(RunnerDialError::PortClosed));
    let held = runner.dial(sandbox(1), Generation(5), Target::Port(3000)).await.unwrap();
    assert_eq!(dial(1, 5, 3000).await, Err(RunnerDialError::Overloaded));
    drop(held);
    assert_eq!(dial(1, 5, 3000).await, Ok(()));
    // The daemon's port cannot be dialled as an ordinary port.
    let disguised = runner.dial(sandbox(1), Generation(5), Target::Port(2280)).await.map(drop);
    assert_eq!(disguised, Err(RunnerDialError::PortClosed));
}

#[tokio::test(start_paused = true)]
async fn hanging_dial_times_out() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    harness.place(1, test_spec());
    harness.until_running(1).await;

    fake.set_fault(FakeCall::Dial, Some(Fault::Hang));

    let dialled = harness.runner.dial(sandbox(1), Generation(1), Target::Port(80)).await.map(drop);
    assert_eq!(dialled, Err(RunnerDialError::TimedOut));
}

#[tokio::test]
async fn request_waits_for_a_daemon_that_accepts_late() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    harness.place(1, test_spec());
    harness.until_running(1).await;
    fake.set_fault(FakeCall::Dial, Some(Fault::Error(RuntimeError::TimedOut("starved".into()))));

    let mut stream = harness.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.unwrap();
    stream.write_all(b"GET /version HTTP/1.1\r\n\r\n").await.unwrap();
    fake.set_fault(FakeCall::Dial, None);

    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn breaker_stays_open_until_probe_succeeds() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let config = RunnerConfig { probe_image: "image".into(), ..dir.config(DAEMON) };
    let mut harness = Harness::start(config, through(Arc::new(fake.clone()), &dir)).await.unwrap();
    fake.set_fault(FakeCall::Start, Some(Fault::Error(RuntimeError::Host("no loop device".into()))));
    (1..=3).for_each(|number| harness.place(number, test_spec()));
    eventually("the breaker opens", async || harness.runner.is_failing()).await;
    for number in 1..=3 {
        harness.set_desired(number, Desired::Deleted);
        harness.until_deleted(number).await;
    }
    let probed = async || {
        let starts = fake.calls(FakeCall::Start);
        while fake.calls(FakeCall::Start) == starts || !fake.existing().is_empty() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };

    tokio::time::timeout(Duration::from_secs(60), probed()).await.expect("a probe");
    assert!(harness.runner.is_failing(), "a failed probe keeps the breaker open");
    fake.set_fault(FakeCall::Start, None);
    tokio::time::timeout(Duration::from_secs(60), probed()).await.expect("another probe");

    eventually("the breaker closes", async || !harness.runner.is_failing()).await;
}

#[tokio::test]
async fn stop_start_and_delete_clean_up() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    harness.place(1, test_spec());
    harness.until_running(1).await;

    harness.set_desired(1, Desired::Stopped);
    harness.until_stopped(1).await;
    assert!(!fake.is_running(incarnation(1, 1)));
    assert_eq!(
        harness.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.map(drop),
        Err(RunnerDialError::NotRunning)
    );

    harness.set_desired(1, Desired::Running);
    harness.until_running(1).await;
    assert_eq!(fake.calls(FakeCall::Create), 1, "the disk is kept");

    harness.set_desired(1, Desired::Deleted);
    harness.until_deleted(1).await;
    assert_eq!(fake.existing(), []);
    assert_eq!(dir.sandbox_dirs(), 0);
}

#[tokio::test]
async fn config_and_socket_are_removed_after_hello() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    harness.place(1, test_spec());

    harness.until_running(1).await;

    let run = dir.path().join(format!("data/sandboxes/{}/g1/mount/run", sandbox(1)));
    assert_eq!(std::fs::read_dir(run).unwrap().count(), 0);
}

#[tokio::test]
async fn unexpected_exit_is_reported_with_reason() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    for number in [1, 2] {
        harness.place(number, test_spec());
        harness.until_running(number).await;
    }

    fake.simulate_exit(incarnation(1, 1), Exit { code: Some(137), out_of_memory: true, kernel_panic: false });
    fake.simulate_exit(incarnation(2, 1), exit(4));

    // Both reports are recorded regardless of their order.
    assert!(harness.until_failed(1).await.contains("out of memory"));
    eventually("the exit code is in the status", async || harness.runner.status().counts.failed == 2).await;
    harness.set_desired(1, Desired::Running);
    harness.until_running(1).await;
}

#[tokio::test(start_paused = true)]
async fn missing_hello_fails_start_and_stops_sandbox() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_daemon(FakeDaemon::Silent);

    harness.place(1, test_spec());

    let reason = harness.until_failed(1).await;
    assert!(reason.contains("did not report readiness"), "{reason}");
    eventually("the sandbox is stopped", async || !fake.is_running(incarnation(1, 1))).await;
}

#[tokio::test(start_paused = true)]
async fn slow_boot_is_not_interrupted() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_daemon(FakeDaemon::BootsFor(Duration::from_secs(45)));

    harness.place(1, test_spec());

    harness.until_running(1).await;
    assert_eq!(fake.calls(FakeCall::Start), 1);
}

#[tokio::test(start_paused = true)]
async fn endless_boot_fails_the_start() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_daemon(FakeDaemon::BootsFor(Duration::from_secs(3600)));

    harness.place(1, test_spec());
    tokio::time::sleep(Duration::from_secs(100)).await;

    let reason = harness.until_failed(1).await;
    assert!(reason.contains("did not report readiness"), "{reason}");
    assert_eq!(fake.calls(FakeCall::Start), 1);
}

#[tokio::test(start_paused = true)]
async fn slow_preparation_does_not_fail_the_start() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_fault(FakeCall::Start, Some(Fault::Delay(Duration::from_secs(60))));

    harness.place(1, test_spec());
    tokio::time::sleep(Duration::from_secs(50)).await;

    harness.until_running(1).await;
    assert_eq!(fake.calls(FakeCall::Start), 1);
}

#[tokio::test(start_paused = true)]
async fn hung_runtime_fails_the_start() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_fault(FakeCall::Start, Some(Fault::Hang));

    harness.place(1, test_spec());
    tokio::time::sleep(Duration::from_secs(140)).await;

    let reason = harness.until_failed(1).await;
    // A separate runner has a timeout of its own.
    assert!(reason.contains("not ready in time") || reason.contains("did not start within"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn hello_with_wrong_secret_is_ignored() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_daemon(FakeDaemon::SendsWrongSecret);

    harness.place(1, test_spec());

    harness.until_failed(1).await;
}

#[tokio::test]
async fn daemon_exit_fails_start_immediately() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_daemon(FakeDaemon::Exits(exit(3)));

    harness.place(1, test_spec());

    let reason = harness.until_failed(1).await;
    assert!(reason.contains("exit code 3") && reason.contains("before it was ready"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn brief_engine_outage_is_retried() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_fault(FakeCall::Create, Some(Fault::Error(RuntimeError::Host("engine down".into()))));
    harness.place(1, test_spec());
    eventually("one try has failed", async || fake.calls(FakeCall::Create) == 1).await;

    fake.set_fault(FakeCall::Create, None);

    harness.until_running(1).await;
}

#[tokio::test(start_paused = true)]
async fn persistent_engine_error_fails_sandbox() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_fault(FakeCall::Create, Some(Fault::Error(RuntimeError::Host("the disk is full".into()))));

    harness.place(1, test_spec());

    assert!(harness.until_failed(1).await.contains("the disk is full"));
    assert_eq!(fake.calls(FakeCall::Create), 3);
}

#[tokio::test]
async fn delete_cancels_hanging_start() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    fake.set_fault(FakeCall::Start, Some(Fault::Hang));
    harness.place(1, test_spec());
    eventually("the start hangs", async || fake.calls(FakeCall::Start) == 1).await;

    harness.set_desired(1, Desired::Deleted);

    harness.until_deleted(1).await;
    assert_eq!(fake.existing(), []);
}

#[tokio::test]
async fn restarted_runner_adopts_running_sandbox() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut first = start_harness(&fake, &dir).await;
    first.place(1, test_spec());
    first.until_running(1).await;
    first.runner.shutdown().await;
    assert!(fake.is_running(incarnation(1, 1)));

    let mut second = start_harness(&fake, &dir).await;
    second.place_as(1, 1, test_spec(), Desired::Running, Phase::Running);

    let runner = second.runner.clone();
    eventually("the sandbox accepts connections", async || {
        runner.dial(sandbox(1), Generation(1), Target::Daemon).await.is_ok()
    })
    .await;
    assert_eq!(fake.calls(FakeCall::Start), 1);
    fake.simulate_exit(incarnation(1, 1), exit(1));
    second.until_failed(1).await;
}

#[tokio::test]
async fn paused_sandbox_resumes_after_runner_restart() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut first = start_harness(&fake, &dir).await;
    first.place(1, test_spec());
    first.until_running(1).await;
    first.set_desired(1, Desired::Paused);
    first.until(1, |kind| *kind == ReportKind::Phase(Phase::Paused)).await;
    let dialled = first.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.map(drop);
    assert_eq!(dialled, Err(RunnerDialError::NotRunning));
    first.runner.shutdown().await;

    let mut second = start_harness(&fake, &dir).await;
    second.place_as(1, 1, test_spec(), Desired::Paused, Phase::Paused);
    second.set_desired(1, Desired::Running);
    second.until_running(1).await;

    second.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.unwrap();
    assert_eq!((fake.calls(FakeCall::Start), fake.calls(FakeCall::Resume)), (1, 1));
}

/// Returns a store with a single-layer image, and that image's reference.
async fn store_with_image(dir: &TestDir) -> (Store, String) {
    let (dir, seeds, registries) = (dir.path().join("store"), Vec::new(), Registries::default());
    let store = Store::open(StoreConfig { dir, seeds, registries }).unwrap();
    let mut layer = store.writer().unwrap();
    layer.write(&[0; 1024]).await.unwrap();
    let layer = store.finish_layer(layer).await.unwrap();
    let (digest, _) = store.commit_image(None, &[layer], ConfigChange::Keep).await.unwrap();
    (store, digest.to_string())
}

#[tokio::test]
async fn capture_creates_image_and_resumes_sandbox() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let (store, image) = store_with_image(&dir).await;
    let runtime = through(Arc::new(fake.clone()), &dir);
    let mut harness =
        Harness::start_with(dir.config(DAEMON), runtime, Arc::new(store.clone())).await.unwrap();
    let mut written = vec![7; 512];
    written.resize(4096, 0);
    fake.set_layer(FakeLayer::Complete(written.into()));
    harness.place(1, spec(&image));
    harness.until_running(1).await;

    harness.request_capture(1, 1);
    let captured = harness.until_captured(1).await.unwrap();

    assert!(!fake.is_paused(incarnation(1, 1)));
    assert_eq!(captured.bytes, 4096);
    assert!(captured.reference.starts_with("atoll.internal/o/s@sha256:"), "{}", captured.reference);
    let image = store.resolve(&captured.reference).await.unwrap();
    assert_eq!(image.layers.len(), 2, "the base layer and the sandbox's changes");
    harness.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.unwrap();
}

#[tokio::test]
async fn failed_flush_fails_a_capture_but_not_a_move() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let (store, image) = store_with_image(&dir).await;
    let runtime = through(Arc::new(fake.clone()), &dir);
    let mut harness = Harness::start_with(dir.config(DAEMON), runtime, Arc::new(store)).await.unwrap();
    harness.place(1, spec(&image));
    harness.until_running(1).await;
    fake.write(incarnation(1, 1));
    fake.set_fault(FakeCall::RequiredFlush, Some(Fault::Error(RuntimeError::Host("not flushed".into()))));

    harness.request_capture(1, 1);
    let reason = harness.until_captured(1).await.unwrap_err();
    assert!(reason.contains("not flushed"), "{reason}");
    assert_eq!(fake.calls(FakeCall::Pause), 0);

    // A move takes the same checkpoint as an automatic restore point.
    let name = "atoll.internal/o/s".to_owned();
    let policy = CheckpointPolicy {
        name,
        interval: None,
        last: None,
        restore_point_ms: 0,
        format: LayerFormat::Patches,
        is_stale: false,
        is_joint: false,
    };
    let released = harness.runner.release(incarnation(1, 1), &policy, MigrationScope::Disk).await.unwrap();
    assert!(released.disk.is_some());
}

#[tokio::test]
async fn interrupted_capture_does_not_leave_sandbox_frozen() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let (store, image) = store_with_image(&dir).await;
    let runtime = through(Arc::new(fake.clone()), &dir);
    let mut first =
        Harness::start_with(dir.config(DAEMON), runtime.clone(), Arc::new(store.clone())).await.unwrap();
    first.place(1, spec(&image));
    first.until_running(1).await;

    // Reading the layer fails on every attempt.
    fake.set_layer(FakeLayer::Truncated(vec![1; 100].into()));
    first.request_capture(1, 1);
    let reason = first.until_captured(1).await.unwrap_err();
    assert!(reason.contains("disk"), "{reason}");
    eventually("the sandbox is resumed", async || !fake.is_paused(incarnation(1, 1))).await;
    eventually("it serves requests", async || first.runner.status().counts.serving == 1).await;
    assert_eq!(first.assignments[&1].phase, Phase::Running);

    // The node's process dies while the sandbox is frozen.
    fake.set_fault(FakeCall::Commit, Some(Fault::Hang));
    first.request_capture(1, 2);
    eventually("the sandbox is frozen", async || fake.is_paused(incarnation(1, 1))).await;
    first.runner.shutdown().await;
    fake.set_fault(FakeCall::Commit, None);
    fake.set_layer(FakeLayer::default());
    let mut second = Harness::start_with(dir.config(DAEMON), runtime, Arc::new(store)).await.unwrap();
    second.place_as(1, 1, spec(&image), Desired::Running, Phase::Running);
    second.request_capture(1, 2);
    second.until_captured(1).await.unwrap();

    assert!(!fake.is_paused(incarnation(1, 1)));
    assert_eq!(fake.calls(FakeCall::Start), 1, "the sandbox was not restarted");
}

#[tokio::test]
async fn archived_sandbox_is_removed_after_checkpoint_is_recorded() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let (store, image) = store_with_image(&dir).await;
    let runtime = through(Arc::new(fake.clone()), &dir);
    let mut harness = Harness::start_with(dir.config(DAEMON), runtime, Arc::new(store)).await.unwrap();
    harness.place(1, spec(&image));
    harness.until_running(1).await;
    harness.set_desired(1, Desired::Stopped);
    harness.until_stopped(1).await;

    let assignment = harness.assignments.get_mut(&1).unwrap();
    (assignment.desired, assignment.phase) = (Desired::Archived, Phase::Archiving);
    assignment.desired_version += 1;
    harness.request_capture(1, 1);
    harness.until_captured(1).await.unwrap();
    assert_eq!(fake.existing(), [incarnation(1, 1)]);
    harness.assignments.get_mut(&1).unwrap().capture = None;
    harness.sync();
    harness.until(1, |kind| *kind == ReportKind::Phase(Phase::Archived)).await;

    assert_eq!((fake.existing(), dir.sandbox_dirs()), (vec![], 0));
}

#[tokio::test]
async fn egress_update_does_not_restart_sandbox() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    harness.place(1, test_spec());
    harness.until_running(1).await;

    let mut spec = test_spec();
    spec.egress.cidrs = vec!["10.0.0.0/8".into()];
    harness.assignments.get_mut(&1).unwrap().spec = spec.clone().into();
    harness.sync();

    eventually("the runtime has the new rules", async || fake.spec(incarnation(1, 1)) == Some(spec.clone()))
        .await;
    assert_eq!(fake.calls(FakeCall::Start), 1);
}

#[tokio::test]
async fn restarted_runner_removes_old_generation_first() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    fake.insert_stopped(incarnation(1, 1), test_spec());
    let mut harness = start_harness(&fake, &dir).await;

    harness.place_as(1, 2, test_spec(), Desired::Running, Phase::Pending);
    harness.until_running(1).await;

    assert_eq!(fake.existing(), [incarnation(1, 2)]);
}

#[tokio::test(start_paused = true)]
async fn orphan_is_removed_only_after_first_assignments() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    fake.insert_stopped(incarnation(7, 1), test_spec());
    let harness = start_harness(&fake, &dir).await;

    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(fake.existing(), [incarnation(7, 1)]);
    harness.sync();

    eventually("the orphan is removed", async || fake.existing().is_empty()).await;
}

#[tokio::test]
async fn destroy_all_leaves_nothing_behind() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    for number in 1..=3 {
        harness.place(number, test_spec());
        harness.until_running(number).await;
    }

    harness.runner.destroy_all().await.unwrap();

    assert_eq!(fake.existing(), []);
    assert_eq!(dir.sandbox_dirs(), 0);
    assert_eq!(
        harness.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.map(drop),
        Err(RunnerDialError::NotHere)
    );
}

#[tokio::test]
async fn host_problem_is_reported_and_rechecked() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    fake.set_fault(FakeCall::Prepare, Some(Fault::Error(RuntimeError::Host("no iptables".into()))));
    let runtime = through(Arc::new(fake.clone()), &dir);
    let (sender, reports) = tokio::sync::mpsc::channel(1024);
    let images = Arc::new(atoll_images::EngineImages::default());
    let runner = atoll_reconciler::Runner::start(dir.config(DAEMON), runtime, images, sender).await.unwrap();
    let mut harness = Harness { runner, assignments: Default::default(), reports };
    harness.place(1, test_spec());

    eventually("the problem is reported", async || {
        harness.runner.status().unready_reason().is_some_and(|reason| reason == "no iptables")
    })
    .await;
    let dialled = harness.runner.dial(sandbox(1), Generation(1), Target::Daemon).await.map(drop);
    assert_eq!(dialled, Err(RunnerDialError::Host("no iptables".into())));
    assert_eq!(fake.existing(), []);

    fake.set_fault(FakeCall::Prepare, None);
    harness.until_running(1).await;
    assert_eq!(harness.runner.status().unready_reason(), None);
}

#[tokio::test]
async fn concurrent_creates_all_succeed() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let config = RunnerConfig { operations_max: 4, ..dir.config(DAEMON) };
    let mut harness = Harness::start(config, through(Arc::new(fake.clone()), &dir)).await.unwrap();

    for number in 1..=60 {
        harness.place(number, test_spec());
    }

    harness.until_running(60).await;
    eventually("all run", async || harness.runner.status().counts.serving == 60).await;
}

fn claim(harness: &mut Harness, number: u8, user: &str) -> u64 {
    let assignment = harness.assignments.get_mut(&number).unwrap();
    let mut spec = RunnerSpec::clone(&assignment.spec);
    spec.user = user.into();
    spec.env = [("COLOR".to_owned(), "blue".to_owned())].into();
    spec.egress.block_all = true;
    assignment.spec = Arc::new(spec);
    assignment.origin = Origin::Claimed;
    assignment.desired_version += 1;
    let version = assignment.desired_version;
    harness.sync();
    version
}

#[tokio::test]
async fn claim_applies_identity_and_survives_restart() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    harness.place(1, test_spec());
    harness.until_running(1).await;

    let version = claim(&mut harness, 1, "daytona");
    harness.runner.wait_until_ready(sandbox(1), Generation(1), version).await.unwrap();

    let expected = || {
        let env = [("COLOR".to_owned(), "blue".to_owned())].into();
        Some(atoll_api::daemon::Identity {
            user: "daytona".into(),
            env,
            trust: None,
            services: Default::default(),
        })
    };
    assert_eq!(fake.identity(incarnation(1, 1)), expected());
    assert!(fake.spec(incarnation(1, 1)).unwrap().egress.block_all);
    harness.set_desired(1, Desired::Stopped);
    harness.until_stopped(1).await;
    harness.set_desired(1, Desired::Running);
    harness.until_running(1).await;
    assert_eq!(fake.identity(incarnation(1, 1)), expected());
}

#[tokio::test]
async fn failed_claim_returns_reason() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let mut harness = start_harness(&fake, &dir).await;
    harness.place(1, test_spec());
    harness.until_running(1).await;

    let version = claim(&mut harness, 1, "ghost");
    let response = harness.runner.wait_until_ready(sandbox(1), Generation(1), version).await;

    assert_eq!(response, Err(ReadyError::Failed("the image has no user \"ghost\"".into())));
}
