mod abandoned;
mod crashes;
mod full_disk;
mod hosted;
mod indexing;
mod mirrors;
mod outages;
mod peers;
mod pruning;
mod release;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use atoll_runtime::{Digest, Image, ImageConfig, Layer};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::manifest::{OCI_INDEX, OCI_MANIFEST};
use super::*;
use crate::source::ImageSource;

fn store_at(dir: &Path) -> Store {
    store_with(dir, Registries::default(), vec![])
}

fn store_with(dir: &Path, registries: Registries, seeds: Vec<PathBuf>) -> Store {
    Store::open(StoreConfig { dir: dir.to_owned(), seeds, registries }).unwrap()
}

/// Stores a layer with a single file containing `bytes`.
async fn layer(store: &Store, name: &str, bytes: &[u8]) -> Layer {
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o644);
    tar.append_data(&mut header, name, bytes).unwrap();
    let mut writer = store.writer().unwrap();
    writer.write(&tar.into_inner().unwrap()).await.unwrap();
    store.finish_layer(writer).await.unwrap()
}

fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut random_bytes = vec![0; bytes];
    rand::RngCore::fill_bytes(&mut rand::rng(), &mut random_bytes);
    random_bytes
}

async fn image(store: &Store, layers: &[(&str, &[u8])], env: &str) -> (Digest, Image) {
    let mut created = Vec::new();
    for (name, bytes) in layers {
        created.push(layer(store, name, bytes).await);
    }
    let config =
        ImageConfig { env: vec![env.to_owned()], cmd: vec!["sh".to_owned()], ..ImageConfig::default() };
    store.commit_image(None, &created, ConfigChange::Replace(config)).await.unwrap()
}

fn name(text: &str) -> Reference {
    text.parse().unwrap()
}

/// Debian's registry on a free port, with one user.
struct ExternalRegistry {
    process: Child,
    port: u16,
    dir: tempfile::TempDir,
}

const USER: &str = "someone";
const PASSWORD: &str = "a secret";

impl ExternalRegistry {
    async fn start() -> ExternalRegistry {
        let dir = tempfile::tempdir().unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let htpasswd = Command::new("htpasswd").args(["-Bbn", USER, PASSWORD]).output().unwrap();
        fs::write(dir.path().join("htpasswd"), htpasswd.stdout).unwrap();
        let config = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {0}/data}}}}\nhttp: {{addr: '127.0.0.1:{port}'}}\n\
             auth: {{htpasswd: {{realm: test, path: {0}/htpasswd}}}}\n",
            dir.path().display()
        );
        fs::write(dir.path().join("config.yml"), config).unwrap();
        let process = Command::new("docker-registry")
            .args(["serve", "config.yml"])
            .current_dir(dir.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("docker-registry must be installed");
        let registry = ExternalRegistry { process, port, dir };
        let ready = async {
            while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), ready).await.expect("docker-registry starts");
        registry
    }

    fn host(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Creates or overwrites the operator's password file for this registry.
    fn credentials_file(&self, password: &str) -> CredentialsFile {
        let password_file = self.dir.path().join("password");
        fs::write(&password_file, format!("{password}\n")).unwrap();
        CredentialsFile { username: USER.to_owned(), password_file }
    }

    fn push(&self, archive: &Path, to: &str) {
        let creds = format!("{USER}:{PASSWORD}");
        skopeo(&[
            "copy",
            "--all",
            "--preserve-digests",
            "--dest-creds",
            &creds,
            "--dest-tls-verify=false",
            &skopeo_source(archive),
            &format!("docker://{to}"),
        ]);
    }
}

impl Drop for ExternalRegistry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn skopeo_source(archive: &Path) -> String {
    format!("{}:{}", if archive.is_dir() { "oci" } else { "oci-archive" }, archive.display())
}

