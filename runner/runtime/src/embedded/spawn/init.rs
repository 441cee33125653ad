//! A sandbox's first process, from its creation in new namespaces to the exec of the daemon. The image and
//! the files of earlier runs are untrusted: every path is opened beneath the root, without following
//! symlinks.

mod boot_id;
pub(crate) mod gvisor;
pub(crate) mod pseudo_fs;
pub(crate) mod root;
pub(crate) mod vm;

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Instant;

use rustix::process::{Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};
use rustix::thread::{set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::messages::{Failed, IdsMapped, InitReady, Park, StartRequest};
use crate::embedded::channel;
use crate::embedded::isolation::seccomp::Filters;
use crate::embedded::isolation::{capabilities, cgroup};
use crate::embedded::sys;
use pseudo_fs::PseudoMounts;
pub(crate) use root::{DAEMON_DIR, ETC_FILES};

/// Descriptors that the daemon gets besides the standard ones.
pub const CONFIG_FD: RawFd = 3;
pub const HELLO_FD: RawFd = 4;
/// Lowest temporary descriptor number that [`remap_fds`] uses.
const TEMP_FD_MIN: RawFd = 64;

/// Soft and hard limits of open files. Browsers and databases ask for more than the usual 1024.
pub const OPEN_FILES: (u64, u64) = (65_536, 524_288);

/// A failed step, and whether the image or the host is at fault.
pub(crate) struct Fault {
    image: bool,
    reason: String,
}

pub(crate) trait Step<T> {
    /// Converts an error into a host fault.
    fn step(self, action: &str) -> Result<T, Fault>;
}

impl<T, E: std::fmt::Display> Step<T> for Result<T, E> {
    fn step(self, action: &str) -> Result<T, Fault> {
        self.map_err(|error| Fault { image: false, reason: format!("cannot {action}: {error}") })
    }
}

impl Fault {
    pub(crate) fn bad_image(reason: String) -> Fault {
        Fault { image: true, reason }
    }
}

/// The init's main function. It first closes `zygote_socket`, which it inherited from the zygote.
pub(crate) fn run(
    control: &OwnedFd,
    signal: &OwnedFd,
    zygote_socket: RawFd,
    groups: Vec<OwnedFd>,
    park: &Park,
    filters: &Filters,
) -> ! {
    close(zygote_socket);
    let start = Instant::now();
    let entered = join_cgroups(groups, park.born_in_cgroup);
    let cgroup_us = micros(start);
    let start = Instant::now();
    let pseudo_mounts = entered.and_then(|()| set_up(signal, park));
    let outcome = pseudo_mounts.as_ref().map(|_| ()).map_err(|fault| fault.reason.clone());
    let sent = channel::send(control, &InitReady { outcome, cgroup_us, pseudo_fs_us: micros(start) }, &[]);
    let (Ok(pseudo_mounts), Ok(())) = (pseudo_mounts, sent) else { sys::exit_now(1) };
    // EOF means that the runner has exited or discarded this init.
    let Ok(Some((request, fds))) = channel::receive::<StartRequest>(control) else { sys::exit_now(0) };
    let Err(fault) = start_sandbox(&request, fds, pseudo_mounts, filters);
    let _ = channel::send(control, &Failed { image: fault.image, reason: fault.reason }, &[]);
    sys::exit_now(1)
}

fn micros(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX)
}

/// Joins the cgroups. This must come first, so that the limits cover everything the process does.
fn join_cgroups(groups: Vec<OwnedFd>, born_in_cgroup: bool) -> Result<(), Fault> {
    match born_in_cgroup {
        true => Ok(()),
        false => groups.into_iter().try_for_each(cgroup::enter).step("enter the control groups"),
    }
}

fn close(number: RawFd) {
    // Owned by the copy of the zygote's stack that this process will never return to.
    #[allow(unsafe_code)]
    // SAFETY: The descriptor is the zygote's open socket, and nothing else in this process uses it.
    drop(unsafe { OwnedFd::from_raw_fd(number) });
}

/// Performs the setup that is the same for every sandbox.
fn set_up(signal: &OwnedFd, park: &Park) -> Result<PseudoMounts, Fault> {
    let Some((IdsMapped {}, _)) = channel::receive(signal).step("receive from the zygote")? else {
        return Err(io::Error::from(io::ErrorKind::UnexpectedEof)).step("receive from the zygote");
    };
    set_thread_groups(&[]).step("leave the host's groups")?;
    set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT).step("become the sandbox's root group")?;
    set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).step("become the sandbox's root")?;
    rustix::process::setsid().step("start a session")?;
    sys::join_new_session_keyring().step("leave the host's keyring")?;
    // Unshare after joining the cgroups, so that they become the namespace's root.
    sys::unshare(libc::CLONE_NEWCGROUP).step("create a cgroup namespace")?;
    let staging = root::clone_staging()?;
    // A user namespace may mount /proc and /sys only while the host's are still visible.
    let pseudo_mounts = pseudo_fs::mount_all(park)?;
    root::pivot_into(&staging)?;
    Ok(pseudo_mounts)
}

