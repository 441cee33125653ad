//! Cgroups limit a sandbox's memory, CPU and process count, and can freeze it. Supports cgroup v2 and v1,
//! including hybrid hosts that also mount a v2 hierarchy without controllers.
//!
//! ```text
//! version 1   <memory|cpu|pids|freezer>/atoll-<node>/s<slot>
//! version 2   <parent>/atoll-<node>/s<slot>
//! ```
//!
//! Cgroups are named by slot, because they are created before a sandbox is assigned to them.

mod bandwidth;
mod hierarchy;
mod swap;
mod weight;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use atoll_api::ids::NodeId;

pub use hierarchy::prepare_cgroup_parent;
use hierarchy::{Hierarchies, Version};
pub use weight::CpuWeight;

/// Timeout for a cgroup to become empty. It stays busy briefly after its last process exits.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a cgroup to freeze. It waits for disk I/O, such as an fsync on a saturated disk.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
/// If a freeze takes longer than this, the disk limits are lifted until it completes.
const THROTTLED_FREEZE_TIMEOUT: Duration = Duration::from_millis(100);
const SETTLE_POLL: Duration = Duration::from_millis(1);
const CPU_PERIOD_US: u64 = 100_000;

/// Resource limits of one sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub memory_bytes: u64,
    pub cpus: u32,
    /// Processes and threads.
    pub pids: u32,
}

/// The node's cgroups.
#[derive(Debug)]
pub struct Cgroups {
    hierarchies: Hierarchies,
}

/// The cgroups of one slot.
#[derive(Debug, Clone)]
pub struct Cgroup {
    version: Version,
    /// With cgroup v2, one group has all controllers, and these paths are the same.
    memory: PathBuf,
    cpu: PathBuf,
    pids: PathBuf,
    freezer: PathBuf,
}

/// How a process joins a cgroup.
pub enum JoinMethod {
    /// The process is cloned directly into this cgroup directory (cgroup v2).
    CloneInto(OwnedFd),
    /// The process writes `0`, which means itself, to each of these files (cgroup v1).
    Tasks(Vec<File>),
}

impl Cgroups {
    /// Discovers the host's controllers and creates the node's cgroups. With cgroup v2, they go under
    /// `parent` (a path as in `/proc/self/cgroup`), or else under this process's delegated cgroup or the
    /// root.
    ///
    /// Errors name the missing controller.
    pub fn open(node_id: NodeId, parent: Option<&Path>) -> io::Result<Cgroups> {
        let hierarchies = Hierarchies::open(&format!("atoll-{node_id}"), parent)?;
        CpuWeight::ALL_SANDBOXES.write_to(&hierarchies.cpu, hierarchies.version)?;
        let cgroups = Cgroups { hierarchies };
        cgroups.lower_io_weight();
        Ok(cgroups)
    }

    /// Creates empty cgroups for the slot, first killing any processes left by a crash.
    pub fn create(&self, slot: u16) -> io::Result<Cgroup> {
        let cgroup = self.slot(slot);
        if cgroup.memory.exists() {
            cgroup.remove()?;
        }
        for dir in cgroup.dirs() {
            match fs::create_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        // With the default weight, busy sandboxes would starve the init that prepares the next one.
        cgroup.set_cpu_weight(CpuWeight::FULL)?;
        Ok(cgroup)
    }

    /// Returns a handle to the slot's cgroups, which may not exist.
    pub fn slot(&self, slot: u16) -> Cgroup {
        let h = &self.hierarchies;
        let dir = |parent: &Path| parent.join(format!("s{slot}"));
        Cgroup {
            version: h.version,
            memory: dir(&h.memory),
            cpu: dir(&h.cpu),
            pids: dir(&h.pids),
            freezer: dir(&h.freezer),
        }
    }

    /// Returns the parent of all slots' memory cgroups.
    pub fn memory_dir(&self) -> &Path {
        &self.hierarchies.memory
    }

    /// Opens a gauge for the memory usage of all slots together.
    pub fn memory_gauge(&self) -> io::Result<MemoryGauge> {
        MemoryGauge::open(&self.hierarchies.memory, self.hierarchies.version)
    }

    /// Returns the slots that have cgroups.
    pub fn slots(&self) -> io::Result<Vec<u16>> {
        let mut slots = Vec::new();
        for parent in self.hierarchies.parents() {
            for entry in fs::read_dir(parent)? {
                let name = entry?.file_name();
                slots.extend(name.to_str().and_then(|name| name.strip_prefix('s')?.parse::<u16>().ok()));
            }
        }
        slots.sort_unstable();
        slots.dedup();
        Ok(slots)
    }

    /// Removes this node's parent groups. All slots must have been removed.
    pub fn teardown(&self) -> io::Result<()> {
        let removed: Vec<io::Result<()>> =
            self.hierarchies.parents().into_iter().map(|parent| remove_dir(&parent)).collect();
        removed.into_iter().collect()
    }
}

/// Moves the calling thread into a cgroup through a [`JoinMethod::Tasks`] file. Since Linux 5.4, a thread can
/// move itself without waiting. Moving another thread or a whole process waits for all forks on the host,
/// which takes a few milliseconds per file.
pub fn enter(tasks: OwnedFd) -> io::Result<()> {
    File::from(tasks).write_all(b"0")
}

/// A cgroup's memory usage file, kept open because opening it costs several times more than reading it.
pub struct MemoryGauge(File);

impl MemoryGauge {
    fn open(dir: &Path, version: Version) -> io::Result<MemoryGauge> {
        let file = match version {
            Version::V1 => "memory.usage_in_bytes",
            Version::V2 => "memory.current",
        };
        File::open(dir.join(file)).map(MemoryGauge)
    }