fn skopeo(arguments: &[&str]) -> String {
    let output = Command::new("skopeo").args(arguments).output().expect("skopeo must be installed");
    assert!(output.status.success(), "skopeo {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn credentials() -> Option<Credentials> {
    Some(Credentials { username: USER.to_owned(), password: PASSWORD.to_owned() })
}

async fn export(store: &Store, digest: Digest, to: &Path) {
    let file = tokio::fs::File::create(to).await.unwrap();
    store.export_archive(digest, None, file).await.unwrap();
}

fn content(mut file: fs::File) -> Vec<u8> {
    let mut bytes = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut bytes).unwrap();
    bytes
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn private_image_requires_credentials_even_when_cached() {
    let dir = tempfile::tempdir().unwrap();
    let registry = ExternalRegistry::start().await;
    let source_store = store_at(&dir.path().join("maker"));
    let (digest, created) =
        image(&source_store, &[("a", b"one"), ("b", &random_bytes(300_000))], "A=1").await;
    export(&source_store, digest, &dir.path().join("image.tar")).await;
    let reference = format!("{}/team/app:v1", registry.host());
    registry.push(&dir.path().join("image.tar"), &reference);
    let store = store_at(&dir.path().join("store"));

    for wrong in [None, Some(Credentials { username: USER.to_owned(), password: "guess".to_owned() })] {
        let denied = store.pull(&reference, wrong, Progress::default()).await;
        assert!(matches!(denied, Err(StoreError::Denied(_))), "{denied:?}");
    }
    let max_progress = Arc::new(AtomicU64::new(0));
    let recorder = max_progress.clone();
    let progress = Progress::new(move |_, written, _| {
        recorder.fetch_max(written, Ordering::Relaxed);
    });
    let pulled = store.pull(&reference, credentials(), progress).await.unwrap();

    assert_eq!((pulled.digest, pulled.image.id), (digest, created.id));
    assert_eq!(pulled.pinned, format!("{}/team/app@{digest}", registry.host()));
    assert_eq!(pulled.image.config.env, ["A=1"]);
    assert!(max_progress.load(Ordering::Relaxed) >= 300_000);
    for layer in &pulled.image.layers {
        let bytes = content(ImageSource::open(&store, &layer.blob).await.unwrap());
        assert_eq!(Digest::of(&bytes), layer.blob);
    }
    // The image is now cached, but unauthorized pulls are still denied.
    let denied = store.pull(&pulled.pinned, None, Progress::default()).await;
    assert!(matches!(denied, Err(StoreError::Denied(_))), "{denied:?}");
    let missing =
        store.pull(&format!("{}/team/nothing", registry.host()), credentials(), Progress::default()).await;
    assert!(matches!(missing, Err(StoreError::NotFound(_))), "{missing:?}");
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn registry_must_prove_possession_of_cached_layer() {
    let dir = tempfile::tempdir().unwrap();
    let registry = ExternalRegistry::start().await;
    let store = store_at(&dir.path().join("store"));
    let (digest, created) = image(&store, &[("theirs", &random_bytes(1_000))], "A=1").await;
    export(&store, digest, &dir.path().join("image.tar")).await;
    let reference = format!("{}/thief:1", registry.host());
    registry.push(&dir.path().join("image.tar"), &reference);
    let hex = created.layers[0].blob.hex();
    let blob =
        registry.dir.path().join(format!("data/docker/registry/v2/blobs/sha256/{}/{hex}/data", &hex[..2]));
    let real = fs::read(&blob).unwrap();

    fs::write(&blob, vec![0; real.len()]).unwrap();
    let pulled = store.pull(&reference, credentials(), Progress::default()).await;
    assert!(matches!(pulled, Err(StoreError::Invalid(_))), "{pulled:?}");

    fs::write(&blob, &real).unwrap();
    assert_eq!(store.pull(&reference, credentials(), Progress::default()).await.unwrap().digest, digest);
    // The host only has to serve the blob once, even across restarts and repositories.
    let other = format!("{}/other:1", registry.host());
    registry.push(&dir.path().join("image.tar"), &other);
    let claiming = format!("{}/claiming:1", registry.host());
    registry.push(&dir.path().join("image.tar"), &claiming);
    fs::write(&blob, vec![0; real.len()]).unwrap();
    store_at(&dir.path().join("store")).pull(&other, credentials(), Progress::default()).await.unwrap();

    // A repository that references the layer without containing it is still rejected.
    let link = format!("data/docker/registry/v2/repositories/claiming/_layers/sha256/{hex}");
    fs::remove_dir_all(registry.dir.path().join(link)).unwrap();
    let pulled = store.pull(&claiming, credentials(), Progress::default()).await;
    assert!(matches!(pulled, Err(StoreError::NotFound(_))), "{pulled:?}");
}

/// Credentials registered by organizations.
struct StaticCredentials(Vec<Credentials>);

impl KnownCredentials for StaticCredentials {
    fn for_host(&self, _: &str) -> Vec<Credentials> {
        self.0.clone()
    }
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn digest_reference_uses_any_known_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let registry = ExternalRegistry::start().await;
    let source_store = store_at(&dir.path().join("maker"));
    let (digest, created) = image(&source_store, &[("a", b"one")], "A=1").await;
    export(&source_store, digest, &dir.path().join("image.tar")).await;
    let reference = format!("{}/team/app:v1", registry.host());
    registry.push(&dir.path().join("image.tar"), &reference);
    let pinned = format!("{}/team/app@{digest}", registry.host());
    let store = store_at(&dir.path().join("another node's"));
    assert!(matches!(store.resolve(&pinned).await, Err(StoreError::Denied(_))));

    let outdated = Credentials { username: USER.to_owned(), password: "old".to_owned() };
    store.set_known_credentials(Arc::new(StaticCredentials(vec![outdated, credentials().unwrap()])));

    let by_tag = store.resolve(&reference).await;
    assert!(matches!(by_tag, Err(StoreError::Denied(_))), "a tag can be guessed: {by_tag:?}");
    let found = store.resolve(&pinned).await.unwrap();
    assert_eq!(found.id, created.id);
    let bytes = content(ImageSource::open(&store, &found.layers[0].blob).await.unwrap());
    assert_eq!(Digest::of(&bytes), found.layers[0].blob);
}

#[tokio::test]
async fn image_of_another_architecture_can_be_replicated_but_not_run() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let config =
        json!({"os": "linux", "architecture": "s390x", "rootfs": {"type": "layers", "diff_ids": []}});
    let (digest, _) = store.put_image(config.to_string().as_bytes(), &[]).await.unwrap();
    let name = Reference::local("org", "disk", Version::Digest(digest)).unwrap();
    let reference = name.to_string();

    store.pull_unnamed(&name, digest).await.unwrap();
    store.pull_replica(&reference).await.unwrap();
    store.resolve_files(&reference).await.unwrap();

    assert!(store.resolve(&reference).await.unwrap_err().to_string().contains("is for s390x"));
    assert!(store.pull(&reference, None, Progress::default()).await.is_err());
}

#[tokio::test]
#[ignore = "needs skopeo and a registry"]
async fn index_resolves_to_host_platform() {
    let dir = tempfile::tempdir().unwrap();
    let registry = ExternalRegistry::start().await;
    let source_store = store_at(&dir.path().join("maker"));
    let (other, _) = image(&source_store, &[("a", b"for another machine")], "A=other").await;
    let (native, _) = image(&source_store, &[("a", b"for this machine")], "A=here").await;
    let entry = |digest: Digest, architecture: &str| {
        let (_, bytes) = source_store.open_local(&digest).unwrap();
        json!({"mediaType": OCI_MANIFEST, "digest": digest, "size": bytes,
               "platform": {"os": "linux", "architecture": architecture}})
    };
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX,
        "manifests": [entry(other, "s390x"), entry(native, manifest::architecture())]});
    let (index_digest, _) = source_store.put_manifest(index.to_string().as_bytes()).await.unwrap();
    // Build an OCI layout whose index.json references the index.
    let layout = dir.path().join("layout");
    fs::create_dir_all(layout.join("blobs")).unwrap();
    let top = json!({"schemaVersion": 2, "manifests": [
        {"mediaType": OCI_INDEX, "digest": index_digest, "size": index.to_string().len(),
         "annotations": {"org.opencontainers.image.ref.name": "multi"}}]});
    fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
    fs::write(layout.join("index.json"), top.to_string()).unwrap();
    std::os::unix::fs::symlink(dir.path().join("maker/blobs/sha256"), layout.join("blobs/sha256")).unwrap();
    let reference = format!("{}/multi:1", registry.host());
    registry.push(&layout, &reference);

    let store = store_at(&dir.path().join("store"));
    let pulled = store.pull(&reference, credentials(), Progress::default()).await.unwrap();
    assert_eq!((pulled.digest, pulled.image.config.env), (native, vec!["A=here".to_owned()]));

    let seeded = store_with(&dir.path().join("seeded"), Registries::default(), vec![layout.clone()]);
    assert_eq!(seeded.resolve("multi").await.unwrap().config.env, ["A=here"]);
    let importing = store_at(&dir.path().join("importing"));
    let imported = importing.import_layout(&layout).await.unwrap();
    assert_eq!(imported[0].digest, index_digest);
    importing.name_imported(&imported).unwrap();
    assert_eq!(importing.resolve("multi:latest").await.unwrap().config.env, ["A=here"]);
}

