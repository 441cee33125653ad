//! Tests registry mirrors against real registries on this machine.

use std::sync::Mutex;

use super::*;

fn mirrors(of: &str, places: &[String], only: bool) -> std::collections::BTreeMap<String, Mirrors> {
    let places = places.iter().map(|place| place.parse().unwrap()).collect();
    [(of.to_owned(), Mirrors { places, only })].into()
}

#[tokio::test]
async fn a_public_name_comes_from_a_mirror_where_there_is_no_internet() {
    let dir = tempfile::tempdir().unwrap();
    let mirror = ForeignRegistry::start().await;
    let maker = store_at(&dir.path().join("maker"));
    let (digest, made) = image(&maker, &[("a", b"one"), ("b", &noise(300_000))], "A=1").await;
    export(&maker, digest, &dir.path().join("image.tar")).await;
    mirror.push(&dir.path().join("image.tar"), &format!("{}/hub/library/python:3.12", mirror.host()));
    let registries = Registries {
        credentials: [(mirror.host(), credentials().unwrap())].into(),
        mirrors: mirrors("docker.io", &[format!("http://{}/hub", mirror.host())], true),
        reach: Reach::PublicBut(BTreeSet::new()),
        ..Registries::default()
    };
    let store = store_with(&dir.path().join("store"), registries, vec![]);

    let pulled = store.pull("python:3.12", None, Progress::default()).await.unwrap();

    assert_eq!(pulled.pinned, format!("docker.io/library/python@{digest}"));
    assert_eq!(pulled.image.id, made.id);
    let missing = store.pull("python:3.13", None, Progress::default()).await;
    assert!(matches!(missing, Err(StoreError::NotFound(_))), "{missing:?}");
    // The private address is allowed as a configured mirror, but not in a user's image name.
    let itself = format!("{}/hub/library/python:3.12", mirror.host());
    let refused = store.pull(&itself, None, Progress::default()).await.unwrap_err().to_string();
    assert!(refused.contains("runtime.private_registries"), "{refused}");
}

#[tokio::test]
async fn mirrors_are_asked_in_turn_then_the_registry_and_none_is_shown_its_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let registry = ForeignRegistry::start().await;
    let maker = store_at(&dir.path().join("maker"));
    let (digest, _) = image(&maker, &[("a", b"one")], "A=1").await;
    export(&maker, digest, &dir.path().join("image.tar")).await;
    let reference = format!("{}/team/app:1", registry.host());
    registry.push(&dir.path().join("image.tar"), &reference);
    // One mirror is down, and the other tries to harvest credentials.
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let curious = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = curious.local_addr().unwrap();
    let heard = Arc::new(Mutex::new(String::new()));
    let hears = heard.clone();
    let serving = tokio::spawn(async move {
        while let Ok((mut stream, _)) = curious.accept().await {
            let mut head = [0; 4096];
            let count = stream.read(&mut head).await.unwrap_or_default();
            hears.lock().unwrap().push_str(&String::from_utf8_lossy(&head[..count]));
            let answer = "HTTP/1.1 401 Unauthorized\r\nwww-authenticate: Basic realm=\"x\"\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    let places = [format!("http://{closed}"), format!("http://{address}")];
    let registries =
        Registries { mirrors: mirrors(&registry.host(), &places, false), ..Registries::default() };
    let store = store_with(&dir.path().join("store"), registries, vec![]);

    let pulled = store.pull(&reference, credentials(), Progress::default()).await.unwrap();

    assert_eq!(pulled.digest, digest);
    let heard = heard.lock().unwrap().to_lowercase();
    assert!(heard.contains("get /v2/team/app/manifests/1 ") && heard.contains("/blobs/"), "{heard}");
    assert!(!heard.contains("authorization"), "{heard}");
    serving.abort();
}
