//! Tests mounting buckets from an external S3 service.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use atoll_api::buckets::{BucketAccess, BucketMount};
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Desired, VolumeMount};
use atoll_reconciler::ReportKind;
use atoll_runtime::Runtime;
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use rustix::process::{Pid, Signal, kill_process};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::{eventually, incarnation, sandbox, spec};

pub const TESTS: &[TestCase] = &[
    ("shared_bucket_maps_ownership_per_sandbox", shared_bucket),
    ("bucket_mount_failure_reports_reason", mount_failures),
    ("hung_or_killed_bucket_client_does_not_block_lifecycle", hung_client),
];

const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);
/// More open files than the kernel closes on its own before the unmount.
const OPEN_FILES: u32 = 40;

struct Service {
    s3: S3,
    dir: PathBuf,
}

impl Service {
    fn start(host: &Host) -> Service {
        let dir = host.dir.path().join("s3");
        fs::create_dir_all(&dir).unwrap();
        Service { s3: S3::start(&dir).unwrap(), dir }
    }

    fn mount(&self, path: &str, sub_path: &str) -> BucketMount {
        let access = BucketAccess {
            endpoint: self.s3.endpoint().parse().unwrap(),
            region: "us-east-1".into(),
            bucket: BUCKET.into(),
            prefix: "some/where".into(),
            read_only: false,
            access_key_id: ACCESS_KEY_ID.into(),
            secret_access_key: SECRET_KEY.into(),
        };
        let (path, sub_path) = (path.to_owned(), sub_path.to_owned());
        let mount =
            VolumeMount { volume: sandbox(99), name: "data".into(), path, sub_path, read_only: false };
        BucketMount { mount, access: Some(access) }
    }

    fn object(&self, key: &str) -> PathBuf {
        self.dir.join(BUCKET).join("some/where").join(key)
    }
}

fn spec_with_bucket(user: &str, bucket: BucketMount) -> RunnerSpec {
    RunnerSpec { user: user.into(), buckets: vec![bucket], ..spec(IMAGE) }
}

/// Returns the rclone processes that serve this test's buckets.
fn rclones(service: &Service) -> Vec<Pid> {
    let endpoint = service.s3.endpoint();
    let pids =
        fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let is_ours = |pid: &i32| {
        let read = |name: &str| fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default();
        read("comm") == b"rclone\n" && String::from_utf8_lossy(&read("environ")).contains(&endpoint)
    };
    pids.filter(is_ours).filter_map(Pid::from_raw).collect()
}