/// Starts a registry proxy that counts blob requests and truncates the first `breaks` responses.
async fn flaky_proxy(
    to: u16,
    breaks: usize,
    after: usize,
) -> (u16, Arc<AtomicUsize>, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let requests = Arc::new(AtomicUsize::new(0));
    let (counter, breaks) = (requests.clone(), Arc::new(AtomicUsize::new(breaks)));
    let serving = tokio::spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            let (counter, breaks) = (counter.clone(), breaks.clone());
            connections.spawn(async move {
                let server = TcpStream::connect(("127.0.0.1", to)).await.unwrap();
                let (mut from_client, mut to_client) = client.into_split();
                let (mut from_server, mut to_server) = server.into_split();
                let up = async {
                    let mut chunk = vec![0; 65536];
                    while let Ok(count @ 1..) = from_client.read(&mut chunk).await {
                        let text = String::from_utf8_lossy(&chunk[..count]);
                        let is_blob = text.starts_with("GET")
                            && text.contains("/blobs/")
                            && text.contains("uthorization");
                        counter.fetch_add(usize::from(is_blob), Ordering::SeqCst);
                        to_server.write_all(&chunk[..count]).await.unwrap();
                    }
                };
                let down = async {
                    let (mut chunk, mut passed) = (vec![0; 65536], 0);
                    while let Ok(count @ 1..) = from_server.read(&mut chunk).await {
                        passed += count;
                        let take_one = |remaining: usize| remaining.checked_sub(1);
                        if passed > after
                            && breaks.fetch_update(Ordering::SeqCst, Ordering::SeqCst, take_one).is_ok()
                        {
                            return;
                        }
                        if to_client.write_all(&chunk[..count]).await.is_err() {
                            return;
                        }
                    }
                };
                tokio::select! { () = up => {}, () = down => {} }
            });
        }
    });
    (port, requests, serving)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs skopeo and a registry"]
