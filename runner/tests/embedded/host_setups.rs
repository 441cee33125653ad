//! Tests on hosts that are set up differently from the reference system.

use std::path::{Path, PathBuf};
use std::process::Command;

use atoll_api::isolation::Isolation;
use atoll_runtime::{Incarnation, MountDir, Runtime};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::{incarnation, spec};

pub const TESTS: &[TestCase] = &[
    ("sandbox_runs_from_noexec_state_and_layer_directories", noexec),
    ("self_test_leaves_nothing_and_disturbs_no_sandbox", self_test),
    ("runner_restart_removes_the_sandbox_of_an_interrupted_self_test", interrupted_self_test),
];

/// A directory that is mounted `noexec` until this value is dropped.
struct NoexecMount(PathBuf);

impl NoexecMount {
    fn new(dir: &Path) -> NoexecMount {
        std::fs::create_dir_all(dir).unwrap();
        let mounted =
            Command::new("mount").args(["-o", "bind,noexec,nosuid,nodev"]).args([dir, dir]).status();
        assert!(mounted.unwrap().success());
        NoexecMount(dir.to_owned())
    }
}

impl Drop for NoexecMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

fn noexec(host: &Host) {
    let _mounts = [&host.config.state_dir, &host.config.layers_dir].map(|dir| NoexecMount::new(dir));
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
            runtime.create(created, &spec(IMAGE), &image, &MountDir::open(&dir).unwrap()).await.unwrap();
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
