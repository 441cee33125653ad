//! Discovers the host's cgroup controllers and creates the node's parent cgroups.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

const UNIFIED: &str = "/sys/fs/cgroup";
/// The child group for processes that would otherwise be in the parent of sandboxes' groups.
const SUPERVISOR: &str = "supervisor";
const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    V1,
    V2,
}

/// This node's parent groups.
#[derive(Debug)]
pub(super) struct Hierarchies {
    pub(super) version: Version,
    pub(super) memory: PathBuf,
    pub(super) cpu: PathBuf,
    pub(super) pids: PathBuf,
    pub(super) freezer: PathBuf,
}

/// Whether cgroup v2 has all the controllers that we need.
fn is_unified(unified: &Path) -> bool {
    let controllers = fs::read_to_string(unified.join("cgroup.controllers")).unwrap_or_default();
    CONTROLLERS.iter().all(|wanted| controllers.split_whitespace().any(|name| name == *wanted))
}

impl Hierarchies {
    /// `parent`: see [`super::Cgroups::open`].
    pub(super) fn open(name: &str, parent: Option<&Path>) -> io::Result<Hierarchies> {
        let unified = Path::new(UNIFIED);
        let hierarchies = match is_unified(unified) {
            true => {
                let base = match parent {
                    Some(parent) => configured_parent(unified, parent)?,
                    None => detect_parent(unified, &fs::read_to_string("/proc/self/cgroup")?, is_delegated)?,
                };
                v2_hierarchies(&base, name)?
            }
            false => v1_hierarchies(&fs::read_to_string("/proc/self/mountinfo")?, name)?,
        };
        for parent in hierarchies.parents() {
            fs::create_dir_all(&parent)?;
        }
        if hierarchies.version == Version::V2 {
            enable_controllers(&hierarchies.memory)?;
        }
        Ok(hierarchies)
    }

    pub(super) fn parents(&self) -> Vec<PathBuf> {
        match self.version {
            Version::V2 => vec![self.memory.clone()],
            Version::V1 => {
                vec![self.memory.clone(), self.cpu.clone(), self.pids.clone(), self.freezer.clone()]
            }
        }
    }
}

/// Prepares this process's cgroup as the parent of all sandboxes. Does nothing on cgroup v1.
///
/// systemd cannot restart a service whose cgroup has populated children, so sandboxes need a service of their own.
pub fn prepare_cgroup_parent() -> io::Result<()> {
    let unified = Path::new(UNIFIED);
    if !is_unified(unified) {
        return Ok(());
    }
    let own = fs::read_to_string("/proc/self/cgroup")?;
    let own = own.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    if own.is_empty() {
        return Err(io::Error::other("this command must run as a service with its own cgroup"));
    }
    let parent = unified.join(own);
    move_to_leaf(&parent, std::process::id())?;
    enable_controllers(&parent)
}

/// Resolves the configured parent cgroup, which a service manager provides.
fn configured_parent(unified: &Path, parent: &Path) -> io::Result<PathBuf> {
    let base = unified.join(parent.strip_prefix("/").unwrap_or(parent));
    match base.is_dir() {
        true => Ok(base),
        false => Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("the cgroup {} does not exist; start atoll-sandboxes.service first", base.display()),
        )),
    }
}

/// Returns this process's cgroup if it was delegated, or else the root cgroup, because we must not create
/// children in sessions or other services. `own` is the content of `/proc/self/cgroup`.
fn detect_parent(unified: &Path, own: &str, is_delegated: impl Fn(&Path) -> bool) -> io::Result<PathBuf> {
    let own = own.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or("/").trim_start_matches('/');
    let above = own.strip_suffix(SUPERVISOR).filter(|rest| rest.is_empty() || rest.ends_with('/'));
    let base = unified.join(above.unwrap_or(own).trim_end_matches('/'));
    if base == unified || !is_delegated(&base) {
        return Ok(unified.to_owned());
    }
    move_to_leaf(&base, std::process::id())?;
    Ok(base)
}

/// Moves a process into a leaf cgroup to satisfy the "no internal processes" rule of cgroup v2.
fn move_to_leaf(base: &Path, pid: u32) -> io::Result<()> {
    let supervisor = base.join(SUPERVISOR);
    fs::create_dir_all(&supervisor)?;
    fs::write(supervisor.join("cgroup.procs"), pid.to_string())
}

/// systemd sets these attributes for units with `Delegate=yes`.
fn is_delegated(group: &Path) -> bool {
    ["trusted.delegate", "user.delegate"].iter().any(|name| {
        let mut value = [0; 1];
        matches!(rustix::fs::getxattr(group, *name, &mut value), Ok(1)) && value == *b"1"
    })
}

fn v2_hierarchies(base: &Path, name: &str) -> io::Result<Hierarchies> {
    match enable_controllers(base) {
        // The root group of a container, which has other processes too.
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy && base == Path::new(UNIFIED) => {
            for pid in fs::read_to_string(base.join("cgroup.procs"))?.lines() {
                // The process may have exited.
                let _ = pid.parse().map(|pid| move_to_leaf(base, pid));
            }
            enable_controllers(base)?;
        }
        enabled => enabled?,
    }
    let parent = base.join(name);
    Ok(Hierarchies {
        version: Version::V2,
        memory: parent.clone(),
        cpu: parent.clone(),
        pids: parent.clone(),
        freezer: parent,
    })
}

