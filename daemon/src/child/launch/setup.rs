//! The setup that a child process runs between fork and exec. This code must be async-signal-safe: it may not
//! allocate, lock or panic.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::FdFlags;
use rustix::process::{Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};

use crate::sys::accounts::Account;
use crate::sys::oom_score;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Terminal {
    None,
    /// Descriptor 0 becomes the controlling terminal.
    Controlling,
}

/// Everything the child needs, allocated before the fork.
pub struct ChildSetup {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
    cwd: CString,
    terminal: Terminal,
    /// A descriptor to inherit. It must stay open until the fork, and must not be 0, 1 or 2.
    extra_fd: Option<RawFd>,
    /// The stack limit to set if the current one is lower.
    stack_bytes: Option<u64>,
}

impl ChildSetup {
    pub fn new(
        account: &Account,
        cwd: CString,
        terminal: Terminal,
        extra_fd: Option<RawFd>,
        stack_bytes: Option<u64>,
    ) -> ChildSetup {
        ChildSetup {
            uid: Uid::from_raw(account.uid),
            gid: Gid::from_raw(account.gid),
            groups: account.groups.iter().copied().map(Gid::from_raw).collect(),
            cwd,
            terminal,
            extra_fd,
            stack_bytes,
        }
    }
}

pub fn prepare(command: &mut Command, setup: ChildSetup) {
    // SAFETY: the closure runs after fork in a copy of a process with several threads, so it must be async-signal-safe.
    // It makes raw system calls only (rustix's Linux backend; pthread_sigmask, which POSIX lists as safe), reads memory
    // that was allocated before the fork, builds errors from numbers, and neither allocates, locks nor panics.
    unsafe {
        command.pre_exec(move || become_user(&setup));
    }
}

fn become_user(setup: &ChildSetup) -> io::Result<()> {
    nix::sys::signal::SigSet::empty()
        .thread_set_mask()
        .map_err(|errno| io::Error::from_raw_os_error(errno as i32))?;
    reset_signals();
    // Use nix, because rustix assumes a nonzero result and older gVisor releases return 0.
    nix::unistd::setsid()?;
    if setup.terminal == Terminal::Controlling {
        // SAFETY: descriptor 0 is the terminal, open until exec and beyond; nothing here closes it.
        rustix::process::ioctl_tiocsctty(unsafe { BorrowedFd::borrow_raw(0) })?;
    }
    raise_oom_score();
    if let Some(bytes) = setup.stack_bytes {
        raise_stack_limit(bytes);
    }
    set_cloexec_on_other_fds();
    if let Some(extra_fd) = setup.extra_fd {
        // SAFETY: the descriptor is borrowed from the caller until after the fork, so the child's copy is
        // open.
        rustix::io::fcntl_setfd(unsafe { BorrowedFd::borrow_raw(extra_fd) }, FdFlags::empty())?;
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
    const LAST: nix::libc::c_int = 64;
    for signal in 1..=LAST {
        // SAFETY: this installs only the default disposition. The call fails without effect for an invalid or
        // uncatchable signal.
        unsafe { nix::libc::signal(signal, nix::libc::SIG_DFL) };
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

/// Marks all descriptors above stderr close-on-exec, as a safeguard. They should all be marked already.
fn set_cloexec_on_other_fds() {
    const FIRST: nix::libc::c_uint = 3;
    // SAFETY: the call takes only integers and sets flags on the descriptors of this process, which is about
    // to exec. Old kernels return ENOSYS, which is harmless.
    unsafe {
        nix::libc::syscall(
            nix::libc::SYS_close_range,
            FIRST,
            nix::libc::c_uint::MAX,
            nix::libc::CLOSE_RANGE_CLOEXEC,
        );
    }
}
