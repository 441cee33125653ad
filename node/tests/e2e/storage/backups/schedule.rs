//! Scheduled backups to a directory and to an S3 server.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use reqwest::Method;
use serde_json::{Value, json};

use super::{ATOLL, BackupFile, Cluster, TIMEOUT, assert_file, create, run};

const PATH: &str = "/api/cluster/backup-schedule";
/// Allows for the interval, and for one backup that the loss of a node interrupts.
const NEXT_BACKUP_TIMEOUT: Duration = Duration::from_secs(400);

/// A backup directory, and a program that runs `atoll` with a disk of its own at that path.
struct Storage {
    dir: tempfile::TempDir,
    unshared_atoll: tempfile::TempPath,
}

impl Storage {
    fn new() -> Storage {
        let dir = tempfile::tempdir().unwrap();
        let unshared_atoll = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let command = format!("mount -t tmpfs tmpfs {} && exec \"$@\"", dir.path().display());
        let script = format!("#!/bin/sh\nexec unshare --mount sh -c '{command}' sh {ATOLL} \"$@\"\n");
        fs::write(&unshared_atoll, script).unwrap();
        chmod(&unshared_atoll, 0o755);
        chmod(dir.path(), 0o777);
        Storage { dir, unshared_atoll }
    }

    /// Returns the status and the body, once the node is available.
    fn schedule(&self, cluster: &Cluster, node: usize) -> (u16, String) {
        let settings = json!({ "destination": { "url": self.dir.path() }, "intervalMinutes": 1, "keep": 9 });
        let body = json!({ "settings": settings, "secrets": { "passphrase": "correct horse" } });
        let (world, dev) = (&cluster.world, &cluster.world.cluster);
        world.eventually(TIMEOUT, || {
            let request = world.http.put(format!("{}{PATH}", dev.node(node).http));
            let response = world.try_send(request.bearer_auth(&dev.ready.api_key).json(&body));
            let outcome = response.map_or((503, String::new()), |response| (response.status, response.body));
            (outcome.0 != 503, outcome)
        })
    }

    fn files(&self) -> usize {
        fs::read_dir(&self.dir).unwrap().count()
    }
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

pub(super) fn to_a_directory() {
    let (cluster, storage) = (Cluster::start("eu,eu"), Storage::new());
    let assert_refused = |node: usize, expected: &str| {
        let (status, body) = storage.schedule(&cluster, node);
        assert!(status == 400 && body.contains(expected), "{status}: {body}");
        assert_eq!(storage.files(), 0, "the check leaves no files");
    };
    let restart_as = |atoll: &Path| {
        cluster.world.cluster.stop(1).unwrap();
        cluster.world.cluster.restart_as(1, atoll).unwrap();
    };
    let warns = || cluster.atoll(&["status", "--output", "table"]).1.contains("No backups are scheduled");
    assert!(warns());
    cluster.atoll(&["cluster", "config", "set", "backups_optional=true"]);
    assert!(!warns());
    cluster.atoll(&["cluster", "config", "unset", "backups_optional"]);

    chmod(storage.dir.path(), 0o555);
    assert_refused(0, "n1 cannot write to it");
    chmod(storage.dir.path(), 0o777);
    restart_as(&storage.unshared_atoll);
    assert_refused(1, "n1 does not share it");
    assert_refused(0, "n2 does not share it");
    assert!(warns());

    restart_as(Path::new(ATOLL));
    assert_eq!(storage.schedule(&cluster, 1).0, 204);
    cluster.world.eventually(TIMEOUT, || (!warns(), ()));
}

pub(super) fn lost_mount() {
    let (cluster, storage) = (Cluster::start("eu,eu,eu"), Storage::new());
    let dev = &cluster.world.cluster;
    let wait_for_attempt = |outcome: &str, problem: &str| {
        cluster.world.eventually(NEXT_BACKUP_TIMEOUT, || {
            let attempt = cluster.get(PATH)["lastAttempt"].take();
            let has_problem = attempt["problem"].as_str().is_some_and(|text| text.contains(problem));
            (attempt["outcome"] == outcome && has_problem, attempt)
        });
    };
    cluster.wait_for_voters();
    dev.stop(2).unwrap();
    assert_eq!(storage.schedule(&cluster, 0).0, 204, "a node that is down does not prevent backups");

    dev.restart_as(2, &storage.unshared_atoll).unwrap();
    wait_for_attempt("complete", "n3 does not share it");

    dev.stop(1).unwrap();
    dev.restart_as(1, &storage.unshared_atoll).unwrap();
    wait_for_attempt("failed", "does not share it");
}

pub(super) fn to_a_bucket() {
    let (mut cluster, file) = (Cluster::start_on_gvisor(3), BackupFile::new());
    let dir = tempfile::tempdir().unwrap();
    let service = S3::start(dir.path()).unwrap();
    let options = format!(
        "s3://{BUCKET}/nightly --endpoint {} --access-key-id {ACCESS_KEY_ID} --secret-key-file {} --passphrase-file {}",
        service.endpoint(),
        file.path,
        file.passphrase
    );
    let set = |secret_key: &str| {
        fs::write(&file.path, secret_key).unwrap();
        run(Command::new(ATOLL)
            .args(format!("cluster backup-schedule set {options} --every 1m --keep 1").split(' '))
            .env("DAYTONA_API_URL", cluster.world.cluster.api(0))
            .env("DAYTONA_API_KEY", &cluster.world.cluster.ready.api_key))
    };
    cluster.wait_for_voters();
    let id = create(&cluster, "web", json!({}));

    let (has_succeeded, output) = set("mistyped");
    assert!(!has_succeeded && output.contains("list the bucket"), "{output}");
    let (_, warnings) = cluster.atoll(&["status", "--output", "table"]);
    assert!(warnings.contains("backup: never") && warnings.contains("had a problem"), "{warnings}");

    let (has_succeeded, output) = set(SECRET_KEY);
    assert!(has_succeeded, "{output}");
    let first = cluster.get(PATH);
    assert!(!first.to_string().contains(SECRET_KEY), "{first}");
    let metrics = cluster.world.send(cluster.request(Method::GET, "/metrics")).body;
    assert!(metrics.contains("\natoll_backup_interval_seconds 60"), "{metrics}");

    cluster.atoll(&["cluster", "rotate", "secret"]);
    cluster.exec(&id, "printf newer > file");
    cluster.act(&id, "backup");
    let leader = cluster.node_name(&cluster.get("/api/cluster")["groups"][0]["leader"]).unwrap();
    cluster.kill(&leader);
    let interrupted = cluster.get(PATH)["lastAttempt"]["startedAt"].clone();
    cluster.world.eventually(NEXT_BACKUP_TIMEOUT, || {
        let schedule: Value = cluster.get(PATH);
        (schedule["health"]["lastSuccessAt"].as_str() > interrupted.as_str(), schedule)
    });
    while let Some(name) = cluster.nodes.first().map(|node| node.name.clone()) {
        cluster.kill(&name);
    }
    assert_eq!(service.objects("nightly/atoll-").len(), 1);

    cluster.add(&format!("cluster restore {options}").split(' ').collect::<Vec<_>>()).unwrap();

    assert_file(&cluster, &id, "newer");
    assert_eq!(cluster.get(PATH)["health"]["paused"], true);
    cluster.atoll(&["cluster", "backup-schedule", "disable"]);
    assert!(cluster.get("/api/cluster")["backups"].is_null());
}
