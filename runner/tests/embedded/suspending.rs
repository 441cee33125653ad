//! Tests suspending gVisor sandboxes to disk, and resuming or forking them from that memory image.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::ids::Generation;
use atoll_api::isolation::Isolation;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Desired, Phase};
use atoll_images::ImageSource;
use atoll_images::store::{Store, StoreConfig};
use atoll_reconciler::{Assignment, CaptureRequest, Captured, ReportKind, RunnerHandle};
use atoll_runtime::embedded::gvisor::GvisorConfig;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use atoll_runtime::remote::RemoteRuntime;
use atoll_runtime::{Digest, FoundState, LayerFormat, MountDir, Runtime, RuntimeError, SuspendCause};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::TestCase;
use crate::builds::{BASE, add_base};
use crate::gvisor::copy_installed;
use crate::host::{Host, IMAGE, post, run};
use crate::seam::Server;
use crate::volumes::{VOLUME, spec_with_mount, volume_spec};
use crate::world::{Harness, eventually, incarnation, sandbox, spec};

pub const TESTS: &[TestCase] = &[
    ("suspend_releases_memory_and_resumes", resumes),
    ("pause_requested_during_a_fence_releases_memory", is_paused_while_fenced),
    ("suspend_of_a_frozen_sandbox_reports_the_kept_memory", is_already_frozen),
    ("suspend_returns_before_its_slot_is_released", releases_its_slot_later),
    ("suspend_waits_for_a_checkpoint_of_a_volume", waits_for_its_volume),
    ("saved_lock_holder_resumes_only_if_its_volume_was_not_used", holds_a_lock),
    ("suspended_sandbox_survives_runner_restart", outlives_its_runner),
    ("corrupt_memory_image_causes_reported_cold_start", cold_starts),
    ("unsupported_suspend_falls_back_to_freeze", is_frozen_instead),
    ("stopped_suspended_sandbox_is_cleaned_up", leaves_nothing),
    ("memory_is_restored_after_migration", migrates),
    ("fork_and_parent_both_keep_running_programs", is_forked),
    ("abandoned_or_failed_memory_copy_is_harmless", is_not_copied),
];

const BALLAST_KIB: u64 = 60 << 10;
/// Starts an HTTP server and an in-memory counter with a large allocation.
const PROGRAMS: &str = "echo here > /root/index.html
    httpd -f -p 3000 -h /root > /dev/null 2>&1 &
    awk 'BEGIN { ballast = \"ballast \"; while (length(ballast) < 60000000) ballast = ballast ballast
        for (i = 1000; ; i++) { print i, length(ballast) > \"/tmp/next\"; close(\"/tmp/next\"); system(\"mv /tmp/next /tmp/count; sleep 0.05\") } }' > /dev/null 2>&1 &
    while ! [ -e /tmp/count ]; do sleep 0.1; done";

pub fn on_gvisor() -> RunnerSpec {
    RunnerSpec { isolation: Isolation::Gvisor, ..spec(IMAGE) }
}

pub async fn start_counter(harness: &mut Harness) {
    harness.place(1, on_gvisor());
    harness.until_running(1).await;
    run(&harness.runner, 1, PROGRAMS).await;
}

pub async fn pause(harness: &mut Harness) {
    harness.set_desired(1, Desired::Paused);
    harness.until(1, |kind| *kind == ReportKind::Phase(Phase::Paused)).await;
}

/// Returns the counter's value and the size of its allocation.
pub async fn count(runner: &RunnerHandle) -> (u64, u64) {
    count_in(runner, 1).await
}

async fn count_in(runner: &RunnerHandle, number: u8) -> (u64, u64) {
    let output = run(runner, number, "cat /tmp/count").await.output;
    let mut words = output.split_whitespace().map(|word| word.parse().unwrap());
    (words.next().unwrap(), words.next().unwrap())
}

pub async fn assert_resumed(runner: &RunnerHandle, before: (u64, u64)) {
    assert_resumed_in(runner, 1, before).await;
}

async fn assert_resumed_in(runner: &RunnerHandle, number: u8, before: (u64, u64)) {
    let after = count_in(runner, number).await;
    assert!(after.0 >= before.0 && after.1 == before.1, "{before:?} {after:?}");
    let counts = format!("while ! [ $(cut -d' ' -f1 /tmp/count) -gt {} ]; do sleep 0.05; done", after.0);
    run(runner, number, &counts).await;
}

pub async fn page(runner: &RunnerHandle) -> String {
    page_of(runner, 1).await
}

async fn page_of(runner: &RunnerHandle, number: u8) -> String {
    let mut stream = runner.dial(sandbox(number), Generation(1), Target::Port(3000)).await.unwrap();
    stream.write_all(b"GET /index.html HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Returns the number of gVisor processes and their total RSS.
fn resident_kib(config: &EmbeddedConfig) -> (usize, u64) {
    let users = u64::from(config.uid_base)..u64::from(config.uid_base) + (1 << 26);
    let sizes = std::fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let process = entry.unwrap().path();
        let status = std::fs::read_to_string(process.join("status")).ok()?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name))?;
            line.split_whitespace().next()?.parse::<u64>().ok()
        };
        let is_gvisor = std::fs::read(process.join("cmdline")).ok()?.starts_with(b"runsc");
        (is_gvisor && users.contains(&field("Uid:")?)).then(|| field("VmRSS:").unwrap_or(0))
    });
    let sizes: Vec<u64> = sizes.collect();
    (sizes.len(), sizes.iter().sum())
}

