//! Reports the order of writes to different pipes. With `O_ASYNC` the kernel sends a signal for each write,
//! and real-time signals are queued individually, each with its file descriptor.
//!
//! If the kernel sends no such signals, or the user's signal queue is full, readers fall back to polling. The
//! order is then coarser and a response may be slightly delayed, but no output is lost.
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;

use nix::libc;
use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd, siginfo};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use crate::sys::async_fd;

/// Offset from SIGRTMIN. Nothing else in this process uses that signal.
const OFFSET: i32 = 5;
/// Maximum number of pending notifications per process, which bounds memory use. The order of further writes
/// is lost.
const WRITES_MAX: usize = 16 * 1024;

/// The fcntl(2) command, and the `si_code` for "input available".
const F_SETSIG: i32 = 10;
const POLL_IN: i32 = 1;

/// The index of a pipe within its listener.
pub type PipeIndex = u8;

#[derive(Clone)]
pub struct WriteSignals(Arc<Inner>);

struct Inner {
    signals: AsyncFd<SignalFd>,
    /// gVisor accepts `O_ASYNC`, but its signals are not usable.
    is_supported: bool,
    listeners: Mutex<HashMap<RawFd, (PipeIndex, Arc<Writes>)>>,
}

#[derive(Default)]
struct Writes {
    pending: Mutex<Vec<PipeIndex>>,
    notify: Notify,
}

/// Receives the write notifications of one process. Dropping it unregisters the pipes.
pub struct Listener {
    signals: WriteSignals,
    fds: Vec<RawFd>,
    writes: Arc<Writes>,
    has_signals: bool,
}

/// Blocks the write signal and SIGIO, which the kernel sends when the signal queue overflows and which would
/// kill the daemon. Call this before spawning any thread.
pub fn block() -> io::Result<SigSet> {
    // SAFETY: `sigemptyset` initializes the set before it is read, and the pointer does not outlive this
    // block.
    let set = unsafe {
        let mut set = std::mem::MaybeUninit::uninit();
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), signal());
        libc::sigaddset(set.as_mut_ptr(), libc::SIGIO);
        SigSet::from_sigset_t_unchecked(set.assume_init())
    };
    set.thread_block()?;
    Ok(set)
}

fn signal() -> i32 {
    libc::SIGRTMIN() + OFFSET
}

impl WriteSignals {
    /// `blocked` is the set returned by [`block`].
    pub fn open(blocked: &SigSet) -> io::Result<WriteSignals> {
        let signals = SignalFd::with_flags(blocked, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let is_supported = probe_support(&signals).unwrap_or(false);
        let signals = async_fd::signals(signals)?;
        Ok(WriteSignals(Arc::new(Inner { signals, is_supported, listeners: Mutex::default() })))
    }

    /// Dispatches signals until cancelled, which keeps the kernel's queue short.
    pub async fn run(&self) -> Infallible {
        loop {
            match self.0.signals.readable().await {
                Ok(mut ready) => {
                    self.dispatch();
                    ready.clear_ready();
                }
                // The runtime is shutting down.
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// Subscribes to future writes. The listener must be dropped before the pipes.
    pub fn listen(&self, pipes: &[BorrowedFd<'_>]) -> Listener {
        // Pending signals may refer to earlier pipes with the same descriptor numbers.
        self.dispatch();
        let writes = Arc::<Writes>::default();
        let fds: Vec<RawFd> = pipes.iter().map(AsRawFd::as_raw_fd).collect();
        for (index, fd) in (0..).zip(&fds) {
            self.listeners().insert(*fd, (index, writes.clone()));
        }
        let has_signals = self.0.is_supported && pipes.iter().all(|pipe| enable_signals(*pipe).is_ok());
        Listener { signals: self.clone(), fds, writes, has_signals }
    }

    fn dispatch(&self) {
        while let Ok(Some(info)) = self.0.signals.get_ref().read_signal() {
            let Some(fd) = written_fd(&info) else { continue };
            if let Some((index, writes)) = self.listeners().get(&fd) {
                let mut pending = lock(&writes.pending);
                if pending.len() < WRITES_MAX {
                    pending.push(*index);
                }
                writes.notify.notify_one();
            }
        }
    }

    fn listeners(&self) -> MutexGuard<'_, HashMap<RawFd, (PipeIndex, Arc<Writes>)>> {
        lock(&self.0.listeners)
    }
}

/// Tests whether the kernel signals writes. The signal is queued before the write returns.
fn probe_support(signals: &SignalFd) -> io::Result<bool> {
    let (reader, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    enable_signals(reader.as_fd())?;
    rustix::io::write(&writer, b"?")?;
    Ok(signals.read_signal()?.is_some_and(|info| written_fd(&info) == Some(reader.as_raw_fd())))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Returns the descriptor of a kernel write notification. Signals sent by a process have a different
/// `si_code`.
fn written_fd(info: &siginfo) -> Option<RawFd> {
    let is_write_signal = i32::try_from(info.ssi_signo).ok()? == signal() && info.ssi_code == POLL_IN;
    is_write_signal.then_some(info.ssi_fd)
}

impl Listener {
    /// Returns whether the kernel sends signals for these pipes.
    pub fn has_signals(&self) -> bool {
        self.has_signals
    }

    /// Waits until notifications may be pending.
    pub async fn notified(&self) {
        self.writes.notify.notified().await;
    }

    /// Returns the writes since the last call, in order. EOF on a pipe counts as its final write.
    pub fn writes(&mut self) -> Vec<PipeIndex> {
        self.signals.dispatch();
        std::mem::take(&mut *lock(&self.writes.pending))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut listeners = self.signals.listeners();
        for fd in &self.fds {
            // The descriptor number of a closed pipe may now belong to another listener.
            if listeners.get(fd).is_some_and(|(_, writes)| Arc::ptr_eq(writes, &self.writes)) {
                listeners.remove(fd);
            }
        }
    }
}

fn enable_signals(pipe: BorrowedFd<'_>) -> io::Result<()> {
    let fd = pipe.as_raw_fd();
    let fcntl = |command, argument: i32| {
        // SAFETY: the descriptor is open, as it is borrowed, and these commands take a number.
        nix::errno::Errno::result(unsafe { libc::fcntl(fd, command, argument) })
    };
    fcntl(libc::F_SETOWN, rustix::process::getpid().as_raw_nonzero().get())?;
    fcntl(F_SETSIG, signal())?;
    let flags = fcntl(libc::F_GETFL, 0)?;
    fcntl(libc::F_SETFL, flags | libc::O_ASYNC)?;
    Ok(())
}
