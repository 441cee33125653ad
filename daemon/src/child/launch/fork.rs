//! Forks a child, which sets itself up and executes its program. The child's code must be async-signal-safe: it
//! may not allocate, lock or panic.
//!
//! `std::process::Command` is not used, because it blocks until the child has executed the program.
#![allow(unsafe_code)]

use std::ffi::{CString, c_char};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::libc;
use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::FdFlags;
use rustix::process::{Gid, Pid, Resource, Rlimit, Uid, getrlimit, setrlimit};

use crate::sys::oom_score;

unsafe extern "C" {
    static mut environ: *const *const c_char;
}

/// The child's standard streams. Their descriptors are above 2, because the daemon keeps its own open.
pub enum Streams {
    /// Stdin, stdout and stderr.
    Files([OwnedFd; 3]),
    /// The terminal also becomes the controlling terminal.
    Terminal(OwnedFd),
}

/// Everything the child needs, allocated before the fork.
pub struct ChildSetup<'a> {
    /// A name without a slash is looked up in the child's `PATH`.
    pub program: CString,
    pub argv: Vec<CString>,
    pub env: Vec<CString>,
    pub uid: Uid,
    pub gid: Gid,
    pub groups: Vec<Gid>,
    pub cwd: CString,
    pub streams: Streams,
    /// A descriptor to inherit under the same number, which must not be 0, 1 or 2.
    pub extra_fd: Option<BorrowedFd<'a>>,
    /// The stack limit to set if the current one is lower.
    pub stack_bytes: Option<u64>,
}

/// Returns without waiting for the child. The child closes the close-on-exec pipe `status` when it executes the
/// program, or writes the number of the error that prevented it.
pub fn fork(setup: &ChildSetup<'_>, status: OwnedFd) -> io::Result<Pid> {
    let pointers = |strings: &[CString]| -> Vec<*const c_char> {
        strings.iter().map(|string| string.as_ptr()).chain([std::ptr::null()]).collect()
    };
    let (argv, env) = (pointers(&setup.argv), pointers(&setup.env));
    // SAFETY: the child is a copy of a process with several threads, so it must be async-signal-safe. It makes
    // only system calls (glibc's `execvp` uses the stack), reads memory that was allocated before the fork, and
    // builds errors from numbers. It never returns from this function.
    if let Some(child) = Pid::from_raw(Errno::result(unsafe { libc::fork() })?) {
        return Ok(child);
    }
    let error = set_up(setup, status.as_raw_fd()).err().unwrap_or_else(|| {
        // SAFETY: the child has one thread. Both arrays end with a null pointer, and `setup` owns their strings.
        unsafe {
            environ = env.as_ptr();
            libc::execvp(setup.program.as_ptr(), argv.as_ptr());
        }
        io::Error::last_os_error()
    });
    let _ = rustix::io::write(&status, &error.raw_os_error().unwrap_or(libc::EINVAL).to_ne_bytes());
    // SAFETY: `_exit` runs no destructors or exit handlers.
    unsafe { libc::_exit(1) }
}

fn set_up(setup: &ChildSetup<'_>, status: RawFd) -> io::Result<()> {
    let streams = match &setup.streams {
        Streams::Files(files) => files.each_ref(),
        Streams::Terminal(terminal) => [terminal; 3],
    };
    for (number, stream) in (0..).zip(streams) {
        // SAFETY: this replaces a standard descriptor, which no value owns.
        Errno::result(unsafe { libc::dup2(stream.as_raw_fd(), number) })?;
    }
    close_other_fds([status, setup.extra_fd.map_or(status, |fd| fd.as_raw_fd())]);
    if let Some(extra_fd) = setup.extra_fd {
        rustix::io::fcntl_setfd(extra_fd, FdFlags::empty())?;
    }
    // In this order, a pending signal has its default effect instead of calling one of the daemon's handlers.
    reset_signals();
    nix::sys::signal::SigSet::empty().thread_set_mask()?;
    // Use nix, because rustix assumes a nonzero result and older gVisor releases return 0.
    nix::unistd::setsid()?;
    if matches!(setup.streams, Streams::Terminal(_)) {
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

/// Resets all signal dispositions. Ignored signals are inherited, so if the daemon was started in the
/// background or with nohup, no sandbox process would react to Ctrl-C or SIGHUP.
fn reset_signals() {
    const LAST: libc::c_int = 64;
    for signal in 1..=LAST {
        // SAFETY: this installs only the default disposition. The call fails without effect for an invalid or
        // uncatchable signal.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// Makes the OOM killer prefer this process to the daemon, even if the daemon cannot lower its own score.
/// See [`oom_score`] for the case in which this is not permitted.
fn raise_oom_score() {
    if let Ok(file) =
        rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())
    {
        let _ = rustix::io::write(&file, oom_score::USER_PROCESS.as_bytes());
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
fn chown_stdio_pipes(setup: &ChildSetup<'_>) {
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
            unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) };
        }
    }
}
