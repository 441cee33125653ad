//! Black-box registry tests with three nodes on a simulated network, real stores and two organizations.

use std::sync::Arc;

use async_trait::async_trait;
use atoll_api::access::{Caller, PreviewGrant, SandboxFacts, SshGrant};
use atoll_api::ids::{NodeId, OrganizationId, SandboxId, UserId};
use atoll_api::tokens::{ApiKey, SignedPreviewToken, SshToken};
use atoll_images::ImageSource;
use atoll_images::store::{Registries, StoreConfig};
use atoll_mesh::dial::{ByteStream, Directory, DirectoryError};
use atoll_mesh::link::StreamHandler;
use atoll_mesh::sim::{NetworkConditions, SimNetwork};
use atoll_mesh::stream::StreamHeader;
use atoll_runtime::Digest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::*;
use crate::blobs::BlobServer;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";

fn organization(n: u8) -> OrganizationId {
    OrganizationId(uuid::Uuid::from_u128(n.into()))
}

fn key(n: u8) -> ApiKey {
    ApiKey::from_random([n; 32])
}

/// Keys 1 and 2 belong to organizations 1 and 2. Key 3 can only push to organization 1. Key 4 belongs to the
/// suspended organization 4. Key 5 has only `write:sandboxes` in organization 1. Looking up key 9 fails as
/// unreachable.
struct FakeDirectory;

#[async_trait]
impl Directory for FakeDirectory {
    async fn sandbox(&self, _: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        Err(DirectoryError::NotFound)
    }
    async fn sandbox_consistent(&self, _: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        Err(DirectoryError::NotFound)
    }
    async fn signed_preview(&self, _: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError> {
        Err(DirectoryError::NotFound)
    }
    async fn ssh_token(&self, _: &SshToken) -> Result<SshGrant, DirectoryError> {
        Err(DirectoryError::NotFound)
    }
    async fn api_key(&self, presented: &ApiKey) -> Result<Caller, DirectoryError> {
        if *presented == key(9) {
            return Err(DirectoryError::Unreachable("eu".into()));
        }
        let n =
            [1, 2, 3, 4, 5].into_iter().find(|n| *presented == key(*n)).ok_or(DirectoryError::NotFound)?;
        let (organization_id, permissions) = match n {
            3 => (organization(1), Some([Permission::WriteSnapshots].into())),
            5 => (organization(1), Some([Permission::WriteSandboxes].into())),
            n => (organization(n), None),
        };
        Ok(Caller { organization_id, user_id: UserId(uuid::Uuid::nil()), key_name: "k".into(), permissions })
    }
    async fn ssh_token_ended(&self, _: &SshGrant) {
        std::future::pending().await
    }
}

struct Handler(BlobServer);

#[async_trait]
impl StreamHandler for Handler {
    async fn handle(&self, _peer: NodeId, _header: StreamHeader, stream: ByteStream) {
        let _ = self.0.serve(stream).await;
    }
}

struct Fixture {
    network: SimNetwork,
    routers: Vec<Router>,
    stores: Vec<Store>,
    _dir: tempfile::TempDir,
}

struct TestResponse {
    status: u16,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl TestResponse {
    #[track_caller]
    fn expect(self, status: u16) -> TestResponse {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.body));
        assert_eq!(self.header("docker-distribution-api-version"), "registry/2.0");
        self
    }

    /// Returns the status and the OCI error code.
    #[track_caller]
    fn error_code(&self) -> (u16, String) {
        let body: Value = serde_json::from_slice(&self.body).expect("an error response has a JSON body");
        let error = &body["errors"][0];
        assert!(error["message"].is_string() && error["detail"].is_object(), "{body}");
        (self.status, error["code"].as_str().unwrap().to_owned())
    }