fn memory_dir(host: &Host) -> PathBuf {
    let mut dirs = std::fs::read_dir(host.config.state_dir.join("sandboxes")).unwrap();
    dirs.next().unwrap().unwrap().path().join("memory")
}

fn resumes(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        start_counter(&mut harness).await;
        let before = count(&harness.runner).await;
        let (processes, kib) = resident_kib(&host.config);
        assert!(processes > 0 && kib > BALLAST_KIB, "{processes} processes have {kib} KiB");
        let open = harness.runner.dial(sandbox(1), Generation(1), Target::Port(3000)).await;

        pause(&mut harness).await;

        assert_eq!((resident_kib(&host.config), host.init_pids()), ((0, 0), vec![]));
        let mut received = Vec::new();
        let _ = open.unwrap().read_to_end(&mut received).await;
        assert!(received.is_empty(), "a connection survived the suspension");

        // Repeat, so that a restored gVisor instance is itself suspended.
        for _ in 0..2 {
            harness.set_desired(1, Desired::Running);
            harness.until_running(1).await;
            assert!(!memory_dir(host).exists(), "the memory image was not removed");
            assert_resumed(&harness.runner, before).await;
            assert!(page(&harness.runner).await.ends_with("here\n"));
            pause(&mut harness).await;
        }
    });
}

fn is_already_frozen(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        start_counter(&mut harness).await;
        harness.runner.shutdown().await;
        runtime.pause(incarnation(1, 1)).await.unwrap();

        let suspended =
            runtime.memory_images().unwrap().suspend(incarnation(1, 1), SuspendCause::Pause).await;

        assert!(matches!(suspended, Err(RuntimeError::MemoryKept(_))), "{suspended:?}");
        assert_eq!(runtime.list().await.unwrap()[0].state, FoundState::Paused);
    });
}

fn is_paused_while_fenced(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        start_counter(&mut harness).await;
        harness.runner.set_fenced(true);
        let is_fenced =
            async || harness.runner.dial(sandbox(1), Generation(1), Target::Port(3000)).await.is_err();
        eventually("the runner is fenced", is_fenced).await;
        runtime.pause(incarnation(1, 1)).await.unwrap();

        harness.set_desired(1, Desired::Paused);
        harness.runner.set_fenced(false);
        harness.until(1, |kind| *kind == ReportKind::Phase(Phase::Paused)).await;

        assert_eq!(resident_kib(&host.config), (0, 0));
    });
}

