//! Resource exhaustion tests. A sandbox that exhausts a resource must only affect itself, while its neighbour
//! stays responsive.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::{Duration, Instant};

use atoll_api::isolation::Isolation;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Desired, Resources};
use atoll_reconciler::RunnerHandle;
use atoll_runtime::Runtime;
use rustix::fs::FallocateFlags;

use crate::TestCase;
use crate::host::{Host, IMAGE, run, try_run};
use crate::world::spec;

pub const TESTS: &[TestCase] = &[
    ("exhaustion_of_processes_is_contained", |host| assert_contained(host, PROCESSES)),
    ("exhaustion_of_memory_is_contained", |host| assert_contained(host, MEMORY)),
    ("exhaustion_of_files_is_contained", |host| assert_contained(host, FILES)),
    ("full_disk_affects_only_its_sandbox", full_disk),
    ("low_host_disk_pauses_writer_without_data_loss", full_host),
    ("oom_kill_is_reported", out_of_memory),
];

/// Tests for gVisor, where reaching a limit may terminate the whole sandbox.
pub const ON_GVISOR: &[TestCase] =
    &[("resource_exhaustion_is_contained_on_gvisor", assert_contained_on_gvisor)];

struct Stressor {
    name: &'static str,
    script: &'static str,
    /// Output that shows that the script hit its limit.
    limit: &'static str,
}

const PROCESSES: &[Stressor] = &[
    Stressor { name: "forks", script: "f() { f | f & }; f; sleep 3", limit: "" },
    Stressor {
        name: "threads",
        script: "for i in 1 2 3; do timeout 3 probe -hold threads 100000 & done; wait",
        limit: "EAGAIN",
    },
    Stressor {
        name: "loops",
        script: "for i in $(seq 40); do while :; do :; done & done; sleep 3",
        limit: "",
    },
    Stressor {
        name: "starts",
        script: "end=$(($(date +%s)+3)); while [ $(date +%s) -lt $end ]; do /bin/true; done",
        limit: "",
    },
];
const MEMORY: &[Stressor] = &[
    Stressor { name: "memory", script: "tail /dev/zero; echo $?", limit: "137" },
    Stressor {
        name: "many small ones",
        // The processes evict each other's pages, and would take a minute to finish.
        script: "sleep 8 & timer=$!; for i in $(seq 60); do (head -c 40m /dev/zero | tail) > /dev/null 2>&1 & done; \
                 wait $timer; kill -9 -1",
        limit: "",
    },
    Stressor {
        name: "shared memory",
        script: "dd if=/dev/zero of=/dev/shm/big bs=1M",
        limit: "No space left",
    },
    Stressor { name: "segments", script: "timeout 5 probe -hold segments 100000", limit: "ENOSPC" },
    Stressor {
        name: "pipes",
        script: "(ulimit -n $(ulimit -Hn); timeout 5 probe -hold pipes 50000)",
        limit: "",
    },
];
const FILES: &[Stressor] = &[
    Stressor {
        name: "open files",
        script: "ulimit -n $(ulimit -Hn); for i in $(seq 30); do timeout 6 probe -hold files 100000 & done; wait",
        limit: "held",
    },
    // These two scripts return when the probe reports. The probe holds its resources until the cleanup kills it.
    Stressor { name: "inodes", script: "(probe -hold inodes 1000000 2>&1 &) | head -n 1", limit: "ENOSPC" },
    Stressor {
        name: "watches",
        script: "(probe -hold watches 10000 2>&1 &) | head -n 1",
        limit: "held 10000 all",
    },
    Stressor { name: "syncs", script: "timeout 6 probe -hold syncs 4", limit: "" },
    Stressor { name: "flows", script: "timeout 6 probe -hold flows 400000", limit: "" },
];

/// Latency target when the neighbour gets its fair CPU share.
const NEIGHBOUR_MEDIAN_MAX: Duration = Duration::from_millis(50);
/// Allowed slowdown relative to the baseline, for busy machines that miss the absolute target.
const MAX_SLOWDOWN: u32 = 5;
/// Retries filter out unrelated load spikes. Real interference fails every attempt.
const MAX_ATTEMPTS: usize = 3;
const SAMPLES: usize = 15;

/// Returns the median and maximum latency of a series of commands.
async fn measure_latency(runner: &RunnerHandle, number: u8) -> (Duration, Duration) {
    let mut latencies = Vec::new();
    for _ in 0..SAMPLES {
        let start = Instant::now();
        assert_eq!(run(runner, number, "echo fine").await.output, "fine\n");
        latencies.push(start.elapsed());
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    latencies.sort();
    (latencies[SAMPLES / 2], latencies[SAMPLES - 1])
}

fn small() -> RunnerSpec {
    RunnerSpec { resources: Resources { cpu: 1, memory_gib: 1, disk_gib: 1 }, ..spec(IMAGE) }
}

fn assert_contained(host: &Host, stressors: &'static [Stressor]) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        for number in [1, 2] {
            harness.place(number, small());
            harness.until_running(number).await;
        }
        for stressor in stressors {
            let mut samples = Vec::new();
            while samples.len() < MAX_ATTEMPTS && !samples.last().is_some_and(Latency::is_acceptable) {
                samples.push(run_stressor(&harness.runner, stressor).await);
            }
            assert!(samples.last().unwrap().is_acceptable(), "{}: {samples:?}", stressor.name);
        }
    });
}

