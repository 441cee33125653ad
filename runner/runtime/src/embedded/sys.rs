//! System calls of the embedded runtime that no safe wrapper covers. No policy is decided here.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use libc::{c_int, c_long, c_ulong};
use rustix::process::Pid;

/// The `PATH` in which the runtime looks for the host's programs.
pub(crate) const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";

/// Reclaims the pages in a range of another process's address space.
pub fn page_out(pidfd: BorrowedFd<'_>, address: usize, length: usize) -> io::Result<()> {
    let range = libc::iovec { iov_base: std::ptr::without_provenance_mut(address), iov_len: length };
    // SAFETY: the kernel reads one `iovec`, which outlives the call. `MADV_PAGEOUT` preserves memory contents.
    let result = unsafe {
        libc::syscall(
            libc::SYS_process_madvise,
            pidfd.as_raw_fd(),
            &raw const range,
            1_usize,
            libc::MADV_PAGEOUT,
            0,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The process in which [`clone_into_namespaces`] returned.
pub enum Cloned {
    Child,
    Parent { pid: Pid, pidfd: OwnedFd },
}

/// Clones a child into new user, mount, PID, IPC, UTS and network namespaces. Its parent is *our* parent
/// (`CLONE_PARENT`), so that the runner can reap it. If `cgroup` (v2) is set, the child starts in it.
///
/// # Safety
/// The process must be single-threaded. Otherwise the child cannot safely allocate or take locks.
pub unsafe fn clone_into_namespaces(cgroup: Option<BorrowedFd<'_>>) -> io::Result<Cloned> {
    let mut pidfd: c_int = -1;
    let namespaces = libc::CLONE_NEWUSER
        | libc::CLONE_NEWNS
        | libc::CLONE_NEWPID
        | libc::CLONE_NEWIPC
        | libc::CLONE_NEWUTS
        | libc::CLONE_NEWNET;
    let flags = (namespaces | libc::CLONE_PARENT | libc::CLONE_PIDFD) as u64;
    // The `libc` constant's type is too narrow for this value.
    const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;
    let into_cgroup = if cgroup.is_some() { CLONE_INTO_CGROUP } else { 0 };
    // With CLONE_PARENT the child inherits the caller's exit signal, so this must be 0.
    let args = libc::clone_args {
        flags: flags | into_cgroup,
        pidfd: &raw mut pidfd as u64,
        child_tid: 0,
        parent_tid: 0,
        exit_signal: 0,
        stack: 0,
        stack_size: 0,
        tls: 0,
        set_tid: 0,
        set_tid_size: 0,
        cgroup: cgroup.map_or(0, |fd| fd.as_raw_fd() as u64),
    };
    // SAFETY: `args` is fully initialized and outlives the call. Without a stack argument, the child runs on
    // a copy of ours, as after fork. The caller guarantees that the process is single-threaded.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<libc::clone_args>()) };
    match pid {
        0 => Ok(Cloned::Child),
        1.. => {
            let pid = Pid::from_raw(pid as i32).expect("a positive number");
            // SAFETY: The kernel just created this descriptor, so we are its only owner.
            Ok(Cloned::Parent { pid, pidfd: unsafe { OwnedFd::from_raw_fd(pidfd) } })
        }
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes `command` start in a new user namespace with no ID mappings.
pub fn in_new_user_namespace(command: &mut Command) -> &mut Command {
    // SAFETY: The closure makes one system call and does not allocate.
    unsafe { command.pre_exec(|| unshare(libc::CLONE_NEWUSER)) }
}

/// Memory limit for a [`confined`] process, so that it fails before it can exhaust the host's memory.
const CONFINED_BYTES_MAX: u64 = 2 << 30;

/// Makes `command` run chrooted to `root`, as the unprivileged user `id`, with `fd` duplicated to `target`.
/// The process is killed when the calling thread exits.
pub fn confined(command: &mut Command, root: CString, id: u32, fd: OwnedFd, target: RawFd) -> &mut Command {
    let memory = libc::rlimit { rlim_cur: CONFINED_BYTES_MAX, rlim_max: CONFINED_BYTES_MAX };
    let confine = move || {
        dup_to(fd.as_raw_fd(), target)?;
        // SAFETY: The C strings and the rlimit outlive the calls, the null pointer has a length of 0, and all
        // other arguments are integers. Nothing allocates. We use raw system calls, because the libc wrappers
        // synchronize with other threads, which do not exist after fork.
        unsafe {
            checked(c_long::from(libc::setrlimit(libc::RLIMIT_DATA, &memory)))?;
            checked(c_long::from(libc::chroot(root.as_ptr())))?;
            checked(c_long::from(libc::chdir(c"/".as_ptr())))?;
            checked(libc::syscall(libc::SYS_setgroups, 0, std::ptr::null::<libc::gid_t>()))?;
            checked(libc::syscall(libc::SYS_setresgid, id, id, id))?;
            checked(libc::syscall(libc::SYS_setresuid, id, id, id))?;
            checked(c_long::from(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)))?;
            checked(c_long::from(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL)))
        }
    };
    // SAFETY: The closure only makes system calls and does not allocate.
    unsafe { command.pre_exec(confine) }
}

/// Makes `command` run as root in the namespaces of `init_pidfd` and the cgroups of `cgroup_files`. It
/// inherits only the standard streams and `keep_fd`.
///
/// The spawned child is an intermediate process that forwards the command's exit code. Killing it also kills
/// the command.
pub fn enter_sandbox(
    command: &mut Command,
    init_pidfd: OwnedFd,
    cgroup_files: Vec<File>,
    keep_fd: Option<RawFd>,
) {
    let enter = move || {
        for file in &cgroup_files {
            // SAFETY: The descriptor is open, and the one-byte buffer outlives the call.
            let written = unsafe { libc::write(file.as_raw_fd(), c"0".as_ptr().cast(), 1) };
            checked(written as c_long)?;
        }
        let namespaces = libc::CLONE_NEWUSER
            | libc::CLONE_NEWNS
            | libc::CLONE_NEWPID
            | libc::CLONE_NEWIPC
            | libc::CLONE_NEWUTS
            | libc::CLONE_NEWNET;
        // SAFETY: All arguments are integers, except a null pointer for an empty group list. The process is
        // single-threaded, and only these calls change its credentials.
        unsafe {
            checked(c_long::from(libc::setns(init_pidfd.as_raw_fd(), namespaces)))?;
            checked(libc::syscall(libc::SYS_setgroups, 0, std::ptr::null::<libc::gid_t>()))?;
            checked(libc::syscall(libc::SYS_setresgid, 0, 0, 0))?;
            checked(libc::syscall(libc::SYS_setresuid, 0, 0, 0))?;
            checked(c_long::from(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)))?;
            // This process is still a copy of the runner, so the sandbox must not inspect its memory.
            checked(c_long::from(libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0)))?;
        }
        // Fork, because `setns` only applies a PID namespace to children.
        // SAFETY: Without a stack argument, the child runs on a copy of ours, as after fork. It only makes
        // system calls before exec.
        match unsafe { libc::syscall(libc::SYS_clone, libc::SIGCHLD, 0, 0, 0, 0) } {
            0 => {
                // SAFETY: All arguments are integers. `keep_fd` is open, because its owner waits for the
                // command.
                unsafe {
                    checked(c_long::from(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0)))?;
                    checked(libc::syscall(
                        libc::SYS_close_range,
                        3,
                        libc::c_uint::MAX,
                        libc::CLOSE_RANGE_CLOEXEC,
                    ))?;
                    keep_fd.map_or(Ok(()), |keep_fd| {
                        checked(c_long::from(libc::fcntl(keep_fd, libc::F_SETFD, 0)))
                    })
                }
            }
            child if child > 0 => {
                let mut status = 0;
                // SAFETY: The arguments are integers and a valid status pointer. This process never uses the
                // closed descriptors again. `spawn` waits for one of them to close, and the caller then waits
                // for our exit.
                unsafe {
                    libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0);
                    while libc::waitpid(child as libc::pid_t, &raw mut status, 0) < 0
                        && *libc::__errno_location() == libc::EINTR
                    {}
                }
                exit_now(if libc::WIFEXITED(status) { libc::WEXITSTATUS(status) } else { 1 })
            }
            _ => Err(io::Error::last_os_error()),
        }
    };
    // SAFETY: The closure only makes system calls and does not allocate.
    unsafe { command.pre_exec(enter) };
}

