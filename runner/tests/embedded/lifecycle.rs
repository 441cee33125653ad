//! Sandbox lifecycle tests, from creation to cleanup.

use std::io::{Seek, Write};
use std::time::Duration;

use atoll_api::sandbox::{Desired, Phase, Resources};
use atoll_reconciler::ReportKind;
use atoll_runtime::{Compression, Digest, FoundState, Layer, MountDir, Runtime, RuntimeError};
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncReadExt;

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::{Harness, incarnation, spec};

/// Starts a background writer and waits for its first write.
const TICK: &str = "(while true; do echo >> /tmp/ticks; done) >/dev/null 2>&1 & until [ -s /tmp/ticks ]; do sleep 0.05; done";

pub const TESTS: &[TestCase] = &[
    ("sandbox_runs_commands_and_is_cleaned_up", runs_and_leaves_nothing),
    ("disk_persists_across_stop_and_start", keeps_its_disk),
    ("delete_during_start_leaks_nothing", deleted_while_it_starts),
    ("removal_waits_for_a_cancelled_create", removed_after_cancelled_create),
    ("concurrent_removal_succeeds", removed_twice),
    ("pause_freezes_until_resume", pauses),
    ("paused_sandbox_does_not_run_during_removal", removed_while_paused),
    ("resize_applies_and_survives_restart", is_resized),
    ("restarted_runtime_adopts_running_sandbox", is_adopted),
    ("sandboxes_are_listed_before_network_is_prepared", is_listed_without_network),
    ("failed_removal_keeps_isolation", keeps_isolation),
    ("committed_layer_reproduces_files", commits),
    ("layers_stack_on_older_kernels", older_kernels),
    ("sandbox_sees_own_limits_and_can_ping", sees_its_limits),
    ("five_hundred_sandboxes_leak_nothing", five_hundred),
];

async fn start_sandbox(host: &Host) -> Harness {
    let mut harness = host.harness(host.runtime()).await;
    harness.place(1, spec(IMAGE));
    harness.until_running(1).await;
    harness
}

fn runs_and_leaves_nothing(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = start_sandbox(host).await;

        let result = run(&harness.runner, 1, "id -u; echo $FROM_IMAGE; cat /etc/hostname; ls /.atoll").await;
        assert_eq!(result.exit_code, 0);
        assert!(result.output.starts_with("0\nyes\n"), "{}", result.output);

        harness.set_desired(1, Desired::Deleted);
        harness.until_deleted(1).await;
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn keeps_its_disk(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = start_sandbox(host).await;
        run(&harness.runner, 1, "echo kept > /root/note; rm /bin/ls; mkdir /var/new").await;
        let read_boot_id = "cat /proc/sys/kernel/random/boot_id";
        let boot_id = run(&harness.runner, 1, read_boot_id).await.output;
        assert_eq!((boot_id.len(), &run(&harness.runner, 1, read_boot_id).await.output), (37, &boot_id));

        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;

        let script = "cat /root/note; test -e /bin/ls || echo gone; test -d /var/new && echo new";
        assert_eq!(run(&harness.runner, 1, script).await.output, "kept\ngone\nnew\n");
        assert_ne!(run(&harness.runner, 1, read_boot_id).await.output, boot_id);
    });
}

fn deleted_while_it_starts(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        for (number, ms) in (1..).zip([0, 1, 2, 3, 4, 6, 8, 10, 12, 15, 20, 30, 50]) {
            harness.place(number, spec(IMAGE));
            tokio::time::sleep(Duration::from_millis(ms)).await;
            harness.set_desired(number, Desired::Deleted);
            harness.until_deleted(number).await;
        }
        assert_eq!(std::fs::read_dir(host.config.state_dir.join("sandboxes")).unwrap().count(), 0);
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn removed_after_cancelled_create(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        harness.runner.shutdown().await;
        let image = runtime.base(incarnation(1, 1)).await.unwrap();
        let (cancelled, spec, dir) =
            (incarnation(2, 1), spec(IMAGE), MountDir::open(host.dir.path()).unwrap());
        tokio::select! {
            biased;
            created = runtime.create(cancelled, &spec, &image, &[], &dir) => created.unwrap(),
            () = std::future::ready(()) => {}
        }

        runtime.remove(cancelled).await.unwrap();

        // A create that is still in progress would finish within this time.
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(runtime.list().await.unwrap().len(), 1);
        assert_eq!(host.uppers().len(), 1);
    });
}

