//! The scheduler's view of a sandbox's daemon, which distinguishes a hung daemon from one that cannot run.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The state of the host threads that run a daemon's event loop, at one instant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonSample {
    /// Whether the sandbox is frozen for any reason, or is being frozen.
    pub is_frozen: bool,
    /// The number of threads that are running or waiting for a CPU.
    pub runnable: u32,
    /// The number of threads in uninterruptible sleep, which usually means disk I/O.
    pub blocked: u32,
    /// The cumulative CPU time of the threads.
    pub cpu_time: Duration,
    /// The cumulative number of page faults that needed I/O.
    pub major_faults: u64,
}

impl DaemonSample {
    pub(crate) fn frozen() -> DaemonSample {
        DaemonSample { is_frozen: true, ..DaemonSample::default() }
    }

    /// Samples the threads with these host IDs, and skips those that have exited. Blocking.
    pub(crate) fn of_threads(threads: &[i32]) -> DaemonSample {
        let mut sample = DaemonSample::default();
        for thread in threads {
            if let Ok(stat) = std::fs::read(format!("/proc/{thread}/task/{thread}/stat")) {
                let _ = sample.add(&String::from_utf8_lossy(&stat), rustix::param::clock_ticks_per_second());
            }
        }
        sample
    }

    /// Adds one thread, from fields 3, 12, 14 and 15 in proc_pid_stat(5).
    fn add(&mut self, stat: &str, ticks_per_second: u64) -> Option<()> {
        // Field 2 is a parenthesized name that may contain any character.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
        let (major_faults, ticks) = (number(12)?, number(14)? + number(15)?);
        self.runnable += u32::from(fields[0] == "R");
        self.blocked += u32::from(fields[0] == "D");
        self.cpu_time += Duration::from_millis(ticks * 1000 / ticks_per_second);
        self.major_faults += major_faults;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_are_summed_whatever_their_names() {
        let mut sample = DaemonSample::default();
        for (name, state) in [("daemon", 'R'), ("a) R (b", 'D'), ("", 'T')] {
            sample.add(&format!("7 ({name}) {state} 1 7 7 0 -1 4194560 900 0 5 0 30 20 0 0 0"), 100).unwrap();
        }

        let cpu_time = Duration::from_millis(1_500);
        let expected = DaemonSample { is_frozen: false, runnable: 1, blocked: 1, cpu_time, major_faults: 15 };
        assert_eq!(sample, expected);
        assert_eq!(sample.add("7 (daemon) R 1", 100), None);
    }

    #[test]
    fn the_calling_thread_is_runnable() {
        let this = rustix::thread::gettid().as_raw_nonzero().get();

        assert_eq!(DaemonSample::of_threads(&[this, i32::MAX]).runnable, 1);
    }
}
