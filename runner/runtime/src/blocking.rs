//! Runs blocking disk work outside tokio's worker threads.

use crate::runtime::RuntimeError;

pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RuntimeError> + Send + 'static,
) -> Result<T, RuntimeError> {
    // Boxed, so that tokio's task harness is compiled for each result type instead of each closure.
    let work: Box<dyn FnOnce() -> Result<T, RuntimeError> + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(RuntimeError::Host(format!("a disk task was interrupted: {error}"))))
}