/// Gives the calling thread its own namespaces, or its own working directory (`CLONE_FS`). Descriptors stay shared.
pub fn unshare(namespaces: c_int) -> io::Result<()> {
    // SAFETY: The argument is an integer. We mask out CLONE_FILES, the only flag that could invalidate other
    // threads' descriptors.
    let result = unsafe { libc::unshare(namespaces & !libc::CLONE_FILES) };
    checked(c_long::from(result))
}

/// Sets a thread's nice value. The threads and processes that it creates do not inherit a negative value.
pub fn set_nice_until_fork(thread: i32, nice: i32) -> io::Result<()> {
    // SAFETY: The struct has only integers, for which zero is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    attributes.size = size_of::<libc::sched_attr>() as u32;
    attributes.sched_flags = libc::SCHED_FLAG_RESET_ON_FORK as u64;
    attributes.sched_nice = nice;
    // SAFETY: The kernel reads `size` bytes of the struct, which outlives the call.
    checked(unsafe { libc::syscall(libc::SYS_sched_setattr, thread, &raw const attributes, 0) })
}

/// Sets a thread's scheduling policy, which must not be a real-time one. Its nice value is kept.
pub fn set_scheduling_policy(thread: Pid, policy: c_int) -> io::Result<()> {
    let priority: c_int = 0;
    // SAFETY: The kernel's `sched_param` is one integer, which outlives the call.
    checked(unsafe {
        libc::syscall(libc::SYS_sched_setscheduler, thread.as_raw_pid(), policy, &raw const priority)
    })
}

