//! Drops privileges from root to the node's user while the process is still single-threaded. It first changes
//! the owner of the data directory, and opens directories that the user could not reach by path.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use atoll_common::account::Ids;
use atoll_common::config::Config;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat, chownat, fstat, openat};
use rustix::io::Errno;
use rustix::process::{Gid, Resource, Rlimit, Uid, geteuid, getrlimit, setrlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, clear_ambient_capability_set,
    remove_capability_from_bounding_set, set_capabilities, set_keep_capabilities, set_no_new_privs,
    set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};

/// The target for `RLIMIT_NOFILE`, since every connection uses file descriptors.
const FILES_MAX: u64 = 1 << 20;
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// The node's directories are never nested deeper than this.
const DEPTH_MAX: usize = 32;
/// Stays owned by root, because the runner trusts this file and the node's user must not modify it.
const CONFIG_NAME: &str = "node.toml";

/// Switches from root to the configured user. Keeps only `CAP_NET_BIND_SERVICE`, and only if a port below
/// 1024 is configured. If the process is not root, this only raises the open file limit.
///
/// Paths in `config` may be rewritten, but they refer to the same directories.
pub fn switch_to_node_user(config: &mut Config) -> Result<()> {
    raise_file_limit();
    if !geteuid().is_root() {
        return Ok(());
    }
    let Some(account) = &config.runtime.node_user else {
        tracing::warn!("the node is running as root; set `runtime.node_user` to a dedicated user");
        return Ok(());
    };
    let ids = account.ids()?;
    if ids.uid == 0 {
        return Ok(());
    }
    ensure_single_thread()?;
    std::fs::create_dir_all(&config.data_dir).context("create the data directory")?;
    ensure_node_data_dir(config)?;
    chown_tree(&config.data_dir, ids)
        .with_context(|| format!("give {} to the node's user {account}", config.data_dir.display()))?;
    let data_dir = open_dir(&config.data_dir)?;
    let socket = config.socket();
    let socket_dir = socket.parent().and_then(|dir| open_dir(dir).ok());
    drop_to(ids, wants_low_port(config)).with_context(|| format!("become the node's user {account}"))?;
    config.data_dir = accessible_path(data_dir, &config.data_dir);
    if let (Some(fd), Some(dir), Some(name)) = (socket_dir, socket.parent(), socket.file_name()) {
        config.runtime.socket = Some(accessible_path(fd, dir).join(name));
    }
    Ok(())
}

pub(crate) fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let hard = limit.maximum.map(|hard| hard.max(FILES_MAX));
    // Root can raise the hard limit, except perhaps in a container. Otherwise fall back to the current hard
    // limit.
    for maximum in [hard, limit.maximum] {
        if setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok() {
            return;
        }
    }
    tracing::warn!("cannot raise the limit of open files");
}

/// Fails if other threads exist, because the system calls that drop privileges affect only the calling
/// thread.
fn ensure_single_thread() -> Result<()> {
    let threads = std::fs::read_dir("/proc/self/task").context("count the threads")?.count();
    ensure!(threads == 1, "{threads} threads run before the node has become its user: this is a bug");
    Ok(())
}

fn wants_low_port(config: &Config) -> bool {
    let listen = &config.listen;
    let all = [Some(listen.http), listen.https, Some(listen.ssh), Some(listen.mesh)];
    all.into_iter().flatten().any(|address| (1..FIRST_UNPRIVILEGED_PORT).contains(&address.port()))
}

/// Checks that `data_dir` is new or holds a node, so that a typo cannot chown large parts of the host.
fn ensure_node_data_dir(config: &Config) -> Result<()> {
    if config.layout().identity_dir().exists() {
        return Ok(());
    }
    let allowed = ["identity", "node.log", CONFIG_NAME, "lost+found"];
    for entry in std::fs::read_dir(&config.data_dir).context("read the data directory")? {
        let name = entry?.file_name();
        ensure!(
            allowed.iter().any(|known| name == *known),
            "{} holds no node but {}: choose an empty data_dir",
            config.data_dir.display(),
            name.display()
        );
    }
    Ok(())
}

/// Recursively changes the owner of `dir`, without following symlinks or crossing file systems. Skips files
/// with several hard links, which may belong to another user.
pub fn chown_tree(dir: &Path, ids: Ids) -> Result<()> {
    let root = openat(CWD, dir, DIR_FLAGS, Mode::empty())?;
    let stat = fstat(&root)?;
    ensure!(
        stat.st_uid == 0 || stat.st_uid == ids.uid,
        "it belongs to uid {} already: `chown -R {}:{}` it, or let runtime.node_user be that user",
        stat.st_uid,
        ids.uid,
        ids.gid
    );
    chown_dir(root.as_fd(), &stat, ids, 0)
}

const DIR_FLAGS: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

