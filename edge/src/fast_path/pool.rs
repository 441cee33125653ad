//! A per-thread pool of idle keep-alive connections to sandbox ports and to the API.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::ids::{Generation, SandboxId};
use atoll_mesh::dial::{ByteStream, IdleTimer};
use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::policy::destination::Destination;

/// Long enough to load a page and its subresources, but short because an idle connection blocks a server that
/// handles one connection at a time.
const KEPT_FOR: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The maximum number of idle connections per port across all threads. Each counts against the sandbox's
/// connection limit.
const KEPT_MAX: usize = 256;
/// The lower bound on each thread's share of `MAX_IDLE_PER_PORT`.
const KEPT_BY_THREAD: usize = 32;
/// The limit is high because API responses complete in batches.
const KEPT_OF_API_MAX: usize = 256;
const FIRST_READ_BYTES: usize = 16 * 1024;
const READ_BYTES: usize = 64 * 1024;

/// An upstream connection and its read buffer.
pub struct Upstream {
    stream: ByteStream,
    pub read: BytesMut,
    /// A read error that is deferred until the buffered data has been delivered.
    failed: Option<io::Error>,
}

impl Upstream {
    pub fn new(stream: ByteStream) -> Upstream {
        Upstream { stream, read: BytesMut::new(), failed: None }
    }

    /// Returns the stream and any unconsumed buffered bytes.
    pub fn into_parts(self) -> (ByteStream, BytesMut) {
        (self.stream, self.read)
    }

    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Reads more data into the buffer. Returns `false` on EOF. Cancel safe.
    pub async fn fill(&mut self) -> io::Result<bool> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }
        if self.read.capacity() > 0 {
            self.read.reserve(READ_BYTES);
            return Ok(self.stream.read_buf(&mut self.read).await? > 0);
        }
        poll_fn(|cx| self.poll_first(cx)).await
    }

    /// Does the first read into a stack buffer. Most responses are small and arrive in one read, so they need
    /// only an exact-size allocation.
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let mut bytes = [MaybeUninit::uninit(); FIRST_READ_BYTES];
        let mut read = ReadBuf::uninit(&mut bytes);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
        if read.remaining() == 0 {
            self.read.reserve(FIRST_READ_BYTES + READ_BYTES);
        }
        self.read.extend_from_slice(read.filled());
        if read.remaining() == 0 {
            // Read any further available data so that it is forwarded in the same write. An EOF shows up
            // again on the next read.
            if let Poll::Ready(Err(error)) = pin!(self.stream.read_buf(&mut self.read)).poll(cx) {
                self.failed = Some(error);
            }
        }
        Poll::Ready(Ok(!read.filled().is_empty()))
    }

    /// Returns whether the upstream has neither closed the connection nor sent unsolicited data.
    fn is_quiet(&mut self) -> bool {
        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        let polled =
            Pin::new(&mut self.stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut buffer);
        self.read.is_empty() && matches!(polled, Poll::Pending)
    }
}

/// Identifies interchangeable connections. A sandbox gets a new generation when it moves or restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PoolKey {
    Api,
    Sandbox {
        sandbox_id: SandboxId,
        generation: Generation,
        target: Target,
        /// Whether the owner node counts the connection's traffic as sandbox activity.
        counts_as_use: bool,
    },
}

impl PoolKey {
    pub fn of(to: &Destination) -> PoolKey {
        PoolKey::Sandbox {
            sandbox_id: to.sandbox.sandbox_id(),
            generation: to.sandbox.generation(),
            target: to.sandbox.target(),
            counts_as_use: to.idle_timer == IdleTimer::Reset,
        }
    }
}

pub struct Pool {
    of_port_max: usize,
    idle: Mutex<HashMap<PoolKey, Vec<(Instant, Upstream)>>>,
    /// Notified when a connection is added to an empty pool.
    begins: Notify,
}

impl Pool {
    /// Creates the pool for one of `threads` worker threads.
    pub fn new(threads: usize) -> Pool {
        Pool {
            of_port_max: KEPT_BY_THREAD.max(KEPT_MAX / threads),
            idle: Mutex::default(),
            begins: Notify::new(),
        }
    }