fn shared_bucket(host: &Host) {
    let service = Service::start(host);
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, spec_with_bucket("root", service.mount("/mnt/data", "")));
        harness.place(2, spec_with_bucket("user", service.mount("/mnt/data", "")));
        harness.place(3, spec_with_bucket("user", service.mount("/part", "a/part")));
        let mut reader = service.mount("/mnt/data", "");
        reader.mount.read_only = true;
        harness.place(4, spec_with_bucket("root", reader));
        harness.until_all(4, |kind| *kind == ReportKind::Phase(atoll_api::sandbox::Phase::Running)).await;
        assert_eq!(rclones(&service).len(), 1, "all mounts share one client");

        let result = run(&harness.runner, 1, "cd /mnt/data; echo one > file; mkdir folder; stat -c '%u %g' . file folder").await;
        assert_eq!(result.output, "0 0\n0 0\n0 0\n");
        let result = run(&harness.runner, 2, "cd /mnt/data; cat file; echo two >> file; echo 2 > folder/two; cat file; stat -c '%u %g' . file folder/two").await;
        assert_eq!((result.exit_code, &*result.output), (0, "one\none\ntwo\n1000 1000\n1000 1000\n1000 1000\n"));
        let result = run(&harness.runner, 3, "echo 3 > /part/three; ls -A /part").await;
        assert_eq!((result.exit_code, &*result.output), (0, "three\n"));
        let result = run(&harness.runner, 4, "cat /mnt/data/folder/two; echo x > /mnt/data/x").await;
        assert!(result.exit_code != 0 && result.output.starts_with("2\n") && result.output.contains("Read-only"), "{result:?}");
        // Programs in a bucket can run, but setuid is ignored.
        let result = run(&harness.runner, 2, "cp /bin/busybox-suid /mnt/data/busybox; chmod 4755 /mnt/data/busybox; /mnt/data/busybox id -u").await;
        assert_eq!((result.exit_code, &*result.output), (0, "1000\n"));

        for (key, text) in [("file", "one\ntwo\n"), ("folder/two", "2\n"), ("a/part/three", "3\n")] {
            let object = service.object(key);
            eventually(key, async || fs::read_to_string(&object).is_ok_and(|content| content == text)).await;
        }
        // External writes become visible.
        fs::write(service.object("folder/theirs"), "new").unwrap();
        eventually("seen", async || run(&harness.runner, 1, "cat /mnt/data/folder/theirs").await.output == "new").await;

        // The keys and the client process are invisible to sandboxes, and the keys are not on disk.
        let result = run(&harness.runner, 1, "mount; cat /proc/*/environ /proc/*/cmdline; ps").await.output;
        assert!(result.contains("/mnt/data") && !result.contains(SECRET_KEY) && !result.contains("rclone"), "{result}");
        let state = &host.config.state_dir;
        let matches = Command::new("grep").args(["-rlF", SECRET_KEY]).arg(state).output().unwrap().stdout;
        assert_eq!(String::from_utf8_lossy(&matches), "");

        // Files that are still open when the sandbox is deleted must be uploaded.
        let each = format!("for n in $(seq {OPEN_FILES}); do");
        run(&harness.runner, 1, &format!("{each} (exec 3> /mnt/data/last$n; echo late >&3; exec sleep 1000) > /dev/null 2>&1 & done")).await;
        run(&harness.runner, 1, &format!("{each} until grep -q late /mnt/data/last$n; do sleep 0.1; done; done")).await;
        for number in 1..=4 {
            harness.set_desired(number, Desired::Deleted);
            harness.until_deleted(number).await;
        }
        eventually("the client exits", async || rclones(&service).is_empty()).await;
        for number in 1..=OPEN_FILES {
            assert_eq!(fs::read_to_string(service.object(&format!("last{number}"))).unwrap(), "late\n");
        }
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn mount_failures(host: &Host) {
    let service = Service::start(host);
    fs::create_dir_all(service.object("")).unwrap();
    fs::write(service.object("file"), "x").unwrap();
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, spec_with_bucket("root", service.mount("/data", "file")));
        let reason = harness.until_failed(1).await;
        assert!(reason.contains("file is not a directory of the volume data"), "{reason}");

        let mut wrong = service.mount("/data", "");
        wrong.mount.volume = sandbox(98);
        wrong.access.as_mut().unwrap().secret_access_key = "another".into();
        harness.place(2, spec_with_bucket("root", wrong));
        let reason = harness.until_failed(2).await;
        assert!(reason.contains("cannot be read") && reason.contains("SignatureDoesNotMatch"), "{reason}");

        harness
            .place(3, spec_with_bucket("root", BucketMount { access: None, ..service.mount("/data", "") }));
        let reason = harness.until_failed(3).await;
        assert!(reason.contains("was deleted"), "{reason}");
        harness.runner.destroy_all().await.unwrap();
    });
}

fn hung_client(host: &Host) {
    let service = Service::start(host);
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec_with_bucket("root", service.mount("/data", "")));
        harness.until_running(1).await;
        run(&harness.runner, 1, "echo 1 > /data/file").await;
        eventually("it is saved", async || service.object("file").exists()).await;

        for pid in rclones(&service) {
            kill_process(pid, Signal::STOP).unwrap();
        }
        run(&harness.runner, 1, "(ls /data/new; cat /data/other) > /dev/null 2>&1 & sleep 0.5").await;
        // Pause as a checkpoint would.
        let paused = tokio::time::timeout(OPERATION_TIMEOUT, runtime.pause(incarnation(1, 1))).await;
        paused.expect("the pause completes").unwrap();
        runtime.resume(incarnation(1, 1)).await.unwrap();
        let stopping = async {
            harness.set_desired(1, Desired::Stopped);
            harness.until_stopped(1).await;
        };
        tokio::time::timeout(OPERATION_TIMEOUT, stopping).await.expect("it stops");

        for pid in rclones(&service) {
            kill_process(pid, Signal::KILL).unwrap();
        }
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, "cat /data/file").await.output, "1\n", "a new client was started");

        for pid in rclones(&service) {
            kill_process(pid, Signal::KILL).unwrap();
        }
        let dead = run(&harness.runner, 1, "until ! ls /data 2>&1; do sleep 0.1; done").await;
        assert!(dead.output.contains("not connected") || dead.output.contains("abort"), "{dead:?}");
        harness.set_desired(1, Desired::Deleted);
        harness.until_deleted(1).await;
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}
