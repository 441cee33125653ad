//! A pseudoterminal pair: the slave side for the process, and the master side for reading, writing and
//! resizing.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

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
            if let Ok(read) = ready.try_io(|master| Ok(rustix::io::read(master, &mut *buffer)?)) {
                self.restore_size();
                return read;
            }
        }
    }

    /// Writes input, waiting while the terminal's buffer is full.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        self.restore_size();
        while !bytes.is_empty() {
            let mut ready = self.terminal.writable().await?;
            if let Ok(written) = ready.try_io(|master| Ok(rustix::io::write(master, bytes)?)) {
                bytes = &bytes[written?..];
            }
        }
        Ok(())
    }

    pub fn resize(&self, size: Size) -> io::Result<()> {
        let requested = Winsize { ws_col: size.cols, ws_row: size.rows, ws_xpixel: 0, ws_ypixel: 0 };
        let mut resized = self.resized.lock().unwrap_or_else(PoisonError::into_inner);
        let before = tcgetwinsize(&self.terminal)?;
        tcsetwinsize(&self.terminal, requested)?;
        *resized = Some(Resized { before, requested, at: Instant::now() });
        Ok(())
    }

    /// Reapplies a resize that readline has undone. See [`RESIZE_RACE_WINDOW`].
    fn restore_size(&self) {
        let mut resized = self.resized.lock().unwrap_or_else(PoisonError::into_inner);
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
    use super::*;

    #[test]
    fn size_is_validated_and_clamped() {
        assert_eq!(Size::new(1, 1000), Some(Size { cols: 1, rows: 1000 }));
        assert_eq!(Size::new(0, 24), None);
        assert_eq!(Size::new(80, 1001), None);
        assert_eq!(Size::new(-1, 70000), None);
        assert_eq!(Size::clamped(0, 2000), Size { cols: 80, rows: 1000 });
    }
}
