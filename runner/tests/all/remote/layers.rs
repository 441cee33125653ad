//! Tests passing descriptors over the socket, for blob imports and layer exports.

use std::fs::File;
use std::io::Write;
use std::sync::Arc;

use atoll_api::sandbox::Desired;
use atoll_images::store::CONFIG_BYTES_MAX;
use atoll_runtime::fake::{FakeLayer, FakeRuntime};
use atoll_runtime::remote::RemoteRuntime;
use atoll_runtime::{Compression, Digest, Image, ImageConfig, Layer, Runtime, RuntimeError};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncReadExt;

use crate::seam::Server;
use crate::world::{Harness, TestDir, incarnation, spec};

fn blob(dir: &TestDir, content: &[u8]) -> (Digest, File) {
    let digest = Digest::new(Sha256::digest(content).into());
    let path = dir.path().join(digest.hex());
    File::create(&path).unwrap().write_all(content).unwrap();
    (digest, File::open(path).unwrap())
}

fn image(blobs: &[Digest]) -> Image {
    let layer =
        |blob: &Digest| Layer { diff_id: *blob, blob: *blob, blob_bytes: 1, compression: Compression::None };
    Image {
        reference: "test".into(),
        id: None,
        layers: blobs.iter().map(layer).collect(),
        config: ImageConfig::default(),
    }
}

#[tokio::test]
async fn imports_up_to_max_descriptors_per_message() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let server = Server::start(Arc::new(fake), &dir);
    let runtime = RemoteRuntime::new(server.client());
    for count in [1, 253] {
        let blobs: Vec<_> = (0..count).map(|n| blob(&dir, format!("{count} {n}").as_bytes())).collect();
        let image = image(&blobs.iter().map(|(digest, _)| *digest).collect::<Vec<_>>());
        assert_eq!(runtime.missing_blobs(&image).await.unwrap().len(), count);

        runtime.import(&image, blobs).await.unwrap();

        assert_eq!(runtime.missing_blobs(&image).await.unwrap(), []);
    }
}

#[tokio::test]
async fn largest_image_config_fits_in_request() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let server = Server::start(Arc::new(fake), &dir);
    let mut image = image(&[blob(&dir, b"layer").0]);
    image.config.labels.insert("large".into(), "a".repeat(usize::try_from(CONFIG_BYTES_MAX).unwrap()));

    let missing = RemoteRuntime::new(server.client()).missing_blobs(&image).await;

    assert_eq!(missing.unwrap().len(), 1);
}

#[tokio::test]
async fn invalid_blobs_are_rejected() {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    let server = Server::start(Arc::new(fake), &dir);
    let runtime = RemoteRuntime::new(server.client());
    let (digest, _) = blob(&dir, b"right");
    let (_, wrong) = blob(&dir, b"wrong");
    let image = image(&[digest]);

    let forged = runtime.import(&image, vec![(digest, wrong)]).await;
    assert!(matches!(&forged, Err(RuntimeError::Spec(_))), "{forged:?}");
    // Reading this pipe would block forever.
    let (pipe, _writer) = rustix::pipe::pipe().unwrap();
    let piped = runtime.import(&image, vec![(digest, File::from(pipe))]).await;
    assert_eq!(piped, Err(RuntimeError::Host("a blob is not a file".into())));
    let many = (0..254).map(|_| blob(&dir, b"right")).collect();
    assert!(
        matches!(runtime.import(&image, many).await, Err(RuntimeError::Spec(text)) if text.contains("254"))
    );
}

/// Creates a stopped sandbox behind a server, and a client for that server.
async fn stopped_sandbox(layer: FakeLayer) -> (Server, Harness, TestDir, RemoteRuntime) {
    let (fake, dir) = (FakeRuntime::new(), TestDir::new());
    fake.set_layer(layer);
    let server = Server::start(Arc::new(fake), &dir);
    let runtime = Arc::new(RemoteRuntime::new(server.client()));
    let mut harness = Harness::start(dir.config(&b"daemon"[..]), runtime).await.unwrap();
    harness.place(1, spec("image"));
    harness.until_running(1).await;
    harness.set_desired(1, Desired::Stopped);
    harness.until_stopped(1).await;
    let runtime = RemoteRuntime::new(server.client());
    (server, harness, dir, runtime)
}

#[tokio::test]
async fn layer_is_transferred_completely() {
    let bytes: Bytes = (0..5_000_000u32).map(|n| (n % 251) as u8).collect::<Vec<u8>>().into();
    let (_server, _harness, _dir, runtime) = stopped_sandbox(FakeLayer::Complete(bytes.clone())).await;

    let mut layer = runtime.commit(incarnation(1, 1)).await.unwrap();
    let mut read = Vec::new();
    layer.read_to_end(&mut read).await.unwrap();

    assert!(read == bytes);
    assert_eq!(layer.read(&mut [0; 8]).await.unwrap(), 0, "reads after EOF return 0");
}

#[tokio::test]
async fn truncated_layer_is_an_error() {
    let bytes = Bytes::from(vec![1; 300_000]);
    let (_server, _harness, _dir, runtime) = stopped_sandbox(FakeLayer::Truncated(bytes)).await;

    let mut layer = runtime.commit(incarnation(1, 1)).await.unwrap();
    let mut read = Vec::new();
    let error = layer.read_to_end(&mut read).await.unwrap_err();

    assert_eq!(read.len(), 300_000);
    assert!(error.to_string().contains("the disk is gone"), "{error}");
    assert!(layer.read(&mut [0; 8]).await.is_err(), "later reads also fail");
}

#[tokio::test]
async fn runner_exit_mid_layer_is_an_error() {
    // Larger than the pipe and buffers, so the server stops mid-transfer.
    let bytes = Bytes::from(vec![1; 8 << 20]);
    let (server, _harness, _dir, runtime) = stopped_sandbox(FakeLayer::Complete(bytes)).await;
    let mut layer = runtime.commit(incarnation(1, 1)).await.unwrap();
    layer.read_exact(&mut [0; 4096]).await.unwrap();

    server.stop().await;

    let error = layer.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert!(error.to_string().contains("in the middle of a layer"), "{error}");
}
