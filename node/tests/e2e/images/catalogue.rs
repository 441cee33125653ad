//! Tests snapshots of images from an external registry: a local instance of Debian's `docker-registry` with a
//! single user.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::TestCase;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] = &[
    ("private_registry_snapshot_works_on_every_node", private_image),
    ("failed_snapshot_reports_a_reason", failures),
    ("snapshot_names_are_validated_and_unique", names),
    ("registry_passwords_are_never_exposed", registries),
    ("imported_image_resolves_by_public_name_on_every_node", imported_image),
    ("pip_and_npm_install_onto_the_path", package_installs),
];

/// Tests for runtimes that support builds.
pub const BUILD_TESTS: &[TestCase] = &[("build_can_use_an_imported_base_image", imported_base_image)];

const USER: &str = "someone";
const PASSWORD: &str = "a secret";
const PULL_TIMEOUT: Duration = Duration::from_secs(60);

pub struct ExternalRegistry {
    process: Child,
    port: u16,
    dir: tempfile::TempDir,
}

impl ExternalRegistry {
    pub fn start() -> ExternalRegistry {
        let dir = tempfile::tempdir().unwrap();
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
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
            .expect("docker-registry is installed");
        let deadline = Instant::now() + Duration::from_secs(20);
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(Instant::now() < deadline, "docker-registry does not start");
            std::thread::sleep(Duration::from_millis(20));
        }
        ExternalRegistry { process, port, dir }
    }

    fn host(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Pushes an image with busybox, a user account, and `text` in `/etc/made-of`.
    fn push(&self, name: &str, text: &str, architecture: &str) -> String {
        let layout = self.dir.path().join("layout");
        let _ = fs::remove_dir_all(&layout);
        write_layout(&layout, text, architecture);
        self.upload(&layout, name, "--preserve-digests")
    }

    /// Pushes a gzip image with the files that `populate` adds, and gives the cluster access to it.
    pub fn push_compressed(&self, world: &World, name: &str, populate: impl FnOnce(&Path)) -> String {
        let layout = self.dir.path().join("compressed");
        populate(&layout.join("root"));
        write_layout(&layout, name, if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" });
        let login = json!({ "name": "external", "url": self.host(), "username": USER, "password": PASSWORD });
        post(world, 0, "/docker-registry", login, 201);
        self.upload(&layout, name, "--dest-compress-format=gzip")
    }

    fn upload(&self, layout: &Path, name: &str, option: &str) -> String {
        let reference = format!("{}/{name}", self.host());
        let output = Command::new("skopeo")
            .args(["copy", option, "--dest-tls-verify=false", "--dest-creds"])
            .arg(format!("{USER}:{PASSWORD}"))
            .args([format!("oci:{}:image", layout.display()), format!("docker://{reference}")])
            .output()
            .expect("skopeo is installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        reference
    }
}

impl Drop for ExternalRegistry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub fn write_layout(layout: &Path, text: &str, architecture: &str) {
    let root = layout.join("root");
    for dir in ["bin", "etc", "tmp", "home/user"] {
        fs::create_dir_all(root.join(dir)).unwrap();
    }
    fs::copy("/bin/busybox", root.join("bin/busybox")).expect("busybox-static is installed");
    for applet in ["sh", "cat", "echo", "id", "env", "sleep"] {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(applet)).unwrap();
    }
    fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\nuser:x:1000:1000::/home/user:/bin/sh\n")
        .unwrap();
    fs::write(root.join("etc/group"), "root:x:0:\nuser:x:1000:\n").unwrap();
    fs::write(root.join("etc/made-of"), text).unwrap();
    let tar = Command::new("tar")
        .args(["--sort=name", "--owner=0", "--group=0", "-C"])
        .arg(&root)
        .args(["-cf", "-", "."])
        .output()
        .unwrap();
    assert!(tar.status.success());
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs).unwrap();
    let put = |bytes: &[u8], media_type: &str| {
        let hex = hex::encode(Sha256::digest(bytes));
        fs::write(blobs.join(&hex), bytes).unwrap();
        json!({"mediaType": media_type, "digest": format!("sha256:{hex}"), "size": bytes.len()})
    };
    let layer = put(&tar.stdout, "application/vnd.oci.image.layer.v1.tar");
    let config = json!({
        "architecture": architecture, "os": "linux",
        "config": {"User": "user", "Env": ["MADE_OF=env", "PATH=/bin"], "Cmd": ["sleep", "infinity"]},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    });
    let config = put(config.to_string().as_bytes(), "application/vnd.oci.image.config.v1+json");
    let kind = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]});
    let mut manifest = put(manifest.to_string().as_bytes(), kind);
    manifest["annotations"] = json!({"org.opencontainers.image.ref.name": "image"});
    let index = json!({"schemaVersion": 2, "manifests": [manifest]});
    fs::write(layout.join("index.json"), index.to_string()).unwrap();
    fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion": "1.0.0"}"#).unwrap();
}