/// Exits without running the exit handlers inherited from the parent.
pub fn exit_now(code: c_int) -> ! {
    // SAFETY: `_exit` takes an integer and does not return.
    unsafe { libc::_exit(code) }
}

/// Sets the `MOUNT_ATTR_*` flags in `set` on a detached mount. If `user_namespace` is given, the mount is
/// ID-mapped.
pub fn mount_setattr(
    mount: impl AsFd,
    set: u64,
    user_namespace: Option<BorrowedFd<'_>>,
    recursive: bool,
) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: set | if user_namespace.is_some() { libc::MOUNT_ATTR_IDMAP } else { 0 },
        attr_clr: 0,
        propagation: 0,
        userns_fd: user_namespace.map_or(0, |fd| fd.as_raw_fd() as u64),
    };
    set_mount_attributes(
        mount,
        attributes,
        libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 },
    )
}

/// Clears `noexec`, which a bind mount inherits from its source.
pub fn allow_exec(mount: impl AsFd) -> io::Result<()> {
    let attributes =
        libc::mount_attr { attr_set: 0, attr_clr: libc::MOUNT_ATTR_NOEXEC, propagation: 0, userns_fd: 0 };
    set_mount_attributes(mount, attributes, libc::AT_EMPTY_PATH)
}

fn set_mount_attributes(
    mount: impl AsFd,
    attributes: libc::mount_attr,
    flags: libc::c_int,
) -> io::Result<()> {
    // SAFETY: The path is an empty C string and `attributes` is fully initialized. Both outlive the call,
    // which only reads them.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_fd().as_raw_fd(),
            c"".as_ptr(),
            flags,
            &raw const attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    checked(result)
}

/// Installs a compiled filter on the calling thread, which must be the only one. Needs no_new_privs, or CAP_SYS_ADMIN
/// in its user namespace. The filter that is installed last runs first.
pub fn install_seccomp(program: &[seccompiler::sock_filter]) -> io::Result<()> {
    let len = u16::try_from(program.len()).map_err(|_| io::Error::other("the filter is too long"))?;
    let program = libc::sock_fprog { len, filter: program.as_ptr().cast_mut().cast() };
    // SAFETY: `filter` points to `len` instructions (both crates declare the kernel's struct sock_filter, repr(C));
    // the kernel copies them and does not write.
    let result =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program) };
    checked(result)
}

/// Attaches a classic BPF program that selects the messages that a socket receives.
pub fn attach_socket_filter(socket: BorrowedFd<'_>, program: &[libc::sock_filter]) -> io::Result<()> {
    let len = u16::try_from(program.len()).map_err(|_| io::Error::other("the filter is too long"))?;
    let program = libc::sock_fprog { len, filter: program.as_ptr().cast_mut() };
    let (value, size) = ((&raw const program).cast(), size_of::<libc::sock_fprog>() as libc::socklen_t);
    // SAFETY: `filter` points to `len` instructions, which the kernel copies and does not write.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, value, size)
    };
    checked(c_long::from(result))
}

