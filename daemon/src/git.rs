//! `/git…`: runs the sandbox's own git executable as the user. This module depends on git's command-line
//! interface, not its on-disk formats.
//!
//! A request is validated by [`names`] and [`address`], admitted by [`Operations`], and run as a sequence of
//! processes by [`program`]. [`failure`] maps a nonzero exit to a typed error.

mod address;
pub mod branches;
pub mod changes;
mod clone;
pub mod config;
mod credentials;
mod failure;
mod history;
mod names;
mod program;
pub mod remotes;
mod status;
mod sync;

pub use clone::clone;
pub use history::history;
pub use status::status;
pub use sync::{pull, push};

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tracing::Instrument;

use crate::http::errors::ApiError;
use crate::sandbox::Sandbox;

/// Concurrency limit per [`Kind`], so that stalled clones do not block local operations.
const RUNNING_MAX: usize = 8;
/// How long a request waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the `/git…` routes.
pub struct GitState {
    pub sandbox: Arc<Sandbox>,
    pub operations: Arc<Operations>,
}

/// Whether an operation contacts a remote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Local,
    Remote,
}

/// Tracks running operations. An operation continues until its deadline even if the client disconnects: SDK
/// timeouts are documented not to cancel, and a killed git leaves lock files behind.
pub struct Operations {
    local: Arc<Semaphore>,
    remote: Arc<Semaphore>,
    cloning: Mutex<HashSet<PathBuf>>,
}

impl Default for Operations {
    fn default() -> Operations {
        let semaphore = || Arc::new(Semaphore::new(RUNNING_MAX));
        Operations { local: semaphore(), remote: semaphore(), cloning: Mutex::default() }
    }
}

impl Operations {
    async fn run<T: Send + 'static>(
        &self,
        kind: Kind,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let slots = match kind {
            Kind::Local => self.local.clone(),
            Kind::Remote => self.remote.clone(),
        };
        let Ok(slots) = tokio::time::timeout(PERMIT_TIMEOUT, slots.acquire_owned()).await else {
            return Err(ApiError::request_timeout(format!(
                "timeout while waiting for one of {RUNNING_MAX} running git operations; try again later"
            )));
        };
        let task = async move {
            let _permit = slots.expect("the semaphore is never closed");
            work.await
        };
        let task = tokio::spawn(task.in_current_span());
        task.await.unwrap_or_else(|_| Err(ApiError::internal("the daemon is stopping")))
    }

    /// Reserves a clone target. Returns `None` if another clone is using that directory.
    fn claim(self: &Arc<Self>, target: &Path) -> Option<Claim> {
        let is_free = self.lock().insert(target.to_owned());
        is_free.then(|| Claim { operations: self.clone(), target: target.to_owned() })
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HashSet<PathBuf>> {
        self.cloning.lock()
    }
}

/// An exclusive reservation of a clone's target directory.
struct Claim {
    operations: Arc<Operations>,
    target: PathBuf,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.operations.lock().remove(&self.target);
    }
}
