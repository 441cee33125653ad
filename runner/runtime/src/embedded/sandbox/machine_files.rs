//! The files and environment variables that report the machine's size. In a sandbox they report the sandbox's
//! limits, because applications size thread pools, heaps and caches by them.
//!
//! The files are mounted over the kernel's. A sandbox also sees its own cgroup, as any container does, and
//! newer language runtimes read that.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use super::meminfo::MemInfo;
use super::{cpu_dir, cpu_stat};

/// Pairs of a generated file in the sandbox's `etc` directory and the kernel file that it overrides.
pub(crate) const PROC_OVERRIDES: [(&str, &str); 2] = [("meminfo", "meminfo"), ("cpuinfo", "cpuinfo")];
pub(crate) const SYS_OVERRIDES: [(&str, &str); 1] = [("cpus-online", "devices/system/cpu/online")];
/// Like [`SYS_OVERRIDES`], for the shared kernel only. The generated directory may be missing.
pub(crate) const CPU_DIR_OVERRIDE: (&str, &str) = ("cpu", "devices/system/cpu");
/// Like [`PROC_OVERRIDES`], for the shared kernel only.
pub(crate) const CGROUPS_OVERRIDE: (&str, &str) = ("cgroups", "cgroups");
/// Like [`CGROUPS_OVERRIDE`], but the generated file may be missing.
pub(crate) const STAT_OVERRIDE: (&str, &str) = ("stat", "stat");
/// Like [`SYS_OVERRIDES`], for gVisor only. Its emulated memory cgroup would report the host's memory.
pub(crate) const MEMORY_LIMIT_OVERRIDE: (&str, &str) =
    ("memory-limit", "fs/cgroup/memory/memory.limit_in_bytes");

static CGROUPS: LazyLock<String> =
    LazyLock::new(|| with_controllers_for_java(&fs::read_to_string("/proc/cgroups").unwrap_or_default()));

/// The host's `/proc/cpuinfo`, split by processor. It is cached, because reading it wakes every CPU.
#[derive(Debug)]
pub(crate) struct Processors(Vec<String>);

impl Processors {
    pub(crate) fn from_host() -> Processors {
        Processors::parse(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default())
    }

    fn parse(cpuinfo: &str) -> Processors {
        let entries = cpuinfo.split("\n\n").filter(|text| text.starts_with("processor"));
        Processors(entries.map(str::to_owned).collect())
    }

    /// Describes the first processors as one socket with one thread per core.
    fn first(&self, count: u32) -> String {
        let mut text = String::new();
        for (index, processor) in self.0.iter().take(count as usize).enumerate() {
            for line in processor.lines() {
                let key = line.split(':').next().unwrap_or_default();
                text += &match key.trim_end() {
                    "physical id" => format!("{key}: 0\n"),
                    "core id" => format!("{key}: {index}\n"),
                    "siblings" | "cpu cores" => format!("{key}: {count}\n"),
                    _ => format!("{line}\n"),
                };
            }
            text.push('\n');
        }
        text
    }
}

pub(crate) fn write(dir: &Path, processors: &Processors, cpus: u32, memory: MemInfo) -> io::Result<()> {
    memory.write(dir)?;
    overwrite(&dir.join(MEMORY_LIMIT_OVERRIDE.0), &format!("{}\n", memory.total_bytes()))?;
    overwrite(&dir.join(CGROUPS_OVERRIDE.0), &CGROUPS)?;
    overwrite(&dir.join("cpuinfo"), &processors.first(cpus))?;
    cpu_stat::write(dir, cpus, Duration::ZERO);
    overwrite(&dir.join("cpus-online"), &cpu_list(cpus))?;
    cpu_dir::write(dir, cpus);
    Ok(())
}

/// Formats the first `cpus` CPUs as the kernel does.
pub(super) fn cpu_list(cpus: u32) -> String {
    if cpus > 1 { format!("0-{}\n", cpus - 1) } else { "0\n".to_owned() }
}

/// Adds controllers that are missing from `/proc/cgroups`. Since Linux 6.12, that file omits those that were built
/// without support for cgroup v1. Java before version 25 then ignores the limits of cgroup v2 too.
fn with_controllers_for_java(cgroups: &str) -> String {
    let is_listed = |name: &str| cgroups.lines().any(|line| line.split('\t').next() == Some(name));
    let missing = ["cpuset", "cpu", "cpuacct", "memory"].into_iter().filter(|name| !is_listed(name));
    // Hierarchy 0 stands for cgroup v2.
    missing.fold(cgroups.to_owned(), |text, name| text + name + "\t0\t1\t1\n")
}

/// Overwrites a file in the sandbox's `etc` directory in place, because it is bind-mounted and must never
/// appear empty. A compromised gVisor could have replaced it with a symlink or a FIFO.
pub(super) fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let mut file =
        fs::File::options().write(true).create(true).truncate(false).custom_flags(flags).open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

/// Environment variables for the daemon, which doesn't pass them on.
pub(crate) fn variables(cpus: u32, memory_bytes: u64) -> [String; 2] {
    [format!("ATOLL_CPUS={cpus}"), format!("ATOLL_MEMORY_BYTES={memory_bytes}")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlink_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let host_file = dir.path().join("host");
        std::os::unix::fs::symlink(&host_file, dir.path().join("cpuinfo")).unwrap();

        assert!(write(dir.path(), &Processors::parse(""), 1, MemInfo::unused(1 << 30)).is_err());
        assert!(!host_file.exists());
    }

    #[test]
    fn controllers_that_java_requires_are_listed_once() {
        let host = "#subsys_name\thierarchy\tnum_cgroups\tenabled\ncpu\t0\t90\t1\ncpuacct\t0\t90\t1\n";

        let listed = with_controllers_for_java(host);

        assert_eq!(listed, format!("{host}cpuset\t0\t1\t1\nmemory\t0\t1\t1\n"));
        assert_eq!(with_controllers_for_java(&listed), listed);
    }

    #[test]
    fn cpuinfo_has_the_topology_of_the_sandbox() {
        let host = Processors::parse(
            "processor\t: 0\nphysical id\t: 1\nsiblings\t: 96\ncore id\t\t: 7\ncpu cores\t: 48\n\n",
        );

        assert_eq!(
            host.first(1),
            "processor\t: 0\nphysical id\t: 0\nsiblings\t: 1\ncore id\t\t: 0\ncpu cores\t: 1\n\n"
        );
    }

    #[test]
    fn cpuinfo_is_limited_to_allocated_cpus() {
        let host = "processor\t: 0\nmodel name\t: A\n\nprocessor\t: 1\nmodel name\t: A\n\nprocessor\t: 2\nmodel name\t: A\n\n";
        let processors = Processors::parse(host);

        assert_eq!(processors.first(1), "processor\t: 0\nmodel name\t: A\n\n");
        assert_eq!(processors.first(2).matches("processor").count(), 2);
        assert_eq!(processors.first(64), host);
    }
}
