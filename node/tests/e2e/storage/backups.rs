//! A cluster backup saves or names all user data, and a restore skips only what is damaged.

mod schedule;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::durability::cluster::{Cluster, TIMEOUT};
use crate::catch_panic;

const ATOLL: &str = env!("CARGO_BIN_EXE_atoll");
/// The layers that the tests write are smaller than this, and those of the base image are larger.
const MAX_LAYER_BYTES: u64 = 1 << 20;
const WAITING: &str = "for unreachable nodes";

pub fn tests() -> Vec<Trial> {
    let test = |suite: Suite, name: &str, body: fn()| {
        suite.test(&format!("backups::{name}"), move || catch_panic(body))
    };
    vec![
        test(Suite::Default, "writes_since_the_last_restore_point_are_included", latest_writes),
        test(Suite::Default, "a_schedule_needs_a_directory_that_all_nodes_share", schedule::to_a_directory),
        test(Suite::Faults, "each_scheduled_backup_checks_its_directory", schedule::lost_mount),
        test(Suite::Faults, "every_kind_of_data_is_saved_or_named", every_kind_of_data),
        test(Suite::Faults, "a_schedule_survives_its_leader_and_is_restored_from_s3", schedule::to_a_bucket),
        test(Suite::Faults, "corrupt_replicas_are_replaced_or_named", corrupt_replicas),
        test(Suite::Faults, "access_settings_survive_crashes_and_a_restore", access_settings),
        test(Suite::Faults, "a_lost_region_is_restored_into_the_surviving_cluster", lost_region),
        test(Suite::Faults, "a_backup_waits_for_a_region_that_returns", short_outage),
        test(Suite::Faults, "a_backup_waits_for_a_region_that_is_down_at_its_start", outage_at_the_start),
    ]
}

struct BackupFile {
    dir: tempfile::TempDir,
    path: String,
    passphrase: String,
}

impl BackupFile {
    fn new() -> BackupFile {
        let dir = tempfile::tempdir().unwrap();
        let [path, passphrase] =
            ["backup", "passphrase"].map(|name| format!("{}/{name}", dir.path().display()));
        fs::write(&passphrase, "correct horse").unwrap();
        BackupFile { dir, path, passphrase }
    }

    /// Backs up the cluster through one of its initial nodes.
    fn write(&self, cluster: &Cluster, node: usize) -> (bool, String) {
        run(&mut self.command(cluster, node))
    }

    /// Starts a backup, and returns its messages too.
    fn spawn(&self, cluster: &Cluster, node: usize) -> (Child, impl Iterator<Item = String> + use<>) {
        let mut backup =
            self.command(cluster, node).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let messages = BufReader::new(backup.stderr.take().unwrap()).lines().map(Result::unwrap);
        (backup, messages)
    }

    fn command(&self, cluster: &Cluster, node: usize) -> Command {
        let dev = &cluster.world.cluster;
        let mut command = Command::new(ATOLL);
        command
            .args(["cluster", "backup", &self.path, "--passphrase-file", &self.passphrase])
            .env("DAYTONA_API_URL", dev.api(node))
            .env("DAYTONA_API_KEY", &dev.ready.api_key);
        command
    }

    fn is_receiving_base_image(&self) -> bool {
        let mut entries = fs::read_dir(&self.dir).unwrap().flatten();
        entries.any(|entry| entry.metadata().is_ok_and(|metadata| metadata.len() > MAX_LAYER_BYTES))
    }

    fn restore_arguments(&self) -> [&str; 7] {
        ["cluster", "restore", &self.path, "--passphrase-file", &self.passphrase, "--region", "eu"]
    }

    fn dry_run(&self) -> (bool, String) {
        run(Command::new(ATOLL).args(self.restore_arguments()).arg("--dry-run"))
    }

    /// Replaces all nodes with one that is restored from this file.
    fn restore(&self, cluster: &mut Cluster) {
        while let Some(name) = cluster.nodes.first().map(|node| node.name.clone()) {
            cluster.kill(&name);
        }
        cluster.add(&self.restore_arguments()).unwrap();
    }
}

