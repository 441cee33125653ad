//! Reads the host's CPU and memory usage for heartbeats.

use std::fs;
use std::sync::LazyLock;

use atoll_api_rest::HostResources;

/// The load average covers the whole host, so count all CPUs regardless of this process's affinity.
static CPUS: LazyLock<u32> = LazyLock::new(|| {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count().max(1) as u32
});

pub(super) fn cpu_busy_permille() -> u32 {
    let averages = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let one_minute_load = averages.split(' ').next().and_then(|average| average.parse::<f64>().ok());
    (one_minute_load.unwrap_or(0.0) * 1000.0 / f64::from(*CPUS)).min(1000.0) as u32
}

pub(super) fn resources() -> Option<HostResources> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let mib = |field: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(field))?;
        Some(value.split_whitespace().next()?.parse::<u64>().ok()? / 1024)
    };
    let (total, available) = (mib("MemTotal:")?, mib("MemAvailable:")?);
    Some(HostResources { cpus: *CPUS, memory_mib: total, memory_used_mib: total.saturating_sub(available) })
}
