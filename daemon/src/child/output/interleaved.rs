//! Reads a process's stdout and stderr as separate streams while preserving the order of writes. Linux and
//! gVisor need different methods, which are in [`packets`] and [`inotify`].

mod inotify;
mod line_merge;
mod packets;

use std::io;
use std::os::fd::OwnedFd;

use super::write_signals::WriteSignals;
use crate::child::reaper::ExitWatch;
use crate::sys::kernel;

/// The largest size that needs no privileges (`fs.pipe-max-size`).
const PIPE_BYTES: usize = 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Stdout,
    Stderr,
}

const BOTH: [Source; 2] = [Source::Stdout, Source::Stderr];

/// The output pipes for a process that is about to be spawned.
pub struct Pipes {
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
    pub read_ends: ReadEnds,
}

pub enum ReadEnds {
    Packets(packets::ReadEnds),
    Inotify(inotify::ReadEnds),
}

impl Pipes {
    pub fn new(signals: &WriteSignals) -> io::Result<Pipes> {
        // If this fails, the other method still delivers all output.
        if !kernel::has_packet_pipes()
            && let Ok((ends, [stdout, stderr])) = inotify::ReadEnds::new()
        {
            return Ok(Pipes { stdout, stderr, read_ends: ReadEnds::Inotify(ends) });
        }
        let (ends, [stdout, stderr]) = packets::ReadEnds::new(signals)?;
        Ok(Pipes { stdout, stderr, read_ends: ReadEnds::Packets(ends) })
    }
}

pub enum Interleaved {
    Packets(packets::Reader),
    Inotify(inotify::Reader),
}

impl Interleaved {
    pub fn new(read_ends: ReadEnds, exit: ExitWatch) -> Interleaved {
        match read_ends {
            ReadEnds::Packets(ends) => Interleaved::Packets(packets::Reader::new(ends, exit)),
            ReadEnds::Inotify(ends) => Interleaved::Inotify(inotify::Reader::new(ends, exit)),
        }
    }

    /// Returns the next chunk, or `None` when [`super::Tail`] considers the output finished. Cancel-safe.
    pub async fn next(&mut self) -> Option<(Source, &[u8])> {
        match self {
            Interleaved::Packets(reader) => reader.next().await,
            Interleaved::Inotify(reader) => reader.next().await,
        }
    }
}
