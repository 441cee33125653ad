//! Tests for volumes shared between sandboxes.

use std::time::Duration;

use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Phase, RecordKind, VolumeMount};
use atoll_reconciler::ReportKind;
use atoll_runtime::{Flush, FoundState, LayerFormat, Runtime};
use tokio::io::AsyncReadExt;

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::{Harness, incarnation, sandbox, spec};

pub const TESTS: &[TestCase] = &[
    ("shared_volume_maps_ownership_per_sandbox", are_shared),
    ("volume_checkpoint_freezes_writers_and_restores", are_restored),
    ("sandbox_and_volume_pauses_are_independent", independent_pauses),
    ("volume_mounts_cannot_be_redirected", malicious_paths),
];

pub const VOLUME: u8 = 9;

pub fn volume_spec(image: &str) -> RunnerSpec {
    RunnerSpec { kind: RecordKind::Volume, ..spec(image) }
}

pub fn spec_with_mount(user: &str, path: &str, sub_path: &str) -> RunnerSpec {
    let (path, sub_path) = (path.to_owned(), sub_path.to_owned());
    let volume =
        VolumeMount { volume: sandbox(VOLUME), name: "data".into(), path, sub_path, read_only: false };
    RunnerSpec { user: user.into(), kind: RecordKind::Sandbox { volumes: vec![volume] }, ..spec(IMAGE) }
}

async fn with_volume(host: &Host) -> Harness {
    let mut harness = host.harness(host.runtime()).await;
    harness.place(VOLUME, volume_spec(IMAGE));
    harness.until_running(VOLUME).await;
    harness
}

fn are_shared(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = with_volume(host).await;
        harness.place(1, spec_with_mount("root", "/mnt/data", ""));
        harness.place(2, spec_with_mount("user", "/mnt/data", ""));
        harness.place(3, spec_with_mount("user", "/part", "some/part"));
        let mut reader = spec_with_mount("root", "/mnt/data", "");
        if let RecordKind::Sandbox { volumes } = &mut reader.kind {
            volumes[0].read_only = true;
        }
        harness.place(4, reader);
        harness.until_all(4, |kind| *kind == ReportKind::Phase(Phase::Running)).await;

        let result = run(&harness.runner, 1, "cd /mnt/data; echo from root > file; mkdir folder; chmod 700 folder; stat -c '%u %g' . file some").await;
        assert_eq!(result.output, "0 0\n0 0\n0 0\n");
        let result = run(&harness.runner, 2, "cd /mnt/data; echo and user >> file; echo 2 > folder/two; cat file; stat -c '%u %g' file folder/two").await;
        assert_eq!((result.exit_code, &*result.output), (0, "from root\nand user\n1000 1000\n1000 1000\n"));
        run(&harness.runner, 3, "echo 3 > /part/three").await;
        let result = run(&harness.runner, 1, "cat /mnt/data/some/part/three /mnt/data/folder/two; cp /bin/busybox-suid /mnt/data/busybox; chmod 4755 /mnt/data/busybox").await;
        assert_eq!(result.output, "3\n2\n");
        let result = run(&harness.runner, 4, "cat /mnt/data/file; echo x > /mnt/data/file; mount -o remount,rw,bind /mnt/data; touch /mnt/data/x").await;
        assert!(result.exit_code != 0 && result.output.starts_with("from root\nand user\n"), "{}", result.output);
        assert_eq!(result.output.matches("Read-only file system").count(), 2, "{}", result.output);
        // Setuid bits and device nodes have no effect in a volume.
        assert_eq!(run(&harness.runner, 2, "/mnt/data/busybox id -u").await.output, "1000\n");
        // gVisor does not report these mount flags.
        if host.config.gvisor.is_none() {
            let result = run(&harness.runner, 2, "mount | grep /mnt/data | grep -c 'nosuid,nodev'").await;
            assert_eq!(result.output, "1\n");
        }

        harness.runner.destroy_all().await.unwrap();
    });
}