fn post(world: &World, node: usize, path: &str, body: Value, status: u16) -> Value {
    let response = world.api(node, Method::POST, path, Some(body)).expect(status);
    if response.body.is_empty() { Value::Null } else { response.json() }
}

/// Waits until the snapshot reaches a final state, and returns it as `node` reports it.
pub fn wait_for_snapshot(world: &World, node: usize, name: &str) -> Value {
    world.eventually(PULL_TIMEOUT, || {
        let snapshot = world.get(node, &format!("/snapshots/{name}")).expect(200).json();
        let state = snapshot["state"].as_str().expect("a state").to_owned();
        (!["pending", "pulling", "building"].contains(&state.as_str()), snapshot)
    })
}

fn credentials(world: &World, registry: &ExternalRegistry, password: &str) -> String {
    let body = json!({"name": "test", "url": format!("http://{}", registry.host()), "username": USER, "password": password});
    post(world, 0, "/docker-registry", body, 201)["id"].as_str().expect("an id").to_owned()
}

fn remove(world: &World, path: &str, status: u16) {
    world.api(2, Method::DELETE, path, None).expect(status);
}

fn private_image(world: &World) {
    let registry = ExternalRegistry::start();
    let image = registry.push("team/app:1", "a foreign image\n", "amd64");
    let credentials = credentials(world, &registry, PASSWORD);
    let request = json!({"name": "e2e/private:1", "imageName": image, "cpu": 2});
    let created = post(world, 0, "/snapshots", request.clone(), 200);
    assert_eq!((&created["general"], &created["imageName"]), (&json!(false), &json!(image)), "{created}");
    let path = "/snapshots/e2e%2Fprivate:1";

    let active = wait_for_snapshot(world, US, "e2e%2Fprivate:1");
    assert_eq!(active["state"], "active", "{active}");
    assert!(active["ref"].as_str().unwrap().contains("/team/app@sha256:"), "{active}");
    assert!(active["size"].as_f64().unwrap() > 0.0, "{active}");
    assert_eq!(active["entrypoint"], json!(["sleep", "infinity"]));
    assert_eq!(
        world.get(1, &format!("/snapshots/{}", created["id"].as_str().unwrap())).expect(200).json(),
        active
    );
    let listed = world.get(2, "/snapshots?name=E2E/Private").expect(200).json();
    assert_eq!(listed["items"][0]["name"], "e2e/private:1", "{listed}");

    // Use both regions, so that a node that did not pull the image has to fetch it.
    for node in [EU[0], US] {
        let sandbox = world.create_with(node, json!({"snapshot": "e2e/private:1"}));
        let output = world.exec(EU[1], &sandbox, "cat /etc/made-of; id -un; echo $MADE_OF");
        assert_eq!(output, (0, "a foreign image\nuser\nenv\n".into()));
        let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
        assert_eq!((&info["snapshot"], &info["cpu"]), (&json!("e2e/private:1"), &json!(2)), "{info}");
    }
    assert!(world.get(0, path).expect(200).json()["lastUsedAt"].is_string());

    post(world, 1, &format!("{path}/deactivate"), json!({}), 204);
    // A create uses the node's local replica, which this read brings up to date.
    assert_eq!(world.get(0, path).expect(200).json()["state"], "inactive");
    let rejected = post(world, 0, "/sandbox", json!({"snapshot": "e2e/private:1"}), 400);
    assert!(rejected["message"].as_str().unwrap().contains("inactive"), "{rejected}");
    assert_eq!(post(world, 2, &format!("{path}/activate"), json!({}), 200)["state"], "active");
    post(world, 2, &format!("{path}/activate"), json!({}), 400);
    let sandbox = world.create_with(1, json!({"snapshot": "e2e/private:1"}));

    post(world, 0, "/snapshots", request, 409);
    remove(world, path, 200);
    remove(world, path, 404);
    world.get(1, path).expect(404);
    post(world, 1, "/sandbox", json!({"snapshot": "e2e/private:1"}), 404);
    assert_eq!(
        world.exec(0, &sandbox, "cat /etc/made-of").0,
        0,
        "existing sandboxes must outlive the snapshot"
    );
    remove(world, &format!("/docker-registry/{credentials}"), 204);
}

