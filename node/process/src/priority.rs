//! Gives Raft and the edge priority over the node's other work, such as checkpoints and builds.
//!
//! Only a privileged process can raise its priority, and new threads inherit it. The main thread therefore raises its
//! own before the node switches to its user, and the threads of the main runtime return to the default. The systemd
//! unit sets the same values. Any other value is the operator's choice, and applies to all threads.

use std::io;

use rustix::process::{getpriority_process, setpriority_process};

/// Three times the weight of an ordinary thread.
const RAISED_NICE: i32 = -5;

/// The values of ioprio_set(2).
const IOPRIO_WHO_PROCESS: libc::c_long = 1;
const IOPRIO_CLASS_SHIFT: libc::c_long = 13;
const IOPRIO_CLASS_NONE: libc::c_long = 0;
const IOPRIO_CLASS_REALTIME: libc::c_long = 1;
/// The lowest level of the real-time class. Most I/O schedulers distinguish only the classes.
const RAISED_IO_PRIORITY: libc::c_long = IOPRIO_CLASS_REALTIME << IOPRIO_CLASS_SHIFT | 7;

/// Raises the CPU and I/O priority of the calling thread. Requires `CAP_SYS_NICE`.
pub fn raise() {
    let cpu = match getpriority_process(None) {
        Ok(0) => setpriority_process(None, RAISED_NICE).map_err(io::Error::from),
        _ => Ok(()),
    };
    let disk = match io_priority() >> IOPRIO_CLASS_SHIFT {
        IOPRIO_CLASS_NONE => set_io_priority(RAISED_IO_PRIORITY),
        _ => Ok(()),
    };
    if let Err(error) = cpu {
        tracing::info!(%error, "cannot raise the priority of Raft; grant CAP_SYS_NICE to protect it from overload");
    } else if let Err(error) = disk {
        // The systemd unit has raised the CPU priority, and raises the I/O priority once the node has started.
        tracing::debug!(%error, "cannot raise the I/O priority of Raft");
    }
}

/// Undoes [`raise`] for the calling thread. This needs no privileges.
pub fn reset() {
    if getpriority_process(None) == Ok(RAISED_NICE) {
        let _ = setpriority_process(None, 0);
    }
    if io_priority() == RAISED_IO_PRIORITY {
        let _ = set_io_priority(IOPRIO_CLASS_NONE);
    }
}

#[expect(unsafe_code, reason = "no library in use wraps this system call")]
fn io_priority() -> libc::c_long {
    // SAFETY: The arguments are integers.
    unsafe { libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, 0) }
}

#[expect(unsafe_code, reason = "no library in use wraps this system call")]
fn set_io_priority(priority: libc::c_long) -> io::Result<()> {
    // SAFETY: The arguments are integers.
    match unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, priority) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    fn priorities() -> (i32, libc::c_long) {
        (getpriority_process(None).unwrap(), io_priority())
    }

    /// Needs root, like the tests that run sandboxes.
    #[test]
    #[ignore = "needs root"]
    fn new_threads_inherit_the_priority_unless_they_reset_it() {
        setpriority_process(None, 0).unwrap();
        set_io_priority(IOPRIO_CLASS_NONE).unwrap();

        raise();

        let (nice, io) = thread::spawn(|| {
            reset();
            priorities()
        })
        .join()
        .unwrap();
        assert_eq!((nice, io == RAISED_IO_PRIORITY), (0, false));
        assert_eq!(thread::spawn(priorities).join().unwrap(), (RAISED_NICE, RAISED_IO_PRIORITY));
    }

    #[test]
    fn an_operators_nice_value_is_kept() {
        setpriority_process(None, 19).unwrap();

        raise();
        reset();

        assert_eq!(priorities().0, 19);
    }
}
