//! Holds a connection until a slow sandbox accepts it.
//!
//! The host's kernel accepts connections for a daemon that is waiting for a CPU, and buffers their requests. gVisor's
//! network stack waits for that CPU too, so a dial times out instead. This module gives such a sandbox the same
//! behaviour, and leaves it to [`crate::liveness`] to tell a starved daemon from a hung one.

use std::time::Duration;

use atoll_runtime::ByteStream;
use tokio::io::{copy_bidirectional, duplex};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::handle::RunnerDialError;

const BUFFER_BYTES: usize = 64 << 10;
const REDIAL_DELAY: Duration = Duration::from_millis(100);

/// Returns a connection immediately, and the task that dials for as long as `dial` times out and then relays the
/// connection. Any other error closes the connection.
pub(crate) fn connect<F>(
    dial_deadline: Duration,
    dial: impl Fn() -> F + Send + 'static,
) -> (ByteStream, AbortOnDropHandle<()>)
where
    F: Future<Output = Result<ByteStream, RunnerDialError>> + Send,
{
    let (client, mut queued) = duplex(BUFFER_BYTES);
    let task = tokio::spawn(async move {
        let mut accepted = loop {
            match timeout(dial_deadline, dial()).await {
                Ok(Ok(stream)) => break stream,
                Ok(Err(RunnerDialError::TimedOut)) | Err(_) => {}
                Ok(Err(_)) => return,
            }
            sleep(REDIAL_DELAY).await;
        };
        let _ = copy_bidirectional(&mut queued, &mut accepted).await;
    });
    (Box::new(client), AbortOnDropHandle::new(task))
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn a_request_reaches_a_sandbox_that_accepts_late() {
        let (accepted, mut daemon) = duplex(16);
        let timed_out = || Err(RunnerDialError::TimedOut);
        let results =
            Mutex::new([timed_out(), timed_out(), Ok(Box::new(accepted) as ByteStream)].into_iter());
        let (mut client, _task) = connect(DEADLINE, move || ready(results.lock().next().unwrap()));

        client.write_u8(1).await.unwrap();

        assert_eq!(daemon.read_u8().await.unwrap(), 1);
        daemon.write_u8(2).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 2);
    }

    #[tokio::test]
    async fn the_connection_closes_if_the_sandbox_stops() {
        let (mut client, _task) = connect(DEADLINE, || ready(Err(RunnerDialError::NotRunning)));

        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn dialing_ends_when_the_client_leaves() {
        let dials = Arc::new(Mutex::new(0));
        let counter = dials.clone();
        let connection = connect(DEADLINE, move || {
            *counter.lock() += 1;
            ready(Err(RunnerDialError::TimedOut))
        });
        sleep(REDIAL_DELAY / 2).await;

        drop(connection);
        sleep(10 * REDIAL_DELAY).await;

        assert_eq!(*dials.lock(), 1);
    }
}
