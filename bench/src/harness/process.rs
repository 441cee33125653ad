//! Reads process and memory statistics from `/proc`.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

/// `USER_HZ`, which is the same on all supported architectures.
const TICKS_PER_SECOND: u64 = 100;

/// A process, identified by PID and start time to guard against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    started_at: u64,
}

/// Memory use in MiB.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Memory {
    /// Resident set size (RSS), including shared pages.
    pub resident: f64,
    /// Proportional set size (PSS), which can be summed across processes.
    pub proportional: f64,
    /// Anonymous pages, which the kernel cannot drop.
    pub anonymous: f64,
}

impl Process {
    pub fn from_pid(pid: i32) -> Result<Process> {
        let started_at = started_at(pid).with_context(|| format!("no process {pid}"))?;
        Ok(Process { pid, started_at })
    }

    pub fn is_alive(self) -> bool {
        started_at(self.pid) == Some(self.started_at)
    }

    pub fn memory(self) -> Result<Memory> {
        let path = format!("/proc/{}/smaps_rollup", self.pid);
        let text = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
        parse_rollup(&text).with_context(|| format!("parse {path}"))
    }

    /// Returns the cumulative user and system CPU time.
    pub fn cpu_time(self) -> Result<Duration> {
        let ticks = stat_field(self.pid, 11).zip(stat_field(self.pid, 12));
        let (user, system) = ticks.with_context(|| format!("no process {}", self.pid))?;
        Ok(Duration::from_millis((user + system) * 1_000 / TICKS_PER_SECOND))
    }

    /// Returns the cumulative bytes written to storage.
    pub fn written_bytes(self) -> Result<u64> {
        let text = fs::read_to_string(format!("/proc/{}/io", self.pid))
            .context("read the process's I/O counters")?;
        Ok(text
            .lines()
            .find_map(|line| line.strip_prefix("write_bytes: "))
            .context("no write_bytes")?
            .parse()?)
    }

    /// Returns the child processes that have `arg` on their command line.
    pub fn children_with(self, arg: &str) -> Result<Vec<Process>> {
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc").context("list processes")? {
            let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
                continue;
            };
            let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let has_arg =
                command.split(|byte| *byte == 0).any(|argument| argument.trim_ascii() == arg.as_bytes());
            if has_arg && stat_field(pid, 1) == u64::try_from(self.pid).ok() {
                found.extend(Process::from_pid(pid).ok());
            }
        }
        Ok(found)
    }
}

/// Returns `MemAvailable` in MiB.
pub fn memory_available() -> Result<f64> {
    let text = fs::read_to_string("/proc/meminfo").context("read /proc/meminfo")?;
    kib(&text, "MemAvailable:").map(|kib| kib / 1024.0).context("/proc/meminfo has no MemAvailable")
}

fn parse_rollup(text: &str) -> Option<Memory> {
    let mib = |name| Some(kib(text, name)? / 1024.0);
    Some(Memory { resident: mib("Rss:")?, proportional: mib("Pss:")?, anonymous: mib("Anonymous:")? })
}

fn kib(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// Returns the start time in clock ticks since boot, or `None` for a missing or zombie process.
fn started_at(pid: i32) -> Option<u64> {
    stat_field(pid, 19)
}

/// Returns a field of `/proc/PID/stat`. Index 0 is the state, which follows the process name.
fn stat_field(pid: i32, number: usize) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name may contain parentheses and spaces.
    let (_, rest) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    if matches!(fields.first(), None | Some(&"Z") | Some(&"X")) {
        return None;
    }
    fields.get(number)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exited_process_is_not_alive() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let process = Process::from_pid(i32::try_from(child.id()).unwrap()).unwrap();
        let this = Process::from_pid(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(process.is_alive());
        // `spawn` returns during the child's exec, just before the kernel exposes the new arguments.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while !this.children_with("60").unwrap().contains(&process) {
            assert!(std::time::Instant::now() < deadline, "the child's arguments never appeared");
            std::thread::yield_now();
        }

        child.kill().unwrap();
        child.wait().unwrap();

        assert!(!process.is_alive());
        assert!(Process::from_pid(process.pid).is_err());
    }

    #[test]
    fn memory_is_read_in_mebibytes() {
        let text = "00400000-7ffd 00000000 00:00 0 [rollup]\nRss:                2048 kB\nPss:                 512 kB\n\
                    Pss_Dirty:             4 kB\nAnonymous:          1024 kB\n";

        assert_eq!(parse_rollup(text), Some(Memory { resident: 2.0, proportional: 0.5, anonymous: 1.0 }));
        assert!(memory_available().unwrap() > 0.0);
    }
}
