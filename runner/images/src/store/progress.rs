//! Progress reports for downloads.

use std::fmt;
use std::sync::Arc;

use atoll_runtime::Digest;

/// Download progress callback. Receives a blob's digest, the bytes written so far and the total length.
#[derive(Clone, Default)]
pub struct Progress(Option<Arc<ProgressFn>>);

type ProgressFn = dyn Fn(&Digest, u64, u64) + Send + Sync;

impl Progress {
    pub fn new(callback: impl Fn(&Digest, u64, u64) + Send + Sync + 'static) -> Progress {
        Progress(Some(Arc::new(callback)))
    }

    pub fn report(&self, digest: &Digest, written: u64, bytes: u64) {
        if let Some(callback) = &self.0 {
            callback(digest, written, bytes);
        }
    }
}

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Progress")
    }
}