fn chown_dir(dir: BorrowedFd<'_>, dir_stat: &Stat, ids: Ids, depth: usize) -> Result<()> {
    ensure!(depth < DEPTH_MAX, "directories are nested more than {DEPTH_MAX} deep");
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") || depth == 0 && name.to_bytes() == CONFIG_NAME.as_bytes()
        {
            continue;
        }
        // Open the file first to avoid a race between the check and the chown.
        let fd = match openat(dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOENT) => continue,
            fd => fd?,
        };
        let stat = fstat(&fd)?;
        if stat.st_dev != dir_stat.st_dev {
            continue;
        }
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => {
                let inner = openat(&fd, c".", DIR_FLAGS, Mode::empty())?;
                chown_dir(inner.as_fd(), &stat, ids, depth + 1)?;
            }
            _ if stat.st_nlink == 1 => chown_fd(fd.as_fd(), &stat, ids)?,
            _ => {}
        }
    }
    chown_fd(dir, dir_stat, ids)
}

fn chown_fd(fd: BorrowedFd<'_>, stat: &Stat, ids: Ids) -> Result<()> {
    if (stat.st_uid, stat.st_gid) != (ids.uid, ids.gid) {
        let (uid, gid) = (Uid::from_raw(ids.uid), Gid::from_raw(ids.gid));
        chownat(fd, c"", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
    }
    Ok(())
}

fn open_dir(dir: &Path) -> Result<OwnedFd> {
    openat(CWD, dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .with_context(|| format!("open {}", dir.display()))
}

/// Returns `dir` if this user can reach it. Otherwise returns a `/proc/self/fd` path and keeps the descriptor
/// open for the life of the process.
fn accessible_path(fd: OwnedFd, dir: &Path) -> PathBuf {
    if open_dir(dir).is_ok() {
        return dir.to_owned();
    }
    let path = PathBuf::from(format!("/proc/self/fd/{}", fd.as_raw_fd()));
    tracing::info!(folder = %dir.display(), reached_by = %path.display(), "the node's user cannot access a parent directory");
    std::mem::forget(fd);
    path
}

fn drop_to(ids: Ids, keep_low_ports: bool) -> Result<()> {
    let (uid, gid) = (Uid::from_raw(ids.uid), Gid::from_raw(ids.gid));
    let retained = if keep_low_ports { CapabilitySet::NET_BIND_SERVICE } else { CapabilitySet::empty() };
    for capability in CapabilitySet::all().iter() {
        match remove_capability_from_bounding_set(capability) {
            // `EINVAL` means that the kernel does not support this capability.
            Ok(()) | Err(Errno::INVAL) => {}
            Err(error) => return Err(error).context("clear the capability bounding set"),
        }
    }
    set_keep_capabilities(keep_low_ports).context("keep capabilities")?;
    set_thread_groups(&[]).context("leave root's groups")?;
    set_thread_res_gid(gid, gid, gid).context("change the group")?;
    set_thread_res_uid(uid, uid, uid).context("change the user")?;
    set_keep_capabilities(false).context("clear PR_SET_KEEPCAPS")?;
    let sets =
        CapabilitySets { effective: retained, permitted: retained, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets).context("drop capabilities")?;
    clear_ambient_capability_set().context("clear ambient capabilities")?;
    set_no_new_privs(true).context("set no_new_privs")?;

    let remaining = capabilities(None).context("read the remaining capabilities")?;
    if remaining.permitted != retained
        || remaining.effective != retained
        || set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).is_ok()
    {
        bail!("root privileges were not dropped ({remaining:?})");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn chown_tree_skips_link_targets_and_config() {
        assert!(geteuid().is_root(), "only root can change a file's owner; run the tests as root");
        let dir = tempfile::tempdir().unwrap();
        let (data, outside) = (dir.path().join("data"), dir.path().join("outside"));
        fs::create_dir_all(data.join("a/b")).unwrap();
        fs::create_dir_all(&outside).unwrap();
        for file in [data.join("a/b/file"), data.join(CONFIG_NAME), outside.join("secret")] {
            fs::write(file, "").unwrap();
        }
        symlink(&outside, data.join("link")).unwrap();
        fs::hard_link(outside.join("secret"), data.join("second-name")).unwrap();
        let ids = Ids { uid: 61_998, gid: 61_997 };

        chown_tree(&data, ids).unwrap();

        let owner = |path: PathBuf| {
            let metadata = fs::symlink_metadata(path).unwrap();
            (metadata.uid(), metadata.gid())
        };
        for changed in ["", "a", "a/b", "a/b/file", "link"] {
            assert_eq!(owner(data.join(changed)), (61_998, 61_997), "{changed}");
        }
        for unchanged in [data.join(CONFIG_NAME), outside.clone(), outside.join("secret")] {
            assert_eq!(owner(unchanged.clone()), (0, 0), "{}", unchanged.display());
        }
        let error = chown_tree(&data, Ids { uid: 61_996, gid: 61_996 }).unwrap_err();
        assert!(error.to_string().contains("belongs to uid 61998"), "{error}");
    }
}
