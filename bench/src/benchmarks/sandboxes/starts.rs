//! Measures sandbox startup in a standalone runtime, up to the daemon's handshake, with a breakdown by step.
//! Alternates between a runtime with parked inits, as on a node, and one that creates everything on demand.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_runtime::embedded::StartTimings;

use crate::Effort;
use crate::baselines::docker::{self, ContainerSpec, Engine};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::{Breakdown, Report};
use crate::harness::standalone::{CPU, MEMORY_GIB, Standalone, StandaloneConfig};

const ROUNDS: usize = 300;
const WARM_UPS: usize = 5;
const BASELINE_STRIDE: usize = 5;
/// The node default.
const PARKED: usize = 16;
/// Time for the pools to refill and cleanup to finish, so that neither overlaps a measured start.
const PAUSE: Duration = Duration::from_millis(60);
/// Timings of one start.
struct Start {
    time_to_ready: Duration,
    timings: StartTimings,
}

/// Runs the benchmark. If `engine` is set, interleaves Docker starts as a baseline.
pub async fn measure(
    config: &StandaloneConfig,
    engine: Option<&Engine>,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let mut parked = Standalone::start(config, 0, PARKED).await?;
    let mut on_demand = match Standalone::start(config, 1, 0).await {
        Ok(on_demand) => on_demand,
        Err(error) => {
            parked.shutdown().await?;
            return Err(error);
        }
    };
    let result = compare(&mut parked, &mut on_demand, engine, config, effort, report).await;
    let shutdown = parked.shutdown().await;
    on_demand.shutdown().await.and(shutdown).and(result)
}

async fn compare(
    parked: &mut Standalone,
    on_demand: &mut Standalone,
    engine: Option<&Engine>,
    config: &StandaloneConfig,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let spec = ContainerSpec::new(&config.image, CPU, MEMORY_GIB);
    let (mut warm, mut cold, mut reference) = (vec![], vec![], vec![]);
    for round in 0..WARM_UPS + effort.samples(ROUNDS) {
        let is_measured = round >= WARM_UPS;
        for (standalone, starts) in [(&mut *parked, &mut warm), (&mut *on_demand, &mut cold)] {
            tokio::time::sleep(PAUSE).await;
            let start = start_once(standalone, round).await?;
            if is_measured {
                starts.push(start);
            }
        }
        if let Some(engine) = engine.filter(|_| round % BASELINE_STRIDE == 0) {
            let name = docker::name("start");
            let started = timed(engine.run_detached(&name, &spec)).await;
            docker::remove(&name).await?;
            if is_measured {
                reference.push(started?.0);
            }
        }
    }
    let ready_times =
        |starts: &[Start]| Samples::from_latencies(starts.iter().map(|start| start.time_to_ready));
    let label = "the runtime alone: spec received → daemon ready";
    report.figure(label, &ready_times(&warm)?, "≤ 15 ms");
    report.figure("… without pre-warming", &ready_times(&cold)?, "–");
    if engine.is_some() {
        let reference = Samples::from_latencies(reference)?;
        report.compare(
            label,
            &ready_times(&warm)?,
            "create + start through Docker's API, without a readiness check",
            &reference,
        );
    }
    report.add_breakdown(breakdown(&warm, &cold)?);
    report.note(format!(
        "The runtime alone: the benchmark runs the runner in-process, with the nodes' disk, daemon and \
         base image. It pre-warms {PARKED} inits and disks, as nodes do by default, and waits {} ms \
         between starts. The pre-warmed total excludes the steps that create an init, such as namespace \
         and network setup.",
        PAUSE.as_millis()
    ));
    Ok(())
}

fn breakdown(warm: &[Start], cold: &[Start]) -> Result<Breakdown> {
    type Step = (&'static str, fn(&Start) -> u64, Stage);
    let steps: [Step; 11] = [
        ("create the directory and disk", |start| start.timings.create_us, Stage::SandboxStart),
        ("namespaces: clone and map IDs", |start| start.timings.clone_us, Stage::InitCreation),
        ("namespaces: mount /proc, /sys and /dev", |start| start.timings.pseudo_fs_us, Stage::InitCreation),
        ("create and join cgroups", |start| start.timings.cgroup_us, Stage::InitCreation),
        ("set up the veth pair and address", |start| start.timings.network_us, Stage::InitCreation),
        ("apply the egress policy", |start| start.timings.egress_us, Stage::SandboxStart),
        ("set resource limits", |start| start.timings.limit_us, Stage::SandboxStart),
        ("mount the disk and write /etc", |start| start.timings.disk_us, Stage::SandboxStart),
        ("mount the overlay", |start| start.timings.mount_us, Stage::SandboxStart),
        ("pivot root, capabilities, seccomp, exec", |start| start.timings.exec_us, Stage::SandboxStart),
        ("daemon startup and runner overhead", Start::unaccounted_us, Stage::SandboxStart),
    ];
    let samples = |starts: &[Start], us: fn(&Start) -> u64| {
        Samples::from_latencies(starts.iter().map(|start| Duration::from_micros(us(start))))
    };
    let mut rows = Vec::new();
    for (name, us, stage) in steps {
        let name = match stage {
            Stage::SandboxStart => name.to_owned(),
            Stage::InitCreation => format!("{name} (in advance if pre-warmed)"),
        };
        rows.push((name, vec![samples(warm, us)?, samples(cold, us)?]));
    }
    let total = |starts: &[Start]| Samples::from_latencies(starts.iter().map(|start| start.time_to_ready));
    rows.push(("**total start latency**".to_owned(), vec![total(warm)?, total(cold)?]));
    let columns = vec!["pre-warmed".to_owned(), "cold".to_owned()];
    Ok(Breakdown { label: "step".to_owned(), columns, rows })
}

/// When a step runs.
#[derive(Clone, Copy)]
enum Stage {
    SandboxStart,
    /// While the init is created, which is before the start if inits are parked.
    InitCreation,
}

/// Starts a sandbox, records its timings and deletes it.
async fn start_once(standalone: &mut Standalone, number: usize) -> Result<Start> {
    let start = Instant::now();
    let sandbox = standalone.start_sandbox(number).await?;
    let time_to_ready = start.elapsed();
    let timings =
        *standalone.runtime.start_timings().last().context("the runtime recorded no start timings")?;
    standalone.delete_sandbox(sandbox).await?;
    ensure!(timings.create_us > 0, "the create was not timed");
    Ok(Start { time_to_ready, timings })
}

impl Start {
    fn unaccounted_us(&self) -> u64 {
        let known = self.timings.create_us + self.timings.total_us;
        u64::try_from(self.time_to_ready.as_micros()).unwrap_or(u64::MAX).saturating_sub(known)
    }
}