/// Replaces the host's session keyring with a new one.
pub fn join_new_session_keyring() -> io::Result<()> {
    const KEYCTL_JOIN_SESSION_KEYRING: c_int = 1;
    // SAFETY: a null name asks for an anonymous keyring.
    let result = unsafe { libc::syscall(libc::SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, 0) };
    checked(result.min(0))
}

/// Duplicates `fd` to `target` without close-on-exec, closing any descriptor already there.
pub fn dup_to(fd: RawFd, target: RawFd) -> io::Result<()> {
    // SAFETY: Both arguments are integers. The caller is about to exec and controls both descriptor numbers.
    let result = unsafe { libc::dup2(fd, target) };
    checked(c_long::from(result.min(0)))
}

/// Sets close-on-exec on all descriptors from `first` upward.
pub fn close_from_on_exec(first: u32) -> io::Result<()> {
    // SAFETY: All arguments are integers. This only sets flags in a process that is about to exec.
    let result =
        unsafe { libc::syscall(libc::SYS_close_range, first, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    checked(result)
}

/// Takes ownership of an inherited descriptor. Call this at most once per number.
pub fn inherited_fd(number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: F_GETFD only reads flags, and fails if the descriptor is not open.
    let flags = unsafe { libc::fcntl(number, libc::F_GETFD) };
    if flags < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: We just checked that the descriptor is open, and the caller guarantees that it has no other
    // owner.
    let fd = unsafe { OwnedFd::from_raw_fd(number) };
    // SAFETY: as above.
    checked(c_long::from(unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) }.min(0)))?;
    Ok(fd)
}

/// Starts writing a file's dirty pages to disk. Does not make them durable.
pub fn start_writeback(file: &File) -> io::Result<()> {
    // SAFETY: takes no pointers.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Starts writing all of a file's dirty pages, so that the next write to a mapped page updates the ctime.
pub fn clean_pages(file: &File, wait: bool) -> io::Result<()> {
    let after = if wait { libc::SYNC_FILE_RANGE_WAIT_AFTER } else { 0 };
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | after;
    // SAFETY: takes no pointers.
    checked(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) }.into())
}

/// Returns a non-blocking fanotify group that reports `events` on the file system of `dir`, with file handles.
pub fn watch_file_system(dir: &File, events: u64) -> io::Result<File> {
    let flags = libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_REPORT_FID | libc::FAN_UNLIMITED_MARKS;
    // SAFETY: takes no pointers.
    let fd = unsafe { libc::fanotify_init(flags, 0) };
    checked(fd.into())?;
    // SAFETY: the descriptor is new, and nothing else owns it.
    let group = unsafe { File::from_raw_fd(fd) };
    let flags = libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM;
    // SAFETY: a null path selects the descriptor itself.
    checked(unsafe { libc::fanotify_mark(fd, flags, events, dir.as_raw_fd(), std::ptr::null()) }.into())?;
    Ok(group)
}

/// The type of ext4's file handles, which consist of an inode number and a generation.
pub const FILEID_INO32_GEN: u32 = 1;

