//! A per-thread pool of idle keep-alive connections to sandbox ports and to the API.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::ids::{Generation, SandboxId};
use atoll_mesh::dial::{ByteStream, IdleTimer};
use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::policy::destination::Destination;

/// Long enough to load a page and its subresources, but short because an idle connection blocks a server that
/// handles one connection at a time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const REAP_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of idle connections per port across all threads. Each counts against the sandbox's
/// connection limit.
const MAX_IDLE_PER_PORT: usize = 256;
/// The lower bound on each thread's share of `MAX_IDLE_PER_PORT`.
const MIN_THREAD_SHARE: usize = 32;
/// The limit is high because API responses complete in batches.
const MAX_IDLE_API: usize = 256;
const FIRST_READ_BYTES: usize = 16 * 1024;
const READ_BYTES: usize = 64 * 1024;

/// An upstream connection and its read buffer.
pub struct Upstream {
    stream: ByteStream,
    pub buffer: BytesMut,
    /// A read error that is deferred until the buffered data has been delivered.
    deferred_error: Option<io::Error>,
}

impl Upstream {
    pub fn new(stream: ByteStream) -> Upstream {
        Upstream { stream, buffer: BytesMut::new(), deferred_error: None }
    }

    /// Returns the stream and any unconsumed buffered bytes.
    pub fn into_parts(self) -> (ByteStream, BytesMut) {
        (self.stream, self.buffer)
    }

    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Reads more data into the buffer. Returns `false` on EOF. Cancel safe.
    pub async fn fill(&mut self) -> io::Result<bool> {
        if let Some(error) = self.deferred_error.take() {
            return Err(error);
        }
        if self.buffer.capacity() > 0 {
            self.buffer.reserve(READ_BYTES);
            return Ok(self.stream.read_buf(&mut self.buffer).await? > 0);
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
            self.buffer.reserve(FIRST_READ_BYTES + READ_BYTES);
        }
        self.buffer.extend_from_slice(read.filled());
        if read.remaining() == 0 {
            // Read any further available data so that it is forwarded in the same write. An EOF shows up
            // again on the next read.
            if let Poll::Ready(Err(error)) = pin!(self.stream.read_buf(&mut self.buffer)).poll(cx) {
                self.deferred_error = Some(error);
            }
        }
        Poll::Ready(Ok(!read.filled().is_empty()))
    }

    /// Returns whether the upstream has neither closed the connection nor sent unsolicited data.
    fn is_reusable(&mut self) -> bool {
        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        let polled =
            Pin::new(&mut self.stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut buffer);
        self.buffer.is_empty() && matches!(polled, Poll::Pending)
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
        is_https: bool,
        /// Whether the owner node counts the connection's traffic as sandbox activity.
        counts_as_activity: bool,
    },
}

impl PoolKey {
    pub fn for_destination(destination: &Destination) -> PoolKey {
        PoolKey::Sandbox {
            sandbox_id: destination.sandbox.sandbox_id(),
            generation: destination.sandbox.generation(),
            target: destination.sandbox.target(),
            is_https: destination.is_https,
            counts_as_activity: destination.idle_timer == IdleTimer::Reset,
        }
    }
}

pub struct Pool {
    max_per_port: usize,
    idle: Mutex<HashMap<PoolKey, Vec<(Instant, Upstream)>>>,
    /// Notified when a connection is added to an empty pool.
    non_empty: Notify,
}

impl Pool {
    /// Creates the pool for one of `threads` worker threads.
    pub fn new(threads: usize) -> Pool {
        Pool {
            max_per_port: MIN_THREAD_SHARE.max(MAX_IDLE_PER_PORT / threads),
            idle: Mutex::default(),
            non_empty: Notify::new(),
        }
    }

    /// Takes the most recently used connection for `key`.
    pub fn take(&self, key: &PoolKey) -> Option<Upstream> {
        let mut idle = self.idle.lock();
        let connections = idle.get_mut(key)?;
        while let Some((since, mut upstream)) = connections.pop() {
            if since.elapsed() < IDLE_TIMEOUT && upstream.is_reusable() {
                return Some(upstream);
            }
        }
        None
    }

    pub fn put(&self, key: PoolKey, mut upstream: Upstream) {
        if !upstream.buffer.is_empty() || upstream.deferred_error.is_some() {
            return;
        }
        upstream.buffer = BytesMut::new();
        let mut idle = self.idle.lock();
        if idle.is_empty() {
            self.non_empty.notify_one();
        }
        let connections = idle.entry(key).or_default();
        if connections.len() < if key == PoolKey::Api { MAX_IDLE_API } else { self.max_per_port } {
            connections.push((Instant::now(), upstream));
        }
    }

    /// Closes connections that have timed out or that the upstream has closed. Never returns.
    pub async fn reap_idle(&self) {
        loop {
            self.non_empty.notified().await;
            while self.close_stale() {
                sleep(REAP_INTERVAL).await;
            }
        }
    }

    /// Closes stale connections and returns whether any connections remain.
    fn close_stale(&self) -> bool {
        let mut idle = self.idle.lock();
        idle.retain(|_, connections| {
            connections
                .retain_mut(|(since, upstream)| since.elapsed() < IDLE_TIMEOUT && upstream.is_reusable());
            !connections.is_empty()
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

    fn key(sandbox: u8, generation: u64, port: u16, counts_as_activity: bool) -> PoolKey {
        PoolKey::Sandbox {
            sandbox_id: SandboxId::new(RegionOrdinal::new(0).unwrap(), [sandbox; 14]),
            generation: Generation(generation),
            target: Target::Port(port),
            is_https: false,
            counts_as_activity,
        }
    }

    fn connected() -> (Upstream, DuplexStream) {
        let (near, far) = tokio::io::duplex(64);
        (Upstream::new(Box::new(near)), far)
    }

    #[tokio::test]
    async fn data_before_read_error_is_delivered() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        far.write_all(&[1; FIRST_READ_BYTES]).await.unwrap();
        far.set_zero_linger().unwrap();
        drop(far);
        let mut upstream = Upstream::new(Box::new(near));

        assert!(upstream.fill().await.unwrap());
        assert_eq!(upstream.buffer.len(), FIRST_READ_BYTES);
        assert!(upstream.fill().await.is_err());
    }

    #[tokio::test]
    async fn connections_are_not_shared_across_keys() {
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
    async fn stale_connection_is_not_reused() {
        let pool = Pool::new(1);
        let key = key(1, 1, 80, true);

        let (upstream, closed) = connected();
        pool.put(key, upstream);
        drop(closed);
        assert!(pool.take(&key).is_none(), "closed by the upstream");

        let (upstream, mut server) = connected();
        pool.put(key, upstream);
        server.write_all(b"HTTP/1.1 200 OK\r\n").await.unwrap();
        assert!(pool.take(&key).is_none(), "unsolicited response");

        let (upstream, _far) = connected();
        pool.put(key, upstream);
        tokio::time::advance(IDLE_TIMEOUT).await;
        assert!(pool.take(&key).is_none(), "idle timeout elapsed");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_reaped() {
        let pool = Pool::new(1);
        let (upstream, mut far) = connected();
        let reaper = async {
            tokio::select! {
                () = pool.reap_idle() => {}
                () = sleep(2 * IDLE_TIMEOUT) => {}
            }
        };

        pool.put(key(1, 1, 80, true), upstream);
        reaper.await;

        assert_eq!(far.read(&mut [0]).now_or_never().unwrap().unwrap(), 0);
        assert!(pool.idle.lock().is_empty());
    }
}