/// Returns whether the command has succeeded, and all of its output.
fn run(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Creates a sandbox without periodic checkpoints, whose file has the content `NAME-content`.
fn create(cluster: &Cluster, name: &str, mut body: Value) -> String {
    body["name"] = name.into();
    body["labels"] = json!({ "atoll/checkpoint-interval": "0" });
    let id = cluster.create(body);
    cluster.exec(&id, &format!("printf {name}-content > file"));
    id
}

#[track_caller]
fn assert_file(cluster: &Cluster, id: &str, expected: &str) {
    cluster.world.eventually(TIMEOUT, || {
        let sandbox = cluster.sandbox(id);
        if sandbox["desiredState"] != "started" {
            cluster.try_post(&format!("/api/sandbox/{id}/start"), &json!({}));
        }
        (sandbox["state"] == "started", sandbox)
    });
    assert_eq!(cluster.exec(id, "cat file"), expected);
}

/// Flips a bit in each layer on the node that contains `text`, and returns whether there was one.
fn corrupt(cluster: &Cluster, node: usize, text: &str) -> bool {
    let mut is_found = false;
    for entry in fs::read_dir(cluster.world.cluster.node(node).data_dir.join("store/blobs/sha256")).unwrap() {
        let path = entry.unwrap().path();
        if path.metadata().is_ok_and(|metadata| metadata.len() <= MAX_LAYER_BYTES)
            && let Ok(mut blob) = fs::read(&path)
            && let Some(offset) = blob.windows(text.len()).position(|window| window == text.as_bytes())
        {
            blob[offset] ^= 1;
            fs::write(&path, blob).unwrap();
            is_found = true;
        }
    }
    is_found
}

/// Writes an OCI layout with one image, and returns the digest of its layer.
fn write_layout(dir: &Path) -> String {
    fs::create_dir_all(dir.join("blobs/sha256")).unwrap();
    let blob = |kind: &str, content: &[u8]| {
        let hex = hex::encode(Sha256::digest(content));
        fs::write(dir.join("blobs/sha256").join(&hex), content).unwrap();
        let media_type = format!("application/vnd.oci.image.{kind}");
        json!({ "mediaType": media_type, "digest": format!("sha256:{hex}"), "size": content.len() })
    };
    let layer = blob("layer.v1.tar", &[0; 1024]);
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let rootfs = json!({ "type": "layers", "diff_ids": [layer["digest"]] });
    let config = json!({ "os": "linux", "architecture": architecture, "rootfs": rootfs });
    let config = blob("config.v1+json", config.to_string().as_bytes());
    let manifest = json!({ "schemaVersion": 2, "config": config, "layers": [layer] });
    let manifest = blob("manifest.v1+json", manifest.to_string().as_bytes());
    fs::write(dir.join("index.json"), json!({ "schemaVersion": 2, "manifests": [manifest] }).to_string())
        .unwrap();
    fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
    layer["digest"].as_str().unwrap().to_owned()
}

fn latest_writes() {
    let dev = DevCluster::start(Path::new(ATOLL), Runtime::Gvisor, 2, "eu,us").unwrap();
    let (mut cluster, file) = (Cluster::new(dev), BackupFile::new());
    cluster.post("/api/volumes", json!({ "name": "shared", "labels": { "atoll/checkpoint-interval": "0" } }));
    let id = create(&cluster, "old", json!({ "volumes": [{ "volumeId": "shared", "mountPath": "/data" }] }));
    cluster.exec(&id, "printf old > /data/file");
    cluster.act(&id, "backup");
    cluster.exec(&id, "printf new | tee file > /data/file");

    let (_, warning) = cluster.atoll(&[
        "cluster",
        "backup",
        &file.path,
        "--passphrase-file",
        &file.passphrase,
        "--dry-run",
        "--no-disks",
    ]);
    assert!(warning.contains("restores no sandboxes"), "{warning}");

    // This node is in the other region.
    let (is_complete, output) = file.write(&cluster, 1);

    assert!(is_complete, "{output}");
    file.restore(&mut cluster);
    assert_file(&cluster, &id, "new");
    assert_eq!(cluster.exec(&id, "cat /data/file"), "new");
    root_administers_without_a_login(&cluster);
}

fn root_administers_without_a_login(cluster: &Cluster) {
    let (node, home) = (&cluster.nodes[0], tempfile::tempdir().unwrap());
    let as_root = |arguments: &str| {
        let mut command = Command::new(ATOLL);
        command.env_clear().env("HOME", home.path()).env("ATOLL_DATA_DIR", &node.data_dir);
        run(command.args(arguments.split(' ')))
    };

    let (has_status, status) = as_root("status");
    let (has_key, key) = as_root("key create rescue --administrator");

    assert!(has_status && status.contains(&node.name), "{status}");
    assert!(has_key, "{key}");
    assert!(as_root("env").1.contains("there is no API key"));
    let request = cluster.world.http.get(format!("{}/api/cluster/credentials", node.http));
    assert_eq!(cluster.world.send(request.bearer_auth(key.lines().next().unwrap())).status, 200);
    let organization = &cluster.world.cluster.ready.organization_id;
    let actor = format!("login of root on {}", node.name);
    for filter in ["action=local_login", "targetId=rescue"] {
        cluster.world.eventually(TIMEOUT, || {
            let log = cluster.get(&format!("/api/audit/organizations/{organization}?{filter}"));
            (log["items"][0]["actorEmail"] == actor.as_str(), log)
        });
    }
}

fn lost_region() {
    // The first node is the cluster's only voter.
    let dev = DevCluster::start(Path::new(ATOLL), Runtime::Gvisor, 2, "us,eu").unwrap();
    let (mut cluster, file) = (Cluster::new(dev), BackupFile::new());
    let id = create(&cluster, "web", json!({ "target": "eu" }));
    let issue = |cluster: &Cluster, route: &str| {
        let link = cluster.get(&format!("/api/sandbox/{id}/ports/8000/{route}"));
        link["token"].as_str().unwrap().to_owned()
    };
    let ssh = cluster.act(&id, "ssh-access");
    let signed = issue(&cluster, "signed-preview-url?expiresInSeconds=3600");
    let earlier = issue(&cluster, "preview-url");
    let key = cluster.post("/api/api-keys", json!({ "name": "revoked" }));
    let (is_complete, output) = file.write(&cluster, 0);
    assert!(is_complete, "{output}");
    cluster.call(Method::DELETE, "/api/api-keys/revoked", None);
    // This revokes the SSH token and the preview token.
    cluster.call(Method::POST, &format!("/api/v2/sandboxes/{id}/signing-key/rotate"), None);
    let later = issue(&cluster, "preview-url");

    // The node's runner keeps the sandbox running.
    cluster.kill("n2");
    let (report, _) = cluster.atoll(&["cluster", "remove-node", "--force", "--dry-run", "n2"]);
    assert!(report.contains("an unknown number of sandboxes"), "{report}");
    cluster.atoll(&["cluster", "remove-node", "--force", "n2"]);
    let (peer, token) = (cluster.nodes[0].mesh.clone(), cluster.join_token());
    let join = ["--peer", peer.as_str(), "--token", token.as_str()];
    cluster.add(&[&file.restore_arguments()[..], &join[..]].concat()).unwrap();

    assert_file(&cluster, &id, "web-content");
    let status = |subject: &str, token: &str| {
        let request = cluster.world.preview(0, &format!("8000-{subject}"), Method::GET, "/");
        cluster.world.send(request.header("x-daytona-preview-token", token)).status
    };
    assert_eq!([status(&signed, ""), status(&id, &earlier), status(&id, &later)], [401; 3]);
    assert_eq!(status(&id, &issue(&cluster, "preview-url")), 502, "nothing listens on the port");
    let validate = format!("/api/sandbox/ssh-access/validate?token={}", ssh["token"].as_str().unwrap());
    assert_eq!(cluster.get(&validate)["valid"], false);
    // The remaining requests go to the restored node.
    cluster.nodes.reverse();
    let url = cluster.request(Method::GET, "/api/sandbox").build().unwrap().url().clone();
    cluster.world.send(cluster.world.http.get(url).bearer_auth(key["value"].as_str().unwrap())).expect(401);

    let dev = &cluster.world.cluster;
    dev.restart(1).unwrap();
    cluster.world.eventually(TIMEOUT, || {
        let log = fs::read_to_string(dev.node(1).data_dir.join("node.log")).unwrap();
        (log.contains("stopped a sandbox of this removed node"), "the old node stops its sandbox")
    });
    assert_file(&cluster, &id, "web-content");
}

fn short_outage() {
    let dev = DevCluster::start(Path::new(ATOLL), Runtime::Embedded, 2, "us,eu").unwrap();
    let (cluster, file) = (Cluster::new(dev), BackupFile::new());
    // One of the disks follows the base image in the backup.
    for name in ["first", "second"] {
        create(&cluster, name, json!({ "target": "eu" }));
    }
    let (mut backup, mut messages) = file.spawn(&cluster, 0);
    while !file.is_receiving_base_image() {
        assert_eq!(backup.try_wait().unwrap(), None, "{:?}", Vec::from_iter(messages));
        std::thread::sleep(Duration::from_millis(5));
    }

    cluster.world.cluster.kill(1).unwrap();
    let has_waited = messages.any(|line| line.ends_with(WAITING));
    cluster.world.cluster.restart(1).unwrap();

    let remaining = Vec::from_iter(messages);
    assert!(backup.wait().unwrap().success() && has_waited, "{remaining:?}");
    let (is_intact, report) = file.dry_run();
    assert!(is_intact, "{report}");
}

fn outage_at_the_start() {
    let dev = DevCluster::start(Path::new(ATOLL), Runtime::Gvisor, 2, "us,eu").unwrap();
    let (mut cluster, file) = (Cluster::new(dev), BackupFile::new());
    let id = create(&cluster, "web", json!({ "target": "eu" }));
    let dev = &cluster.world.cluster;
    dev.kill(1).unwrap();

    let (mut backup, mut messages) = file.spawn(&cluster, 0);
    let has_waited = messages.any(|line| line.ends_with(WAITING));
    // The node that serves the backup restarts too.
    dev.kill(0).unwrap();
    dev.restart(0).unwrap();
    dev.restart(1).unwrap();

    let remaining = Vec::from_iter(messages);
    assert!(backup.wait().unwrap().success() && has_waited, "{remaining:?}");
    file.restore(&mut cluster);
    assert_file(&cluster, &id, "web-content");
}

fn every_kind_of_data() {
    let (mut cluster, file) = (Cluster::start("eu"), BackupFile::new());
    let layout = tempfile::tempdir().unwrap();
    let layer = write_layout(layout.path());
    cluster.atoll(&["image", "import", layout.path().to_str().unwrap(), "--name", "imported:1"]);
    let images = cluster.atoll(&["image", "list"]).0;
    assert!(images.contains("imported"), "{images}");
    cluster.post("/api/volumes", json!({ "name": "shared" }));
    let running =
        create(&cluster, "running", json!({ "volumes": [{ "volumeId": "shared", "mountPath": "/data" }] }));
    cluster.exec(&running, "printf volume-content > /data/file");
    let [paused, archived] = ["paused", "archived"].map(|name| create(&cluster, name, json!({})));
    cluster.act(&paused, "pause");
    cluster.post(&format!("/api/sandbox/{archived}/snapshot"), json!({ "name": "saved" }));
    let fork = cluster.act(&archived, "fork")["id"].as_str().unwrap().to_owned();
    cluster.wait_for(&fork, "started");
    cluster.exec(&fork, "printf fork-content > file");
    cluster.act(&fork, "stop");
    cluster.act(&archived, "stop");
    cluster.act(&archived, "archive");
    cluster.wait_for(&archived, "archived");
    assert_eq!(cluster.sandbox(&running)["backupState"], "None");
    // A sandbox that cannot be created has nothing to lose.
    cluster.try_post("/api/sandbox", &json!({ "name": "failed", "user": "missing" }));
    cluster.wait_for("failed", "error");

    let (is_complete, output) = file.write(&cluster, 0);
    assert!(is_complete, "{output}");

    let linked = cluster.create(json!({ "linkedSandbox": running, "autoDeleteInterval": 0 }));
    let (is_complete, output) = file.write(&cluster, 0);
    assert!(!is_complete && output.contains(&linked) && !output.contains(&running), "{output}");

    file.restore(&mut cluster);
    for (id, name) in [(&running, "running"), (&paused, "paused"), (&archived, "archived"), (&fork, "fork")] {
        assert_file(&cluster, id, &format!("{name}-content"));
    }
    assert_eq!(cluster.exec(&running, "cat /data/file"), "volume-content");
    assert_file(&cluster, &cluster.create(json!({ "snapshot": "saved" })), "archived-content");
    assert_eq!(cluster.atoll(&["image", "list"]).0, images);
    let blob = cluster.request(Method::GET, &format!("/v2/docker.io/library/imported/blobs/{layer}"));
    assert_eq!(cluster.world.send(blob).expect(200).body.len(), 1024);
}

/// Egress rule sets, SSH tokens, and the cluster's domain and settings.
fn access_settings() {
    const RULE_SET: &str = "/api/egress-rule-sets/shared";
    const DOMAIN: &str = "/api/cluster/domain";
    let (mut cluster, file) = (Cluster::start("eu,eu,eu"), BackupFile::new());
    // Kills every node as soon as the request has succeeded.
    let write = |method: Method, path: &str, body: Option<Value>| {
        let response = cluster.call(method, path, body);
        let dev = &cluster.world.cluster;
        dev.kill_all(&[0, 1, 2]).unwrap();
        (0..3).for_each(|node| dev.restart(node).unwrap());
        let _status = cluster.world.eventually(TIMEOUT, || {
            let response = cluster.world.try_send(cluster.request(Method::GET, "/api/sandbox"));
            let status = response.map(|response| response.status);
            (matches!(status, Ok(200)), status)
        });
        response
    };
    write(Method::PUT, RULE_SET, Some(json!({ "rules": ["deny a.example"] })));
    write(Method::PATCH, RULE_SET, Some(json!({ "add": ["deny b.example"] })));
    let id = create(&cluster, "user", json!({ "egressPolicy": { "rules": ["include shared"] } }));
    let tokens = format!("/api/sandbox/{id}/ssh-access");
    let revoked = cluster.post(&format!("{tokens}?concurrent=true"), json!({}));
    let kept = write(Method::POST, &format!("{tokens}?concurrent=true"), None);
    write(Method::DELETE, &format!("{tokens}/{}", revoked["id"].as_str().unwrap()), None);
    let login = json!({ "login.issuer": "https://login.example", "login.client_id": "c", "login.client_secret": "s" });
    cluster.call(Method::PATCH, "/api/cluster/config", Some(json!({ "set": login })));
    write(Method::PUT, DOMAIN, Some(json!({ "name": "sandboxes.example" })));
    let check = |cluster: &Cluster, valid_tokens: &[&Value]| {
        let mut rules: Vec<String> = serde_json::from_value(cluster.get(RULE_SET)["rules"].take()).unwrap();
        rules.sort();
        assert_eq!(rules, ["deny a.example", "deny b.example"]);
        let secret = json!({ "key": "login.client_secret", "value": "(set)", "stored": true });
        assert!(cluster.get("/api/cluster/config").as_array().unwrap().contains(&secret));
        assert_eq!(cluster.get("/api/config")["oidc"]["issuer"], "https://login.example");
        let listed = cluster.get(&tokens);
        assert_eq!(Vec::from_iter(listed.as_array().unwrap().iter().map(|token| &token["id"])), valid_tokens);
        assert_eq!(cluster.get(DOMAIN)["settings"]["name"], "sandboxes.example");
        assert_file(cluster, &id, "user-content");
    };
    check(&cluster, &[&kept["id"]]);

    let (is_complete, output) = file.write(&cluster, 0);
    assert!(is_complete, "{output}");
    file.restore(&mut cluster);

    check(&cluster, &[]);
}

fn corrupt_replicas() {
    let (mut cluster, file) = (Cluster::start("eu,eu,eu"), BackupFile::new());
    cluster.post("/api/volumes", json!({ "name": "shared" }));
    let user =
        create(&cluster, "user", json!({ "volumes": [{ "volumeId": "shared", "mountPath": "/data" }] }));
    cluster.exec(&user, "printf volume-content > /data/file");
    let [repaired, lost, rewound] =
        ["repaired", "lost", "rewound"].map(|name| create(&cluster, name, json!({})));
    cluster.post(&format!("/api/sandbox/{rewound}/checkpoints"), json!({ "name": "earlier" }));
    cluster.exec(&rewound, "printf later-content > file");
    for id in [&user, &repaired, &lost, &rewound] {
        cluster.act(id, "stop");
    }

    let through = (0..3).find(|node| corrupt(&cluster, *node, "repaired-content")).unwrap();
    let (is_complete, output) = file.write(&cluster, through);
    assert!(is_complete, "{output}");
    let (is_intact, output) = file.dry_run();
    assert!(is_intact && output.contains("intact and would restore 5 sandboxes"), "{output}");

    for text in ["lost-content", "later-content", "volume-content"] {
        cluster
            .world
            .eventually(TIMEOUT, || ((0..3).filter(|node| corrupt(&cluster, *node, text)).count() > 0, text));
    }
    let (is_complete, output) = file.write(&cluster, through);
    assert!(!is_complete && output.contains("backup.previous-1"), "{output}");
    let (_, report) = file.dry_run();
    assert!(
        report.contains("would restore 3 sandboxes") && report.contains("\n2 sandboxes cannot"),
        "{report}"
    );
    for output in [&output, &report] {
        let named =
            [lost.as_str(), &rewound, "volume shared", &repaired, &user].map(|name| output.contains(name));
        assert_eq!(named, [true, true, true, false, false], "{output}");
    }

    file.restore(&mut cluster);
    assert_file(&cluster, &repaired, "repaired-content");
    assert_file(&cluster, &rewound, "rewound-content");
    assert_file(&cluster, &user, "user-content");
    assert_eq!(cluster.exec(&user, "ls /data"), "");
    cluster.world.send(cluster.request(Method::GET, &format!("/api/sandbox/{lost}"))).expect(404);
}