fn waits_for_its_volume(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        harness.place(VOLUME, volume_spec(IMAGE));
        harness.until_running(VOLUME).await;
        harness.place(1, RunnerSpec { isolation: Isolation::Gvisor, ..spec_with_mount("root", "/data", "") });
        harness.until_running(1).await;
        let (volume, user) = (incarnation(VOLUME, 1), incarnation(1, 1));
        let memory_images = runtime.memory_images().unwrap();

        runtime.pause(volume).await.unwrap();
        let end_checkpoint = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            runtime.resume(volume).await
        };
        let (suspended, resumed) =
            tokio::join!(memory_images.suspend(user, SuspendCause::Pause), end_checkpoint);

        suspended.and(resumed).unwrap();
        assert!(memory_images.memory(user).await.unwrap().is_some(), "the sandbox is only frozen");
        harness.runner.destroy_all().await.unwrap();
    });
}

fn holds_a_lock(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        let user = RunnerSpec { isolation: Isolation::Gvisor, ..spec_with_mount("root", "/data", "") };
        harness.place(VOLUME, volume_spec(IMAGE));
        harness.until_running(VOLUME).await;
        harness.place(1, user.clone());
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, "probe -flock /data/lock").await.exit_code, 0);
        let (holder, memory_images) = (incarnation(1, 1), runtime.memory_images().unwrap());

        memory_images.suspend(holder, SuspendCause::Evacuation).await.unwrap();
        assert!(memory_images.copy_memory(holder).await.is_err());
        runtime.resume(holder).await.unwrap();

        memory_images.suspend(holder, SuspendCause::Evacuation).await.unwrap();
        harness.place(2, user);
        harness.until_running(2).await;
        assert_eq!(run(&harness.runner, 2, "probe -flock /data/lock && killall probe").await.exit_code, 0);
        let resumed = runtime.resume(holder).await;

        assert!(
            matches!(&resumed, Err(RuntimeError::MemoryLost(reason)) if reason.contains("file lock")),
            "{resumed:?}"
        );
        harness.runner.destroy_all().await.unwrap();
    });
}

/// Returns the memory cgroup of the only running sandbox.
fn slot_cgroup(host: &Host, runtime: &EmbeddedRuntime) -> PathBuf {
    let init_pid = host.init_pid().to_string();
    let has_init = |dir: &PathBuf| {
        let processes = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        processes.lines().any(|pid| pid == init_pid)
    };
    let entries = std::fs::read_dir(runtime.memory_cgroup().unwrap()).unwrap();
    entries.map(|entry| entry.unwrap().path()).find(has_init).unwrap()
}

fn releases_its_slot_later(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        start_counter(&mut harness).await;
        let before = count(&harness.runner).await;
        let cgroup = slot_cgroup(host, &runtime);
        let inode = || std::fs::metadata(&cgroup).ok().map(|metadata| metadata.ino());
        let original = inode();
        // A cgroup with a child cannot be removed. A pause that waited for the removal would return only after the
        // runtime had given up, and the cgroup would stay.
        let child = cgroup.join("child");
        std::fs::create_dir(&child).unwrap();

        pause(&mut harness).await;

        std::fs::remove_dir(&child).unwrap();
        assert_eq!(resident_kib(&host.config), (0, 0));
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        // The slot may have a new cgroup by now.
        assert_ne!(inode(), original, "the slot was not released before the resume");
        assert_resumed(&harness.runner, before).await;
    });
}

fn outlives_its_runner(host: &Host) {
    let first = tokio::runtime::Runtime::new().unwrap();
    let before = first.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        start_counter(&mut harness).await;
        let before = count(&harness.runner).await;
        pause(&mut harness).await;
        harness.runner.shutdown().await;
        before
    });
    drop(first);

    host.tokio.block_on(async {
        let runtime = host.runtime();
        assert_eq!(runtime.list().await.unwrap()[0].state, FoundState::Paused);
        let mut harness = host.harness(runtime).await;
        harness.place_as(1, 1, on_gvisor(), Desired::Paused, Phase::Paused);
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;

        assert_resumed(&harness.runner, before).await;
    });
}