    pub fn bytes(&self) -> io::Result<u64> {
        let mut text = [0; 24];
        let length = self.0.read_at(&mut text, 0)?;
        String::from_utf8_lossy(&text[..length]).trim().parse().map_err(io::Error::other)
    }
}

impl Cgroup {
    pub fn join_method(&self) -> io::Result<JoinMethod> {
        match self.version {
            Version::V2 => Ok(JoinMethod::CloneInto(File::open(&self.memory)?.into())),
            Version::V1 => Ok(JoinMethod::Tasks(self.join_files()?)),
        }
    }

    /// Opens the files to which a process writes `0` to join the cgroups.
    pub fn join_files(&self) -> io::Result<Vec<File>> {
        let name = match self.version {
            Version::V1 => "tasks",
            Version::V2 => "cgroup.procs",
        };
        self.dirs().iter().map(|dir| File::options().write(true).open(dir.join(name))).collect()
    }

    /// Returns the current memory usage, including the page cache.
    pub fn memory_bytes(&self) -> io::Result<u64> {
        self.memory_gauge()?.bytes()
    }

    pub fn memory_gauge(&self) -> io::Result<MemoryGauge> {
        MemoryGauge::open(&self.memory, self.version)
    }

    /// Returns the cumulative CPU time. With cgroup v1, unless `cpuacct` is mounted together with `cpu`, this covers
    /// only live processes and their reaped children.
    pub fn cpu_time(&self) -> io::Result<Duration> {
        if self.version == Version::V2 {
            let stat = fs::read_to_string(self.cpu.join("cpu.stat"))?;
            let micros = stat.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok());
            return micros
                .map(Duration::from_micros)
                .ok_or_else(|| io::Error::other("cpu.stat has no usage"));
        }
        if let Ok(nanos) = fs::read_to_string(self.cpu.join("cpuacct.usage")) {
            return nanos.trim().parse().map(Duration::from_nanos).map_err(io::Error::other);
        }
        // Fields 14 to 17 in proc_pid_stat(5). Field 2 is a parenthesized name that may contain any
        // character.
        let ticks_of = |pid: &str| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
            times.map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>()
        };
        let ticks: u64 =
            fs::read_to_string(self.cpu.join("cgroup.procs"))?.lines().filter_map(ticks_of).sum();
        Ok(Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second()))
    }

    /// Returns the size of the pages that are dirty or under writeback.
    pub fn dirty_bytes(&self) -> io::Result<u64> {
        let names = match self.version {
            Version::V1 => ["total_dirty", "total_writeback"],
            Version::V2 => ["file_dirty", "file_writeback"],
        };
        self.sum_memory_stat(names)
    }

    fn sum_memory_stat(&self, names: [&str; 2]) -> io::Result<u64> {
        let stat = fs::read_to_string(self.memory.join("memory.stat"))?;
        let fields = stat.lines().filter_map(|line| line.split_once(' '));
        let selected = fields.filter(|(name, _)| names.contains(name));
        Ok(selected.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum())
    }

    /// Returns the host IDs of all threads in the cgroup.
    pub fn threads(&self) -> io::Result<Vec<i32>> {
        let file = match self.version {
            Version::V1 => "tasks",
            Version::V2 => "cgroup.threads",
        };
        Ok(fs::read_to_string(self.cpu.join(file))?.lines().filter_map(|line| line.parse().ok()).collect())
    }

    /// Returns the size of the page cache that the kernel can reclaim, which excludes shared memory.
    pub fn reclaimable_bytes(&self) -> io::Result<u64> {
        self.sum_memory_stat(["active_file", "inactive_file"])
    }

    pub fn limit(&self, limits: &Limits) -> io::Result<()> {
        let Limits { memory_bytes, cpus, pids } = limits;
        let quota_us = u64::from(*cpus) * CPU_PERIOD_US;
        write(&self.pids, "pids.max", pids)?;
        match self.version {
            Version::V2 => {
                write(&self.memory, "memory.max", memory_bytes)?;
                // Cgroup v2 cannot limit the sum of memory and swap.
                optional(write(&self.memory, "memory.swap.max", memory_bytes))?;
                write(&self.cpu, "cpu.max", &format!("{quota_us} {CPU_PERIOD_US}"))
            }
            Version::V1 => {
                let set_memory_limit = || write(&self.memory, "memory.limit_in_bytes", memory_bytes);
                let first_attempt = set_memory_limit();
                // The memory-plus-swap limit is absent without swap accounting. The memory limit may not
                // exceed it, so when both grow, the first write fails and is retried below.
                optional(write(&self.memory, "memory.memsw.limit_in_bytes", memory_bytes))?;
                first_attempt.or_else(|_| set_memory_limit())?;
                write(&self.cpu, "cpu.cfs_period_us", &CPU_PERIOD_US)?;
                write(&self.cpu, "cpu.cfs_quota_us", &quota_us)
            }
        }
    }

    /// Requests a freeze without waiting. Processes blocked on disk I/O freeze when it completes.
    pub fn begin_freeze(&self) -> io::Result<()> {
        match self.version {
            Version::V2 => write(&self.freezer, "cgroup.freeze", &1),
            Version::V1 => write(&self.freezer, "freezer.state", &"FROZEN"),
        }
    }

    /// Returns when every process is frozen.
    pub fn freeze(&self) -> io::Result<()> {
        self.freeze_within(FREEZE_TIMEOUT)
    }

    pub fn freeze_within(&self, timeout: Duration) -> io::Result<()> {
        self.begin_freeze()?;
        match self.wait_until_frozen(THROTTLED_FREEZE_TIMEOUT) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                let limits = self.lift_disk_limits();
                let frozen = self.wait_until_frozen(timeout.saturating_sub(THROTTLED_FREEZE_TIMEOUT));
                self.restore_disk_limits(&limits).and(frozen)
            }
            frozen => frozen,
        }
    }

    fn wait_until_frozen(&self, timeout: Duration) -> io::Result<()> {
        settle(timeout, || {
            // A concurrent kill thaws the cgroup, which then never counts as frozen.
            let frozen = self.is_frozen()? || self.version == Version::V2 && self.has_event("populated 0")?;
            // Cgroup v1 gives up on a process that is forking; writing again makes it continue.
            if !frozen && self.version == Version::V1 {
                write(&self.freezer, "freezer.state", &"FROZEN")?;
            }
            Ok(frozen)
        })
    }

    pub fn thaw(&self) -> io::Result<()> {
        match self.version {
            Version::V2 => write(&self.freezer, "cgroup.freeze", &0),
            Version::V1 => write(&self.freezer, "freezer.state", &"THAWED"),
        }
    }

    pub fn is_frozen(&self) -> io::Result<bool> {
        match self.version {
            Version::V2 => self.has_event("frozen 1"),
            Version::V1 => Ok(fs::read_to_string(self.freezer.join("freezer.state"))?.trim() == "FROZEN"),
        }
    }

    fn has_event(&self, event: &str) -> io::Result<bool> {
        Ok(fs::read_to_string(self.freezer.join("cgroup.events"))?.contains(event))
    }

    /// How many processes the OOM killer has killed in this group so far.
    pub fn oom_kills(&self) -> io::Result<u64> {
        let file = match self.version {
            Version::V2 => "memory.events",
            Version::V1 => "memory.oom_control",
        };
        let text = fs::read_to_string(self.memory.join(file))?;
        let kills = text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok());
        Ok(kills.unwrap_or(0))
    }

    /// Kills all processes in the groups and removes the groups. Succeeds if there are none.
    pub fn remove(&self) -> io::Result<()> {
        self.kill()?;
        if self.freezer.exists() {
            // In cgroup v1, frozen processes die only when they are thawed.
            let _ = self.thaw();
        }
        self.dirs().into_iter().try_for_each(|dir| remove_dir(dir))
    }

    /// Kills all processes in the cgroups. Frozen processes never run again, even once thawed.
    pub fn kill(&self) -> io::Result<()> {
        if self.version == Version::V2 && self.memory.exists() {
            let killed = optional(write(&self.memory, "cgroup.kill", &1));
            self.lift_disk_limits();
            return killed;
        }
        for dir in self.dirs() {
            let procs = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            for pid in procs.lines().filter_map(|line| rustix::process::Pid::from_raw(line.parse().ok()?)) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        }
        Ok(())
    }

    fn dirs(&self) -> Vec<&PathBuf> {
        match self.version {
            Version::V2 => vec![&self.memory],
            Version::V1 => vec![&self.memory, &self.cpu, &self.pids, &self.freezer],
        }
    }
}