fn failures(world: &World) {
    let registry = ExternalRegistry::start();
    let image = registry.push("team/app:1", "a foreign image\n", "amd64");
    let assert_fails = |name: &str, image: &str, expected: &str| {
        post(world, 0, "/snapshots", json!({"name": name, "imageName": image}), 200);
        let snapshot = wait_for_snapshot(world, 1, name);
        assert_eq!(snapshot["state"], "error", "{snapshot}");
        assert!(snapshot["errorReason"].as_str().unwrap().contains(expected), "{expected}: {snapshot}");
        let rejected = post(world, 0, "/sandbox", json!({"snapshot": name}), 400);
        assert!(rejected["message"].as_str().unwrap().contains(expected), "{rejected}");
        remove(world, &format!("/snapshots/{name}"), 200);
    };

    assert_fails("e2e-no-credentials", &image, "credentials");
    let wrong = credentials(world, &registry, "guess");
    assert_fails("e2e-wrong-password", &image, "refuses the credentials of someone");
    remove(world, &format!("/docker-registry/{wrong}"), 204);
    let right = credentials(world, &registry, PASSWORD);
    assert_fails("e2e-no-such-tag", &format!("{}/team/app:2", registry.host()), "has no 2");
    let foreign = registry.push("team/foreign:1", "for another machine\n", "s390x");
    assert_fails("e2e-another-machine", &foreign, "is for s390x");
    assert_fails(
        "e2e-no-such-host",
        "registry.invalid/app:1",
        "cannot fetch from the registry registry.invalid",
    );
    remove(world, &format!("/docker-registry/{right}"), 204);
}