fn removed_twice(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;

        let removed = tokio::join!(runtime.remove(incarnation(1, 1)), runtime.remove(incarnation(1, 1)));

        assert_eq!(removed, (Ok(()), Ok(())));
    });
}

fn pauses(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = start_sandbox(host).await;
        run(&harness.runner, 1, TICK).await;

        harness.set_desired(1, Desired::Paused);
        harness.until(1, |kind| *kind == ReportKind::Phase(Phase::Paused)).await;
        let upper = host.upper();
        let count = || std::fs::metadata(upper.join("tmp/ticks")).unwrap().len();
        let before = count();
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(count(), before);

        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        crate::world::eventually("the sandbox writes again", async || count() > before).await;
    });
}

/// The sandbox must not run during removal, because it may already be running on another node.
fn removed_while_paused(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        run(&harness.runner, 1, TICK).await;
        harness.set_desired(1, Desired::Paused);
        harness.until(1, |kind| *kind == ReportKind::Phase(Phase::Paused)).await;
        let ticks = host.upper().join("tmp/ticks");
        let before = std::fs::metadata(&ticks).unwrap().len();
        let watch = std::thread::spawn(move || {
            let seen = std::iter::from_fn(|| std::fs::metadata(&ticks).ok()).map(|file| file.len());
            seen.last()
        });

        runtime.remove(incarnation(1, 1)).await.unwrap();

        assert!(watch.join().unwrap().is_none_or(|last| last == before));
    });
}

