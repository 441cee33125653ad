//! Scheduled backups to an S3 server.

use std::fs;
use std::process::Command;
use std::time::Duration;

use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use reqwest::Method;
use serde_json::{Value, json};

use super::{ATOLL, BackupFile, Cluster, assert_file, create, run};

const PATH: &str = "/api/cluster/backup-schedule";
/// Allows for the interval, and for one backup that the loss of a node interrupts.
const NEXT_BACKUP_TIMEOUT: Duration = Duration::from_secs(400);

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
