//! Creates a child, which sets itself up and executes its program.
//!
//! Until then the child may share the daemon's memory, while the daemon keeps running. Its code may therefore not
//! allocate, lock, panic, use thread-local variables or call the C library. It makes system calls through rustix and
//! [`syscall`].
//!
//! `std::process::Command` and `vfork` are not used, because they block until the child has executed the program.
#![allow(unsafe_code)]

use std::ffi::{CString, c_int, c_void};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::{Arc, LazyLock};

use nix::libc;
use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::FdFlags;
use rustix::process::{Gid, Pid, Resource, Rlimit, Uid, getrlimit, setrlimit};

use super::exec::Exec;
use super::syscall::{self, SignalMask};
use crate::sys::{kernel, oom_score};

/// The child needs a few KiB, even in a debug build.
const STACK_BYTES: usize = 64 * 1024;
/// The signals for which the daemon may install a handler after it has created its first child.
const LATE_SIGNALS: [c_int; 2] = [libc::SIGCHLD, libc::SIGTERM];

/// The signals that the daemon handles or ignores. Ignored signals are inherited, so if the daemon was started in the
/// background or with nohup, no sandbox process would react to Ctrl-C or SIGHUP. Resetting all 64 in each child would
/// take more than a millisecond on gVisor.
static CHANGED_SIGNALS: LazyLock<Vec<c_int>> = LazyLock::new(|| {
    let is_changed =
        |signal| LATE_SIGNALS.contains(&signal) || syscall::has_default_action(signal) == Ok(false);
    (1..=SignalMask::BITS as c_int).filter(|signal| is_changed(*signal)).collect()
});

/// The child's standard streams. Their descriptors are above 2, because the daemon keeps its own open.
pub enum Streams {
    /// Stdin, stdout and stderr.
    Files([OwnedFd; 3]),
    /// The terminal also becomes the controlling terminal.
    Terminal(OwnedFd),
}

/// The child's program and attributes, allocated before the fork.
pub struct ChildSetup {
    pub exec: Exec,
    pub uid: Uid,
    pub gid: Gid,
    pub groups: Vec<Gid>,
    pub cwd: CString,
    /// The stack limit to set if the current one is lower.
    pub stack_bytes: Option<u64>,
}

/// Everything that the child reads. The descriptors are numbers in the child's own table.
struct Child {
    setup: ChildSetup,
    streams: [RawFd; 3],
    has_terminal: bool,
    extra_fd: Option<RawFd>,
    status: RawFd,
    signals: &'static [c_int],
}

/// The memory that a child uses until it has executed its program or exited.
pub struct ChildMemory {
    child: Arc<Child>,
    /// The element type aligns the stack.
    stack: Vec<u128>,
}

/// Returns without waiting for the child. The child closes the close-on-exec pipe `status` when it executes the
/// program, or writes the number of the error that prevented it. It inherits `extra_fd` under the same number, which
/// must not be 0, 1 or 2.
///
/// # Safety
///
/// The returned memory must be kept until `status` has been closed or the child has exited.
pub unsafe fn fork(
    setup: ChildSetup,
    streams: Streams,
    extra_fd: Option<BorrowedFd<'_>>,
    status: OwnedFd,
) -> io::Result<(Pid, ChildMemory)> {
    let child = Child {
        setup,
        streams: match &streams {
            Streams::Files(files) => files.each_ref().map(AsRawFd::as_raw_fd),
            Streams::Terminal(terminal) => [terminal.as_raw_fd(); 3],
        },
        has_terminal: matches!(streams, Streams::Terminal(_)),
        extra_fd: extra_fd.map(|fd| fd.as_raw_fd()),
        status: status.as_raw_fd(),
        signals: &CHANGED_SIGNALS,
    };
    let mut memory =
        ChildMemory { child: Arc::new(child), stack: Vec::with_capacity(STACK_BYTES / size_of::<u128>()) };
    let stack_top = memory.stack.spare_capacity_mut().as_mut_ptr_range().end;
    let sharing = if kernel::should_share_memory_until_exec() { libc::CLONE_VM } else { 0 };
    // The child must not run one of the daemon's signal handlers.
    let mask = syscall::set_signal_mask(SignalMask::MAX)?;
    let argument = Arc::as_ptr(&memory.child).cast_mut().cast();
    // SAFETY: `run_child` follows the rules in the module's documentation, and uses only `memory`, which the caller
    // keeps. The daemon does not access that memory in the meantime.
    let pid = unsafe { libc::clone(run_child, stack_top.cast(), sharing | libc::SIGCHLD, argument) };
    let pid = Pid::from_raw(pid.max(0)).ok_or_else(io::Error::last_os_error);
    // The same call has just succeeded.
    let _ = syscall::set_signal_mask(mask);
    Ok((pid?, memory))
}

