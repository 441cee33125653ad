//! Tests registry mirrors against real registries on this machine.

use parking_lot::Mutex;

use super::*;

fn mirrors(registry: &str, endpoints: &[String], only: bool) -> std::collections::BTreeMap<String, Mirrors> {
    let endpoints = endpoints.iter().map(|endpoint| endpoint.parse().unwrap()).collect();
    [(registry.to_owned(), Mirrors { endpoints, only })].into()
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn mirror_serves_public_image_offline() {
    let dir = tempfile::tempdir().unwrap();
    let mirror = ExternalRegistry::start().await;
    let source_store = store_at(&dir.path().join("maker"));
    let (digest, created) =
        image(&source_store, &[("a", b"one"), ("b", &random_bytes(300_000))], "A=1").await;
    export(&source_store, digest, &dir.path().join("image.tar")).await;
    mirror.push(&dir.path().join("image.tar"), &format!("{}/hub/library/python:3.12", mirror.host()));
    let registries = Registries {
        credentials: [(mirror.host(), mirror.credentials_file(PASSWORD))].into(),
        mirrors: mirrors("docker.io", &[format!("http://{}/hub", mirror.host())], true),
        host_policy: HostPolicy::PublicOrListed(BTreeSet::new()),
        ..Registries::default()
    };
    let store = store_with(&dir.path().join("store"), registries, vec![]);

    let pulled = store.pull("python:3.12", None, Progress::default()).await.unwrap();

    assert_eq!(pulled.pinned, format!("docker.io/library/python@{digest}"));
    assert_eq!(pulled.image.id, created.id);
    let missing = store.pull("python:3.13", None, Progress::default()).await;
    assert!(matches!(missing, Err(StoreError::NotFound(_))), "{missing:?}");
    // The private address is allowed as a configured mirror, but not in a user's image name.
    let direct = format!("{}/hub/library/python:3.12", mirror.host());
    let error = store.pull(&direct, None, Progress::default()).await.unwrap_err().to_string();
    assert!(error.contains("runtime.private_registries"), "{error}");
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn mirrors_fall_back_to_registry_without_receiving_its_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let registry = ExternalRegistry::start().await;
    let source_store = store_at(&dir.path().join("maker"));
    let (digest, _) = image(&source_store, &[("a", b"one")], "A=1").await;
    export(&source_store, digest, &dir.path().join("image.tar")).await;
    let reference = format!("{}/team/app:1", registry.host());
    registry.push(&dir.path().join("image.tar"), &reference);
    // One mirror is down, and the other tries to harvest credentials.
    let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
    not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = not_listening.local_addr().unwrap();
    let malicious = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = malicious.local_addr().unwrap();
    let received = Arc::new(Mutex::new(String::new()));
    let recorder = received.clone();
    let serving = tokio::spawn(async move {
        while let Ok((mut stream, _)) = malicious.accept().await {
            let mut head = [0; 4096];
            let count = stream.read(&mut head).await.unwrap_or_default();
            recorder.lock().push_str(&String::from_utf8_lossy(&head[..count]));
            let response = "HTTP/1.1 401 Unauthorized\r\nwww-authenticate: Basic realm=\"x\"\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    let endpoints = [format!("http://{closed}"), format!("http://{address}")];
    let registries =
        Registries { mirrors: mirrors(&registry.host(), &endpoints, false), ..Registries::default() };
    let store = store_with(&dir.path().join("store"), registries, vec![]);

    let pulled = store.pull(&reference, credentials(), Progress::default()).await.unwrap();

    assert_eq!(pulled.digest, digest);
    let received = received.lock().to_lowercase();
    assert!(received.contains("get /v2/team/app/manifests/1 ") && received.contains("/blobs/"), "{received}");
    assert!(!received.contains("authorization"), "{received}");
    serving.abort();
}