fn write(dir: &Path, file: &str, value: &impl std::fmt::Display) -> io::Result<()> {
    let path = dir.join(file);
    fs::write(&path, value.to_string()).map_err(|error| {
        io::Error::new(error_kind(&error), format!("write {value} to {}: {error}", path.display()))
    })
}

/// A cgroup that is removed between the open and the write fails with `ENODEV` instead of `ENOENT`.
fn error_kind(error: &io::Error) -> io::ErrorKind {
    if error.raw_os_error() == Some(libc::ENODEV) { io::ErrorKind::NotFound } else { error.kind() }
}

/// Ignores errors about files that not every kernel has.
fn optional(written: io::Result<()>) -> io::Result<()> {
    match written {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
            Ok(())
        }
        other => other,
    }
}

/// Removes a cgroup, waiting for exiting processes to leave it.
fn remove_dir(dir: &Path) -> io::Result<()> {
    settle(REMOVE_TIMEOUT, || match fs::remove_dir(dir) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        other => other.map(|()| true),
    })
}

fn settle(timeout: Duration, mut done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    while !done()? {
        if Instant::now() > deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "a control group does not settle"));
        }
        std::thread::sleep(SETTLE_POLL);
    }
    Ok(())
}

/// These tests use plain directories instead of cgroupfs to check the files that are written and parsed.
#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { memory_bytes: 1 << 30, cpus: 2, pids: 256 };

    fn fake(root: &Path, version: Version) -> Cgroup {
        let dir = |controller: &str| match version {
            Version::V2 => root.to_owned(),
            Version::V1 => root.join(controller),
        };
        let cgroup = Cgroup {
            version,
            memory: dir("memory"),
            cpu: dir("cpu"),
            pids: dir("pids"),
            freezer: dir("freezer"),
        };
        cgroup.dirs().iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        cgroup
    }

    #[test]
    fn a_cgroup_that_is_removed_during_a_write_is_not_found() {
        let kind = |code| error_kind(&io::Error::from_raw_os_error(code));

        assert_eq!(kind(libc::ENODEV), io::ErrorKind::NotFound);
        assert_eq!(kind(libc::EBUSY), io::ErrorKind::ResourceBusy);
    }

    #[test]
    fn v2_limits_share_one_cgroup_and_bound_swap() {
        let root = tempfile::tempdir().unwrap();
        let read = |file: &str| fs::read_to_string(root.path().join(file)).unwrap();

        fake(root.path(), Version::V2).limit(&LIMITS).unwrap();

        assert_eq!(read("memory.max"), "1073741824");
        assert_eq!(read("memory.swap.max"), "1073741824");
        assert_eq!(read("cpu.max"), "200000 100000");
        assert_eq!(read("pids.max"), "256");
    }

    #[test]
    fn v1_limits_are_set_per_controller() {
        let root = tempfile::tempdir().unwrap();
        let read = |file: &str| fs::read_to_string(root.path().join(file)).unwrap();

        fake(root.path(), Version::V1).limit(&LIMITS).unwrap();

        assert_eq!(read("memory/memory.limit_in_bytes"), "1073741824");
        // The limit for memory and swap together equals that for memory alone.
        assert_eq!(read("memory/memory.memsw.limit_in_bytes"), "1073741824");
        assert_eq!(read("cpu/cpu.cfs_quota_us"), "200000");
        assert_eq!(read("pids/pids.max"), "256");
    }

    #[test]
    fn weights_are_scaled_for_v1_and_stay_in_range() {
        let root = tempfile::tempdir().unwrap();
        let read = |file: &str| fs::read_to_string(root.path().join(file)).unwrap();

        for (count, v2, v1) in [(1.0, "10000", "102400"), (100.0, "100", "1024"), (1e6, "1", "10")] {
            for version in [Version::V2, Version::V1] {
                fake(root.path(), version).set_cpu_weight(CpuWeight::FULL.divided_by(count)).unwrap();
            }
            assert_eq!([read("cpu.weight"), read("cpu/cpu.shares")], [v2, v1]);
        }
    }

    #[test]
    fn v2_frozen_state_is_read_from_events() {
        let root = tempfile::tempdir().unwrap();
        let cgroup = fake(root.path(), Version::V2);
        let events = root.path().join("cgroup.events");
        fs::write(&events, "populated 1\nfrozen 0\n").unwrap();
        assert!(!cgroup.is_frozen().unwrap());

        fs::write(&events, "populated 1\nfrozen 1\n").unwrap();
        cgroup.freeze().unwrap();
        assert_eq!(fs::read_to_string(root.path().join("cgroup.freeze")).unwrap(), "1");
        cgroup.thaw().unwrap();
        assert_eq!(fs::read_to_string(root.path().join("cgroup.freeze")).unwrap(), "0");
    }

    #[test]
    fn a_freeze_does_not_wait_for_a_cgroup_that_was_killed() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("cgroup.events"), "populated 0\nfrozen 0\n").unwrap();

        fake(root.path(), Version::V2).freeze().unwrap();
    }

    #[test]
    fn reads_cpu_time_on_v1_and_v2() {
        let root = tempfile::tempdir().unwrap();
        let (v2, v1) = (fake(root.path(), Version::V2), fake(root.path(), Version::V1));
        fs::write(root.path().join("cpu.stat"), "usage_usec 1500\nuser_usec 1000\n").unwrap();
        assert_eq!(v2.cpu_time().unwrap(), Duration::from_micros(1500));

        fs::write(root.path().join("cpu/cgroup.procs"), format!("{}\n0\n", std::process::id())).unwrap();
        let (before, start) = (v1.cpu_time().unwrap(), Instant::now());
        while v1.cpu_time().unwrap() == before {
            assert!(start.elapsed() < Duration::from_secs(30), "CPU time did not advance");
        }
    }

    #[test]
    fn oom_kill_count_excludes_group_kills() {
        let root = tempfile::tempdir().unwrap();
        let v2 = fake(root.path(), Version::V2);
        let v1 = fake(root.path(), Version::V1);
        let events = "low 0\nhigh 0\nmax 31\noom 5\noom_kill 3\noom_group_kill 1\n";
        fs::write(root.path().join("memory.events"), events).unwrap();
        fs::write(
            root.path().join("memory/memory.oom_control"),
            "oom_kill_disable 0\nunder_oom 0\noom_kill 4\n",
        )
        .unwrap();

        assert_eq!((v2.oom_kills().unwrap(), v1.oom_kills().unwrap()), (3, 4));
        fs::write(root.path().join("memory.events"), "low 0\n").unwrap();
        assert_eq!(v2.oom_kills().unwrap(), 0);
    }

    #[test]
    fn join_method_depends_on_version() {
        let root = tempfile::tempdir().unwrap();
        let v2 = fake(root.path(), Version::V2);
        let v1 = fake(root.path(), Version::V1);
        for file in ["cgroup.procs", "tasks"] {
            v1.dirs().iter().for_each(|dir| fs::write(dir.join(file), "").unwrap());
        }

        assert!(matches!(v2.join_method().unwrap(), JoinMethod::CloneInto(_)));
        assert!(matches!(v1.join_method().unwrap(), JoinMethod::Tasks(files) if files.len() == 4));
    }

    #[test]
    fn v2_kill_writes_cgroup_kill() {
        let root = tempfile::tempdir().unwrap();

        fake(root.path(), Version::V2).kill().unwrap();

        assert_eq!(fs::read_to_string(root.path().join("cgroup.kill")).unwrap(), "1");
    }
}