fn are_restored(host: &Host) {
    const SETUP: &str = "cd /data; mkdir -p a/b; echo 1 > a/b/one; ln a/b/one a/linked; ln -s b/one a/link; chmod 640 a/linked; echo old > gone";
    const LIST: &str = "cd /data; find . | sort | xargs stat -c '%n %F %a %u %g %h'; cat a/link";
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(VOLUME, volume_spec(IMAGE));
        harness.until_running(VOLUME).await;
        harness.place(1, spec_with_mount("user", "/data", ""));
        harness.until_running(1).await;
        run(&harness.runner, 1, SETUP).await;
        let read = async |since| {
            assert!(runtime.checkpoints().unwrap().has_changed(incarnation(VOLUME, 1), since, Flush::BestEffort).await.unwrap());
            runtime.pause(incarnation(VOLUME, 1)).await.unwrap();
            let mut changes = runtime.checkpoints().unwrap().changes(incarnation(VOLUME, 1), since, LayerFormat::Oci).await.unwrap();
            let mut tar = Vec::new();
            changes.layer.read_to_end(&mut tar).await.unwrap();
            runtime.resume(incarnation(VOLUME, 1)).await.unwrap();
            (tar, changes.mark)
        };
        let (first, mark) = read(None).await;
        run(&harness.runner, 1, "rm /data/gone; echo 2 > /data/two").await;
        let (second, _) = read(Some(mark)).await;
        let before = run(&harness.runner, 1, LIST).await.output;

        run(&harness.runner, 1, "(while true; do echo >> /data/ticks; done) > /dev/null 2>&1 & until [ -s /data/ticks ]; do sleep 0.05; done").await;
        runtime.pause(incarnation(VOLUME, 1)).await.unwrap();
        let ticks = host
            .uppers()
            .into_iter()
            .map(|upper| upper.join("volume/ticks"))
            .find(|file| file.exists())
            .unwrap();
        let length = || std::fs::metadata(&ticks).unwrap().len();
        let paused_length = length();
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(length(), paused_length, "writers are frozen with the volume");
        runtime.resume(incarnation(VOLUME, 1)).await.unwrap();
        crate::world::eventually("the sandbox writes again", async || length() > paused_length).await;
        harness.runner.destroy_all().await.unwrap();

        host.images.stack(IMAGE, "checkpoint", &[first, second]);
        let mut harness = host.harness(host.runtime()).await;
        harness.place(VOLUME, volume_spec("checkpoint"));
        harness.until_running(VOLUME).await;
        harness.place(1, spec_with_mount("user", "/data", ""));
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, LIST).await.output, before);
        assert!(before.contains("./two") && !before.contains("gone") && before.ends_with("1\n"), "{before}");
        harness.runner.destroy_all().await.unwrap();
    });
}

fn independent_pauses(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(VOLUME, volume_spec(IMAGE));
        harness.until_running(VOLUME).await;
        harness.place(1, spec_with_mount("user", "/data", ""));
        harness.until_running(1).await;
        let (volume, user) = (incarnation(VOLUME, 1), incarnation(1, 1));
        let state = async || {
            let all = runtime.list().await.unwrap();
            all.into_iter().find(|found| found.incarnation == user).unwrap().state
        };

        // Pause both at once, as when the node is fenced.
        let (one, other) = tokio::join!(runtime.pause(volume), runtime.pause(user));
        one.and(other).unwrap();
        runtime.resume(volume).await.unwrap();
        assert_eq!(state().await, FoundState::Paused);
        runtime.resume(user).await.unwrap();
        assert_eq!(state().await, FoundState::Running);

        runtime.pause(volume).await.unwrap();
        runtime.resume(user).await.unwrap();
        assert_eq!(state().await, FoundState::Paused, "its volume is being read");
        runtime.stop(volume, 0).await.unwrap();
        assert_eq!(state().await, FoundState::Running, "the volume is no longer being read");
        harness.runner.destroy_all().await.unwrap();
    });
}

fn malicious_paths(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = with_volume(host).await;
        harness.place(1, spec_with_mount("root", "/data", ""));
        harness.until_running(1).await;
        run(&harness.runner, 1, "ln -s / /data/out; ln -s ../.. /data/up; echo > /data/file").await;

        for (number, sub_path) in [(2, "out/etc"), (3, "up"), (4, "file")] {
            harness.place(number, spec_with_mount("root", "/data", sub_path));
            let reason = harness.until_failed(number).await;
            assert!(reason.contains("not a directory of the volume data"), "{sub_path}: {reason}");
        }
        // The image has /bin/sh, which is a link, and /etc/passwd.
        for (number, path) in [(5, "/bin/sh"), (6, "/etc/passwd/x")] {
            harness.place(number, spec_with_mount("root", path, ""));
            let reason = harness.until_failed(number).await;
            assert!(reason.contains("is not a directory"), "{path}: {reason}");
        }
        harness.runner.destroy_all().await.unwrap();
    });
}