fn cold_starts(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        start_counter(&mut harness).await;
        run(&harness.runner, 1, "echo kept > /root/kept").await;
        pause(&mut harness).await;
        std::fs::File::options()
            .write(true)
            .open(memory_dir(host).join("checkpoint.img"))
            .unwrap()
            .set_len(64)
            .unwrap();

        harness.set_desired(1, Desired::Running);
        let report = harness.until(1, |kind| matches!(kind, ReportKind::ColdStarted { .. })).await;

        let ReportKind::ColdStarted { reason, .. } = report else { unreachable!() };
        assert!(reason.contains("memory"), "{reason}");
        assert_eq!(
            run(&harness.runner, 1, "cat /root/kept; ps | grep -c '[h]ttpd'").await.output,
            "kept\n0\n"
        );
        assert!(!memory_dir(host).exists());
    });
}

/// Patches a copy of the installed gVisor so that the runtime detects it as an older version.
fn fake_old_runsc(dir: &Path) -> GvisorConfig {
    let dir = dir.join("older");
    let runsc = copy_installed(&dir);
    let patch = "s/networking cannot be restored/Networking cannot be restored/g";
    let mut sed = std::process::Command::new("find");
    sed.env("LC_ALL", "C").arg(&dir).args(["-type", "f", "-exec", "sed", "-i", patch, "{}", "+"]);
    assert!(sed.status().unwrap().success());
    GvisorConfig { runsc, always: false, cpu_features: Vec::new(), network: None, standby: 0 }
}

fn is_frozen_instead(host: &Host) {
    let gvisor = Some(fake_old_runsc(host.dir.path()));
    host.tokio.block_on(async {
        let runtime = EmbeddedRuntime::open(EmbeddedConfig { gvisor, ..host.config.clone() }).unwrap();
        let mut harness = host.harness(Arc::new(runtime)).await;
        start_counter(&mut harness).await;
        let (before, first) = (count(&harness.runner).await, host.init_pid());

        harness.set_desired(1, Desired::Paused);
        let paused = harness.until(1, |kind| matches!(kind, ReportKind::OnlyFrozen { .. })).await;
        assert!(format!("{paused:?}").contains("gVisor"), "{paused:?}");
        assert_eq!(host.init_pid(), first);
        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;

        assert_eq!(host.init_pid(), first);
        assert_resumed(&harness.runner, before).await;
        assert!(page(&harness.runner).await.ends_with("here\n"));
    });
}

/// Simulates a migration, in which only the disk and memory layers remain of the original sandbox.
fn migrates(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        start_counter(&mut harness).await;
        let before = count(&harness.runner).await;
        assert!(
            runtime.memory_images().unwrap().memory(incarnation(1, 1)).await.unwrap().is_none(),
            "it runs"
        );
        pause(&mut harness).await;
        harness.runner.shutdown().await;
        let (mut disk, mut memory) = (Vec::new(), Vec::new());
        runtime.commit(incarnation(1, 1)).await.unwrap().read_to_end(&mut disk).await.unwrap();
        let layer = runtime.memory_images().unwrap().memory(incarnation(1, 1)).await.unwrap();
        layer.unwrap().read_to_end(&mut memory).await.unwrap();
        runtime.remove(incarnation(1, 1)).await.unwrap();

        host.images.stack(IMAGE, "its-disk", &[disk]);
        host.images.stack(IMAGE, "its-memory", &[memory]);
        let disk = host.images.resolve("its-disk").await.unwrap();
        let mut memory = host.images.resolve("its-memory").await.unwrap();
        memory.layers.remove(0);
        for image in [&disk, &memory] {
            let mut blobs = Vec::new();
            for blob in runtime.missing_blobs(image).await.unwrap() {
                blobs.push((blob, host.images.open(&blob).await.unwrap()));
            }
            runtime.import(image, blobs).await.unwrap();
        }
        let (next, dir) = (incarnation(1, 2), MountDir::open(host.dir.path()).unwrap());
        runtime.create(next, &on_gvisor(), &disk, &[], &dir).await.unwrap();
        runtime.memory_images().unwrap().import_memory(next, &memory).await.unwrap();
        runtime.resume(next).await.unwrap();

        // Retry, because the file may be empty during an update.
        let counted = || {
            (0..200).find_map(|_| {
                let output = std::fs::read_to_string(host.upper().join("tmp/count")).unwrap_or_default();
                std::thread::sleep(Duration::from_millis(5));
                output.split_whitespace().next()?.parse::<u64>().ok()
            })
        };
        let first = counted().expect("the program counts");
        assert!(first >= before.0, "{first} {before:?}");
        eventually("the counter advances", async || counted() > Some(first)).await;
        assert!(runtime.memory_images().unwrap().import_memory(next, &memory).await.is_err(), "it runs");
    });
}

