//! Retries store operations while the node's disk is full.

use std::io;

use atoll_images::ShortageBackoff;
use atoll_images::store::StoreError;
use atoll_runtime::RuntimeError;
use tokio::time::Instant;
use tracing::info;

/// Repeats `attempt` until it has another result than a full disk, or the wait reaches its limit.
pub(super) async fn retry<T, F>(attempt: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let mut backoff = ShortageBackoff::default();
    loop {
        let reason = match attempt().await {
            Err(error) if error.is_disk_full() => RuntimeError::from(error).to_string(),
            result => return result,
        };
        let Some(delay) = backoff.next_delay(Instant::now()) else {
            return Err(io::Error::new(io::ErrorKind::StorageFull, backoff.timeout_reason(&reason)).into());
        };
        info!(reason, delay_s = delay.as_secs(), "a snapshot is waiting for disk space");
        tokio::time::sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::time::Duration;

    use super::*;

    /// Retries an operation that fails with `kind` for `duration`.
    async fn retry_failing(kind: io::ErrorKind, duration: Duration) -> Result<(), StoreError> {
        let ends_at = Instant::now() + duration;
        retry(|| ready(if Instant::now() < ends_at { Err(StoreError::Io(kind.into())) } else { Ok(()) }))
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_full_disk_is_retried() {
        let duration = Duration::from_secs(600);

        assert!(retry_failing(io::ErrorKind::StorageFull, duration).await.is_ok());
        assert!(retry_failing(io::ErrorKind::PermissionDenied, duration).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn disk_that_stays_full_fails_with_a_hint() {
        let error = retry_failing(io::ErrorKind::StorageFull, Duration::from_secs(3600)).await.unwrap_err();

        let reason = error.to_string();
        assert!(reason.contains("waiting for 15 minutes") && reason.contains("free disk space"), "{reason}");
    }
}
