//! Tests pushing and pulling images through any node's OCI registry with standard tools.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use atoll_images::store::{ConfigChange, Registries, Store, StoreConfig};
use atoll_runtime::{Digest, ImageConfig};
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::auth::organizations::Tenant;
use crate::harness::world::{EU, TestResponse, US, World};

pub const TESTS: &[TestCase] = &[
    ("an_image_pushed_to_one_node_is_pulled_from_all_others", everywhere),
    ("docker_archive_can_be_pushed_listed_and_deleted", docker_archive),
    ("registry_requires_a_valid_key", keys),
    ("digest_gives_no_access_to_another_organizations_image", foreign_digest),
    ("large_blobs_stream_and_support_range_requests", large),
    ("push_credentials_can_push_but_not_administer", push_access),
    ("image_on_a_dead_node_fails_fast", dead_node),
];

/// An OCI archive of an image that contains busybox and a file of random bytes.
struct Archive {
    path: PathBuf,
    digest: Digest,
    _dir: tempfile::TempDir,
}

impl Archive {
    fn new(world: &World, noise_bytes: usize) -> Archive {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image.tar");
        let digest = world.block_on(make_image(dir.path(), noise_bytes, &path));
        Archive { path, digest, _dir: dir }
    }

    fn oci(&self) -> String {
        format!("oci-archive:{}", self.path.display())
    }
}

async fn make_image(dir: &Path, noise_bytes: usize, destination: &Path) -> Digest {
    let rootfs = dir.join("rootfs");
    std::fs::create_dir_all(rootfs.join("bin")).unwrap();
    std::fs::copy("/bin/busybox", rootfs.join("bin/busybox")).expect("busybox-static is installed");
    let mut noise = vec![0; noise_bytes];
    rand::RngCore::fill_bytes(&mut rand::rng(), &mut noise);
    std::fs::write(rootfs.join("noise"), noise).unwrap();
    let layer = dir.join("layer.tar");
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(&rootfs).args(["--owner=0", "--group=0", "-cf"]).arg(&layer).arg(".");
    assert!(tar.status().unwrap().success());
    let (store_dir, seeds, registries) = (dir.join("store"), vec![], Registries::default());
    let store = Store::open(StoreConfig { dir: store_dir, seeds, registries }).unwrap();
    let mut writer = store.writer().unwrap();
    writer.copy_from(tokio::fs::File::open(&layer).await.unwrap()).await.unwrap();
    let layer = store.finish_layer(writer).await.unwrap();
    let config =
        ImageConfig { cmd: vec!["/bin/busybox".to_owned(), "sh".to_owned()], ..ImageConfig::default() };
    let (digest, _) = store.commit_image(None, &[layer], ConfigChange::Replace(config)).await.unwrap();
    store.export_archive(digest, None, tokio::fs::File::create(destination).await.unwrap()).await.unwrap();
    digest
}

/// A client for one node's registry, scoped to the cluster's first organization.
struct Registry {
    host: String,
    organization: String,
    credentials: String,
}

impl Registry {
    fn new(cluster: &DevCluster, node: usize) -> Registry {
        Registry {
            host: cluster.node(node).http.strip_prefix("http://").expect("an http:// URL").to_owned(),
            organization: cluster.ready.organization_id.clone(),
            credentials: format!("anybody:{}", cluster.ready.api_key),
        }
    }

    fn image(&self, name: &str) -> String {
        format!("docker://{}/{}/{name}", self.host, self.organization)
    }

    fn try_push(&self, from: &str, name: &str) -> Output {
        let mut skopeo = Command::new("skopeo");
        skopeo.args([
            "copy",
            "--preserve-digests",
            "--dest-tls-verify=false",
            "--dest-creds",
            &self.credentials,
        ]);
        skopeo.args([from, &self.image(name)]).output().expect("skopeo is installed")
    }