    #[track_caller]
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).unwrap_or_else(|| panic!("no {name}")).to_str().unwrap()
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let network = SimNetwork::new(5, NetworkConditions::reliable());
        let ids = [NodeId(1), NodeId(2), NodeId(3)];
        let (mut routers, mut stores) = (Vec::new(), Vec::new());
        for node_id in ids {
            let (path, seeds, registries) =
                (dir.path().join(node_id.to_string()), vec![], Registries::default());
            let store = Store::open(StoreConfig { dir: path, seeds, registries }).unwrap();
            let peers = PeerStores::new(network.link(node_id), move || {
                ids.into_iter().filter(|other| *other != node_id).collect()
            });
            store.set_peers(Arc::new(peers.clone()));
            let reach = Arc::new(BlobAccess::new(store.clone()));
            network.start(node_id, Arc::new(Handler(BlobServer::new(store.clone(), reach.clone()))));
            let (directory, uploads, tasks) =
                (Arc::new(FakeDirectory), Uploads::new(node_id), TaskTracker::new());
            let stored = store.clone();
            routers.push(router(Arc::new(Registry {
                directory,
                suspension: Box::new(|id| (id == organization(4)).then(|| "suspended".to_owned())),
                store,
                peers,
                blob_access: reach,
                uploads,
                replicator: None,
                tasks,
            })));
            stores.push(stored);
        }
        Fixture { network, routers, stores, _dir: dir }
    }

    async fn send(&self, node: usize, request: http::request::Builder, body: Body) -> TestResponse {
        let response = self.routers[node].clone().oneshot(request.body(body).unwrap()).await.unwrap();
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.map(Into::into).unwrap_or_default();
        TestResponse { status: parts.status.as_u16(), headers: parts.headers, body }
    }

    /// Sends a request as organization 1.
    async fn call(&self, node: usize, method: &str, path: &str, body: impl Into<Body>) -> TestResponse {
        self.send(node, request(1, method, path), body.into()).await
    }

    /// Uploads a blob in a single request.
    async fn push(&self, node: usize, repository: &str, blob: &[u8]) -> Digest {
        let digest = Digest::of(blob);
        let path = format!("/v2/{repository}/blobs/uploads/?digest={digest}");
        let pushed = self.call(node, "POST", &path, blob.to_vec()).await.expect(201);
        assert_eq!(pushed.header("docker-content-digest"), digest.to_string());
        assert_eq!(pushed.header("location"), format!("/v2/{repository}/blobs/{digest}"));
        digest
    }

    async fn tag(&self, node: usize, repository: &str, tag: &str, manifest: &Value) -> TestResponse {
        let media_type = manifest["mediaType"].as_str().unwrap();
        let path = format!("/v2/{repository}/manifests/{tag}");
        let put = request(1, "PUT", &path).header("content-type", media_type);
        self.send(node, put, manifest.to_string().into()).await
    }

    /// Pushes and tags a single-layer image. Returns the manifest and layer digests.
    async fn image(&self, node: usize, repository: &str, tag: &str, layer: &[u8]) -> (Digest, Digest) {
        let config = self.push(node, repository, b"{}").await;
        let pushed = self.push(node, repository, layer).await;
        let manifest = manifest(config, &[(pushed, layer.len())]);
        let put = self.tag(node, repository, tag, &manifest).await.expect(201);
        let digest = Digest::of(manifest.to_string().as_bytes());
        assert_eq!(put.header("docker-content-digest"), digest.to_string());
        (digest, pushed)
    }
}

fn request(key_number: u8, method: &str, path: &str) -> http::request::Builder {
    let basic = STANDARD.encode(format!("anybody:{}", key(key_number).reveal()));
    Request::builder().method(method).uri(path).header("authorization", format!("Basic {basic}"))
}

fn manifest(config: Digest, layers: &[(Digest, usize)]) -> Value {
    let layer = |(digest, size): &(Digest, usize)| json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest, "size": size});
    json!({
        "schemaVersion": 2, "mediaType": MANIFEST,
        "config": {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": config, "size": 2},
        "layers": layers.iter().map(layer).collect::<Vec<_>>(),
    })
}

#[tokio::test(start_paused = true)]
async fn pushed_image_can_be_pulled_from_any_node() {
    let fixture = Fixture::new();
    let (digest, layer) = fixture.image(0, "team/app", "v1", b"0123456789").await;
    let own = format!("{}/team/app", organization(1));

    for node in 0..3 {
        for repository in ["team/app", &own] {
            for version in ["v1".to_owned(), digest.to_string()] {
                let path = format!("/v2/{repository}/manifests/{version}");
                let got = fixture.call(node, "GET", &path, "").await.expect(200);
                assert_eq!((Digest::of(&got.body), got.header("content-type")), (digest, MANIFEST));
                let head = fixture.call(node, "HEAD", &path, "").await.expect(200);
                assert_eq!(head.header("content-length"), got.body.len().to_string());
                assert_eq!(head.header("docker-content-digest"), digest.to_string());
                assert!(head.body.is_empty());
            }
            let path = format!("/v2/{repository}/blobs/{layer}");
            assert_eq!(fixture.call(node, "GET", &path, "").await.expect(200).body, b"0123456789");
            let head = fixture.call(node, "HEAD", &path, "").await.expect(200);
            assert_eq!((head.header("content-length"), head.body.len()), ("10", 0));
        }
    }
    assert!(fixture.stores[2].open_local(&layer).is_none(), "a proxied blob is not stored");
}

