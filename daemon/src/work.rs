//! `GET /work`: whether the sandbox has been working on its own since the previous request.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use atoll_api::idle::{AwakeReason, BUSY_CPUS};
use axum::Json;
use axum::extract::State;
use parking_lot::Mutex;

use crate::sys::process_table::Usage;
use crate::sys::small_file::read_small;

/// A model's streamed response is several times as much. The pings of a WebSocket are far less.
const BUSY_BYTES_PER_SECOND: f64 = 1024.0;
/// Every user can write here, and doing so does not change the sandbox's disk.
const HOLD_DIR: &str = "/dev/shm";
/// A file whose name has this prefix is a hold, and its modification time is the expiry.
const HOLD_PREFIX: &[u8] = b"atoll-hold";
const HOLD_DIR_ENTRIES_MAX: usize = 10_000;

#[derive(Default)]
pub struct WorkMeter(Mutex<Option<Sample>>);

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    cpu_time: Duration,
    network_bytes: u64,
}

impl Sample {
    fn work_since(self, before: Sample) -> Option<AwakeReason> {
        let seconds = (self.at - before.at).as_secs_f64();
        let network_bytes = self.network_bytes.saturating_sub(before.network_bytes);
        // The CPU comes last, because the owner may overrule it.
        if network_bytes as f64 > BUSY_BYTES_PER_SECOND * seconds {
            Some(AwakeReason::Network)
        } else if self.cpu_time.saturating_sub(before.cpu_time).as_secs_f64() > BUSY_CPUS * seconds {
            Some(AwakeReason::Cpu)
        } else {
            None
        }
    }
}

pub async fn show(State(meter): State<Arc<WorkMeter>>) -> Json<Option<AwakeReason>> {
    let network_bytes = outbound_bytes(&read_small("/proc/net/dev").unwrap_or_default()).unwrap_or(0);
    let now = Sample { at: Instant::now(), cpu_time: Usage::read().cpu_time(), network_bytes };
    let work = meter.0.lock().replace(now).and_then(|before| now.work_since(before));
    Json(has_hold().then_some(AwakeReason::Hold).or(work))
}

/// Returns the bytes that the device for outbound connections has received and sent.
fn outbound_bytes(devices: &str) -> Option<u64> {
    let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"))?;
    // Each direction has eight counters, starting with its bytes.
    counters.split_ascii_whitespace().step_by(8).map(|bytes| bytes.parse::<u64>().ok()).sum()
}

fn has_hold() -> bool {
    let entries = fs::read_dir(HOLD_DIR).into_iter().flatten().flatten().take(HOLD_DIR_ENTRIES_MAX);
    entries.filter(|entry| entry.file_name().as_bytes().starts_with(HOLD_PREFIX)).any(|hold| {
        hold.metadata().and_then(|file| file.modified()).is_ok_and(|expiry| expiry > SystemTime::now())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_use_is_work() {
        let before = Sample { at: Instant::now(), cpu_time: Duration::from_secs(1), network_bytes: 5000 };
        let work = |cpu_ms, network_bytes| {
            let at = before.at + Duration::from_secs(3);
            Sample { at, cpu_time: Duration::from_millis(cpu_ms), network_bytes }.work_since(before)
        };

        assert_eq!([work(1100, 6000), work(0, 0)], [None, None]);
        assert_eq!([work(1200, 5000), work(1000, 9000)], [AwakeReason::Cpu, AwakeReason::Network].map(Some));
    }

    #[test]
    fn both_directions_of_the_outbound_device_count() {
        let devices = "    lo: 9 1 0 0 0 0 0 0 9 1 0 0 0 0 0 0\n  eth0:100 2 0 0 0 0 0 0 20 3 0 0 0 0 0 0\n";

        assert_eq!(outbound_bytes(devices), Some(120));
    }
}