async fn download_resumes_and_concurrent_fetches_are_deduplicated() {
    let dir = tempfile::tempdir().unwrap();
    let registry = ExternalRegistry::start().await;
    let source_store = store_at(&dir.path().join("maker"));
    let big = random_bytes(3_000_000);
    let (digest, created) = image(&source_store, &[("big", &big)], "A=1").await;
    export(&source_store, digest, &dir.path().join("image.tar")).await;
    registry.push(&dir.path().join("image.tar"), &format!("{}/big:1", registry.host()));
    let (port, requests, proxy) = flaky_proxy(registry.port, 2, 1_000_000).await;
    let host = format!("127.0.0.1:{port}");
    let registries = Registries {
        credentials: [(host.clone(), registry.credentials_file(PASSWORD))].into(),
        ..Registries::default()
    };
    let store = store_with(&dir.path().join("store"), registries, vec![]);

    let found = store.resolve(&format!("{host}/big:1")).await.unwrap();
    assert_eq!(found.id, created.id);
    requests.store(0, Ordering::SeqCst);
    let opens = (0..8).map(|_| {
        let (store, blob) = (store.clone(), found.layers[0].blob);
        tokio::spawn(async move { content(ImageSource::open(&store, &blob).await.unwrap()).len() })
    });
    for open in opens.collect::<Vec<_>>() {
        assert!(open.await.unwrap() > 3_000_000);
    }

    // The initial request, plus one per interruption.
    assert_eq!(requests.load(Ordering::SeqCst), 3);
    // No partial download is left behind.
    assert_eq!(fs::read_dir(dir.path().join("store/ingest")).unwrap().count(), 0);
    proxy.abort();
}

