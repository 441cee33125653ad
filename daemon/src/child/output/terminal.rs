//! Reads a terminal's output, and adds the notices of [`crate::limits`].

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use crate::child::output::CHUNK_BYTES;
use crate::child::reaper::ExitWatch;
use crate::child::tty::Master;
use crate::limits::{LimitWatch, Notice};

/// If a child keeps the terminal open after the shell exits, reading stops after this much idle time.
const AFTER_EXIT_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// Time limit after the shell exits, even if a child keeps printing.
const AFTER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// More than a terminal buffers. Up to this much waiting output is read after the time limit, so that a slow
/// client still gets everything that the shell wrote.
const LATE_BYTES_MAX: usize = 128 * 1024;
/// How long to wait for the exit code after the terminal has closed, if a notice depends on it.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Parts of the messages with which shells report a killed job or a failed fork. An interactive shell outlives
/// the command, and a notice at any other time could garble a full-screen program.
const SHELL_MESSAGES: [&str; 3] = ["Killed", "killed", "fork"];

/// Reads until the last process closes the terminal, or until shortly after the shell exits.
pub struct PtyReader {
    master: Arc<Master>,
    exit: ExitWatch,
    deadline: Pin<Box<dyn Future<Output = ()> + Send>>,
    buffer: Vec<u8>,
    limits: LimitWatch,
    last_byte: Option<u8>,
    bytes_after_exit: usize,
    is_finished: bool,
}

impl PtyReader {
    /// `exit` watches the terminal's shell.
    pub fn new(master: Arc<Master>, exit: ExitWatch, limits: LimitWatch) -> PtyReader {
        let deadline = Box::pin(sleep_after_exit(exit.clone(), AFTER_EXIT_TIMEOUT));
        PtyReader {
            master,
            exit,
            deadline,
            buffer: vec![0; CHUNK_BYTES],
            limits,
            last_byte: None,
            bytes_after_exit: 0,
            is_finished: false,
        }
    }

    /// Returns the next chunk, or `None` at the end of the output.
    pub async fn next(&mut self) -> Option<&[u8]> {
        if self.is_finished {
            return None;
        }
        let is_overdue =
            self.bytes_after_exit > LATE_BYTES_MAX && self.deadline.as_mut().now_or_never().is_some();
        let mut length = match is_overdue {
            true => 0,
            false => self.read().await,
        };
        if length == 0 {
            self.is_finished = true;
            let notice = self.exit_notice().await?;
            length = self.insert(0, &notice);
        } else if let Some(at) = shell_message_end(&self.buffer[..length])
            && let Some(notice) = self.limits.take_notice()
        {
            length += self.insert(at, &notice);
        }
        self.last_byte = Some(self.buffer[length - 1]);
        Some(&self.buffer[..length])
    }

    async fn read(&mut self) -> usize {
        let length = tokio::select! {
            biased;
            read = self.master.read(&mut self.buffer[..CHUNK_BYTES]) => read.unwrap_or(0),
            () = &mut self.deadline => 0,
            () = sleep_after_exit(self.exit.clone(), AFTER_EXIT_IDLE_TIMEOUT) => 0,
        };
        if self.exit.status().is_some() {
            self.bytes_after_exit += length;
        }
        length
    }

    async fn exit_notice(&mut self) -> Option<Notice> {
        // Do not wait unless a failure would have a notice.
        self.limits.exit_notice(1)?;
        let exit = tokio::time::timeout(EXIT_CODE_TIMEOUT, self.exit.exited()).await.ok()?;
        self.limits.exit_notice(exit.shell_code())
    }

    /// Inserts a notice into the buffer and returns its length.
    fn insert(&mut self, at: usize, notice: &Notice) -> usize {
        let line = notice.after(self.buffer[..at].last().copied().or(self.last_byte)).replace('\n', "\r\n");
        self.buffer.truncate(CHUNK_BYTES);
        self.buffer.splice(at..at, line.bytes());
        line.len()
    }
}

/// Returns the end of a line that contains one of [`SHELL_MESSAGES`].
fn shell_message_end(chunk: &[u8]) -> Option<usize> {
    let start = SHELL_MESSAGES.iter().find_map(|message| memchr::memmem::find(chunk, message.as_bytes()))?;
    Some(memchr::memchr(b'\n', &chunk[start..]).map_or(chunk.len(), |length| start + length + 1))
}

async fn sleep_after_exit(mut exit: ExitWatch, delay: Duration) {
    exit.exited().await;
    tokio::time::sleep(delay).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::child::reaper::Reaper;
    use crate::child::tty::{self, Size};

    #[tokio::test]
    async fn buffered_output_is_read_after_the_time_limit() {
        let (master, slave) = tty::open(rustix::process::getuid().as_raw(), Size::DEFAULT).unwrap();
        let written = rustix::io::write(&slave, &[b'x'; 6000]).unwrap();
        drop(slave);
        let reaper = Reaper::default();
        let mut reader =
            PtyReader::new(Arc::new(master), reaper.adopt(rustix::process::getpid()), LimitWatch::start());
        let mut length = reader.next().await.unwrap().len();

        reader.deadline = Box::pin(std::future::ready(()));
        while let Some(chunk) = reader.next().await {
            length += chunk.len();
        }

        assert_eq!(length, written);
    }
}