fn start_sandbox(
    request: &StartRequest,
    mut fds: Vec<OwnedFd>,
    pseudo_mounts: PseudoMounts,
    filters: &Filters,
) -> Result<std::convert::Infallible, Fault> {
    let mut volumes = fds.split_off(fds.len().min(6));
    let kernel_mounts = volumes.split_off(volumes.len().min(request.volumes.len()));
    let Ok([root, program_dir, etc, stderr, config, hello]) = <[OwnedFd; 6]>::try_from(fds) else {
        return Err(io::Error::from(io::ErrorKind::InvalidInput)).step("read the runner's descriptors");
    };
    rustix::system::sethostname(request.hostname.as_bytes()).step("set the host name")?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let volumes: Vec<(&str, OwnedFd)> = request.volumes.iter().map(String::as_str).zip(volumes).collect();
    root::populate(&root, &volumes, &program_dir, &etc)?;
    request.launch.enter_root(
        &root,
        &etc,
        &volumes,
        &kernel_mounts,
        &pseudo_mounts,
        request.shared_memory_bytes,
    )?;
    drop(kernel_mounts);

    let null = rustix::fs::open(
        "/dev/null",
        rustix::fs::OFlags::RDWR | rustix::fs::OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    )
    .step("open /dev/null")?;
    remap_fds([
        (null.try_clone().step("copy a descriptor")?, 0),
        (null, 1),
        (stderr, 2),
        (config, CONFIG_FD),
        (hello, HELLO_FD),
    ])?;
    sys::close_from_on_exec(HELLO_FD as u32 + 1).step("mark descriptors")?;

    let no_core = Rlimit { current: Some(0), maximum: Some(0) };
    setrlimit(Resource::Core, no_core).step("forbid core dumps")?;
    // Only the host's root may raise the hard limit above the inherited one.
    let hard = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX).min(OPEN_FILES.1);
    let files = Rlimit { current: Some(hard.min(OPEN_FILES.0)), maximum: Some(hard) };
    setrlimit(Resource::Nofile, files).step("limit open files")?;
    request.launch.exec(request, filters)
}

/// Drops privileges and executes the daemon on the host's kernel.
pub(crate) fn exec_daemon(
    request: &StartRequest,
    filters: &Filters,
) -> Result<std::convert::Infallible, Fault> {
    let program =
        CString::new(request.program.as_os_str().as_encoded_bytes()).step("encode the daemon's path")?;
    let arguments = c_strings(&request.arguments)?;
    let env = c_strings(&request.env)?;
    // Order matters: each step needs privileges that a later step drops.
    capabilities::limit_bounding_set().step("bound capabilities")?;
    if request.no_new_privileges {
        set_no_new_privs(true).step("forbid new privileges")?;
    }
    filters.install(request.seccomp).step("install the seccomp filters")?;
    capabilities::drop_unneeded().step("drop capabilities")?;
    if let Some(work_dir) = &request.work_dir {
        // The path resolves inside the new root, so symlinks cannot escape. The directory may not exist in
        // the image.
        let _ = rustix::process::chdir(work_dir.as_str());
    }
    match nix::unistd::execve(&program, &arguments, &env) {
        Ok(never) => match never {},
        Err(errno) => Err(errno).step("exec the daemon"),
    }
}

pub(crate) fn c_strings(strings: &[String]) -> Result<Vec<CString>, Fault> {
    strings
        .iter()
        .map(|string| CString::new(string.as_str()))
        .collect::<Result<_, _>>()
        .step("pass an argument with a NUL byte")
}

/// Moves each descriptor to its target number, through temporary numbers so that none is overwritten.
fn remap_fds<const N: usize>(fds: [(OwnedFd, RawFd); N]) -> Result<(), Fault> {
    let mut temporary = Vec::with_capacity(N);
    for (fd, target) in fds {
        let copy = rustix::io::fcntl_dupfd_cloexec(&fd, TEMP_FD_MIN).step("copy a descriptor")?;
        temporary.push((copy, target));
    }
    for (fd, target) in temporary {
        sys::dup_to(fd.as_fd().as_raw_fd(), target).step("place a descriptor")?;
    }
    Ok(())
}