fn assert_contained_on_gvisor(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, small());
        harness.until_running(1).await;
        let forks = Stressor { limit: "fork", ..PROCESSES[0] };
        // Opening files is slower on gVisor, so 30 processes would time out before holding any.
        let script =
            "ulimit -n $(ulimit -Hn); for i in 1 2 3 4; do probe -hold files 100000 2>&1 & done | head -n 4";
        let files = Stressor { script, ..FILES[0] };
        for (number, Stressor { name, script, limit }) in (2..).zip([forks, Stressor { ..MEMORY[0] }, files])
        {
            harness.place(number, RunnerSpec { isolation: Isolation::Gvisor, ..small() });
            harness.until_running(number).await;
            assert_eq!(run(&harness.runner, number, "echo armed").await.output, "armed\n");
            let runner = harness.runner.clone();
            let task = tokio::spawn(async move { try_run(&runner, number, script).await });

            let start = Instant::now();
            while !task.is_finished() && start.elapsed() < Duration::from_secs(120) {
                measure_latency(&harness.runner, 1).await;
            }

            // The script has hit its limit or terminated its own sandbox.
            assert!(task.is_finished(), "{name} did not finish");
            let output = task.await.unwrap();
            println!("{name}: {}", format!("{output:?}").chars().take(200).collect::<String>());
            assert!(output.as_ref().map_or(true, |done| done.output.contains(limit)), "{name}: {output:?}");
            harness.set_desired(number, Desired::Deleted);
            harness.until_deleted(number).await;
            measure_latency(&harness.runner, 1).await;
        }
    });
}

/// A neighbour's median latency before and during the load.
#[derive(Debug)]
struct Latency {
    before: Duration,
    during: Duration,
}

impl Latency {
    fn is_acceptable(&self) -> bool {
        self.during < NEIGHBOUR_MEDIAN_MAX.max(self.before * MAX_SLOWDOWN)
    }
}

/// Runs a stressor in sandbox 1 and measures sandbox 2. Then cleans up sandbox 1 and checks that its daemon
/// responds.
async fn run_stressor(runner: &RunnerHandle, Stressor { name, script, limit }: &'static Stressor) -> Latency {
    let (before, _) = measure_latency(runner, 2).await;
    let first = runner.clone();
    let task = tokio::spawn(async move { try_run(&first, 1, script).await });
    tokio::time::sleep(Duration::from_millis(200)).await;

    let (during, slowest) = measure_latency(runner, 2).await;
    println!(
        "{name}: a neighbour's exec took {before:?} before; {during:?} (median), {slowest:?} (slowest) during it"
    );
    let done = tokio::time::timeout(Duration::from_secs(60), task).await;
    let output = format!("{done:?}");
    println!("{name}: {}", output.chars().take(200).collect::<String>());
    assert!(output.contains(limit), "{name} never met its limit: {output}");

    // A fork bomb can keep this command from starting. Killed processes then count against the limit until
    // they have exited and the daemon has reaped them, which leaves the daemon and the shell.
    until_output(runner, name, "kill -9 -1 2>/dev/null; set -- /proc/[0-9]*; echo $#", "2\n").await;
    let clean = "rm -rf /dev/shm/* /big /var/i* /tmp/watched; ipcrm -a 2>/dev/null; echo alive";
    until_output(runner, name, clean, "alive\n").await;
    Latency { before, during }
}

