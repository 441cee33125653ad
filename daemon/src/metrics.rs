//! `GET /system/metrics`: the sandbox's CPU, memory and disk usage.
//!
//! If the runtime supplies limits, usage is summed over the sandbox's processes. Otherwise both come from the
//! cgroup. Metrics are sampled on request, and every 30 seconds for the history.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{RawQuery, State};
use parking_lot::Mutex;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::http::errors::ApiError;
use crate::sys::process_table::Usage;
use crate::sys::resources::{MEMORY_VARIABLE, cpus, env_limit, has_virtual_proc};
use crate::sys::small_file::{field, read_small};
use crate::sys::ticker::Ticker;

/// Requests within this interval reuse the previous CPU figure.
const WINDOW_MIN: Duration = Duration::from_millis(200);
const HISTORY_INTERVAL: Duration = Duration::from_secs(30);
/// Two hours of samples.
const HISTORY_SAMPLES_MAX: usize = 240;
/// cgroup v1 reports "no limit" as a value above this.
const NO_LIMIT: u64 = 1 << 60;

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Metrics {
    cpu_count: u64,
    /// Percentage of the limit, averaged since the previous request. The first request reports 0.
    cpu_used_pct: f64,
    mem_total: u64,
    mem_used: u64,
    mem_cache: u64,
    disk_total: u64,
    disk_used: u64,
    disk_free: u64,
    /// The sample time in RFC 3339 format.
    timestamp: String,
    timestamp_unix: i64,
}

impl Metrics {
    /// Converts to the format of E2B's envd.
    pub fn to_envd(&self) -> serde_json::Value {
        serde_json::json!({
            "ts": self.timestamp_unix,
            "cpu_count": self.cpu_count,
            "cpu_used_pct": self.cpu_used_pct,
            "mem_total": self.mem_total,
            "mem_used": self.mem_used,
            "mem_cache": self.mem_cache,
            "disk_total": self.disk_total,
            "disk_used": self.disk_used,
        })
    }

    /// Converts to the API v2 format.
    pub fn to_v2(&self) -> serde_json::Value {
        serde_json::json!({
            "timestamp": self.timestamp,
            "cpuCount": self.cpu_count,
            "cpuUtilization": self.cpu_used_pct / 100.0,
            "memoryTotalBytes": self.mem_total,
            "memoryUsageBytes": self.mem_used,
            "diskTotalBytes": self.disk_total,
            "diskUsageBytes": self.disk_used,
        })
    }
}

#[derive(Default)]
pub struct Sampler {
    last: Mutex<Option<Sample>>,
    history: Mutex<VecDeque<Metrics>>,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    cpu_used: Duration,
    used_pct: f64,
}

impl Sampler {
    /// Returns CPU usage since the last sample. `used` is cumulative CPU time, and `limit` is in CPUs.
    fn used_pct(&self, now: Instant, used: Duration, limit: f64) -> f64 {
        let mut last = self.last.lock();
        let used_pct = match *last {
            None => 0.0,
            Some(sample) if now - sample.at < WINDOW_MIN => return sample.used_pct,
            Some(sample) => {
                let share =
                    used.saturating_sub(sample.cpu_used).as_secs_f64() / (now - sample.at).as_secs_f64();
                (share / limit * 100.0).clamp(0.0, 100.0)
            }
        };
        *last = Some(Sample { at: now, cpu_used: used, used_pct });
        used_pct
    }
}

/// The current metrics, plus the history if the node requests `?history`. Older daemons ignore that
/// parameter.
#[derive(Serialize)]
pub struct Report {
    #[serde(flatten)]
    now: Metrics,
    /// Samples, oldest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<VecDeque<Metrics>>,
}

pub async fn show(
    State(sampler): State<Arc<Sampler>>,
    RawQuery(query): RawQuery,
) -> Result<Json<Report>, ApiError> {
    let history = || sampler.history.lock().clone();
    let history = (query.as_deref() == Some("history")).then(history);
    Ok(Json(Report { now: measure(&sampler)?, history }))
}

/// Records the history for the lifetime of the daemon.
pub async fn record_history(sampler: Arc<Sampler>) {
    if let Err(error) = sample_periodically(&sampler).await {
        tracing::error!(%error, "cannot record the metrics history");
    }
}

async fn sample_periodically(sampler: &Sampler) -> std::io::Result<()> {
    let ticker = Ticker::new(HISTORY_INTERVAL)?;
    // Use a separate sampler, so that each CPU figure covers the whole interval.
    let periodic = Sampler::default();
    periodic.used_pct(Instant::now(), Duration::ZERO, 1.0);
    loop {
        ticker.tick().await?;
        let Ok(metrics) = measure(&periodic) else { continue };
        let mut history = sampler.history.lock();
        if history.len() == HISTORY_SAMPLES_MAX {
            history.pop_front();
        }
        history.push_back(metrics);
    }
}

