//! Reads stdout and stderr from independent pipes, without regard to the order of writes.

use std::time::Duration;

use bytes::Bytes;
use tokio::net::unix::pipe;

use super::drain::DrainOnDrop;
use super::interleaved::Source;
use super::{CHUNK_BYTES, Stream};
use crate::child::reaper::{Exit, ExitWatch};

/// If children keep a killed process's pipes open, reading stops after this much idle time.
const AFTER_KILL_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// When reading stops if background children keep the pipes open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadUntil {
    /// Shortly after the process exits.
    Exit,
    /// When the children close the pipes, unless a signal has killed the process.
    Eof,
}

pub struct Split {
    /// Stdout and stderr. `None` after the end of that stream.
    pipes: [Option<Pipe>; 2],
    /// The stream that is read if both are ready, so that neither starves the other.
    preferred: Source,
}

enum Pipe {
    UntilExit(Stream),
    UntilEof { pipe: DrainOnDrop, exit: ExitWatch, buffer: Box<[u8]> },
}

impl Split {
    pub fn new(pipes: [Option<pipe::Receiver>; 2], exit: &ExitWatch, until: ReadUntil) -> Split {
        let reader = |pipe| match until {
            ReadUntil::Exit => Pipe::UntilExit(Stream::new(pipe, exit.clone())),
            ReadUntil::Eof => Pipe::UntilEof {
                pipe: DrainOnDrop::new(pipe),
                exit: exit.clone(),
                buffer: vec![0; CHUNK_BYTES].into(),
            },
        };
        Split { pipes: pipes.map(|pipe| pipe.map(reader)), preferred: Source::Stdout }
    }

    /// Returns the next chunk, or `None` at the end of both streams. Cancel-safe.
    pub async fn next(&mut self) -> Option<(Source, Bytes)> {
        while self.pipes.iter().any(Option::is_some) {
            let [stdout, stderr] = &mut self.pipes;
            let (first, second, other) = match self.preferred {
                Source::Stdout => (stdout, stderr, Source::Stderr),
                Source::Stderr => (stderr, stdout, Source::Stdout),
            };
            let (source, chunk) = tokio::select! {
                biased;
                chunk = read(first) => (std::mem::replace(&mut self.preferred, other), chunk),
                chunk = read(second) => (other, chunk),
            };
            match chunk {
                Some(chunk) => return Some((source, chunk)),
                None => self.pipes[source as usize] = None,
            }
        }
        None
    }
}

/// Returns `None` at the end of the stream, and never completes after that.
async fn read(pipe: &mut Option<Pipe>) -> Option<Bytes> {
    match pipe {
        None => std::future::pending().await,
        Some(Pipe::UntilExit(stream)) => stream.next().await.map(Bytes::copy_from_slice),
        Some(Pipe::UntilEof { pipe, exit, buffer }) => {
            let length = tokio::select! {
                biased;
                length = pipe.read(buffer) => length,
                () = idle_after_kill(exit) => 0,
            };
            (length > 0).then(|| Bytes::copy_from_slice(&buffer[..length]))
        }
    }
}

async fn idle_after_kill(exit: &mut ExitWatch) {
    match exit.exited().await {
        Exit::Signal(_) => tokio::time::sleep(AFTER_KILL_IDLE_TIMEOUT).await,
        Exit::Code(_) => std::future::pending().await,
    }
}