fn is_resized(host: &Host) {
    const GIB: u64 = 1 << 30;
    // Handles cgroup v1 and v2. The search also finds the cgroups of pre-started init processes.
    let memory_limits = || {
        let node = format!("atoll-{}", host.config.node_id);
        let found = std::process::Command::new("find")
            .args(["/sys/fs/cgroup", "-path", &format!("*{node}/s*")])
            .args(["(", "-name", "memory.limit_in_bytes", "-o", "-name", "memory.max", ")"])
            .output()
            .unwrap();
        let files = String::from_utf8(found.stdout).unwrap();
        let limit = |file: &str| std::fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
        files.lines().filter_map(limit).filter(|bytes| *bytes < 1024 * GIB).collect::<Vec<_>>()
    };
    let disk_mib = async |runner: &_| {
        let output = run(runner, 1, "df -m / | tail -1 | awk '{print $(NF-4)}'").await.output;
        output.trim().parse::<u64>().unwrap()
    };
    let before = spec(IMAGE).resources;
    let more = Resources { cpu: 2, memory_gib: before.memory_gib + 2, disk_gib: before.disk_gib };
    // On gVisor, the host's limit has headroom for each CPU and for the 256 processes.
    let cpus = std::thread::available_parallelism().unwrap().get().min(2) as u64;
    let headroom = if host.config.gvisor.is_some() { (cpus * 256 + 64) << 20 } else { 0 };
    let host_limit = u64::from(more.memory_gib) * GIB + headroom;
    let first = tokio::runtime::Runtime::new().unwrap();
    let small = first.block_on(async {
        let (runtime, id) = (host.runtime(), incarnation(1, 1));
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        let pid = host.init_pid();

        runtime.resize(id, &more).await.unwrap();
        assert_eq!(memory_limits(), [host_limit]);
        let larger = Resources { disk_gib: before.disk_gib + 3, ..more };
        assert!(
            matches!(runtime.resize(id, &larger).await, Err(RuntimeError::Spec(_))),
            "the disk is in use"
        );
        assert_eq!(host.init_pid(), pid, "the sandbox was not restarted");
        let seen = run(&harness.runner, 1, "grep MemTotal /proc/meminfo").await.output;
        assert_eq!(seen, format!("MemTotal:        {} kB\n", u64::from(more.memory_gib) * GIB / 1024));

        run(&harness.runner, 1, "echo kept > /root/note").await;
        let small = disk_mib(&harness.runner).await;
        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;
        runtime.resize(id, &larger).await.unwrap();
        runtime.resize(id, &larger).await.unwrap();
        harness.runner.shutdown().await;
        small
    });
    // Simulate a runner restart, which loses all in-memory state.
    drop(first);

    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place_as(1, 1, spec(IMAGE), Desired::Stopped, Phase::Stopped);
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        assert_eq!(memory_limits(), [host_limit]);
        assert_eq!(run(&harness.runner, 1, "cat /root/note").await.output, "kept\n");
        // Without disk quotas, both values are the size of the host's disk.
        let large = disk_mib(&harness.runner).await;
        assert!(large >= small + 2_800 || large == small, "{small} {large}");
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn is_adopted(host: &Host) {
    let first = tokio::runtime::Runtime::new().unwrap();
    first.block_on(async {
        let harness = start_sandbox(host).await;
        run(&harness.runner, 1, "echo before > /root/note").await;
        harness.runner.shutdown().await;
    });
    let pid = host.init_pid();
    // Dropping the Tokio runtime stops all tasks that watch the sandbox.
    drop(first);

    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        assert_eq!(runtime.list().await.unwrap()[0].state, FoundState::Running);
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;

        assert_eq!(host.init_pid(), pid);
        assert_eq!(run(&harness.runner, 1, "cat /root/note").await.output, "before\n");
        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn is_listed_without_network(host: &Host) {
    host.tokio.block_on(async {
        let harness = start_sandbox(host).await;
        harness.runner.shutdown().await;

        // Simulate a restart after a crash, before the network is prepared.
        let runtime = host.runtime();
        let found = runtime.list().await.unwrap();
        assert_eq!(found[0].state, FoundState::Running);
        runtime.stop(incarnation(1, 1), 0).await.unwrap();
        let result = runtime.start(incarnation(1, 1)).await.unwrap_err();
        assert!(matches!(&result, RuntimeError::Host(message) if message.contains("network")), "{result}");
        runtime.teardown().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn keeps_isolation(host: &Host) {
    let tables = || {
        let listed = std::process::Command::new("nft").args(["list", "tables"]).output().unwrap();
        String::from_utf8(listed.stdout).unwrap().matches(&host.config.node_id.to_string()[..8]).count()
    };
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        harness.runner.shutdown().await;
        let [trash, away] = ["trash", "away"].map(|name| host.config.state_dir.join(name));
        std::fs::rename(&trash, &away).unwrap();

        let result = runtime.teardown().await;

        assert!(result.is_err());
        assert_ne!(tables(), 0, "the firewall rules are removed");
        assert!(host.upper().exists(), "the disk is not mounted");

        std::fs::rename(&away, &trash).unwrap();
        runtime.teardown().await.unwrap();
    });
    assert_eq!((host.leftovers(), tables()), (Vec::new(), 0));
}

fn commits(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        let change = "echo new > /root/new; rm -r /home/user; ln /root/new /root/hard; mkdir /srv; chown 1000:1000 /srv; \
                      dd if=/dev/zero of=/root/sparse bs=1 count=1 seek=100000000 2>/dev/null; rm /bin/ls";
        run(&harness.runner, 1, change).await;
        assert!(runtime.commit(incarnation(1, 1)).await.is_err(), "a running sandbox cannot be committed");
        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;

        let mut tar = Vec::new();
        runtime.commit(incarnation(1, 1)).await.unwrap().read_to_end(&mut tar).await.unwrap();
        assert!(tar.len() < 1 << 20, "a sparse file expanded to {} bytes", tar.len());
        let digest = Digest::new(Sha256::digest(&tar).into());
        let mut blob = tempfile::tempfile().unwrap();
        blob.write_all(&tar).unwrap();
        blob.rewind().unwrap();
        let image = host.images.extend(IMAGE, "committed", Layer {
            diff_id: digest,
            blob: digest,
            blob_bytes: tar.len() as u64,
            compression: Compression::None,
        });
        runtime.import(&image, vec![(digest, blob)]).await.unwrap();

        harness.place(2, spec("committed"));
        harness.until_running(2).await;
        let script = "cat /root/new; test -e /home/user || echo gone; stat -c '%u %h' /srv /root/hard; test -e /bin/ls || \
                    echo no ls; stat -c %s /root/sparse; ls -d /.atoll /proc/self >/dev/null 2>&1; echo end";
        let output = run(&harness.runner, 2, script).await.output;
        assert_eq!(output, "new\ngone\n1000 2\n0 2\nno ls\n100000001\nend\n");
    });
}

fn older_kernels(host: &Host) {
    host.tokio.block_on(async {
        let older = atoll_runtime::embedded::EmbeddedConfig { attach_layers: true, ..host.config.clone() };
        let runtime = atoll_runtime::embedded::EmbeddedRuntime::open(older).unwrap();
        let mut harness = host.harness(std::sync::Arc::new(runtime)).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, "touch /root/a && stat -c %u /root/a").await.output, "0\n");
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

fn sees_its_limits(host: &Host) {
    host.tokio.block_on(async {
        // Use host IDs above the kernel's limit for `ping_group_range`.
        let high = atoll_runtime::embedded::EmbeddedConfig { uid_base: 3 << 30, ..host.config.clone() };
        let runtime = atoll_runtime::embedded::EmbeddedRuntime::open(high).unwrap();
        let runtime = std::sync::Arc::new(runtime);
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec(IMAGE));
        harness.until_running(1).await;

        let script = "grep MemTotal /proc/meminfo; grep -c ^processor /proc/cpuinfo; cat /sys/devices/system/cpu/online; \
                    echo $OMP_NUM_THREADS; cat /proc/sys/net/ipv4/ping_group_range";
        let output = run(&harness.runner, 1, script).await.output;
        assert_eq!(output, "MemTotal:        1048576 kB\n1\n0\n1\n0\t65535\n");

        // psutil counts the distinct lists of each core's threads, and `lscpu` counts the present CPUs.
        let script = "cd /sys/devices/system/cpu; cat cpu[0-9]*/topology/core_cpus_list present";
        assert_eq!(run(&harness.runner, 1, script).await.output, "0\n0\n");
        if std::thread::available_parallelism().unwrap().get() > 1 {
            runtime.resize(incarnation(1, 1), &Resources { cpu: 2, ..spec(IMAGE).resources }).await.unwrap();
            assert_eq!(run(&harness.runner, 1, script).await.output, "0\n1\n0-1\n");
        }
        harness.runner.destroy_all().await.unwrap();
    });
}

fn five_hundred(host: &Host) {
    const ROUNDS: u32 = 10;
    const BATCH_SIZE: u8 = 50;
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        for _ in 0..ROUNDS {
            for number in 1..=BATCH_SIZE {
                harness.place(number, spec(IMAGE));
            }
            harness.until_all(BATCH_SIZE, |kind| *kind == ReportKind::Phase(Phase::Running)).await;
            for number in 1..=BATCH_SIZE {
                harness.set_desired(number, Desired::Deleted);
            }
            harness.until_all(BATCH_SIZE, |kind| *kind == ReportKind::Deleted).await;
            harness.assignments.clear();
            harness.sync();
        }
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}
