//! Measures the utilization of the host's CPUs.

use std::collections::BTreeMap;
use std::fs;

/// The utilization of each CPU, from 0 to 1.
pub(crate) type Loads = BTreeMap<usize, f64>;

/// From this utilization on, processes are assumed to compete for a CPU.
pub(crate) const SATURATED: f64 = 0.9;

#[derive(Default)]
pub(crate) struct LoadMeter {
    previous: BTreeMap<usize, Ticks>,
}

#[derive(Clone, Copy)]
struct Ticks {
    idle: u64,
    total: u64,
}

impl LoadMeter {
    /// Returns the utilization since the previous call.
    pub(crate) fn sample(&mut self) -> Loads {
        let current =
            fs::read_to_string("/proc/stat").unwrap_or_default().lines().filter_map(parse_ticks).collect();
        let previous = std::mem::replace(&mut self.previous, current);
        let loads = self.previous.iter().filter_map(|(cpu, now)| {
            let before = previous.get(cpu).filter(|before| now.total > before.total)?;
            Some((
                *cpu,
                1.0 - now.idle.saturating_sub(before.idle) as f64 / (now.total - before.total) as f64,
            ))
        });
        loads.collect()
    }
}

/// Parses a `cpuN` line of proc_stat(5).
fn parse_ticks(line: &str) -> Option<(usize, Ticks)> {
    let (cpu, fields) = line.strip_prefix("cpu")?.split_once(' ')?;
    // The remaining fields count guest time, which user time already includes.
    let ticks: Vec<u64> = fields.split_whitespace().take(8).map_while(|field| field.parse().ok()).collect();
    let [_user, _nice, _system, idle, iowait, ..] = ticks[..] else { return None };
    Some((cpu.parse().ok()?, Ticks { idle: idle + iowait, total: ticks.iter().sum() }))
}
