//! A pseudoterminal pair: the slave side for the process, and the master side for reading, writing and
//! resizing.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::process::Pid;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcgetpgrp, tcgetwinsize, tcsetwinsize};
use tokio::io::unix::AsyncFd;

use crate::sys::async_fd;

/// Maximum number of columns or rows.
const SIZE_MAX: u16 = 1000;
/// The conventional GID of the `tty` group, which `write(1)` uses.
const TTY_GROUP: u32 = 5;
/// Readline reads the window size and writes it back when it prepares the terminal, undoing any resize in
/// between. If the old size reappears within this window, the resize is reapplied.
const RESIZE_RACE_WINDOW: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    pub cols: u16,
    pub rows: u16,
}

impl Size {
    pub const DEFAULT: Size = Size { cols: 80, rows: 24 };

    pub fn new(cols: i64, rows: i64) -> Option<Size> {
        let checked = |value| u16::try_from(value).ok().filter(|value| (1..=SIZE_MAX).contains(value));
        Some(Size { cols: checked(cols)?, rows: checked(rows)? })
    }

    /// Clamps a size to the limits. Clients send 0 for "unknown", which selects the default.
    pub fn clamped(cols: u16, rows: u16) -> Size {
        let clamp = |value, default| if value == 0 { default } else { u16::min(value, SIZE_MAX) };
        Size { cols: clamp(cols, Size::DEFAULT.cols), rows: clamp(rows, Size::DEFAULT.rows) }
    }
}

/// After a hangup, Tokio reports the master as ready forever, although reads and writes can still return `EAGAIN`.
/// Retrying would then never yield, and would block the daemon's only event loop.
pub struct Master {
    terminal: AsyncFd<OwnedFd>,
    resized: Mutex<Option<Resized>>,
}

#[derive(Clone, Copy)]
struct Resized {
    before: Winsize,
    requested: Winsize,
    at: Instant,
}

/// Opens a PTY pair whose slave is owned by `uid`.
pub fn open(uid: u32, size: Size) -> io::Result<(Master, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags)?;
    unlockpt(&master)?;
    let slave = ioctl_tiocgptpeer(&master, flags)?;
    // The group may be unmapped in a user namespace. Only the owner is essential.
    rustix::fs::fchown(&slave, Some(Uid::from_raw(uid)), Some(Gid::from_raw(TTY_GROUP)))
        .or_else(|_| rustix::fs::fchown(&slave, Some(Uid::from_raw(uid)), None))?;
    rustix::fs::fchmod(&slave, Mode::from_raw_mode(0o620))?;
    rustix::fs::fcntl_setfl(&master, rustix::fs::fcntl_getfl(&master)? | OFlags::NONBLOCK)?;
    let master = Master { terminal: async_fd::descriptor(master)?, resized: Mutex::default() };
    master.resize(size)?;
    Ok((master, slave))
}

impl Master {
    /// Reads output. Returns 0 or an error once no process has the slave open. Cancel-safe.
    pub async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let mut ready = self.terminal.readable().await?;
            let has_hung_up = ready.ready().is_read_closed();
            match ready.try_io(|master| Ok(rustix::io::read(master, &mut *buffer)?)) {
                Ok(read) => {
                    self.restore_size();
                    return read;
                }
                // A process has reopened the slave since the hangup.
                Err(_would_block) if has_hung_up => return Ok(0),
                Err(_would_block) => {}
            }
        }
    }

    /// Writes input, waiting while the terminal's buffer is full. Fails if it is full after a hangup.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        self.restore_size();
        while !bytes.is_empty() {
            let mut ready = self.terminal.writable().await?;
            let has_hung_up = ready.ready().is_write_closed();
            match ready.try_io(|master| Ok(rustix::io::write(master, bytes)?)) {
                Ok(written) => bytes = &bytes[written?..],
                Err(_would_block) if has_hung_up => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(_would_block) => {}
            }
        }
        Ok(())
    }

    pub fn resize(&self, size: Size) -> io::Result<()> {
        let requested = Winsize { ws_col: size.cols, ws_row: size.rows, ws_xpixel: 0, ws_ypixel: 0 };
        let mut resized = self.resized.lock();
        let before = tcgetwinsize(&self.terminal)?;
        tcsetwinsize(&self.terminal, requested)?;
        *resized = Some(Resized { before, requested, at: Instant::now() });
        Ok(())
    }

    /// Reapplies a resize that readline has undone. See [`RESIZE_RACE_WINDOW`].
    fn restore_size(&self) {
        let mut resized = self.resized.lock();
        let Some(Resized { before, requested, at }) = *resized else { return };
        if at.elapsed() > RESIZE_RACE_WINDOW {
            *resized = None;
        } else if before != requested && tcgetwinsize(&self.terminal).is_ok_and(|now| now == before) {
            // This fails only if the terminal is closed, which the next read or write reports.
            let _ = tcsetwinsize(&self.terminal, requested);
        }
    }

    /// Returns the foreground process group.
    pub fn foreground(&self) -> Option<Pid> {
        tcgetpgrp(&self.terminal).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};

    use super::*;

    /// Runs the test on another thread, because a loop that never yields would also block a Tokio timeout.
    fn run_with_watchdog(test: impl AsyncFnOnce(Master, OwnedFd) + Send + 'static) {
        let (done, is_done) = mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let (master, slave) = open(rustix::process::getuid().as_raw(), Size::DEFAULT).unwrap();
                test(master, slave).await;
            });
            done.send(()).unwrap();
        });
        is_done.recv_timeout(Duration::from_secs(20)).expect("the test finishes");
    }

    #[test]
    fn blocked_write_fails_when_the_terminal_hangs_up() {
        run_with_watchdog(async |master, slave| {
            // In canonical mode, the kernel discards excess input instead of blocking.
            let mut modes = tcgetattr(&slave).unwrap();
            modes.make_raw();
            tcsetattr(&slave, OptionalActions::Now, &modes).unwrap();
            let input = vec![b'x'; 1_000_000];
            let mut write = std::pin::pin!(master.write_all(&input));
            assert!(tokio::time::timeout(Duration::from_millis(50), &mut write).await.is_err());

            drop(slave);

            assert!(write.await.is_err());
        });
    }

    #[test]
    fn read_ends_after_a_hangup_even_if_the_slave_is_reopened() {
        run_with_watchdog(async |master, slave| {
            drop(slave);
            assert!(master.terminal.readable().await.unwrap().ready().is_read_closed());
            let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
            let _reopened = ioctl_tiocgptpeer(&master.terminal, flags).unwrap();

            assert_eq!(master.read(&mut [0; 16]).await.unwrap(), 0);
        });
    }

    #[test]
    fn size_is_validated_and_clamped() {
        assert_eq!(Size::new(1, 1000), Some(Size { cols: 1, rows: 1000 }));
        assert_eq!(Size::new(0, 24), None);
        assert_eq!(Size::new(80, 1001), None);
        assert_eq!(Size::new(-1, 70000), None);
        assert_eq!(Size::clamped(0, 2000), Size { cols: 80, rows: 1000 });
    }
}