#[tokio::test(start_paused = true)]
async fn pushed_image_is_usable_by_sandboxes_on_any_node() {
    let fixture = Fixture::new();
    let layer = fixture.push(0, "app", b"a layer").await;
    let config =
        json!({"os": "linux", "config": {"Env": ["A=1"]}, "rootfs": {"type": "layers", "diff_ids": [layer]}});
    let config = fixture.push(0, "app", config.to_string().as_bytes()).await;
    fixture.tag(0, "app", "v1", &manifest(config, &[(layer, 7)])).await.expect(201);

    for store in &fixture.stores {
        let image = store.resolve(&format!("atoll.internal/{}/app:v1", organization(1))).await.unwrap();
        assert_eq!((image.config.env, image.layers[0].blob), (vec!["A=1".to_owned()], layer));
        let mut content = String::new();
        let mut blob = ImageSource::open(store, &layer).await.unwrap();
        std::io::Read::read_to_string(&mut blob, &mut content).unwrap();
        assert_eq!(content, "a layer");
    }
}

#[tokio::test(start_paused = true)]
async fn suspended_organization_can_read_but_not_push() {
    let fixture = Fixture::new();
    for (method, path, status) in [
        ("POST", "/v2/app/blobs/uploads/", 403),
        ("PUT", "/v2/app/manifests/1", 403),
        ("GET", "/v2/_catalog", 200),
    ] {
        fixture.send(0, request(4, method, path), Body::empty()).await.expect(status);
    }
}

#[tokio::test(start_paused = true)]
async fn push_only_key_cannot_delete() {
    let fixture = Fixture::new();
    let (digest, _) = fixture.image(0, "app", "v1", b"a layer").await;

    fixture.send(0, request(3, "POST", "/v2/app/blobs/uploads/"), Body::empty()).await.expect(202);
    for version in ["v1".to_owned(), digest.to_string()] {
        let path = format!("/v2/app/manifests/{version}");
        let refused = fixture.send(0, request(3, "DELETE", &path), Body::empty()).await.error_code();
        assert_eq!(refused, (403, "DENIED".to_owned()));
        fixture.call(0, "GET", &path, "").await.expect(200);
    }
}

#[tokio::test(start_paused = true)]
async fn shadowing_an_external_image_requires_write_snapshots() {
    let fixture = Fixture::new();
    let image = manifest(fixture.push(0, "app", b"{}").await, &[]).to_string();
    let put = async |key_number: u8, repository: &str, version: &str| {
        let path = format!("/v2/{repository}/manifests/{version}");
        fixture.send(0, request(key_number, "PUT", &path), image.clone().into()).await
    };

    for repository in [
        "docker.io/library/python",
        "docker.io/library/atoll-base",
        "docker.io/nvidia/cuda",
        "ghcr.io/library/app",
        "registry.lan_5000/app",
        "localhost/app",
        &format!("{}/docker.io/library/ubuntu", organization(1)),
    ] {
        assert_eq!(put(5, repository, "1").await.error_code(), (403, "DENIED".to_owned()), "{repository}");
        fixture.call(1, "GET", &format!("/v2/{repository}/manifests/1"), "").await.expect(404);
        put(5, repository, &Digest::of(image.as_bytes()).to_string()).await.expect(201);
        put(3, repository, "1").await.expect(201);
    }
    for repository in ["app", "python", "team/app", "my_team/app", "docker.io/library/my-app"] {
        put(5, repository, "1").await.expect(201);
    }
}

#[tokio::test(start_paused = true)]
async fn range_requests_work_on_any_node() {
    let fixture = Fixture::new();
    let (_, layer) = fixture.image(0, "app", "v1", b"0123456789").await;
    let path = format!("/v2/app/blobs/{layer}");

    for node in 0..3 {
        for (range, content, body) in [
            ("bytes=2-4", "bytes 2-4/10", "234"),
            ("bytes=7-", "bytes 7-9/10", "789"),
            ("bytes=-1", "bytes 9-9/10", "9"),
        ] {
            let got =
                fixture.send(node, request(1, "GET", &path).header("range", range), Body::empty()).await;
            let got = got.expect(206);
            assert_eq!(
                (got.header("content-range"), &*got.body),
                (content, body.as_bytes()),
                "{node} {range}"
            );
            assert_eq!(got.header("content-length"), body.len().to_string());
        }
        let beyond =
            fixture.send(node, request(1, "GET", &path).header("range", "bytes=10-"), Body::empty()).await;
        assert_eq!(beyond.error_code(), (416, "RANGE_INVALID".to_owned()));
        assert_eq!(beyond.header("content-range"), "bytes */10");
    }
}

