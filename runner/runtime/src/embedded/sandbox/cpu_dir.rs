//! Generates `/sys/devices/system/cpu`, in which `lscpu` and psutil count cores, for the shared kernel. Like the
//! sandbox's `/proc/cpuinfo`, it describes one socket with one thread per core.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::machine_files::{CPU_DIR_OVERRIDE, cpu_list, overwrite};

/// The subdirectory on which the kernel's own directory is mounted.
pub(crate) const KERNEL_DIR: &str = ".kernel";
/// Entries that describe the hardware, and therefore link to [`KERNEL_DIR`].
const LINKS: [&str; 2] = ["kernel_max", "vulnerabilities"];
const LINKS_PER_CPU: [&str; 4] = ["cache", "cpu_capacity", "cpufreq", "regs"];

/// Allocators size per-CPU arrays by this list, and index them with the host's CPU numbers.
static POSSIBLE: LazyLock<Option<String>> =
    LazyLock::new(|| fs::read_to_string("/sys/devices/system/cpu/possible").ok());

/// Creates or updates the directory in `etc`. If a full disk prevents its creation, the sandbox starts with the
/// kernel's directory.
pub(super) fn write(etc: &Path, cpus: u32) {
    let path = etc.join(CPU_DIR_OVERRIDE.0);
    let is_new = fs::symlink_metadata(&path).is_err();
    if let Err(error) = populate(&path, cpus) {
        tracing::debug!(%error, "cannot write a sandbox's CPU topology");
        // An existing directory may be mounted.
        if is_new {
            let _ = fs::remove_dir_all(path);
        }
    }
}

fn populate(path: &Path, cpus: u32) -> io::Result<()> {
    let dir = Dir::ensure(path)?;
    let (list, mask) = (cpu_list(cpus), cpu_mask(cpus, |_| true));
    overwrite(&dir.join("online"), &list)?;
    overwrite(&dir.join("present"), &list)?;
    overwrite(&dir.join("possible"), POSSIBLE.as_deref().unwrap_or(&list))?;
    Dir::ensure(&dir.join(KERNEL_DIR))?;
    for name in LINKS {
        allow_existing(symlink(format!("{KERNEL_DIR}/{name}"), dir.join(name)))?;
    }
    for number in 0..cpus {
        let cpu = Dir::ensure(&dir.join(&format!("cpu{number}")))?;
        for name in LINKS_PER_CPU {
            allow_existing(symlink(format!("../{KERNEL_DIR}/cpu{number}/{name}"), cpu.join(name)))?;
        }
        let topology = Dir::ensure(&cpu.join("topology"))?;
        let (own_list, own_mask) = (format!("{number}\n"), cpu_mask(cpus, |other| other == number));
        let files: [(&str, &str); 8] = [
            ("core_id", &own_list),
            ("core_cpus", &own_mask),
            ("core_cpus_list", &own_list),
            ("thread_siblings", &own_mask),
            ("thread_siblings_list", &own_list),
            ("physical_package_id", "0\n"),
            ("core_siblings", &mask),
            ("core_siblings_list", &list),
        ];
        for (name, text) in files {
            overwrite(&topology.join(name), text)?;
        }
    }
    // Remove the CPUs of an earlier, larger size.
    let mut surplus = cpus;
    while fs::remove_dir_all(dir.join(&format!("cpu{surplus}"))).is_ok() {
        surplus += 1;
    }
    Ok(())
}

/// Formats a subset of `cpus` CPUs as the kernel does: in 32-bit words, with the highest word first.
fn cpu_mask(cpus: u32, contains: impl Fn(u32) -> bool) -> String {
    let word = |index: u32| {
        let members = (index * 32..cpus.min(index * 32 + 32)).filter(|cpu| contains(*cpu));
        format!("{:08x}", members.fold(0u32, |word, cpu| word | (1u32 << (cpu % 32))))
    };
    (0..cpus.div_ceil(32)).rev().map(word).collect::<Vec<_>>().join(",") + "\n"
}

/// An open directory. A compromised gVisor could replace its path with a symlink.
struct Dir(File);

impl Dir {
    fn ensure(path: &Path) -> io::Result<Dir> {
        allow_existing(fs::create_dir(path))?;
        File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path).map(Dir)
    }

    fn join(&self, name: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{name}", self.0.as_raw_fd()).into()
    }
}

fn allow_existing(created: io::Result<()>) -> io::Result<()> {
    match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topology_follows_a_resize() {
        let etc = tempfile::tempdir().unwrap();
        let dir = etc.path().join(CPU_DIR_OVERRIDE.0);
        let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();

        write(etc.path(), 34);
        assert_eq!(read("cpu33/topology/core_cpus_list"), "33\n");
        assert_eq!(read("cpu33/topology/thread_siblings"), "00000002,00000000\n");
        assert_eq!(read("cpu0/topology/core_siblings"), "00000003,ffffffff\n");

        write(etc.path(), 2);
        assert_eq!(read("present"), "0-1\n");
        assert_eq!(read("cpu0/topology/core_siblings"), "00000003\n");
        assert!(!dir.join("cpu2").exists() && !dir.join("cpu33").exists());
    }

    #[test]
    fn symlinked_directory_is_not_followed() {
        let (etc, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        write(etc.path(), 1);
        symlink(outside.path(), etc.path().join(CPU_DIR_OVERRIDE.0).join("cpu1")).unwrap();

        write(etc.path(), 2);

        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
