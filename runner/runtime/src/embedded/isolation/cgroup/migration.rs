//! Makes a systemd service's cgroup the parent of all sandboxes, and migrates sandboxes that run under
//! another service into it.
//!
//! systemd cannot restart a service whose cgroup has populated child cgroups, so sandboxes get a dedicated
//! service. Earlier releases kept them under the runner's.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::hierarchy::{UNIFIED, enable_controllers, is_unified, move_to_leaf};
use super::{Cgroup, Version, optional, remove_dir, write};

const SETTINGS: [&str; 4] = ["memory.max", "memory.swap.max", "cpu.max", "pids.max"];

/// Prepares this process's cgroup as the sandboxes' parent and migrates the sandboxes under `old_parent` (a
/// path as in `/proc/self/cgroup`) into it. Each is frozen for a few milliseconds. Returns the number moved.
/// Does nothing on cgroup v1.
pub fn prepare_cgroup_parent(old_parent: &Path) -> io::Result<usize> {
    let unified = Path::new(UNIFIED);
    if !is_unified(unified) {
        return Ok(0);
    }
    let own = fs::read_to_string("/proc/self/cgroup")?;
    let own = own.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    if own.is_empty() {
        return Err(io::Error::other("this command must run as a service with its own cgroup"));
    }
    let new_parent = unified.join(own);
    move_to_leaf(&new_parent, std::process::id())?;
    enable_controllers(&new_parent)?;
    move_all(&unified.join(old_parent.strip_prefix("/").unwrap_or(old_parent)), &new_parent)
}

fn move_all(old_parent: &Path, new_parent: &Path) -> io::Result<usize> {
    let mut moved = 0;
    for node in dirs(old_parent, "atoll-")? {
        let new_node = new_parent.join(node.file_name().expect("directory entries have a name"));
        fs::create_dir_all(&new_node)?;
        enable_controllers(&new_node)?;
        for slot in dirs(&node, "s")? {
            let new_slot = new_node.join(slot.file_name().expect("directory entries have a name"));
            match move_sandbox(&slot, &new_slot) {
                Ok(was_used) => moved += usize::from(was_used),
                // systemd may be removing a stopped service's empty cgroups concurrently.
                Err(_) if !slot.exists() => remove_dir(&new_slot)?,
                Err(error) => {
                    return Err(io::Error::new(error.kind(), format!("move {}: {error}", slot.display())));
                }
            }
        }
        remove_dir(&node)?;
    }
    // Disable the controllers, so that systemd can place a process in this cgroup again. If the service is
    // stopped, systemd may be removing the empty cgroup concurrently.
    // Not every kernel has this controller.
    let _ = write(old_parent, "cgroup.subtree_control", &"-io");
    match write(old_parent, "cgroup.subtree_control", &"-memory -cpu -pids") {
        Err(_) if !old_parent.exists() => {}
        written => optional(written)?,
    }
    Ok(moved)
}

/// Sets the limits first and freezes the sandbox, so that it can neither exceed them nor start a process that is
/// missed. Returns `false` if the group was empty.
fn move_sandbox(from: &Path, to: &Path) -> io::Result<bool> {
    let [from, to] = [from, to].map(Cgroup::from_v2_dir);
    match fs::create_dir(&to.memory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    for setting in SETTINGS {
        if let Ok(value) = fs::read_to_string(from.memory.join(setting)) {
            optional(write(&to.memory, setting, &value.trim()))?;
        }
    }
    let was_frozen = from.is_frozen()?;
    from.freeze()?;
    write(&to.memory, "cgroup.freeze", &1)?;
    let processes = fs::read_to_string(from.memory.join("cgroup.procs"))?;
    for pid in processes.lines() {
        match fs::write(to.memory.join("cgroup.procs"), pid) {
            // It was killed meanwhile.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
            moved => moved?,
        }
    }
    remove_dir(&from.memory)?;
    if !was_frozen {
        to.thaw()?;
    }
    Ok(!processes.is_empty())
}

fn dirs(dir: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() && entry.file_name().to_string_lossy().starts_with(prefix) {
            found.push(entry.path());
        }
    }
    Ok(found)
}

impl Cgroup {
    fn from_v2_dir(dir: &Path) -> Cgroup {
        let dir = || dir.to_owned();
        Cgroup { version: Version::V2, memory: dir(), cpu: dir(), pids: dir(), freezer: dir() }
    }
}
