//! Tests the runner's responses for capabilities that its runtime lacks.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::isolation::Isolation;
use atoll_runtime::fake::{FakeCall, FakeRuntime, Fault};
use atoll_runtime::remote::RemoteRuntime;
use atoll_runtime::{
    BucketMounts, Checkpoints, Compression, Digest, DiskPressure, EgressTraffic, EngineCommits, Flush, Image,
    IndexedLayers, Layer, LayerFormat, LayerPart, MemoryImages, RuntimeError, SelfTest, SuspendCause,
};

use crate::seam::Server;
use crate::world::{Harness, TestDir, incarnation, sandbox, spec};

fn serve(fake: &FakeRuntime, dir: &TestDir) -> Arc<RemoteRuntime> {
    Arc::new(RemoteRuntime::new(Server::start(Arc::new(fake.clone()), dir).client()))
}

fn layer() -> Layer {
    let digest = Digest::of(b"layer");
    Layer { diff_id: digest, blob: digest, blob_bytes: 5, compression: Compression::None }
}

#[tokio::test]
async fn queries_for_missing_capabilities_find_nothing() {
    let (fake, dir) = (FakeRuntime::without_checkpoints(), TestDir::new());
    let (runtime, which) = (serve(&fake, &dir), incarnation(1, 1));
    let image = Image { layers: vec![layer()], ..Image::named("image") };

    assert_eq!(runtime.has_changed(which, None, Flush::BestEffort).await, Ok(false));
    assert_eq!(runtime.oversized_changes(which, None, 0).await, Ok(None));
    assert!(runtime.read_ahead(which, None, LayerFormat::Oci).await.unwrap().is_none());
    assert!(runtime.memory(which).await.unwrap().is_none());
    assert!(runtime.copy_memory(which).await.unwrap().is_none());
    assert!(runtime.importable_layers(&image).await.unwrap().is_empty());
    assert!(runtime.export_part(layer(), LayerPart::Index).await.unwrap().is_none());
    assert!(runtime.incomplete_images().await.unwrap().is_empty());
    assert!(runtime.list_indexed().await.unwrap().is_empty());
    assert!(runtime.commit_image(which, "name").await.unwrap().is_none());
    assert_eq!(runtime.record_egress(Vec::new()).await, Ok(()));
    assert!(runtime.egress_log(sandbox(1), 0).await.unwrap().events.is_empty());
}

#[tokio::test]
async fn calls_that_require_a_missing_capability_fail() {
    let (fake, dir) = (FakeRuntime::without_checkpoints(), TestDir::new());
    let (runtime, which) = (serve(&fake, &dir), incarnation(1, 1));
    let blob = File::create(dir.path().join("blob")).unwrap();
    let no_indexed_layers = RuntimeError::Host("this runtime does not support indexed layers".into());

    assert_eq!(
        runtime.changes(which, None, LayerFormat::Oci).await.err(),
        Some(RuntimeError::Spec("this runtime does not support checkpoints".into()))
    );
    assert_eq!(
        runtime.import_memory(which, &Image::named("memory")).await,
        Err(RuntimeError::Spec("this runtime cannot import saved memory".into()))
    );
    assert_eq!(runtime.import_part(layer(), LayerPart::Blob, blob).await, Err(no_indexed_layers.clone()));
    assert_eq!(runtime.verify_layer(layer().diff_id).await, Err(no_indexed_layers));
    assert_eq!(
        runtime.open_buckets(which, &[]).await,
        Err(RuntimeError::Spec(
            "this runtime cannot mount buckets; use nodes with the embedded runtime".into()
        ))
    );
    assert_eq!(
        runtime.run(Isolation::SharedKernel).await,
        Err(RuntimeError::Host("this runtime cannot start a test sandbox".into()))
    );
}

#[tokio::test(start_paused = true)]
async fn waits_for_missing_capabilities_do_not_end() {
    let (fake, dir) = (FakeRuntime::without_checkpoints(), TestDir::new());
    let runtime = serve(&fake, &dir);

    tokio::select! {
        events = runtime.layer_events() => panic!("{events:?}"),
        frozen = runtime.frozen_for_disk(Vec::new()) => panic!("{frozen:?}"),
        outgoing = runtime.outgoing() => panic!("{outgoing:?}"),
        () = tokio::time::sleep(Duration::from_secs(30)) => {}
    }
}

#[tokio::test]
async fn suspend_without_memory_images_freezes_the_sandbox() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let runtime = serve(&fake, &dir);
    let mut harness =
        Harness::start(dir.config(b"not run by the fake".as_slice()), runtime.clone()).await.unwrap();
    harness.place(1, spec("image"));
    harness.until_running(1).await;

    runtime.suspend(incarnation(1, 1), SuspendCause::Pause).await.unwrap();

    assert!(fake.is_paused(incarnation(1, 1)));
}

#[tokio::test]
async fn failed_suspend_is_reported_without_another_attempt() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let error = RuntimeError::Host("the freezer is broken".into());
    fake.set_fault(FakeCall::Pause, Some(Fault::Error(error.clone())));

    assert_eq!(serve(&fake, &dir).suspend(incarnation(1, 1), SuspendCause::Pause).await, Err(error));
    assert_eq!(fake.calls(FakeCall::Pause), 1);
}