fn enable_controllers(dir: &Path) -> io::Result<()> {
    let file = dir.join("cgroup.subtree_control");
    fs::write(&file, "+memory +cpu +pids").map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot enable the memory, cpu and pids controllers in {}: {error}", file.display()),
        )
    })
}

fn v1_hierarchies(mounts: &str, name: &str) -> io::Result<Hierarchies> {
    let find = |controller: &str| {
        mounts
            .lines()
            .find_map(|line| controller_mount_point(line, controller))
            .map(|dir| dir.join(name))
            .ok_or_else(|| {
                io::Error::new(
                    io::ErrorKind::NotFound,
                    format!(
                        "this host has no cgroup controller {controller}: sandboxes would have no limits"
                    ),
                )
            })
    };
    Ok(Hierarchies {
        version: Version::V1,
        memory: find("memory")?,
        cpu: find("cpu")?,
        pids: find("pids")?,
        freezer: find("freezer")?,
    })
}

/// The mount point in a line of mountinfo, if a cgroup v1 hierarchy with the controller is mounted there.
fn controller_mount_point(line: &str, controller: &str) -> Option<PathBuf> {
    let (mount_fields, kind) = line.split_once(" - ")?;
    let mut kind = kind.split(' ');
    let is_cgroup = kind.next() == Some("cgroup");
    let has_controller = kind.nth(1)?.split(',').any(|option| option == controller);
    (is_cgroup && has_controller).then(|| mount_fields.split(' ').nth(4).map(PathBuf::from))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hierarchy_is_matched_by_controller() {
        let line =
            "31 24 0:27 / /sys/fs/cgroup/cpu,cpuacct rw,nosuid shared:9 - cgroup cgroup rw,cpu,cpuacct";

        assert_eq!(controller_mount_point(line, "cpu"), Some(PathBuf::from("/sys/fs/cgroup/cpu,cpuacct")));
        assert_eq!(controller_mount_point(line, "cpuset"), None);
        assert_eq!(controller_mount_point(&line.replace("- cgroup ", "- cgroup2 "), "cpu"), None);
    }

    #[test]
    fn delegated_cgroup_is_used_as_parent() {
        let root = tempfile::tempdir().unwrap();
        let base = root.path().join("system.slice/atoll-runner.service");
        fs::create_dir_all(&base).unwrap();
        let detect = |own: &str| detect_parent(root.path(), own, |group| group == base).unwrap();

        assert_eq!(detect("0::/system.slice/atoll-runner.service\n"), base);
        let procs = fs::read_to_string(base.join("supervisor/cgroup.procs")).unwrap();
        assert_eq!(procs, std::process::id().to_string());
        // After a restart, the process is already in the leaf. Lines for cgroup v1 are ignored.
        assert_eq!(detect("9:memory:/x\n0::/system.slice/atoll-runner.service/supervisor\n"), base);
    }

    #[test]
    fn non_delegated_cgroups_are_not_modified() {
        let root = tempfile::tempdir().unwrap();
        for own in ["user.slice/user-0.slice/session-1.scope", "my-supervisor", ""] {
            fs::create_dir_all(root.path().join(own)).unwrap();

            assert_eq!(
                detect_parent(root.path(), &format!("0::/{own}\n"), |_| false).unwrap(),
                root.path(),
                "{own}"
            );

            assert!(!root.path().join(own).join("supervisor").exists(), "{own}");
        }
    }

    #[test]
    fn configured_parent_is_used() {
        let root = tempfile::tempdir().unwrap();
        let group = "system.slice/atoll-sandboxes.service";
        let missing = configured_parent(root.path(), Path::new(group)).unwrap_err().to_string();
        assert!(missing.contains("start atoll-sandboxes.service"), "{missing}");
        fs::create_dir_all(root.path().join(group)).unwrap();

        // With and without a leading slash, as /proc/self/cgroup has one.
        for parent in [group.to_owned(), format!("/{group}")] {
            let base = configured_parent(root.path(), Path::new(&parent)).unwrap();
            let hierarchies = v2_hierarchies(&base, "atoll-7").unwrap();
            assert_eq!(hierarchies.memory, root.path().join(group).join("atoll-7"));
        }
        let enabled = fs::read_to_string(root.path().join(group).join("cgroup.subtree_control")).unwrap();
        assert_eq!(enabled, "+memory +cpu +pids");
    }

    #[test]
    fn enable_error_names_the_controllers() {
        let root = tempfile::tempdir().unwrap();
        // A directory in place of the control file makes the write fail.
        fs::create_dir_all(root.path().join("cgroup.subtree_control")).unwrap();

        let error = v2_hierarchies(root.path(), "atoll-7").unwrap_err().to_string();

        assert!(error.contains("memory, cpu and pids"), "{error}");
    }

    #[test]
    fn v1_error_names_the_missing_controller() {
        let mounts = "31 24 0:27 / /cg/memory rw shared:9 - cgroup cgroup rw,memory\n\
                      32 24 0:28 / /cg/cpu rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
                      33 24 0:29 / /cg/pids rw shared:9 - cgroup cgroup rw,pids\n";
        let freezer = "34 24 0:30 / /cg/freezer rw shared:9 - cgroup cgroup rw,freezer\n";

        let error = v1_hierarchies(mounts, "atoll-7").unwrap_err().to_string();
        assert!(error.contains("controller freezer"), "{error}");
        let found = v1_hierarchies(&format!("{mounts}{freezer}"), "atoll-7").unwrap();
        assert_eq!((found.version, found.cpu), (Version::V1, PathBuf::from("/cg/cpu/atoll-7")));
    }
}