/// Covers literal addresses, host names and redirects.
#[tokio::test]
async fn private_registry_address_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = requests.clone();
    let serving = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::SeqCst);
            let mut head = [0; 4096];
            let _ = stream.read(&mut head).await;
            let target = format!("http://localhost:{port}/elsewhere");
            let response = format!(
                "HTTP/1.1 307 Moved\r\nlocation: {target}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
            );
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    let only = |hosts: &[&str]| Registries {
        host_policy: HostPolicy::PublicOrListed(hosts.iter().map(|host| (*host).to_owned()).collect()),
        ..Registries::default()
    };
    let pull_error = async |name: &str, hosts: &[&str]| {
        let store = store_with(&dir.path().join(name), only(hosts), vec![]);
        store.resolve(&format!("{name}:{port}/app:1")).await.unwrap_err().to_string()
    };

    for name in ["127.0.0.1", "localhost"] {
        let error = pull_error(name, &[]).await;
        assert!(error.contains("runtime.private_registries"), "{error}");
    }
    assert_eq!(requests.load(Ordering::SeqCst), 0);
    // An allowed registry cannot redirect to a host that is not allowed.
    let error = pull_error("127.0.0.1", &["127.0.0.1"]).await;
    assert!(error.contains("localhost is not at a public address"), "{error}");
    assert_eq!(requests.load(Ordering::SeqCst), 1);
    serving.abort();
}

#[tokio::test]
#[ignore = "needs skopeo and root"]
async fn archive_export_and_import_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(&dir.path().join("store"));
    let (digest, created) = image(&store, &[("a", b"one"), ("b", b"two")], "A=1").await;
    let out = dir.path().join("out.tar");
    let file = tokio::fs::File::create(&out).await.unwrap();
    store.export_archive(digest, Some(&name("me/app:1")), file).await.unwrap();
    let saved = dir.path().join("saved.tar");
    skopeo(&["copy", &skopeo_source(&out), &format!("docker-archive:{}:me/app:2", saved.display())]);

    for (archive, tag) in [(out, "1"), (saved, "2")] {
        let other = store_at(&dir.path().join(format!("other{tag}")));
        let imported = other.import_archive(tokio::fs::File::open(&archive).await.unwrap()).await.unwrap();
        other.name_imported(&imported).unwrap();
        let found = other.resolve(&format!("me/app:{tag}")).await.unwrap();
        assert_eq!(found.config, created.config, "{tag}");
        let ids = |image: &Image| image.layers.iter().map(|layer| layer.diff_id).collect::<Vec<_>>();
        assert_eq!(ids(&found), ids(&created), "{tag}");
        for layer in &found.layers {
            assert!(other.open_local(&layer.blob).is_some(), "{tag}");
        }
    }
    let invalid = store.import_archive(&b"not a tar"[..]).await;
    assert!(matches!(invalid, Err(StoreError::Invalid(_))), "{invalid:?}");
}

#[tokio::test]
async fn commit_appends_layers_and_keeps_config() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let (_, base) = image(&store, &[("a", b"one")], "A=1").await;
    let added = layer(&store, "b", b"two").await;

    let (digest, committed) = store.commit_image(Some(&base), &[added], ConfigChange::Keep).await.unwrap();

    assert_eq!(committed.config, base.config);
    assert_eq!(committed.layers, [base.layers[0], added]);
    assert_eq!(
        store.resolve(&digest.to_string()).await.unwrap(),
        Image { reference: digest.to_string(), ..committed }
    );
}

