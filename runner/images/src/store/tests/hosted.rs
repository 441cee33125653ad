//! Tests the behavior that hosted registries require: Docker Hub's pull limit and ECR's expiring passwords.

use super::*;

/// Pushes a new image as `app:1`, and returns its digest.
async fn publish(registry: &ExternalRegistry, env: &str) -> Digest {
    let dir = tempfile::tempdir().unwrap();
    let (store, archive) = (store_at(&dir.path().join("store")), dir.path().join("image.tar"));
    let (digest, _) = image(&store, &[("a", b"one")], env).await;
    export(&store, digest, &archive).await;
    registry.push(&archive, &format!("{}/app:1", registry.host()));
    digest
}

/// Starts a front end that counts authorized GET requests for manifests, as Docker Hub does. Returns its host.
async fn count_pulls(registry_port: u16, pulls: Arc<AtomicUsize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (pulls, (requests, responses)) = (pulls.clone(), client.into_split());
            let requests = tokio_util::io::InspectReader::new(requests, move |bytes| {
                let head = String::from_utf8_lossy(bytes);
                let is_pull = head.starts_with("GET /v2/app/manifests/") && head.contains("authorization:");
                pulls.fetch_add(usize::from(is_pull), Ordering::SeqCst);
            });
            let mut client = tokio::io::join(requests, responses);
            let mut registry = TcpStream::connect(("127.0.0.1", registry_port)).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut registry).await });
        }
    });
    host
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn unchanged_image_does_not_count_towards_the_pull_limit() {
    let (dir, registry) = (tempfile::tempdir().unwrap(), ExternalRegistry::start().await);
    let (store, pulls) = (store_at(dir.path()), Arc::new(AtomicUsize::new(0)));
    let host = count_pulls(registry.port, pulls.clone()).await;
    let pull = async |version: &str| {
        let pulled = store.pull(&format!("{host}/app{version}"), credentials(), Progress::default()).await;
        (pulled.unwrap().digest, pulls.load(Ordering::SeqCst))
    };

    let first = publish(&registry, "A=1").await;
    for version in [":1", ":1", &format!("@{first}")] {
        assert_eq!(pull(version).await, (first, 1));
    }
    let second = publish(&registry, "A=2").await;
    assert_eq!(pull(":1").await, (second, 2));
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn rotated_password_file_is_used_without_a_restart() {
    let (dir, registry) = (tempfile::tempdir().unwrap(), ExternalRegistry::start().await);
    let digest = publish(&registry, "A=1").await;
    let credentials = [(registry.host(), registry.credentials_file("expired"))].into();
    let store = store_with(dir.path(), Registries { credentials, ..Registries::default() }, vec![]);
    let pull = async || store.pull(&format!("{}/app:1", registry.host()), None, Progress::default()).await;
    assert!(matches!(pull().await, Err(StoreError::Denied(_))));

    let file = registry.credentials_file(PASSWORD);
    assert_eq!(pull().await.unwrap().digest, digest);

    fs::remove_file(file.password_file).unwrap();
    assert!(pull().await.unwrap_err().to_string().contains("password_file"));
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn layer_that_was_served_to_another_node_is_not_downloaded_again() {
    let (dir, registry) = (tempfile::tempdir().unwrap(), ExternalRegistry::start().await);
    publish(&registry, "A=1").await;
    let (reference, first) = (format!("{}/app:1", registry.host()), store_at(&dir.path().join("first")));
    let layer =
        first.pull(&reference, credentials(), Progress::default()).await.unwrap().image.layers[0].blob;
    let (second, peers) = super::peers::store_with_peers(&dir.path().join("second"));
    peers.blobs.lock().insert(layer, content(first.open_local(&layer).unwrap().0));
    *peers.served.lock() = first.recently_served(&registry.host(), &[layer]);

    second.pull(&reference, credentials(), Progress::default()).await.unwrap();

    assert!(second.has_blob(&layer) && second.recently_served(&registry.host(), &[layer]).is_empty());
}
