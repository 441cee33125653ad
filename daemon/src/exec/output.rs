//! Reads a process's output until the pipe closes, or until shortly after the process exits if one of its
//! children keeps the pipe open.

pub mod drain;
pub mod interleaved;
pub mod utf8;
pub mod write_signals;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::reaper::ExitWatch;

pub const CHUNK_BYTES: usize = 16 * 1024;
/// A program has ended and its pipe is still open: a background child has it. This long without a byte is the end,
const QUIET: Duration = Duration::from_millis(100);
/// and so is this long, or this much, whatever the child writes: what a shell has given to `tee` comes sooner.
const AFTER_EXIT_DEADLINE: Duration = Duration::from_millis(300);
const AFTER_EXIT_BYTES_MAX: usize = 1024 * 1024;

pub struct Stream {
    /// Until its end.
    pipe: Option<pipe::Receiver>,
    tail: Tail,
    buffer: Box<[u8]>,
}

/// When to stop reading from a process that has exited although its pipes are still open.
pub struct Tail {
    exit: ExitWatch,
    after_exit: Option<AfterExit>,
}

/// What stood in the pipes when the program was seen to have ended is read however slowly we are asked for it.
struct AfterExit {
    owed_bytes: usize,
    more_bytes: usize,
    until: Instant,
}

impl Tail {
    pub fn new(exit: ExitWatch) -> Tail {
        Tail { exit, after_exit: None }
    }

    /// `waiting_bytes` tells what stands in the pipes now.
    pub fn is_over(&mut self, waiting_bytes: impl FnOnce() -> usize) -> bool {
        if self.exit.now().is_none() {
            return false;
        }
        let after = self.after_exit.get_or_insert_with(|| AfterExit {
            owed_bytes: waiting_bytes(),
            more_bytes: 0,
            until: Instant::now() + AFTER_EXIT_DEADLINE,
        });
        after.owed_bytes == 0 && (Instant::now() > after.until || after.more_bytes > AFTER_EXIT_BYTES_MAX)
    }

    pub fn took(&mut self, bytes: usize) {
        if let Some(after) = &mut self.after_exit {
            let owed = bytes.min(after.owed_bytes);
            after.owed_bytes -= owed;
            after.more_bytes += bytes - owed;
        }
    }

    pub fn has_exited(&self) -> bool {
        self.exit.now().is_some()
    }

    pub async fn exited(&self) {
        self.exit.clone().exited().await;
    }

    /// Resolves when the process has exited, and as long after that as a child of it may be silent.
    pub async fn quiet(&self) {
        self.exited().await;
        tokio::time::sleep(QUIET).await;
    }
}

impl Stream {
    pub fn new(pipe: pipe::Receiver, exit: ExitWatch) -> Stream {
        Stream { pipe: Some(pipe), tail: Tail::new(exit), buffer: vec![0; CHUNK_BYTES].into() }
    }

    /// `None` is the end. Cancel-safe.
    pub async fn next(&mut self) -> Option<&[u8]> {
        let pipe = self.pipe.as_mut()?;
        if self.tail.is_over(|| rustix::io::ioctl_fionread(&*pipe).map_or(0, |bytes| bytes as usize)) {
            return None;
        }
        let read = tokio::select! {
            biased;
            read = pipe.read(&mut self.buffer) => read.unwrap_or(0),
            () = self.tail.quiet() => return None,
        };
        if read == 0 {
            self.pipe = None;
        }
        self.tail.took(read);
        (read > 0).then(|| &self.buffer[..read])
    }
}

/// A process that has not ended is told by its broken pipe that nobody listens. One that has ended has children perhaps, who
/// are not to suffer for it.
impl Drop for Stream {
    fn drop(&mut self) {
        if self.tail.has_exited()
            && let Some(pipe) = self.pipe.take().and_then(|pipe| pipe.into_nonblocking_fd().ok())
        {
            drain::forget(pipe);
        }
    }
}

/// Keeps the beginning and the end of any amount of bytes.
pub struct Bounded {
    half_max: usize,
    head: Vec<u8>,
    tail: VecDeque<u8>,
    omitted: u64,
}

impl Bounded {
    pub fn new(bytes_max: usize) -> Bounded {
        Bounded { half_max: bytes_max / 2, head: Vec::new(), tail: VecDeque::new(), omitted: 0 }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        let (head, rest) = bytes.split_at(bytes.len().min(self.half_max - self.head.len()));
        self.head.extend_from_slice(head);
        let over = (self.tail.len() + rest.len()).saturating_sub(self.half_max);
        let from_tail = over.min(self.tail.len());
        self.tail.drain(..from_tail);
        self.tail.extend(&rest[over - from_tail..]);
        self.omitted += over as u64;
    }

    /// Invalid UTF-8 becomes U+FFFD; an omission is a line that says how much is missing.
    pub fn into_text(self) -> String {
        let mut bytes = self.head;
        if self.omitted > 0 {
            bytes.extend_from_slice(format!("\n[… {} bytes omitted …]\n", self.omitted).as_bytes());
        }
        bytes.extend(self.tail);
        match String::from_utf8(bytes) {
            Ok(text) => text,
            Err(error) => String::from_utf8_lossy(error.as_bytes()).into_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounded(bytes_max: usize, pushes: &[&str]) -> String {
        let mut output = Bounded::new(bytes_max);
        for push in pushes {
            output.push(push.as_bytes());
        }
        output.into_text()
    }

    #[test]
    fn output_within_the_bound_is_whole() {
        assert_eq!(bounded(8, &["abc", "", "defgh"]), "abcdefgh");
    }

    #[test]
    fn of_more_the_first_and_the_last_half_stay() {
        assert_eq!(bounded(8, &["abcdefghi"]), "abcd\n[… 1 bytes omitted …]\nfghi");
        assert_eq!(bounded(8, &["abc", "de", "fg", "hijkl", "m"]), "abcd\n[… 5 bytes omitted …]\njklm");
        assert_eq!(bounded(4, &["ab", &"x".repeat(1000), "yz"]), "ab\n[… 1000 bytes omitted …]\nyz");
    }

    #[test]
    fn bytes_that_are_no_text_are_replaced() {
        let mut output = Bounded::new(8);
        output.push(b"a\xffb");

        assert_eq!(output.into_text(), "a\u{fffd}b");
    }
}
