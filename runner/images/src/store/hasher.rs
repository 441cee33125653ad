//! Hashes blobs on low-priority threads.
//!
//! A busy node hashes gigabytes of checkpoints per minute. On the async runtime, that work would delay API requests,
//! heartbeats and lease renewals by seconds.

use std::{io, mem, thread};

use atoll_runtime::Digest;
use ring::digest::{Context, SHA256};
use rustix::process::{getpriority_process, setpriority_process};

/// Input is collected up to this size, which takes about a millisecond to hash. Smaller blobs need no thread.
const BATCH_BYTES: usize = 512 * 1024;
/// A tenth of the weight of an ordinary thread.
const NICE: i32 = 10;

/// An incremental SHA-256 computation.
pub(super) struct Hasher {
    context: Context,
    pending: Vec<u8>,
}

impl Hasher {
    pub(super) fn new() -> Hasher {
        Hasher { context: Context::new(&SHA256), pending: Vec::new() }
    }

    /// Fails only if the runtime is shutting down. Not cancel-safe.
    pub(super) async fn update(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.pending.extend_from_slice(bytes);
        if self.pending.len() < BATCH_BYTES {
            return Ok(());
        }
        let (mut context, mut batch) = (self.context.clone(), mem::take(&mut self.pending));
        let hashed = tokio::task::spawn_blocking(move || {
            at_low_priority(|| context.update(&batch));
            batch.clear();
            (context, batch)
        });
        (self.context, self.pending) = hashed.await?;
        Ok(())
    }

    /// Returns the digest of the input so far.
    pub(super) fn digest(&self) -> Digest {
        let mut context = self.context.clone();
        context.update(&self.pending);
        Digest::from_context(context)
    }
}

/// Runs `work` on a new thread, because a pooled thread could not raise its priority again.
fn at_low_priority(mut work: impl FnMut() + Send) {
    let has_run = thread::scope(|scope| {
        let lowered = || {
            let nice = getpriority_process(None).unwrap_or(0).max(NICE);
            let _ = setpriority_process(None, nice);
            work();
        };
        thread::Builder::new().spawn_scoped(scope, lowered).is_ok()
    });
    if !has_run {
        work();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_digest_does_not_depend_on_the_size_of_the_chunks() {
        let content: Vec<u8> = (0..=250).cycle().take(3 * BATCH_BYTES + 7).collect();
        let mut expected = Context::new(&SHA256);
        expected.update(&content);
        let expected = Digest::from_context(expected);

        for chunk_bytes in [1_000, BATCH_BYTES - 1, BATCH_BYTES, BATCH_BYTES + 1, content.len()] {
            let mut hasher = Hasher::new();
            for chunk in content.chunks(chunk_bytes) {
                hasher.update(chunk).await.unwrap();
                assert!(hasher.pending.len() < BATCH_BYTES);
            }

            assert_eq!(hasher.digest(), expected, "chunks of {chunk_bytes} bytes");
        }
    }

    #[test]
    fn only_the_work_has_a_low_priority() {
        let nice = || getpriority_process(None).unwrap();
        let (before, mut during) = (nice(), Vec::new());

        at_low_priority(|| during.push(nice()));

        assert_eq!((during, nice()), (vec![NICE.max(before)], before));
    }
}