    #[track_caller]
    fn push(&self, from: &str, name: &str) {
        let output = self.try_push(from, name);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// Pulls an image, which verifies every blob's digest, and returns the manifest's digest.
    #[track_caller]
    fn pull(&self, name: &str) -> Digest {
        let dir = tempfile::tempdir().unwrap();
        let mut skopeo = Command::new("skopeo");
        skopeo.args([
            "copy",
            "--preserve-digests",
            "--src-tls-verify=false",
            "--src-creds",
            &self.credentials,
        ]);
        let destination = format!("oci:{}", dir.path().display());
        let output = skopeo.args([&self.image(name), &destination]).output().expect("skopeo is installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let index: Value =
            serde_json::from_slice(&std::fs::read(dir.path().join("index.json")).unwrap()).unwrap();
        index["manifests"][0]["digest"].as_str().unwrap().parse().unwrap()
    }

    fn skopeo(&self, args: &[&str], name: &str) -> Output {
        let mut skopeo = Command::new("skopeo");
        let skopeo = skopeo.args(args).args(["--tls-verify=false", "--creds", &self.credentials]);
        skopeo.arg(self.image(name)).output().expect("skopeo is installed")
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}/v2/{}/{path}", self.host, self.organization)
    }
}

/// Pushes the base snapshot's image to the organization as `name`, and returns its full reference.
pub fn push_base(world: &World, name: &str) -> String {
    let cache = std::env::var("ATOLL_CACHE_DIR").unwrap_or_else(|_| "/var/cache/atoll".to_owned());
    let registry = Registry::new(&world.cluster, EU[0]);
    registry.push(&format!("oci:{cache}/base/{}.oci", world.cluster.ready.default_snapshot), name);
    registry.image(name).strip_prefix("docker://").expect("a name for skopeo").to_owned()
}

fn request(world: &World, registry: &Registry, method: Method, path: &str) -> reqwest::RequestBuilder {
    let (user, key) = registry.credentials.split_once(':').unwrap();
    world.http.request(method, registry.url(path)).basic_auth(user, Some(key))
}

fn error_code(response: &TestResponse) -> (u16, String) {
    (response.status, response.json()["errors"][0]["code"].as_str().expect("a code").to_owned())
}

fn everywhere(world: &World) {
    let archive = Archive::new(world, 3_000_000);
    Registry::new(&world.cluster, 0).push(&archive.oci(), "busy:v1");

    for node in EU.into_iter().chain([US]) {
        let registry = Registry::new(&world.cluster, node);
        assert_eq!(registry.pull("busy:v1"), archive.digest, "node {node}");
        assert_eq!(registry.pull(&format!("busy@{}", archive.digest)), archive.digest, "node {node}");
    }
    // Push again in another region, where the blobs are already available.
    let remote = Registry::new(&world.cluster, US);
    remote.push(&archive.oci(), "busy:v2");
    assert_eq!(Registry::new(&world.cluster, 1).pull("busy:v2"), archive.digest);
}

fn docker_archive(world: &World) {
    let archive = Archive::new(world, 1000);
    let dir = tempfile::tempdir().unwrap();
    let saved = format!("docker-archive:{}:team/saved:v1", dir.path().join("saved.tar").display());
    let converted = Command::new("skopeo").args(["copy", &archive.oci(), &saved]).output().unwrap();
    assert!(converted.status.success(), "{}", String::from_utf8_lossy(&converted.stderr));
    let (first, second) = (Registry::new(&world.cluster, 1), Registry::new(&world.cluster, 2));
    let push = |registry: &Registry, tag: &str| {
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["copy", "--dest-tls-verify=false", "--dest-creds", &registry.credentials, &saved]);
        let output = skopeo.arg(registry.image(&format!("team/saved:{tag}"))).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    push(&first, "v1");
    push(&second, "v2");

    let raw = second.skopeo(&["inspect", "--raw"], "team/saved:v1");
    let raw: Value = serde_json::from_slice(&raw.stdout).expect("a manifest");
    assert_eq!(raw["mediaType"], "application/vnd.docker.distribution.manifest.v2+json");
    for node in EU {
        let listed = Registry::new(&world.cluster, node).skopeo(&["list-tags"], "team/saved");
        let listed: Value = serde_json::from_slice(&listed.stdout).expect("a list");
        assert_eq!(listed["Tags"], serde_json::json!(["v1", "v2"]), "node {node}");
    }
    // skopeo deletes by digest, and both tags refer to the same image.
    let deleted = first.skopeo(&["delete"], "team/saved:v2");
    assert!(deleted.status.success(), "{}", String::from_utf8_lossy(&deleted.stderr));
    for node in EU {
        let registry = Registry::new(&world.cluster, node);
        // The registry returns 404 only if every node responds, and concurrent tests add unreachable nodes.
        world.eventually(TIMEOUT, || {
            let missing =
                error_code(&world.send(request(world, &registry, Method::GET, "team/saved/manifests/v1")));
            (missing == (404, "MANIFEST_UNKNOWN".to_owned()), missing)
        });
    }
}

fn keys(world: &World) {
    let archive = Archive::new(world, 1000);
    let mut registry = Registry::new(&world.cluster, 1);
    let anonymous = world.send(world.http.get(format!("http://{}/v2/", registry.host))).expect(401);
    assert_eq!(anonymous.headers["www-authenticate"], "Basic realm=\"Atoll\", charset=\"UTF-8\"");
    let bearer =
        world.http.get(format!("http://{}/v2/", registry.host)).bearer_auth(&world.cluster.ready.api_key);
    assert_eq!(world.send(bearer).expect(200).headers["docker-distribution-api-version"], "registry/2.0");
    let other = registry
        .url("x/manifests/v1")
        .replace(&registry.organization, "00000000-0000-4000-8000-000000000000");
    let other = world.http.get(other).bearer_auth(&world.cluster.ready.api_key);
    assert_eq!(error_code(&world.send(other)), (403, "DENIED".to_owned()));

    registry.credentials = format!("anybody:dtn_{}", "0".repeat(64));
    let rejected = registry.try_push(&archive.oci(), "refused:v1");

    assert!(!rejected.status.success());
    let stderr = String::from_utf8_lossy(&rejected.stderr);
    assert!(stderr.contains("unauthorized") || stderr.contains("authentication required"), "{stderr}");
    // The node drains the request body, so that the client can read the error.
    let upload =
        request(world, &registry, Method::POST, "refused/blobs/uploads/?digest=x").body(vec![0; 8 << 20]);
    assert_eq!(error_code(&world.send(upload)), (401, "UNAUTHORIZED".to_owned()));
    let no_host = world.preview(1, "v2", Method::GET, "/v2/");
    assert!(world.send(no_host).status >= 400, "preview hosts must not reach the registry");
}

fn foreign_digest(world: &World) {
    let (archive, registry) = (Archive::new(world, 1000), Registry::new(&world.cluster, EU[0]));
    registry.push(&archive.oci(), "private:v1");
    let tenant = Tenant::new(world, "digests");
    let create_snapshot = |key: &str, name: &str, mut body: Value| {
        let url = format!("{}/snapshots", world.cluster.api(EU[1]));
        body["name"] = json!(name);
        world.send(world.http.post(&url).bearer_auth(key).json(&body)).expect(200);
        let url = format!("{url}/{name}");
        let info = world.eventually(TIMEOUT, || {
            let info = world.send(world.http.get(&url).bearer_auth(key)).json();
            (!["pending", "pulling", "building"].contains(&info["state"].as_str().unwrap()), info)
        });
        world.send(world.http.delete(&url).bearer_auth(key));
        info
    };
    let image = format!("{}/private@{}", registry.host, archive.digest);

    let mut cases = vec![("pulled", json!({ "imageName": image }))];
    if world.cluster.runtime != Runtime::Docker {
        cases.push(("built", json!({ "buildInfo": { "dockerfileContent": format!("FROM {image}") } })));
    }
    for (name, body) in cases {
        let rejected = create_snapshot(&tenant.key, name, body);
        assert!(
            rejected["errorReason"].as_str().is_some_and(|error| error.contains("no node knows")),
            "{rejected}"
        );
    }
    let own = create_snapshot(&world.cluster.ready.api_key, "by-digest", json!({ "imageName": image }));
    assert_eq!(own["state"], "active", "{own}");
}

fn large(world: &World) {
    const BYTES: usize = 104 << 20;
    let (local, remote) = (Registry::new(&world.cluster, 2), Registry::new(&world.cluster, 1));
    let mut blob = vec![0u8; BYTES];
    rand::RngCore::fill_bytes(&mut rand::rng(), &mut blob);
    let digest = Digest::of(&blob);
    let peak = |node: usize| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", world.cluster.pid(node))).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a high-water mark");
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
    };
    let before = [peak(2), peak(1)];
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &blob).unwrap();

    // Upload like Docker: chunked, with `Expect: 100-continue`.
    let upload = world.send(request(world, &local, Method::POST, "big/blobs/uploads/")).expect(202);
    let upload_url = format!("http://{}{}", local.host, upload.headers["location"].to_str().unwrap());
    let curl = Command::new("curl")
        .args([
            "-sS",
            "-X",
            "PATCH",
            "-H",
            "Expect: 100-continue",
            "-H",
            "Transfer-Encoding: chunked",
            "-D",
            "-",
        ])
        .args(["-u", &local.credentials, "-T"])
        .args([file.path().as_os_str(), upload_url.as_ref()])
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&curl.stdout);
    assert!(stdout.contains("202 Accepted") && stdout.contains(&format!("0-{}", BYTES - 1)), "{stdout}");
    let (user, key) = local.credentials.split_once(':').unwrap();
    let finish = world.http.put(format!("{upload_url}?digest={digest}")).basic_auth(user, Some(key));
    world.send(finish).expect(201);

    let path = format!("big/blobs/{digest}");
    for registry in [&local, &remote] {
        let head = world.send(request(world, registry, Method::HEAD, &path)).expect(200);
        assert_eq!(head.headers["content-length"], BYTES.to_string());
        let got = world.block_on(async {
            let response = request(world, registry, Method::GET, &path).send().await.unwrap();
            response.bytes().await.expect("a whole body")
        });
        assert!(got == blob, "{} bytes", got.len());
        let part = request(world, registry, Method::GET, &path).header("range", "bytes=100000000-100000009");
        let part = world.block_on(async { part.send().await.unwrap() });
        assert_eq!(part.status(), 206);
        assert_eq!(part.headers()["content-range"], format!("bytes 100000000-100000009/{BYTES}"));
        let part = world.block_on(part.bytes()).unwrap();
        assert_eq!(&part[..], &blob[100_000_000..100_000_010]);
    }
    for (before, after) in before.into_iter().zip([peak(2), peak(1)]) {
        assert!(after < before + BYTES / 2, "a node's memory grew from {before} to {after}");
    }
}