#[tokio::test]
async fn gc_removes_unreferenced_blobs_then_fetched_images() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let (given, given_image) =
        image(&store, &[("a", &random_bytes(50_000)), ("shared", b"shared")], "A=1").await;
    let (fetched, _) = image(&store, &[("b", &random_bytes(50_000)), ("shared", b"shared")], "A=2").await;
    let (needed, _) = image(&store, &[("c", &random_bytes(50_000))], "A=3").await;
    let (unnamed, _) = image(&store, &[("d", &random_bytes(50_000))], "A=4").await;
    store.set_name(&name("x.y/given:1"), given, Origin::Given).unwrap();
    store.set_name(&name("x.y/fetched:1"), fetched, Origin::Fetched).unwrap();
    store.set_name(&name("x.y/needed:1"), needed, Origin::Fetched).unwrap();
    let (all_needed, none) = (BTreeSet::from([needed]), BTreeSet::new());

    assert_eq!(
        store.collect(&all_needed, &none, 0).unwrap().blobs,
        0,
        "all blobs are within the grace period"
    );
    let unlimited = store.collect_with(&all_needed, &none, u64::MAX, Duration::ZERO).unwrap();
    assert_eq!(unlimited.blobs, 3, "manifest, configuration and layer of the unnamed image");
    assert!(store.open_local(&unnamed).is_none() && store.open_local(&fetched).is_some());
    let tight = store.collect_with(&all_needed, &none, 0, Duration::ZERO).unwrap();

    assert_eq!(tight.blobs, 3, "the shared layer is retained");
    assert!(tight.remaining_bytes >= 100_000);
    for (digest, exists) in [(given, true), (fetched, false), (needed, true)] {
        assert_eq!(store.open_local(&digest).is_some(), exists, "{digest}");
    }
    assert!(given_image.layers.iter().all(|layer| store.open_local(&layer.blob).is_some()));
}

#[tokio::test]
async fn gc_evicts_cached_steps_and_pinned_images_over_budget() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let mut created = Vec::new();
    for number in 0..4 {
        let env = format!("N={number}");
        let (digest, image) = image(&store, &[("a", &random_bytes(100_000 + number))], &env).await;
        // Builds and sandbox snapshots pin their images in the same way.
        let repository: Reference = format!("atoll.internal/org/build-{number}").parse().unwrap();
        store.set_name(&repository.pinned(digest), digest, Origin::Given).unwrap();
        let used = SystemTime::now() - Duration::from_secs(1000 * (10 - number as u64));
        for blob in store.reachable_from([digest]) {
            File::open(store.blobs().path(&blob)).unwrap().set_modified(used).unwrap();
        }
        created.push((digest, image));
    }
    let step = store.put_bytes(&random_bytes(50_000)).await.unwrap();
    let (needed, preferred) = (BTreeSet::from([created[0].0]), BTreeSet::from([step]));
    let collect =
        |budget_bytes| store.collect_with(&needed, &preferred, budget_bytes, Duration::ZERO).unwrap();
    let remaining =
        || created.iter().map(|(digest, _)| store.blobs().path(digest).exists()).collect::<Vec<_>>();

    assert_eq!(collect(1 << 30).blobs, 0, "usage is within the budget");
    let first = collect(420_000);
    assert!(!store.blobs().path(&step).exists(), "cached steps are evicted first");
    assert_eq!((remaining(), first.blobs), (vec![true; 4], 1));
    assert!(collect(250_000).remaining_bytes <= 250_000);
    assert_eq!(remaining(), [true, false, false, true], "the first one is needed");
}

#[tokio::test]
async fn digest_mismatch_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let mut writer = store.writer().unwrap();
    writer.write(b"something").await.unwrap();

    let wrong = writer.finish(Some(&Digest::of(b"something else"))).await;

    assert!(matches!(wrong, Err(StoreError::Invalid(_))));
    drop(store.writer().unwrap());
    assert_eq!(fs::read_dir(dir.path().join("blobs/sha256")).unwrap().count(), 0);
    assert_eq!(fs::read_dir(dir.path().join("ingest")).unwrap().count(), 0);
    let broken = json!({"schemaVersion": 2, "config": {"digest": Digest::of(b"1"), "size": 1}, "layers": []});
    let missing = store.put_manifest(broken.to_string().as_bytes()).await;
    assert!(matches!(missing, Err(StoreError::NotFound(_))), "{missing:?}");
}
