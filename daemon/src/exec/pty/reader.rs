//! Reads a terminal's output.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use super::tty::Master;
use crate::exec::output::CHUNK_BYTES;
use crate::exec::reaper::ExitWatch;

/// If a child keeps the terminal open after the shell exits, reading stops after this much idle time.
const AFTER_EXIT_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// Time limit after the shell exits, even if a child keeps printing.
const AFTER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads until the last process closes the terminal, or until shortly after the shell exits.
pub struct PtyReader {
    master: Arc<Master>,
    exit: ExitWatch,
    deadline: Pin<Box<dyn Future<Output = ()> + Send>>,
    buffer: Box<[u8]>,
}

impl PtyReader {
    /// `exit` watches the terminal's shell.
    pub fn new(master: Arc<Master>, exit: ExitWatch) -> PtyReader {
        let deadline = Box::pin(sleep_after_exit(exit.clone(), AFTER_EXIT_TIMEOUT));
        PtyReader { master, exit, deadline, buffer: vec![0; CHUNK_BYTES].into() }
    }

    /// Returns the next chunk. Must not be called again after it returns `None`. Cancel-safe.
    pub async fn next(&mut self) -> Option<&[u8]> {
        let read = tokio::select! {
            biased;
            () = &mut self.deadline => 0,
            read = self.master.read(&mut self.buffer) => read.unwrap_or(0),
            () = sleep_after_exit(self.exit.clone(), AFTER_EXIT_IDLE_TIMEOUT) => 0,
        };
        (read > 0).then(|| &self.buffer[..read])
    }
}

async fn sleep_after_exit(mut exit: ExitWatch, delay: Duration) {
    exit.exited().await;
    tokio::time::sleep(delay).await;
}
