//! Reads a terminal's output.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use super::tty::Master;
use crate::exec::output::CHUNK_BYTES;
use crate::exec::reaper::ExitWatch;

/// The shell has ended and a child of it still has the terminal. This long without a byte is the end,
const QUIET: Duration = Duration::from_millis(100);
/// and so is this, whatever the child prints.
const AFTER_EXIT_DEADLINE: Duration = Duration::from_secs(5);

/// Until the last program has closed the terminal, or soon after its shell has ended.
pub struct PtyReader {
    master: Arc<Master>,
    exit: ExitWatch,
    over: Pin<Box<dyn Future<Output = ()> + Send>>,
    buffer: Box<[u8]>,
}

impl PtyReader {
    /// `exit` is the shell's.
    pub fn new(master: Arc<Master>, exit: ExitWatch) -> PtyReader {
        let over = Box::pin(after(exit.clone(), AFTER_EXIT_DEADLINE));
        PtyReader { master, exit, over, buffer: vec![0; CHUNK_BYTES].into() }
    }

    /// `None` is the end, after which nothing may be asked. Cancel-safe.
    pub async fn next(&mut self) -> Option<&[u8]> {
        let read = tokio::select! {
            biased;
            () = &mut self.over => 0,
            read = self.master.read(&mut self.buffer) => read.unwrap_or(0),
            () = after(self.exit.clone(), QUIET) => 0,
        };
        (read > 0).then(|| &self.buffer[..read])
    }
}

async fn after(mut exit: ExitWatch, pause: Duration) {
    exit.exited().await;
    tokio::time::sleep(pause).await;
}
