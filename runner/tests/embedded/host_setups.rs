//! Tests on hosts that are set up differently from the reference system.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::isolation::Isolation;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use atoll_runtime::{Incarnation, MountDir, Runtime};

use crate::TestCase;
use crate::host::{Host, IMAGE, ZYGOTE_MODE, run};
use crate::world::{incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("sandbox_runs_from_noexec_state_and_layer_directories", noexec),
    ("runner_restarts_below_a_symlink", below_a_symlink),
    ("runner_restarts_in_a_path_with_a_space", path_with_a_space),
    ("self_test_leaves_nothing_and_disturbs_no_sandbox", self_test),
    ("runner_restart_removes_the_sandbox_of_an_interrupted_self_test", interrupted_self_test),
    ("runner_starts_while_a_layer_cleanup_is_stalled", stalled_cleanup),
    ("runner_starts_when_the_disk_of_its_layers_is_full", full_layer_disk),
];

/// Unmounts its directory when it is dropped.
struct Mount(PathBuf);

impl Mount {
    fn new(dir: &Path, options: &[&str]) -> Mount {
        std::fs::create_dir_all(dir).unwrap();
        assert!(Command::new("mount").args(options).args([dir, dir]).status().unwrap().success());
        Mount(dir.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

fn noexec(host: &Host) {
    let _mounts = [&host.config.state_dir, &host.config.layers_dir]
        .map(|dir| Mount::new(dir, &["-o", "bind,noexec,nosuid,nodev"]));
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        assert_eq!(harness.until_running_or_failed(1).await, Ok(()));

        let output = run(&harness.runner, 1, "cp /bin/busybox /tmp/echo && /tmp/echo copied").await.output;

        assert_eq!(output, "copied\n");
        harness.runner.shutdown().await;
        runtime.teardown().await.unwrap();
    });
}

fn below_a_symlink(host: &Host) {
    let link = host.dir.path().join("link");
    std::os::unix::fs::symlink(host.dir.path(), &link).unwrap();
    restart_keeps_disks_mounted(host, link.join("state"));
}

fn path_with_a_space(host: &Host) {
    let state_dir = host.dir.path().join("state with a space");
    // The test's helpers and its cleanup use the default path.
    std::os::unix::fs::symlink(&state_dir, &host.config.state_dir).unwrap();
    restart_keeps_disks_mounted(host, state_dir);
}

fn restart_keeps_disks_mounted(host: &Host, state_dir: PathBuf) {
    let config = EmbeddedConfig { state_dir, ..host.config.clone() };
    let open = || Arc::new(EmbeddedRuntime::open(config.clone()).unwrap());
    let first = tokio::runtime::Runtime::new().unwrap();
    first.block_on(async {
        let mut harness = host.harness(open()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        run(&harness.runner, 1, "echo before > /root/note").await;
        harness.runner.shutdown().await;
    });
    drop(first);

    host.tokio.block_on(async {
        let mut harness = host.harness(open()).await;
        let note = std::fs::read_to_string(host.upper().join("root/note"));
        assert_eq!(note.expect("the disk is still visible"), "before\n");

        // This starts a zygote while the first sandbox's disk is mounted.
        for number in [1, 2] {
            harness.place(number, spec(IMAGE));
            harness.until_running(number).await;
        }
        let zygotes = mounts_of_zygotes(&config.state_dir.canonicalize().unwrap());
        assert!(!zygotes.is_empty());
        assert!(zygotes.iter().all(|mounts| !mounts.contains("/sandboxes/")), "{zygotes:?}");
        assert_eq!(run(&harness.runner, 1, "cat /root/note").await.output, "before\n");
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

/// Returns the lines about the state directory in the mount table of each zygote and parked init.
fn mounts_of_zygotes(state_dir: &Path) -> Vec<String> {
    let state_dir = state_dir.to_str().unwrap();
    let (arguments, escaped) = (format!("{ZYGOTE_MODE}\0{state_dir}\0"), state_dir.replace(' ', "\\040"));
    let mounts = |process: std::fs::DirEntry| {
        let read = |name: &str| std::fs::read_to_string(process.path().join(name)).ok();
        let table = read("cmdline")?.ends_with(&arguments).then(|| read("mountinfo"))??;
        Some(table.lines().filter(|line| line.contains(&escaped)).collect())
    };
    std::fs::read_dir("/proc").unwrap().flatten().filter_map(mounts).collect()
}

fn self_test(host: &Host) {
    let entries = |dir: &Path| {
        let found = Command::new("find").arg(dir).args(["-name", "self-test-*"]).output().unwrap();
        String::from_utf8(found.stdout).unwrap()
    };
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        assert_eq!(harness.until_running_or_failed(1).await, Ok(()));
        let before = runtime.list().await.unwrap();
        let test = runtime.self_test().unwrap();

        let results = tokio::join!(test.run(Isolation::SharedKernel), test.run(Isolation::SharedKernel));

        assert_eq!(results, (Ok(()), Ok(())));
        assert_eq!(runtime.list().await.unwrap(), before);
        assert_eq!(entries(host.dir.path()), "");
        assert_eq!(run(&harness.runner, 1, "echo alive").await.output, "alive\n");
    });
}

fn interrupted_self_test(host: &Host) {
    let (tested, build) = (Incarnation::for_build([1; 14]), Incarnation::for_build([2; 14]));
    let first = tokio::runtime::Runtime::new().unwrap();
    first.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        assert_eq!(harness.until_running_or_failed(1).await, Ok(()));
        harness.runner.shutdown().await;
        let image = runtime.base(incarnation(1, 1)).await.unwrap();
        for (created, name) in
            [(tested, format!("self-test-{}", tested.sandbox_id)), (build, "step".to_owned())]
        {
            let dir = host.config.state_dir.join("trash").join(name);
            std::fs::create_dir_all(dir.join("run")).unwrap();
            runtime.create(created, &spec(IMAGE), &image, &[], &MountDir::open(&dir).unwrap()).await.unwrap();
        }
    });
    // Simulate a runner restart, which loses all in-memory state.
    drop(first);

    host.tokio.block_on(async {
        let runtime = host.runtime();
        runtime.prepare().await.unwrap();

        let found = runtime.list().await.unwrap();
        let is_listed = |wanted: Incarnation| found.iter().any(|found| found.incarnation == wanted);
        assert_eq!([tested, build, incarnation(1, 1)].map(is_listed), [false, true, true]);
        runtime.teardown().await.unwrap();
    });
}

fn stalled_cleanup(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        // The cleanup reads every claim, and a FIFO blocks that read until its writer closes it.
        let claim = host.config.layers_dir.join("holders/stalled");
        assert!(Command::new("mkfifo").arg(&claim).status().unwrap().success());
        let writer = std::fs::File::options().read(true).write(true).open(&claim).unwrap();

        let started_and_scanned = async { runtime.prepare().await.and(runtime.prepare().await) };
        let prepared = tokio::time::timeout(Duration::from_secs(30), started_and_scanned).await;

        std::fs::remove_file(claim).unwrap();
        drop(writer);
        prepared.expect("the runtime does not wait for the cleanup").unwrap();
        runtime.teardown().await.unwrap();
    });
}

fn full_layer_disk(host: &Host) {
    let _mount = Mount::new(&host.config.layers_dir, &["-t", "tmpfs", "-o", "size=1m,mode=700"]);
    let filled = std::fs::write(host.config.layers_dir.join("filler"), vec![1; 2 << 20]);
    assert_eq!(filled.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    host.tokio.block_on(async {
        let runtime = host.runtime();

        runtime.prepare().await.expect("the node can adopt and delete sandboxes");

        runtime.teardown().await.unwrap();
    });
}
