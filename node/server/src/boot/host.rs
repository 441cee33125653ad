//! Measures the host's CPU and memory usage for heartbeats.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use atoll_api_rest::HostResources;
use atoll_consensus::place::Pressure;
use atoll_runtime::HostMemory;
use parking_lot::Mutex;

/// Heartbeats within this time share one sample.
const SAMPLE_TTL: Duration = Duration::from_millis(900);

/// The load average covers the whole host, so count all CPUs regardless of this process's affinity.
static CPUS: LazyLock<u32> = LazyLock::new(|| {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count().max(1) as u32
});

/// Identifies the release, which includes gVisor, and the CPU features that sandboxes see.
pub(super) fn memory_format(allowed_features: &[String]) -> u32 {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let features: BTreeSet<&str> = match allowed_features {
        [] => {
            let line = cpuinfo.lines().find(|line| line.starts_with("flags") || line.starts_with("Features"));
            line.unwrap_or_default().split_whitespace().collect()
        }
        allowed => allowed.iter().map(String::as_str).collect(),
    };
    let mut hasher = DefaultHasher::new();
    (env!("CARGO_PKG_VERSION"), features).hash(&mut hasher);
    hasher.finish() as u32
}

#[derive(Clone, Copy)]
pub(super) struct HostSample {
    pub(super) cpu_busy_permille: u32,
    pub(super) pressure: Pressure,
    pub(super) resources: Option<HostResources>,
}

pub(super) struct HostSampler {
    memory_cgroup_link: PathBuf,
    last: Mutex<Option<(Instant, HostSample)>>,
}

impl HostSampler {
    pub(super) fn new(memory_cgroup_link: PathBuf) -> HostSampler {
        HostSampler { memory_cgroup_link, last: Mutex::default() }
    }

    pub(super) fn sample(&self) -> HostSample {
        let mut last = self.last.lock();
        last.take_if(|(at, _)| at.elapsed() >= SAMPLE_TTL);
        last.get_or_insert_with(|| (Instant::now(), self.measure())).1
    }

    fn measure(&self) -> HostSample {
        let (load, host) = (load_per_cpu(), HostMemory::read());
        let usable = host
            .map(|host| fs::read_link(&self.memory_cgroup_link).map_or(host, |cgroup| host.within(&cgroup)));
        let psi = ["/proc/pressure/cpu", "/proc/pressure/memory"]
            .map(|path| fs::read_to_string(path).unwrap_or_default());
        HostSample {
            cpu_busy_permille: (load.min(1.0) * 1000.0) as u32,
            pressure: Pressure {
                memory_percent: usable.map_or(0, |memory| memory.used_percent()),
                stall_percent: stall_percent(&psi, load),
                low_memory: usable.is_some_and(|memory| memory.is_low()),
            },
            resources: host.map(|host| HostResources {
                cpus: *CPUS,
                memory_mib: host.total >> 20,
                memory_used_mib: host.total.saturating_sub(host.available) >> 20,
            }),
        }
    }
}

/// Returns the one-minute load average per CPU.
fn load_per_cpu() -> f64 {
    let averages = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = averages.split(' ').next().and_then(|average| average.parse::<f64>().ok());
    load.unwrap_or(0.0) / f64::from(*CPUS)
}

/// Returns the highest pressure stall information (PSI). Without PSI, returns the share of runnable tasks that
/// have no CPU.
fn stall_percent(psi: &[String], load_per_cpu: f64) -> u8 {
    let averages =
        psi.iter().filter_map(|text| text.strip_prefix("some avg10=")?.split(' ').next()?.parse().ok());
    averages.reduce(f64::max).unwrap_or(100.0 - 100.0 / load_per_cpu.max(1.0)) as u8
}