/// Runs `atoll image …` against `node` and returns its stdout.
pub fn image(world: &World, node: usize, arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_atoll"))
        .arg("image")
        .args(arguments)
        .args(["--api-url", &world.cluster.api(node), "--api-key", &world.cluster.ready.api_key])
        .output()
        .unwrap();
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// The image names exist in no registry, so the imported images must be used.
fn imported_image(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    let layout = dir.path().join("layout");
    write_layout(&layout, "from a folder\n", "amd64");
    let layout_name = "docker.io/library/e2e-no-such-image:3.12";
    let imported = image(world, EU[0], &["import", layout.to_str().unwrap(), "--name", layout_name]);
    assert!(imported.starts_with(&format!("{layout_name}  sha256:")), "{imported}");
    // A second import neither copies nor uploads the layers, so it does not notice that the largest is damaged.
    let blobs = std::fs::read_dir(layout.join("blobs/sha256")).unwrap().map(|blob| blob.unwrap().path());
    let layer = blobs.max_by_key(|blob| blob.metadata().unwrap().len()).unwrap();
    std::fs::remove_file(&layer).unwrap();
    std::fs::File::create(&layer).unwrap().set_len(64 << 20).unwrap();
    let second_name = "docker.io/library/e2e-no-such-image-again:1";
    image(world, EU[1], &["import", layout.to_str().unwrap(), "--name", second_name]);
    // The same format as `docker save | gzip`, which includes the image's name.
    let layout = dir.path().join("another");
    write_layout(&layout, "from an archive\n", "amd64");
    let archive = dir.path().join("saved.tar");
    let saved = "registry.invalid:5000/team/e2e:1";
    let skopeo = Command::new("skopeo")
        .args(["copy", &format!("oci:{}:image", layout.display())])
        .arg(format!("docker-archive:{}:{saved}", archive.display()))
        .output()
        .expect("skopeo is installed");
    assert!(skopeo.status.success(), "{}", String::from_utf8_lossy(&skopeo.stderr));
    assert!(Command::new("gzip").arg(&archive).status().unwrap().success());
    image(world, EU[1], &["import", &format!("{}.gz", archive.display())]);

    let alias = "docker.io/library/e2e-no-such-image-alias:3";
    let tagged = image(world, US, &["tag", "e2e-no-such-image:3.12", alias]);
    assert_eq!(tagged, imported.replace(layout_name, alias));

    let listed = image(world, US, &["list"]);
    assert!(listed.contains(&tagged), "{listed}");
    assert!(listed.contains(&imported) && listed.contains(&format!("{saved}  sha256:")), "{listed}");
    for (name, image_name, text) in [
        ("e2e-folder", "e2e-no-such-image:3.12", "from a folder\n"),
        ("e2e-archive", saved, "from an archive\n"),
    ] {
        post(world, EU[2], "/snapshots", json!({"name": name, "imageName": image_name}), 200);
        assert_eq!(wait_for_snapshot(world, US, name)["state"], "active");
        for node in [EU[0], US] {
            let sandbox = world.create_with(node, json!({"snapshot": name}));
            assert_eq!(world.exec(EU[1], &sandbox, "cat /etc/made-of"), (0, text.into()));
        }
        remove(world, &format!("/snapshots/{name}"), 200);
    }
    for name in [layout_name, second_name, alias, saved] {
        image(world, EU[2], &["remove", name]);
    }
    let listed = image(world, US, &["list"]);
    assert!(!listed.contains("e2e-no-such-image") && !listed.contains(saved), "{listed}");
}

/// Sends the request that the SDKs generate for `image="…"`.
fn imported_base_image(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    let layout = dir.path().join("layout");
    write_layout(&layout, "to build on\n", "amd64");
    let name = "docker.io/library/e2e-no-such-base:1";
    image(world, EU[1], &["import", layout.to_str().unwrap(), "--name", name]);

    for node in [EU[0], US] {
        let request = json!({"buildInfo": {"dockerfileContent": "FROM e2e-no-such-base:1\n"}});
        let sandbox = world.create_and_wait(node, request);
        assert_eq!(world.exec(node, &sandbox, "cat /etc/made-of"), (0, "to build on\n".into()));
    }
    image(world, US, &["remove", name]);
}

/// Installs per user and, with sudo, system-wide. Both packages are created in the sandbox, because tests
/// must work offline.
fn package_installs(world: &World) {
    let setup = r#"set -e; mkdir -p /tmp/py /tmp/js
        echo 'def main(): print("from pip")' >/tmp/py/pytool.py
        echo 'from setuptools import setup; setup(name="pytool", version="1", py_modules=["pytool"], entry_points={"console_scripts": ["pytool=pytool:main"]})' >/tmp/py/setup.py
        echo '{"name": "jstool", "version": "1.0.0", "bin": {"jstool": "cli.js"}}' >/tmp/js/package.json
        printf '#!/usr/bin/env node\nconsole.log("from npm")\n' >/tmp/js/cli.js"#;
    let sandbox = world.create(EU[0]);
    assert_eq!(world.exec(EU[0], &sandbox, setup).0, 0);
    for (sudo, bin_dir) in [("", "/home/daytona/.local/bin"), ("sudo ", "/usr/local/bin")] {
        let install = format!(
            "({sudo}pip install -q --no-index --no-build-isolation /tmp/py && {sudo}npm install -g --offline /tmp/js) 2>&1"
        );
        let (code, output) = world.exec(EU[0], &sandbox, &install);
        assert_eq!(code, 0, "{output}");
        let check = "command -v pytool; command -v jstool; pytool; jstool";
        let expected = format!("{bin_dir}/pytool\n{bin_dir}/jstool\nfrom pip\nfrom npm\n");
        assert_eq!(world.exec(EU[0], &sandbox, check), (0, expected), "{sudo}");
        let remove = format!("({sudo}pip uninstall -q -y pytool && {sudo}npm uninstall -g jstool) 2>&1");
        let (code, output) = world.exec(EU[0], &sandbox, &remove);
        assert_eq!(code, 0, "{output}");
    }
}

fn names(world: &World) {
    for (body, expected) in [
        (json!({"name": "a", "imageName": "alpine"}), "latest"),
        (json!({"name": "a", "imageName": "alpine:latest"}), "latest"),
        (json!({"name": "a b", "imageName": "alpine:3"}), "name"),
        (json!({"name": "a", "imageName": "a b:3"}), "imageName"),
        (json!({"name": "a", "imageName": "alpine:3", "memory": 0}), "memory"),
        (json!({"name": "a", "imageName": "alpine:3", "regionId": "moon"}), "moon"),
        (
            json!({"name": "a", "imageName": format!("atoll.internal/{}/x:1", uuid::Uuid::nil())}),
            "your organization",
        ),
    ] {
        let rejected = post(world, 1, "/snapshots", body, 400);
        assert!(rejected["message"].as_str().unwrap().contains(expected), "{expected}: {rejected}");
    }
    let base = &world.cluster.ready.default_snapshot;
    post(world, 1, "/snapshots", json!({"name": base, "imageName": "alpine:3"}), 409);
    let info = world.get(2, &format!("/snapshots/{base}")).expect(200).json();
    assert_eq!((&info["general"], &info["state"]), (&json!(true), &json!("active")));
    world.get(2, "/snapshots/no-such-snapshot").expect(404);
}

fn registries(world: &World) {
    let request = json!({"name": "mine", "url": "https://r.example:5000/v2/", "username": "u", "password": "hush-hush"});
    let created = post(world, 0, "/docker-registry", request, 201);
    let path = format!("/docker-registry/{}", created["id"].as_str().unwrap());
    assert_eq!(world.get(US, &path).expect(200).json(), created);
    let listed = world.get(1, "/docker-registry").expect(200);
    assert!(listed.body.contains("r.example") && !listed.body.contains("hush"), "{}", listed.body);

    let patch = |body: Value| world.api(2, Method::PATCH, &path, Some(body));
    let elsewhere = json!({"name": "mine", "url": "https://evil.example", "username": "u"});
    assert!(patch(elsewhere).expect(400).body.contains("password"));
    let renamed = json!({"name": "renamed", "url": "https://r.example:5000", "username": "v"});
    assert_eq!(patch(renamed).expect(200).json()["name"], "renamed");
    assert_eq!(world.get(0, &path).expect(200).json()["username"], "v");

    remove(world, &path, 204);
    world.get(0, &path).expect(404);
    assert!(!world.cluster.logs().contains("hush"), "the password must not be logged");
}
