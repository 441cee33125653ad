//! The files and environment variables that report the machine's size. In a sandbox they report the sandbox's
//! limits, because applications size thread pools, heaps and caches by them.
//!
//! The files are mounted over the kernel's. A sandbox also sees its own cgroup, as any container does, and
//! newer language runtimes read that.

use std::fs;
use std::io;
use std::path::Path;

use super::meminfo::MemInfo;
use crate::embedded::isolation::cgroup::Limits;

/// Pairs of a generated file in the sandbox's `etc` directory and the kernel file that it overrides.
pub(crate) const PROC_OVERRIDES: [(&str, &str); 2] = [("meminfo", "meminfo"), ("cpuinfo", "cpuinfo")];
pub(crate) const SYS_OVERRIDES: [(&str, &str); 1] = [("cpus-online", "devices/system/cpu/online")];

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

    fn first(&self, count: u32) -> String {
        self.0.iter().take(count as usize).fold(String::new(), |text, processor| text + processor + "\n\n")
    }
}

pub(crate) fn write(dir: &Path, processors: &Processors, limits: &Limits) -> io::Result<()> {
    MemInfo::unused(limits.memory_bytes).write(dir)?;
    fs::write(dir.join("cpuinfo"), processors.first(limits.cpus))?;
    let last = limits.cpus.saturating_sub(1);
    fs::write(dir.join("cpus-online"), if last == 0 { "0\n".to_owned() } else { format!("0-{last}\n") })
}

/// Environment variables for the daemon, which doesn't pass them on.
pub(crate) fn variables(cpus: u32, memory_bytes: u64) -> [String; 2] {
    [format!("ATOLL_CPUS={cpus}"), format!("ATOLL_MEMORY_BYTES={memory_bytes}")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpuinfo_is_limited_to_allocated_cpus() {
        let host = "processor\t: 0\nmodel name\t: A\n\nprocessor\t: 1\nmodel name\t: A\n\nprocessor\t: 2\nmodel name\t: A\n\n";
        let processors = Processors::parse(host);

        assert_eq!(processors.first(1), "processor\t: 0\nmodel name\t: A\n\n");
        assert_eq!(processors.first(2).matches("processor").count(), 2);
        assert_eq!(processors.first(64), host);
    }
}