fn push_access(world: &World) {
    let archive = Archive::new(world, 1000);
    let before = std::time::SystemTime::now();
    let granted = world.get(2, "/docker-registry/registry-push-access?regionId=eu").expect(200).json();
    let field = |name: &str| granted[name].as_str().expect(name).to_owned();
    let mut registry = Registry::new(&world.cluster, 2);
    assert_eq!(
        (field("registryUrl"), field("project")),
        (registry.host.clone(), registry.organization.clone())
    );
    let expires: String = field("expiresAt");
    assert!(expires.ends_with('Z') && before.elapsed().unwrap() < Duration::from_secs(30), "{expires}");

    registry.credentials = format!("{}:{}", field("username"), field("secret"));
    registry.push(&archive.oci(), "granted:20260131120000");

    assert_eq!(Registry::new(&world.cluster, 0).pull("granted:20260131120000"), archive.digest);
    assert_ne!(field("secret"), world.cluster.ready.api_key);
    let admin =
        world.http.post(format!("{}/cluster/tokens", world.cluster.api(0))).bearer_auth(field("secret"));
    world.send(admin.json(&serde_json::json!({ "ttlSeconds": 60, "uses": 1 }))).expect(403);
}

fn dead_node(world: &World) {
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Embedded, 3, "eu,eu,eu");
    let cluster = cluster.expect("the cluster starts");
    let archive = Archive::new(world, 1000);
    let registries = [0, 1, 2].map(|node| Registry::new(&cluster, node));
    let accept_replicas = |accept| {
        for node in [0, 2] {
            cluster.set_store_writable(node, accept).unwrap();
        }
    };
    // A push is replicated in the background, and a replica would keep the image available.
    accept_replicas(false);
    registries[1].push(&archive.oci(), "lost:v1");
    // Nodes cache the manifests that they serve, which a read-only store cannot do by itself.
    let manifest =
        |node: usize| cluster.node(node).data_dir.join("store/blobs/sha256").join(archive.digest.hex());
    for node in [0, 2] {
        std::fs::copy(manifest(1), manifest(node)).unwrap();
        let owner = manifest(node).parent().unwrap().metadata().unwrap().uid();
        chown(manifest(node), Some(owner), None).unwrap();
    }
    let path = "lost/manifests/v1";
    world.send(request(world, &registries[0], Method::GET, path)).expect(200);
    world.send(request(world, &registries[2], Method::GET, path)).expect(200);
    // Only the tag and the blobs are lost with the node.
    cluster.kill(1).unwrap();
    accept_replicas(true);

    for registry in [&registries[0], &registries[2]] {
        let start = Instant::now();
        let response = world.send(request(world, registry, Method::GET, path));
        assert_eq!(error_code(&response), (503, "UNAVAILABLE".to_owned()));
        let unreachable = &response.json()["errors"][0]["detail"]["unreachableNodes"][0];
        assert_eq!(*unreachable, cluster.node(1).id.as_str());
        assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
        let head = world.send(request(world, registry, Method::HEAD, path));
        assert_eq!(head.status, 404, "HEAD must return 404 so that clients can push again");
    }
    registries[2].push(&archive.oci(), "kept:v1");
    assert_eq!(registries[0].pull("kept:v1"), archive.digest, "other images must work while a node is down");

    cluster.restart(1).unwrap();
    world.eventually(TIMEOUT, || {
        let status =
            [0, 2].map(|node| world.send(request(world, &registries[node], Method::GET, path)).status);
        (status == [200, 200], status)
    });
    assert_eq!(registries[2].pull("lost:v1"), archive.digest);
}
