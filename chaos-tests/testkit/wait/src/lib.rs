//! Waits for a condition in tests, on Tokio's clock, which may be paused.
//!
//! This is not part of `atoll-testkit`, because the consensus simulation uses it and must not wait for that crate's S3
//! server to compile.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// The deadline of an ordinary wait. It only ends a test that has failed, so it allows for an overloaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(30);
/// The pause is this many times as long as the last poll, so that expensive polls leave the CPU to the system under test.
const PAUSE_FACTOR: u32 = 10;
/// How long after the timeout a poll in progress may finish.
const GRACE_PERIOD: Duration = Duration::from_secs(120);

/// Calls `poll` until it returns a value, and at least once. Fails after `timeout`.
// With an `AsyncFnMut` bound, the compiler cannot prove that the future is `Send`.
pub async fn poll_until<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    description: &str,
    mut poll: impl FnMut() -> F,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let started = Instant::now();
        let polled = tokio::time::timeout_at(deadline + GRACE_PERIOD, poll()).await;
        if let Some(value) = polled.map_err(|_| anyhow!("a poll hung while waiting until {description}"))? {
            return Ok(value);
        }
        ensure!(Instant::now() < deadline, "timed out after {timeout:?} waiting until {description}");
        sleep((started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// Waits until `condition` holds. Panics after `timeout`.
pub async fn eventually(timeout: Duration, description: &str, condition: impl AsyncFnMut() -> bool) {
    // The mutex lets each poll's future borrow the condition mutably.
    let condition = Mutex::new(condition);
    let poll = || async { (*condition.lock().await)().await.then_some(()) };
    if let Err(error) = poll_until(timeout, description, poll).await {
        panic!("{error}");
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn polling_stops_when_the_condition_holds() {
        let mut polls = 0;
        let third = async || {
            polls += 1;
            polls == 3
        };
        eventually(TIMEOUT, "the third poll", third).await;
        assert_eq!(polls, 3);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out after 1s waiting until it rains")]
    async fn false_condition_panics_with_its_description() {
        eventually(TIMEOUT, "it rains", async || false).await;
    }

    #[tokio::test(start_paused = true)]
    async fn slow_poll_finishes_but_hung_poll_fails() {
        let slow = || async {
            sleep(TIMEOUT * 2).await;
            Some(7)
        };
        assert_eq!(poll_until(TIMEOUT, "it rains", slow).await.unwrap(), 7);
        let error = poll_until(TIMEOUT, "it rains", pending::<Option<()>>).await.unwrap_err();
        assert_eq!(error.to_string(), "a poll hung while waiting until it rains");
    }
}