    /// Takes the most recently used connection for `key`.
    pub fn take(&self, key: &PoolKey) -> Option<Upstream> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let of_key = idle.get_mut(key)?;
        while let Some((since, mut upstream)) = of_key.pop() {
            if since.elapsed() < KEPT_FOR && upstream.is_quiet() {
                return Some(upstream);
            }
        }
        None
    }

    pub fn put(&self, key: PoolKey, mut upstream: Upstream) {
        if !upstream.read.is_empty() || upstream.failed.is_some() {
            return;
        }
        upstream.read = BytesMut::new();
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.is_empty() {
            self.begins.notify_one();
        }
        let of_key = idle.entry(key).or_default();
        if of_key.len() < if key == PoolKey::Api { KEPT_OF_API_MAX } else { self.of_port_max } {
            of_key.push((Instant::now(), upstream));
        }
    }

    /// Closes connections that have timed out or that the upstream has closed. Never returns.
    pub async fn tidy(&self) {
        loop {
            self.begins.notified().await;
            while self.close_old() {
                sleep(LOOK_EVERY).await;
            }
        }
    }

    /// Closes stale connections and returns whether any connections remain.
    fn close_old(&self) -> bool {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.retain(|_, of_key| {
            of_key.retain_mut(|(since, upstream)| since.elapsed() < KEPT_FOR && upstream.is_quiet());
            !of_key.is_empty()
        });
        !idle.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;
    use futures_util::FutureExt;
    use tokio::io::DuplexStream;

    use super::*;

    fn key(sandbox: u8, generation: u64, port: u16, counts_as_use: bool) -> PoolKey {
        PoolKey::Sandbox {
            sandbox_id: SandboxId::new(RegionOrdinal::new(0).unwrap(), [sandbox; 14]),
            generation: Generation(generation),
            target: Target::Port(port),
            counts_as_use,
        }
    }

    fn connected() -> (Upstream, DuplexStream) {
        let (near, far) = tokio::io::duplex(64);
        (Upstream::new(Box::new(near)), far)
    }

    #[tokio::test]
    async fn what_has_come_before_an_error_is_not_lost_with_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        far.write_all(&[1; FIRST_READ_BYTES]).await.unwrap();
        far.set_zero_linger().unwrap();
        drop(far);
        let mut upstream = Upstream::new(Box::new(near));

        assert!(upstream.fill().await.unwrap());
        assert_eq!(upstream.read.len(), FIRST_READ_BYTES);
        assert!(upstream.fill().await.is_err());
    }

    #[tokio::test]
    async fn no_two_sandboxes_generations_or_ports_share_a_connection() {
        let pool = Pool::new(1);
        let (upstream, _far) = connected();
        pool.put(key(1, 1, 80, true), upstream);

        for other in [key(2, 1, 80, true), key(1, 2, 80, true), key(1, 1, 81, true), key(1, 1, 80, false)] {
            assert!(pool.take(&other).is_none(), "{other:?}");
        }
        assert!(pool.take(&key(1, 1, 80, true)).is_some());
        assert!(pool.take(&key(1, 1, 80, true)).is_none(), "a connection serves one request at a time");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_is_no_longer_good_is_not_used() {
        let pool = Pool::new(1);
        let key = key(1, 1, 80, true);

        let (upstream, closed) = connected();
        pool.put(key, upstream);
        drop(closed);
        assert!(pool.take(&key).is_none(), "closed by the upstream");

        let (upstream, mut speaks) = connected();
        pool.put(key, upstream);
        speaks.write_all(b"HTTP/1.1 200 OK\r\n").await.unwrap();
        assert!(pool.take(&key).is_none(), "unsolicited response");

        let (upstream, _far) = connected();
        pool.put(key, upstream);
        tokio::time::advance(KEPT_FOR).await;
        assert!(pool.take(&key).is_none(), "idle timeout elapsed");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_closed_by_and_by() {
        let pool = Pool::new(1);
        let (upstream, mut far) = connected();
        let tidying = async {
            tokio::select! {
                () = pool.tidy() => {}
                () = sleep(2 * KEPT_FOR) => {}
            }
        };

        pool.put(key(1, 1, 80, true), upstream);
        tidying.await;

        assert_eq!(far.read(&mut [0]).now_or_never().unwrap().unwrap(), 0);
        assert!(pool.idle.lock().unwrap().is_empty());
    }
}