#[tokio::test(start_paused = true)]
async fn unauthenticated_request_gets_a_challenge() {
    let fixture = Fixture::new();
    let anonymous = || Request::builder().method("GET").uri("/v2/");
    for (request, status, code) in [
        (anonymous(), 401, "UNAUTHORIZED"),
        (anonymous().header("authorization", "Basic eDp5"), 401, "UNAUTHORIZED"),
        (request(7, "GET", "/v2/"), 401, "UNAUTHORIZED"),
        (request(7, "GET", "/v2/no/such/path"), 401, "UNAUTHORIZED"),
        (request(7, "PUT", "/v2/app/manifests/v1"), 401, "UNAUTHORIZED"),
        (request(9, "GET", "/v2/"), 503, "UNAVAILABLE"),
    ] {
        let response = fixture.send(0, request, Body::empty()).await;
        assert_eq!(response.error_code(), (status, code.to_owned()));
        if status == 401 {
            assert!(response.header("www-authenticate").starts_with("Basic realm="));
        }
    }
    for path in ["/v2", "/v2/"] {
        fixture.call(0, "GET", path, "").await.expect(200);
    }
    let bearer = anonymous().header("authorization", format!("Bearer {}", key(1).reveal()));
    fixture.send(0, bearer, Body::empty()).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn organizations_cannot_read_or_mount_foreign_blobs() {
    let fixture = Fixture::new();
    let (digest, layer) = fixture.image(0, "app", "v1", b"a secret").await;
    let as_other = |method: &str, path: String| request(2, method, &path);
    let first = organization(1);

    for node in 0..2 {
        for (method, path, status, code) in [
            ("GET", format!("/v2/{first}/app/manifests/v1"), 403, "DENIED"),
            ("GET", format!("/v2/{first}/app/blobs/{layer}"), 403, "DENIED"),
            ("GET", format!("/v2/{first}/app/tags/list"), 403, "DENIED"),
            ("POST", format!("/v2/{first}/app/blobs/uploads/"), 403, "DENIED"),
            ("GET", "/v2/app/manifests/v1".to_owned(), 404, "MANIFEST_UNKNOWN"),
            ("GET", format!("/v2/app/manifests/{digest}"), 404, "MANIFEST_UNKNOWN"),
            ("GET", format!("/v2/app/blobs/{layer}"), 404, "BLOB_UNKNOWN"),
            ("GET", "/v2/app/tags/list".to_owned(), 404, "NAME_UNKNOWN"),
            ("DELETE", "/v2/app/manifests/v1".to_owned(), 404, "MANIFEST_UNKNOWN"),
            ("DELETE", format!("/v2/app/manifests/{digest}"), 404, "MANIFEST_UNKNOWN"),
        ] {
            let response = fixture.send(node, as_other(method, path.clone()), Body::empty()).await;
            assert_eq!(response.error_code(), (status, code.to_owned()), "{node} {method} {path}");
        }
        let mount = as_other("POST", format!("/v2/mine/blobs/uploads/?mount={layer}&from={first}/app"));
        fixture.send(node, mount, Body::empty()).await.expect(202);
        let catalog = fixture.send(node, as_other("GET", "/v2/_catalog".to_owned()), Body::empty()).await;
        assert_eq!(catalog.expect(200).json(), json!({"repositories": []}));
        // The blobs exist on this node, but the other organization still cannot reference them.
        let claim = manifest(Digest::of(b"{}"), &[(layer, 8)]).to_string();
        let claim =
            fixture.send(node, as_other("PUT", "/v2/mine/manifests/v1".to_owned()), claim.into()).await;
        assert_eq!(claim.error_code(), (404, "MANIFEST_BLOB_UNKNOWN".to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn manifest_uploaded_as_blob_grants_no_foreign_access() {
    let fixture = Fixture::new();
    let (_, layer) = fixture.image(0, "app", "v1", b"a secret").await;
    let as_other = async |method: &str, path: String, body: String| {
        fixture.send(0, request(2, method, &format!("/v2/mine/{path}")), body.into()).await
    };
    let config = Digest::of(b"{}");
    let hidden = manifest(config, &[(layer, 8)]).to_string();
    let (blob, bytes) = (Digest::of(hidden.as_bytes()), hidden.len());
    as_other("POST", format!("blobs/uploads/?digest={config}"), "{}".into()).await.expect(201);
    as_other("POST", format!("blobs/uploads/?digest={blob}"), hidden).await.expect(201);

    let child = json!({ "mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": blob.to_string(), "size": bytes });
    let index = json!({ "schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": [child] });
    let as_child = as_other("PUT", "manifests/index".into(), index.to_string()).await;
    assert_eq!(as_child.error_code(), (404, "MANIFEST_BLOB_UNKNOWN".to_owned()));

    as_other("PUT", "manifests/v1".into(), manifest(config, &[(blob, bytes as _)]).to_string())
        .await
        .expect(201);
    let through_layer = as_other("GET", format!("blobs/{layer}"), String::new()).await;
    assert_eq!(through_layer.error_code(), (404, "BLOB_UNKNOWN".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn chunks_must_be_contiguous() {
    let fixture = Fixture::new();
    let started = fixture.call(0, "POST", "/v2/app/blobs/uploads/", "").await.expect(202);
    let location = started.header("location").to_owned();
    assert!(started.header("docker-upload-uuid").len() > 16 && started.header("range") == "0-0");
    let chunk = |range: &str| request(1, "PATCH", &location).header("content-range", range.to_owned());

    let first = fixture.send(0, chunk("0-3"), "0123".into()).await.expect(202);
    assert_eq!((first.header("range"), first.header("location")), ("0-3", location.as_str()));
    for wrong in ["0-3", "5-8", "3-4"] {
        let response = fixture.send(0, chunk(wrong), "xxxx".into()).await;
        assert_eq!(response.error_code(), (416, "BLOB_UPLOAD_INVALID".to_owned()), "{wrong}");
        assert_eq!((response.header("range"), response.header("location")), ("0-3", location.as_str()));
    }
    let malformed = fixture.send(0, chunk("what"), "xxxx".into()).await;
    assert_eq!(malformed.error_code(), (400, "BLOB_UPLOAD_INVALID".to_owned()));
    let longer = fixture.send(0, chunk("4-9").header("content-length", "3"), "xxx".into()).await;
    assert_eq!(longer.error_code(), (400, "SIZE_INVALID".to_owned()));
    let status = fixture.call(0, "GET", &location, "").await.expect(204);
    assert_eq!(status.header("range"), "0-3");
    // Docker streams chunks without a `Content-Range`.
    fixture.call(0, "PATCH", &location, "45").await.expect(202);
    let digest = Digest::of(b"0123456789");
    let done = request(1, "PUT", &format!("{location}?digest={digest}")).header("content-range", "6-9");
    let done = fixture.send(0, done, "6789".into()).await.expect(201);

    assert_eq!(done.header("docker-content-digest"), digest.to_string());
    let got = fixture.call(2, "GET", &format!("/v2/app/blobs/{digest}"), "").await.expect(200);
    assert_eq!(got.body, b"0123456789");
    let again = fixture.call(0, "GET", &location, "").await;
    assert_eq!(again.error_code(), (404, "BLOB_UPLOAD_UNKNOWN".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn invalid_uploads_return_specific_errors() {
    let fixture = Fixture::new();
    let digest = Digest::of(b"a blob");
    let begin = async || {
        let started = fixture.call(0, "POST", "/v2/app/blobs/uploads/", "").await.expect(202);
        started.header("location").to_owned()
    };
    let whole = |query: &str| format!("/v2/app/blobs/uploads/?digest={query}");
    let location = begin().await;

    for (node, method, path, status, code) in [
        (0, "PUT", location.clone(), 400, "DIGEST_INVALID"),
        (0, "PUT", format!("{location}?digest=sha512:00"), 400, "DIGEST_INVALID"),
        (0, "PUT", format!("{location}?digest=%"), 400, "NAME_INVALID"),
        (1, "PATCH", location.clone(), 404, "BLOB_UPLOAD_UNKNOWN"),
        (1, "PUT", format!("{location}?digest={digest}"), 404, "BLOB_UPLOAD_UNKNOWN"),
        (0, "PATCH", location.replace("/app/", "/other/"), 404, "BLOB_UPLOAD_UNKNOWN"),
        (0, "GET", "/v2/app/blobs/uploads/1".to_owned(), 404, "BLOB_UPLOAD_UNKNOWN"),
        (0, "PUT", format!("{location}?digest={digest}"), 400, "DIGEST_INVALID"),
        (0, "GET", location.clone(), 404, "BLOB_UPLOAD_UNKNOWN"),
        (0, "POST", whole(&digest.to_string()), 400, "DIGEST_INVALID"),
        (0, "POST", whole("latest"), 400, "DIGEST_INVALID"),
        (0, "POST", "/v2/app/blobs/uploads/?mount=latest".to_owned(), 400, "DIGEST_INVALID"),
        (0, "PUT", "/v2/app/blobs/uploads/".to_owned(), 405, "UNSUPPORTED"),
        (0, "DELETE", format!("/v2/app/blobs/{digest}"), 405, "UNSUPPORTED"),
        (0, "GET", format!("/v2/app/referrers/{digest}"), 404, "UNSUPPORTED"),
    ] {
        let response = fixture.call(node, method, &path, "something else").await;
        assert_eq!(response.error_code(), (status, code.to_owned()), "{method} {path}");
    }
    let location = begin().await;
    let huge = request(1, "PATCH", &location).header("content-length", (65u64 << 30).to_string());
    assert_eq!(fixture.send(0, huge, Body::empty()).await.error_code(), (413, "SIZE_INVALID".to_owned()));
    fixture.call(0, "DELETE", &location, "").await.expect(204);
    assert_eq!(fixture.call(0, "GET", &location, "").await.error_code().0, 404);
    let head = fixture.call(0, "HEAD", &format!("/v2/app/blobs/{digest}"), "").await;
    assert_eq!(head.status, 404);
}

#[tokio::test(start_paused = true)]
async fn interrupted_upload_resumes_from_last_byte() {
    let fixture = Fixture::new();
    let started = fixture.call(0, "POST", "/v2/app/blobs/uploads/", "").await.expect(202);
    let location = started.header("location").to_owned();
    let broken = futures_util::stream::iter([Ok("01234"), Err(std::io::Error::other("gone"))]);

    let response = fixture.call(0, "PATCH", &location, Body::from_stream(broken)).await;
    assert_eq!(response.error_code(), (408, "BLOB_UPLOAD_INVALID".to_owned()));
    let stalled = futures_util::stream::once(async { Ok::<_, std::io::Error>("56") });
    let stalled = stalled.chain(futures_util::stream::pending());
    let response = fixture.call(0, "PATCH", &location, Body::from_stream(stalled)).await;
    assert_eq!(response.status, 408, "a stalled upload times out");

    assert_eq!(fixture.call(0, "GET", &location, "").await.expect(204).header("range"), "0-6");
    let digest = Digest::of(b"0123456789");
    fixture.call(0, "PUT", &format!("{location}?digest={digest}"), "789").await.expect(201);
}

#[tokio::test(start_paused = true)]
async fn invalid_or_incomplete_manifest_is_rejected() {
    let fixture = Fixture::new();
    let config = fixture.push(0, "app", b"{}").await;
    let layer = fixture.push(0, "app", b"layer").await;
    let missing = Digest::of(b"never pushed");
    let good = manifest(config, &[(layer, 5)]).to_string();
    let put = |version: &str| request(1, "PUT", &format!("/v2/app/manifests/{version}"));
    let typed = |media_type: &str| put("v1").header("content-type", media_type.to_owned());
    let other_digest = missing.to_string();

    for (request, body, status, code) in [
        (put("v1"), String::new(), 400, "MANIFEST_INVALID"),
        (put("v1"), "[]".to_owned(), 400, "MANIFEST_INVALID"),
        (put("v1"), json!({"schemaVersion": 1}).to_string(), 400, "MANIFEST_INVALID"),
        (put("v1"), good.replace("sha256:", "sha1:"), 400, "MANIFEST_INVALID"),
        (typed(INDEX), good.clone(), 400, "MANIFEST_INVALID"),
        (typed("text/plain"), good.clone(), 400, "MANIFEST_INVALID"),
        (put(&other_digest), good.clone(), 400, "DIGEST_INVALID"),
        (put("v1"), manifest(config, &[(missing, 5)]).to_string(), 404, "MANIFEST_BLOB_UNKNOWN"),
        (put("v1"), "x".repeat(5 << 20), 413, "SIZE_INVALID"),
        (put("v1").header("content-length", "5000000"), String::new(), 413, "SIZE_INVALID"),
        (put("-v1"), good.clone(), 400, "TAG_INVALID"),
    ] {
        let response = fixture.send(0, request, body.into()).await;
        assert_eq!(response.error_code(), (status, code.to_owned()));
    }
    assert_eq!(fixture.call(0, "GET", "/v2/app/manifests/v1", "").await.error_code().0, 404);
    // A plain blob cannot be read as a manifest.
    let blob = fixture.call(0, "GET", &format!("/v2/app/manifests/{layer}"), "").await;
    assert_eq!(blob.error_code(), (404, "MANIFEST_UNKNOWN".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn image_can_be_pushed_through_several_nodes() {
    let fixture = Fixture::new();
    let config = fixture.push(0, "app", b"{}").await;
    let layer = fixture.push(1, "app", b"layer").await;
    // Every node reports that the blob already exists.
    for (node, digest) in [(1, config), (2, layer)] {
        fixture.call(node, "HEAD", &format!("/v2/app/blobs/{digest}"), "").await.expect(200);
        let mount = format!("/v2/other/blobs/uploads/?mount={digest}&from=app");
        fixture.call(node, "POST", &mount, "").await.expect(201);
    }
    let image = manifest(config, &[(layer, 5)]);
    fixture.tag(2, "app", "v1", &image).await.expect(201);
    let digest = Digest::of(image.to_string().as_bytes());
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [
        {"mediaType": MANIFEST, "digest": digest, "size": image.to_string().len()}]});
    fixture.tag(0, "app", "all", &index).await.expect(201);

    fixture.network.crash(NodeId(2));
    for version in ["v1", "all"] {
        let path = format!("/v2/app/manifests/{version}");
        assert_eq!(
            fixture.call(0, "GET", &path, "").await.expect(200).header("content-type"),
            match version {
                "all" => INDEX,
                _ => MANIFEST,
            }
        );
    }
    let got = fixture.call(0, "GET", &format!("/v2/app/blobs/{layer}"), "").await.expect(200);
    assert_eq!(got.body, b"layer", "the node that took the manifest has all of it");
}

#[tokio::test(start_paused = true)]
async fn tag_updates_and_deletes_are_visible_on_all_nodes() {
    let fixture = Fixture::new();
    let (one, _) = fixture.image(0, "app", "v1", b"one").await;
    let (two, _) = fixture.image(1, "app", "v1", b"two").await;
    let resolve = async |node: usize, version: &str| {
        let got = fixture.call(node, "GET", &format!("/v2/app/manifests/{version}"), "").await;
        (got.status == 200).then(|| Digest::of(&got.body))
    };

    for node in 0..3 {
        assert_eq!(resolve(node, "v1").await, Some(two), "{node}");
        assert_eq!(
            resolve(node, &one.to_string()).await,
            Some(one),
            "the old manifest is available by digest"
        );
    }
    fixture.call(2, "DELETE", "/v2/app/manifests/v1", "").await.expect(202);
    for node in 0..3 {
        assert_eq!(resolve(node, "v1").await, None, "{node}");
        assert_eq!(resolve(node, &two.to_string()).await, Some(two), "only the tag is gone");
    }
    fixture
        .tag(2, "app", "again", &manifest(Digest::of(b"{}"), &[(Digest::of(b"two"), 3)]))
        .await
        .expect(201);
    fixture.call(0, "DELETE", &format!("/v2/app/manifests/{two}"), "").await.expect(202);
    let gone = fixture.call(1, "DELETE", &format!("/v2/app/manifests/{two}"), "").await;
    assert_eq!(gone.error_code(), (404, "MANIFEST_UNKNOWN".to_owned()));
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    for node in 0..3 {
        assert_eq!(resolve(node, "again").await, None, "{node}");
        assert_eq!(resolve(node, &one.to_string()).await, Some(one), "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn lists_cover_all_nodes_and_are_paginated() {
    let fixture = Fixture::new();
    fixture.image(0, "app", "v1", b"one").await;
    fixture.image(1, "app", "v2", b"two").await;
    fixture.image(2, "app", "v3", b"three").await;
    fixture.image(0, "apple", "x", b"one").await;
    fixture.image(1, "app/part", "y", b"one").await;
    let own = organization(1);

    for node in 0..3 {
        let tags = fixture.call(node, "GET", "/v2/app/tags/list", "").await.expect(200);
        assert_eq!(tags.json(), json!({"name": "app", "tags": ["v1", "v2", "v3"]}));
        assert!(
            !tags.headers.contains_key("link") && !tags.headers.contains_key("x-atoll-unreachable-nodes")
        );
        let page = fixture.call(node, "GET", "/v2/app/tags/list?n=2", "").await.expect(200);
        assert_eq!(page.json()["tags"], json!(["v1", "v2"]));
        assert_eq!(page.header("link"), "</v2/app/tags/list?n=2&last=v2>; rel=\"next\"");
        let rest = fixture.call(node, "GET", "/v2/app/tags/list?n=2&last=v2", "").await.expect(200);
        assert_eq!(rest.json()["tags"], json!(["v3"]));
        assert!(!rest.headers.contains_key("link"));
        let catalog = fixture.call(node, "GET", "/v2/_catalog?n=2", "").await.expect(200);
        assert_eq!(
            catalog.json(),
            json!({"repositories": [format!("{own}/app"), format!("{own}/app/part")]})
        );
        assert!(catalog.header("link").starts_with("</v2/_catalog?n=2&last="));
    }
    assert_eq!(
        fixture.call(0, "GET", "/v2/app/tags/list?n=0", "").await.expect(200).json()["tags"],
        json!([])
    );
    for n in ["-1", "x", "1.5"] {
        let response = fixture.call(0, "GET", &format!("/v2/app/tags/list?n={n}"), "").await;
        assert_eq!(response.error_code(), (400, "PAGINATION_NUMBER_INVALID".to_owned()), "{n}");
    }
    let unknown = fixture.call(0, "GET", "/v2/ap/tags/list", "").await;
    assert_eq!(unknown.error_code(), (404, "NAME_UNKNOWN".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn image_on_dead_node_is_unavailable_until_pushed_again() {
    let fixture = Fixture::new();
    let (digest, layer) = fixture.image(1, "app", "v1", b"layer").await;
    fixture.image(0, "app", "here", b"here").await;
    fixture.network.crash(NodeId(2));

    for path in [
        "/v2/app/manifests/v1".to_owned(),
        format!("/v2/app/manifests/{digest}"),
        format!("/v2/app/blobs/{layer}"),
        "/v2/gone/tags/list".to_owned(),
    ] {
        let response = fixture.call(0, "GET", &path, "").await;
        assert_eq!(response.error_code(), (503, "UNAVAILABLE".to_owned()), "{path}");
        assert_eq!(response.json()["errors"][0]["detail"]["unreachableNodes"], json!(["0000000000000002"]));
        assert!(response.headers.contains_key("retry-after"));
    }
    for path in ["/v2/app/manifests/v1".to_owned(), format!("/v2/app/blobs/{layer}")] {
        assert_eq!(fixture.call(0, "HEAD", &path, "").await.status, 404, "{path}");
    }
    let tags = fixture.call(0, "GET", "/v2/app/tags/list", "").await.expect(200);
    assert_eq!(tags.json()["tags"], json!(["here"]));
    assert_eq!(tags.header("x-atoll-unreachable-nodes"), "0000000000000002");
    fixture.image(0, "app", "v1", b"layer").await;
    fixture.call(2, "GET", "/v2/app/manifests/v1", "").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn no_request_makes_a_handler_panic() {
    let fixture = Fixture::new();
    fixture.image(0, "app", "v1", b"one").await;
    let digest = Digest::of(b"one");
    let paths = [
        "/v2/".to_owned(),
        "/v2/_catalog?n=1&last=%ff".to_owned(),
        "/v2/app/tags/list?last=zzz".to_owned(),
        "/v2/app/manifests/v1".to_owned(),
        format!("/v2/app/blobs/{digest}"),
        format!("/v2/app/blobs/uploads/?mount={digest}&digest={digest}"),
        format!("/v2/app/blobs/uploads/0000000000000001-{}", "0".repeat(32)),
        "/v2/%".to_owned(),
        "/v2/app/".to_owned(),
        "/v2//".to_owned(),
    ];
    for method in ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "WEIRD"] {
        for path in &paths {
            for (name, value) in
                [("range", "bytes=1-0"), ("content-range", "9-1"), ("content-length", "99"), ("accept", "x")]
            {
                let request = request(1, method, path).header(name, value);
                let response = fixture.send(0, request, Body::from("body")).await;
                assert_ne!(response.status, 500, "{method} {path} {name}");
            }
        }
    }
}