pub fn measure(sampler: &Sampler) -> Result<Metrics, ApiError> {
    // This call does no disk I/O, so it needs no worker.
    let disk = rustix::fs::statvfs("/").map_err(|error| ApiError::internal(format!("statvfs: {error}")))?;
    let usage: LazyCell<Usage> = LazyCell::new(Usage::read);
    let (limit, cpu_used) = match cpus() {
        Some(cpus) => (cpus as f64, usage.cpu_time()),
        None => {
            let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get()) as f64;
            (cpu_limit().unwrap_or(cpus).min(cpus), cpu_used().unwrap_or_default())
        }
    };
    let (mem_total, mem_used, mem_cache) = memory(&usage);
    let now = OffsetDateTime::now_utc();
    Ok(Metrics {
        cpu_count: limit.ceil() as u64,
        cpu_used_pct: sampler.used_pct(Instant::now(), cpu_used, limit),
        mem_total,
        mem_used,
        mem_cache,
        disk_total: disk.f_blocks * disk.f_frsize,
        disk_used: (disk.f_blocks - disk.f_bfree) * disk.f_frsize,
        disk_free: disk.f_bavail * disk.f_frsize,
        timestamp: now.format(&Rfc3339).unwrap_or_default(),
        timestamp_unix: now.unix_timestamp(),
    })
}

/// Returns the cgroup's limit in CPUs, or `None` if it is unlimited.
fn cpu_limit() -> Option<f64> {
    if let Some(text) = read_small("/sys/fs/cgroup/cpu.max") {
        let (quota, period) = text.trim().split_once(' ')?;
        return Some(quota.parse::<f64>().ok()? / period.parse::<f64>().ok()?);
    }
    let quota = number("/sys/fs/cgroup/cpu/cpu.cfs_quota_us")? as f64;
    Some(quota / number("/sys/fs/cgroup/cpu/cpu.cfs_period_us")? as f64)
}

fn cpu_used() -> Option<Duration> {
    if let Some(text) = read_small("/sys/fs/cgroup/cpu.stat") {
        return field(&text, "usage_usec").map(Duration::from_micros);
    }
    number("/sys/fs/cgroup/cpuacct/cpuacct.usage").map(Duration::from_nanos)
}

/// Returns the total, used (excluding cache) and cached bytes.
fn memory(usage: &LazyCell<Usage>) -> (u64, u64, u64) {
    let meminfo = read_small("/proc/meminfo").unwrap_or_default();
    let meminfo_bytes = |name| field(&meminfo, name).unwrap_or(0) * 1024;
    let total = meminfo_bytes("MemTotal:");
    if let Some(initial) = env_limit(MEMORY_VARIABLE) {
        let limit = if has_virtual_proc() && total > 0 { total } else { initial };
        // Do not report the host's page cache as the sandbox's.
        let cache = if total <= limit { meminfo_bytes("Cached:") } else { 0 };
        return (limit, usage.memory_bytes().min(limit), cache);
    }
    let group = |prefix: &str, max: &str, current: &str| {
        let stat = read_small(format!("{prefix}.stat"))?;
        let cache = field(&stat, "file").or_else(|| field(&stat, "total_cache")).unwrap_or(0);
        let limit =
            number(&format!("{prefix}.{max}")).filter(|limit| *limit < NO_LIMIT).unwrap_or(total).min(total);
        Some((limit, number(&format!("{prefix}.{current}"))?.saturating_sub(cache), cache))
    };
    group("/sys/fs/cgroup/memory", "max", "current")
        .or_else(|| group("/sys/fs/cgroup/memory/memory", "limit_in_bytes", "usage_in_bytes"))
        .unwrap_or_else(|| (total, total - meminfo_bytes("MemAvailable:"), meminfo_bytes("Cached:")))
}

fn number(path: &str) -> Option<u64> {
    read_small(path)?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_is_relative_to_the_limit_and_last_sample() {
        let (sampler, start) = (Sampler::default(), Instant::now());
        let at = |seconds: u64| start + Duration::from_secs(seconds);

        assert_eq!(sampler.used_pct(at(0), Duration::from_secs(100), 2.0), 0.0);
        assert_eq!(sampler.used_pct(at(10), Duration::from_secs(105), 2.0), 25.0);
        assert_eq!(sampler.used_pct(at(10) + WINDOW_MIN / 2, Duration::from_secs(200), 2.0), 25.0);
        assert_eq!(sampler.used_pct(at(20), Duration::from_secs(400), 2.0), 100.0);
    }
}