/// Uses the runner socket and an image store, as a node does.
fn is_forked(host: &Host) {
    host.tokio.block_on(async {
        std::fs::create_dir_all(host.dir.path().join("data")).unwrap();
        let server = Server::start(host.runtime(), &host.dir);
        let runtime = Arc::new(RemoteRuntime::new(server.client()));
        let dir = host.dir.path().join("store");
        let store = Store::open(StoreConfig { dir, ..StoreConfig::default() }).unwrap();
        add_base(&store, host).await;
        let config = host.dir.config(host.daemon.clone());
        let mut harness = Harness::start_with(config, runtime, Arc::new(store)).await.unwrap();
        let spec_of = |name: &str, image: &str| RunnerSpec {
            env: [("WHO".to_owned(), name.to_owned())].into(),
            isolation: Isolation::Gvisor,
            ..spec(image)
        };
        harness.place(1, spec_of("parent", BASE));
        harness.until_running(1).await;
        run(&harness.runner, 1, PROGRAMS).await;
        let in_session = async |runner: &RunnerHandle, number: u8, command: &str| {
            let output = post(runner, number, "/process/session/s/exec", json!({ "command": command })).await;
            output.unwrap()["output"].as_str().unwrap_or_default().to_owned()
        };
        post(&harness.runner, 1, "/process/session", json!({ "sessionId": "s" })).await.unwrap();
        in_session(&harness.runner, 1, "remembered=42").await;
        let (before, first) = (count(&harness.runner).await, host.init_pid());
        let mut open = harness.runner.dial(sandbox(1), Generation(1), Target::Port(3000)).await.unwrap();

        let name = "atoll.internal/o/s".to_owned();
        harness.assignments.get_mut(&1).unwrap().capture = Some(CaptureRequest {
            number: 1,
            name,
            with_memory: true,
            last: None,
            restore_point_ms: 0,
            format: LayerFormat::Patches,
        });
        harness.sync();
        let report = harness.until(1, |kind| matches!(kind, ReportKind::Captured { .. })).await;

        let ReportKind::Captured { result: Ok(Captured { disk, memory: Some(Ok(memory)), .. }), .. } = report
        else {
            panic!("{report:?}");
        };
        assert_eq!((host.init_pid(), memory_copies(host)), (first, 0), "the parent was not restarted");
        open.write_all(b"GET /index.html HTTP/1.0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        open.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("here\n"), "the parent's connection stays open: {response}");
        run(&harness.runner, 1, "echo parent > /root/index.html").await;
        // The runtime of a node that has joined after an upgrade lacks the parent's daemon.
        let daemon = host.config.state_dir.join("daemon").join(Digest::of(&host.daemon).hex());
        std::fs::rename(&daemon, daemon.with_extension("parent")).unwrap();
        let parent = harness.assignments[&1].clone();
        let fork = Assignment {
            sandbox_id: sandbox(2),
            spec: Arc::new(spec_of("fork", &disk.reference)),
            phase: Phase::Pending,
            capture: None,
            memory: Some(memory.reference),
            ..parent
        };
        harness.assignments.insert(2, fork);
        harness.sync();
        harness.until_running(2).await;

        for (number, page, name) in [(1, "parent\n", "parent"), (2, "here\n", "fork")] {
            assert_resumed_in(&harness.runner, number, before).await;
            assert!(page_of(&harness.runner, number).await.ends_with(page));
            assert!(in_session(&harness.runner, number, "echo $remembered").await.contains("42"));
            let output = run(&harness.runner, number, "echo $WHO; hostname; cat /etc/hostname").await.output;
            assert_eq!(output, format!("{name}\n{0}\n{0}\n", sandbox(number)));
        }
        let secret = |number: u8| {
            let dir = host.dir.path().join(format!("data/sandboxes/{}/g1", sandbox(number)));
            assert!(!dir.join("parents-secret").exists());
            std::fs::read_to_string(dir.join("secret")).unwrap()
        };
        assert_ne!(secret(1), secret(2), "the fork has its own secret");
        harness.runner.destroy_all().await.unwrap();
    });
}

/// Counts the temporary memory copies, which exist only while they are being read.
fn memory_copies(host: &Host) -> usize {
    let sandboxes = std::fs::read_dir(host.config.state_dir.join("sandboxes")).unwrap();
    let files = sandboxes.flat_map(|dir| std::fs::read_dir(dir.unwrap().path()).unwrap());
    files
        .filter(|file| file.as_ref().unwrap().file_name().to_string_lossy().starts_with("memory-copy-"))
        .count()
}

fn is_not_copied(host: &Host) {
    let gvisor = Some(fake_old_runsc(host.dir.path()));
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        start_counter(&mut harness).await;
        let (before, first) = (count(&harness.runner).await, host.init_pid());

        // Drop the copy without reading it.
        let copy = runtime.memory_images().unwrap().copy_memory(incarnation(1, 1)).await.unwrap().expect("the sandbox runs on gVisor");
        assert_eq!((runtime.list().await.unwrap()[0].state.clone(), memory_copies(host)), (FoundState::Paused, 1));
        drop(copy);
        eventually("the copy is removed", async || memory_copies(host) == 0).await;
        runtime.resume(incarnation(1, 1)).await.unwrap();
        assert_resumed(&harness.runner, before).await;

        // Programs can still handle SIGTERM if the sandbox is stopped during a copy.
        run(
            &harness.runner,
            1,
            "(trap 'echo tidy > /root/tidy; exit' TERM; touch /root/waits; while true; do sleep 0.1; done) > /dev/null 2>&1 &
            until [ -e /root/waits ]; do sleep 0.05; done",
        )
        .await;
        let copy = runtime.memory_images().unwrap().copy_memory(incarnation(1, 1)).await.unwrap();
        runtime.stop(incarnation(1, 1), 5000).await.unwrap();
        drop(copy);
        assert_eq!(std::fs::read_to_string(host.upper().join("root/tidy")).unwrap(), "tidy\n");
        harness.until_failed(1).await;
        assert!(!host.init_pids().contains(&first));
        harness.runner.destroy_all().await.unwrap();
    });
    host.tokio.block_on(async {
        let config = EmbeddedConfig { gvisor, ..host.config.clone() };
        let runtime = Arc::new(EmbeddedRuntime::open(config).unwrap());
        let mut harness = host.harness(runtime.clone()).await;
        start_counter(&mut harness).await;
        let before = count(&harness.runner).await;

        let error =
            runtime.memory_images().unwrap().copy_memory(incarnation(1, 1)).await.map(drop).unwrap_err();

        assert!(error.to_string().contains("gVisor"), "{error}");
        assert_eq!(
            (runtime.list().await.unwrap()[0].state.clone(), memory_copies(host)),
            (FoundState::Running, 0)
        );
        assert_resumed(&harness.runner, before).await;
    });
}

fn leaves_nothing(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        start_counter(&mut harness).await;
        pause(&mut harness).await;

        harness.set_desired(1, Desired::Stopped);
        harness.until_stopped(1).await;
        assert!(!memory_dir(host).exists());
        assert!(matches!(runtime.list().await.unwrap()[0].state, FoundState::Stopped { .. }));

        harness.set_desired(1, Desired::Running);
        harness.until_running(1).await;
        assert_eq!(run(&harness.runner, 1, "ps | grep -c '[h]ttpd'").await.output, "0\n");
        pause(&mut harness).await;
        // A suspended sandbox has not exited, so `wait` does not return.
        let waits =
            tokio::time::timeout(std::time::Duration::from_millis(200), runtime.wait(incarnation(1, 1)));
        assert!(waits.await.is_err());
        harness.runner.destroy_all().await.unwrap();
    });
    assert_eq!(host.leftovers(), Vec::<String>::new());
}