/// Repeats a command in sandbox 1 until it prints `expected`.
async fn until_output(runner: &RunnerHandle, stressor: &str, command: &str, expected: &str) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    loop {
        let output = try_run(runner, 1, command).await.map(|done| done.output);
        if output.as_ref().is_ok_and(|output| output == expected) {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "{stressor}: {command}: {output:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn full_disk(host: &Host) {
    host.tokio.block_on(async {
        let runtime = host.runtime();
        let mut harness = host.harness(runtime.clone()).await;
        for number in [1, 2] {
            harness.place(number, small());
            harness.until_running(number).await;
        }
        let findings = format!("{:?}", runtime.check().await.unwrap());
        assert!(
            !findings.contains("disk limit of sandboxes is not enforced"),
            "this test needs a host that enforces disk limits, which requires loop devices: {findings}"
        );
        let mut samples = Vec::new();
        while samples.len() < MAX_ATTEMPTS && !samples.last().is_some_and(Latency::is_acceptable) {
            run(&harness.runner, 1, "rm -f /big /more").await;
            let (before, _) = measure_latency(&harness.runner, 2).await;
            let fill = "dd if=/dev/zero of=/big bs=1M; echo more > /more";
            let (filled, (during, _)) =
                tokio::join!(run(&harness.runner, 1, fill), measure_latency(&harness.runner, 2));

            assert!(filled.output.contains("No space left on device"), "{}", filled.output);
            samples.push(Latency { before, during });
        }
        assert!(samples.last().unwrap().is_acceptable(), "{samples:?}");
        for dir in std::fs::read_dir(host.config.state_dir.join("sandboxes")).unwrap() {
            let image = std::fs::metadata(dir.unwrap().path().join("disk.img")).unwrap();
            assert!(
                image.blocks() * 512 <= (1 << 30) + (16 << 20),
                "{} blocks on the host's disk",
                image.blocks()
            );
        }
        // The full sandbox can still delete files, and its neighbour's quota is unaffected.
        assert_eq!(
            run(&harness.runner, 1, "rm /big && echo room > /more && cat /more").await.output,
            "room\n"
        );
        let other = run(
            &harness.runner,
            2,
            "dd if=/dev/zero of=/some bs=1M count=100 iflag=fullblock 2>/dev/null; stat -c %s /some",
        )
        .await
        .output;
        assert_eq!(other, "104857600\n");
    });
}

fn full_host(host: &Host) {
    const FREE_BYTES: u64 = 800 << 20;
    // Give the runner a small dedicated disk, which it unmounts on teardown.
    let script =
        r#"truncate -s 3G "$1" && mkfs.ext4 -q -m 0 "$1" && mkdir -p "$2" && mount -o loop "$1" "$2""#;
    let state = &host.config.state_dir;
    let mut mount = Command::new("sh");
    mount.args(["-ec", script, "sh"]).arg(host.dir.path().join("small.img")).arg(state);
    assert!(mount.status().unwrap().success());
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        for number in [1, 2] {
            harness.place(
                number,
                RunnerSpec { resources: Resources { disk_gib: 2, ..small().resources }, ..small() },
            );
            harness.until_running(number).await;
        }
        let free_bytes = || {
            let disk = rustix::fs::statvfs(state).unwrap();
            disk.f_bavail * disk.f_frsize
        };
        let filler = std::fs::File::create(state.join("of-others")).unwrap();
        rustix::fs::fallocate(&filler, FallocateFlags::empty(), 0, free_bytes() - FREE_BYTES).unwrap();

        let runner = harness.runner.clone();
        let writing = tokio::spawn(async move {
            // Being frozen cuts a read of /dev/zero short, which dd would count as a whole block.
            run(
                &runner,
                1,
                "dd if=/dev/zero of=/big bs=1M count=1000 iflag=fullblock conv=fsync 2>&1; echo exit $?",
            )
            .await
        });
        let rejected = async {
            loop {
                // An in-flight command is frozen too, so it needs a timeout.
                let attempt =
                    tokio::time::timeout(Duration::from_millis(500), try_run(&harness.runner, 1, "true"));
                if matches!(attempt.await, Ok(Err(reason)) if reason.contains("out of disk space")) {
                    break;
                }
                // A refused dial does not yield, so the outer timeout needs this.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), rejected).await.expect("the writer is frozen");
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(free_bytes() > FREE_BYTES / 4, "{} MiB are left", free_bytes() >> 20);
        assert!(!writing.is_finished());
        assert_eq!(run(&harness.runner, 2, "echo fine").await.output, "fine\n");

        filler.set_len(0).unwrap();
        let written = writing.await.unwrap();
        assert!(written.output.ends_with("exit 0\n"), "{written:?}");
        assert_eq!(run(&harness.runner, 1, "stat -c %s /big").await.output, format!("{}\n", 1000 << 20));
    });
}

/// System V messages outlive their sender, so eventually the daemon is the only process left for the OOM
/// killer.
fn out_of_memory(host: &Host) {
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        for number in [1, 2] {
            harness.place(number, small());
            harness.until_running(number).await;
        }
        // Messages are slow to allocate, so shared memory takes up half of the limit first.
        run(&harness.runner, 1, "dd if=/dev/zero of=/dev/shm/big bs=1M").await;
        let runner = harness.runner.clone();
        let filling = tokio::spawn(async move {
            for _ in 0..50 {
                if try_run(&runner, 1, "probe -hold messages 100000000").await.is_err() {
                    return;
                }
            }
        });

        let reason = harness.until_failed(1).await;

        assert!(reason.contains("out of memory"), "{reason}");
        filling.abort();
        assert_eq!(run(&harness.runner, 2, "echo fine").await.output, "fine\n");
    });
}