/// Opens an inode on the ext4 file system of `dir`, or returns `None` if it is deleted.
pub fn open_ext4_inode(dir: &File, inode: u64, flags: c_int) -> io::Result<Option<File>> {
    // A `file_handle`: its length, its type and its data. Generation 0 matches any.
    let handle = [8, FILEID_INO32_GEN, u32::try_from(inode).map_err(io::Error::other)?, 0];
    // SAFETY: the kernel reads the handle, which has the stated length and outlives the call.
    let fd = unsafe {
        libc::syscall(libc::SYS_open_by_handle_at, dir.as_raw_fd(), handle.as_ptr(), flags | libc::O_CLOEXEC)
    };
    match checked(fd) {
        // SAFETY: the descriptor is new, and nothing else owns it.
        Ok(()) => Ok(Some(unsafe { File::from_raw_fd(fd as RawFd) })),
        Err(error) if error.raw_os_error() == Some(libc::ESTALE) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether any process has the file open or mapped for writing, in which case it cannot be leased. A process
/// that opens it for writing during this call waits, or fails if it uses `O_NONBLOCK`.
pub fn is_open_for_writing(read_only: File) -> io::Result<bool> {
    const F_SETSIG: c_int = 10;
    let control = |command: c_int, argument: c_int| {
        // SAFETY: these commands take no pointers.
        checked(unsafe { libc::fcntl(read_only.as_raw_fd(), command, argument) }.into())
    };
    // The default signal for a broken lease would kill this process.
    control(F_SETSIG, libc::SIGURG)?;
    match control(libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(()) => control(libc::F_SETLEASE, libc::F_UNLCK).map(|()| false),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(error) => Err(error),
    }
}

/// Discards a file system's free extents of at least `extent_bytes_min`, like fstrim(8).
pub fn trim(mount_point: impl AsFd, extent_bytes_min: u64) -> io::Result<()> {
    const FITRIM: c_ulong = 0xC018_5879;
    let mut range = [0, u64::MAX, extent_bytes_min];
    // SAFETY: `range` has the layout of `struct fstrim_range`: start, length and minimum extent.
    match unsafe { libc::ioctl(mount_point.as_fd().as_raw_fd(), FITRIM as _, range.as_mut_ptr()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes [`fiemap`] write back the file's dirty pages first, without flushing the device.
pub const FIEMAP_FLAG_SYNC: u32 = 1;

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct FiemapExtent {
    pub logical: u64,
    pub physical: u64,
    pub length: u64,
    _reserved64: [u64; 2],
    pub flags: u32,
    _reserved: [u32; 3],
}

/// Returns the first extents that overlap a range of a file.
pub fn fiemap(file: &File, start: u64, length: u64, flags: u32) -> io::Result<Vec<FiemapExtent>> {
    const FS_IOC_FIEMAP: c_ulong = 0xC020_660B;
    const CAPACITY: usize = 256;
    #[repr(C)]
    struct Fiemap {
        start: u64,
        length: u64,
        flags: u32,
        mapped: u32,
        capacity: u32,
        reserved: u32,
        extents: [FiemapExtent; CAPACITY],
    }
    let extents = [FiemapExtent::default(); CAPACITY];
    let mut map = Fiemap { start, length, flags, mapped: 0, capacity: CAPACITY as u32, reserved: 0, extents };
    // SAFETY: `map` has the layout of `struct fiemap`, followed by as many extents as it declares.
    match unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut map) } {
        0 => Ok(map.extents[..map.mapped as usize].to_vec()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the number of a free loop device, creating one if needed.
pub fn loop_get_free(control: impl AsFd) -> io::Result<u32> {
    const LOOP_CTL_GET_FREE: c_ulong = 0x4C82;
    // SAFETY: takes no argument.
    let number = unsafe { libc::ioctl(control.as_fd().as_raw_fd(), LOOP_CTL_GET_FREE as _) };
    u32::try_from(number).map_err(|_| io::Error::last_os_error())
}

/// Binds a file to a loop device, which detaches automatically on last close. Fails with `EBUSY` if another
/// process claimed the device first.
pub fn loop_configure(device: impl AsFd, file: impl AsFd, direct_io: bool) -> io::Result<()> {
    const LOOP_CONFIGURE: c_ulong = 0x4C0A;
    const LO_FLAGS_AUTOCLEAR: u32 = 4;
    const LO_FLAGS_DIRECT_IO: u32 = 16;
    #[repr(C)]
    struct LoopInfo64 {
        device: u64,
        inode: u64,
        rdevice: u64,
        offset: u64,
        size_limit: u64,
        number: u32,
        encrypt_type: u32,
        encrypt_key_size: u32,
        flags: u32,
        file_name: [u8; 64],
        crypt_name: [u8; 64],
        encrypt_key: [u8; 32],
        init: [u64; 2],
    }
    #[repr(C)]
    struct LoopConfig {
        fd: u32,
        block_size: u32,
        info: LoopInfo64,
        reserved: [u64; 8],
    }
    // SAFETY: All fields are integers or integer arrays, for which zero is valid.
    let mut config: LoopConfig = unsafe { std::mem::zeroed() };
    config.fd = file.as_fd().as_raw_fd() as u32;
    config.info.flags = LO_FLAGS_AUTOCLEAR | if direct_io { LO_FLAGS_DIRECT_IO } else { 0 };
    // SAFETY: `config` has the kernel's layout (linux/loop.h) and outlives the call, which only reads it.
    let result = unsafe { libc::ioctl(device.as_fd().as_raw_fd(), LOOP_CONFIGURE as _, &raw const config) };
    checked(c_long::from(result))
}

fn checked(result: c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
