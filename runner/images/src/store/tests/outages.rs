//! Tests pulls from a registry that is unavailable for a while.

use super::*;

/// Long enough to outlast the attempts for a registry that has never responded.
const FAILED_ATTEMPTS: usize = 3;

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn pull_waits_for_a_registry_that_limits_requests_and_then_drops_connections() {
    let dir = tempfile::tempdir().unwrap();
    let (registry, source) = (ExternalRegistry::start().await, store_at(&dir.path().join("maker")));
    let (digest, _) = image(&source, &[("a", b"one")], "A=1").await;
    export(&source, digest, &dir.path().join("image.tar")).await;
    registry.push(&dir.path().join("image.tar"), &format!("{}/app:1", registry.host()));
    let (proxy, retries) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(AtomicUsize::new(0)));
    let reference = format!("{}/app:1", proxy.local_addr().unwrap());
    let (upstream, attempt) = (registry.host(), retries.clone());
    let serving = tokio::spawn(async move {
        while let Ok((mut client, _)) = proxy.accept().await {
            match attempt.load(Ordering::SeqCst) {
                0 => {
                    let _ = client.read(&mut [0; 4096]).await;
                    let response =
                        "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                    let _ = client.write_all(response.as_bytes()).await;
                }
                1..FAILED_ATTEMPTS => {}
                _ => {
                    let mut server = TcpStream::connect(&upstream).await.unwrap();
                    tokio::spawn(
                        async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
                    );
                }
            }
        }
    });
    let (store, identities) = (store_at(&dir.path().join("store")), Vec::from_iter(credentials()));

    let count = |_: &str| _ = retries.fetch_add(1, Ordering::SeqCst);
    let pulled = store.pull_with_retry(&reference, identities, Progress::default(), count).await.unwrap();

    assert_eq!((pulled.digest, retries.load(Ordering::SeqCst)), (digest, FAILED_ATTEMPTS));
    serving.abort();
}

#[tokio::test]
async fn pull_soon_gives_up_on_a_registry_that_has_never_responded() {
    let (dir, closed) = (tempfile::tempdir().unwrap(), tokio::net::TcpSocket::new_v4().unwrap());
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (reference, retries) = (format!("{}/app:1", closed.local_addr().unwrap()), AtomicUsize::new(0));

    let count = |_: &str| _ = retries.fetch_add(1, Ordering::SeqCst);
    let pulled =
        store_at(dir.path()).pull_with_retry(&reference, Vec::new(), Progress::default(), count).await;

    assert!(matches!(pulled, Err(StoreError::Unreachable(_))), "{pulled:?}");
    assert_eq!(retries.into_inner() + 1, FAILED_ATTEMPTS);
}
