//! The latest OOM kills and service exits, which the node copies to the sandbox's timeline.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_api::incidents::{INCIDENTS_MAX, Incident, IncidentKind};
use parking_lot::Mutex;

use crate::sys::clock::now_ms;

static INCIDENTS: Mutex<VecDeque<Incident>> = Mutex::new(VecDeque::new());
static RECORDED_OOM_KILLS: AtomicU64 = AtomicU64::new(0);

pub fn record(kind: IncidentKind) {
    push(&mut INCIDENTS.lock(), kind, now_ms().unsigned_abs());
}

/// Records the OOM kills that the sandbox's counter has gained since the last call.
pub fn record_oom_kills(total: u64) {
    let recorded = RECORDED_OOM_KILLS.fetch_max(total, Ordering::Relaxed);
    for _ in (recorded..total).take(INCIDENTS_MAX) {
        record(IncidentKind::OomKill);
    }
}

pub fn latest() -> VecDeque<Incident> {
    INCIDENTS.lock().clone()
}

fn push(incidents: &mut VecDeque<Incident>, kind: IncidentKind, now_ms: u64) {
    let at_ms = incidents.back().map_or(now_ms, |last| now_ms.max(last.at_ms + 1));
    if incidents.len() >= INCIDENTS_MAX {
        incidents.pop_front();
    }
    incidents.push_back(Incident { at_ms, kind });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incidents_are_bounded_and_have_distinct_times() {
        let mut incidents = VecDeque::new();
        for _ in 0..=INCIDENTS_MAX {
            push(&mut incidents, IncidentKind::OomKill, 0);
        }

        assert!(incidents.iter().map(|incident| incident.at_ms).eq(1..=INCIDENTS_MAX as u64));
    }
}