/// Returns the exit code, if the program cannot be executed.
extern "C" fn run_child(child: *mut c_void) -> c_int {
    // SAFETY: `fork` passes a `Child` that outlives this function.
    let child = unsafe { &*child.cast::<Child>() };
    let error = set_up(child).err().unwrap_or_else(|| child.setup.exec.run());
    // SAFETY: the child keeps this descriptor open.
    let status = unsafe { BorrowedFd::borrow_raw(child.status) };
    let _ = rustix::io::write(status, &error.raw_os_error().to_ne_bytes());
    1
}

fn set_up(child: &Child) -> rustix::io::Result<()> {
    let setup = &child.setup;
    for (number, stream) in (0..).zip(child.streams) {
        // SAFETY: this replaces a standard descriptor, which no value owns.
        unsafe { syscall::duplicate(stream, number) }?;
    }
    close_other_fds([child.status, child.extra_fd.unwrap_or(child.status)]);
    if let Some(extra_fd) = child.extra_fd {
        // SAFETY: the child keeps this descriptor open.
        rustix::io::fcntl_setfd(unsafe { BorrowedFd::borrow_raw(extra_fd) }, FdFlags::empty())?;
    }
    // In this order, a pending signal has its default effect instead of calling one of the daemon's handlers.
    child.signals.iter().copied().try_for_each(syscall::set_default_action)?;
    syscall::set_signal_mask(0)?;
    syscall::setsid()?;
    if child.has_terminal {
        // SAFETY: descriptor 0 is the terminal, open until exec and beyond; nothing here closes it.
        rustix::process::ioctl_tiocsctty(unsafe { BorrowedFd::borrow_raw(0) })?;
    }
    raise_oom_score();
    if let Some(bytes) = setup.stack_bytes {
        raise_stack_limit(bytes);
    }
    chown_stdio_pipes(setup);
    rustix::thread::set_thread_groups(&setup.groups)?;
    rustix::thread::set_thread_res_gid(setup.gid, setup.gid, setup.gid)?;
    rustix::thread::set_thread_res_uid(setup.uid, setup.uid, setup.uid)?;
    // Change directory after dropping privileges, so that the user's permissions apply.
    rustix::process::chdir(setup.cwd.as_c_str())?;
    Ok(())
}

/// Makes the OOM killer prefer this process to the daemon, even if the daemon cannot lower its own score.
/// See [`oom_score`] for the case in which this is not permitted.
fn raise_oom_score() {
    if let Ok(file) =
        rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())
    {
        let _ = rustix::io::write(&file, oom_score::USER_PROCESS.as_bytes());
        // Dropping it would call the C library. The descriptor is close-on-exec.
        std::mem::forget(file);
    }
}

/// Raises the soft stack limit, up to the hard limit. Descendants inherit it, which they need to pass on the
/// same environment.
fn raise_stack_limit(bytes: u64) {
    let limit = getrlimit(Resource::Stack);
    let target = limit.maximum.map_or(bytes, |maximum| maximum.min(bytes));
    if limit.current.is_some_and(|current| current < target) {
        let _ = setrlimit(Resource::Stack, Rlimit { current: Some(target), ..limit });
    }
}

/// Makes the user the owner of the stdio pipes, which opening `/dev/stdout` requires. Devices are shared, so
/// their owner is not changed.
fn chown_stdio_pipes(setup: &ChildSetup) {
    for raw_fd in 0..=2 {
        // SAFETY: descriptors 0 to 2 were just set up for this child and stay open across exec.
        let fd = unsafe { BorrowedFd::borrow_raw(raw_fd) };
        let is_pipe =
            rustix::fs::fstat(fd).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo);
        if is_pipe {
            let _ = rustix::fs::fchown(fd, Some(setup.uid), Some(setup.gid));
        }
    }
}

/// Closes all descriptors above stderr except `kept`. Otherwise, a child that blocks in `chdir` or `exec` would
/// keep the daemon's connections and the pipes of other processes open.
fn close_other_fds([a, b]: [RawFd; 2]) {
    let (low, high) = (a.min(b), a.max(b));
    for (first, last) in [(3, low - 1), (low + 1, high - 1), (high + 1, RawFd::MAX)] {
        if first <= last {
            // SAFETY: the child neither uses nor drops the values that own these descriptors. Old kernels return
            // ENOSYS, and close the descriptors on exec, because all of them are marked close-on-exec.
            let _ = unsafe { syscall::close_range(first, last) };
        }
    }
}
