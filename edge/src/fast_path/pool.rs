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

/// Long enough for a page with all its parts. A small server may serve one connection at a time, and others then wait for this one.
const KEPT_FOR: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// To one port, by all threads together. Each counts against what its sandbox may have.
const KEPT_MAX: usize = 256;
/// What a thread may keep, however many there are.
const KEPT_BY_THREAD: usize = 32;
/// Its answers come in batches.
const KEPT_OF_API_MAX: usize = 256;
const FIRST_READ_BYTES: usize = 16 * 1024;
const READ_BYTES: usize = 64 * 1024;

/// A connection to a program, and what was read from it.
pub struct Upstream {
    stream: ByteStream,
    pub read: BytesMut,
    /// What has followed that.
    failed: Option<io::Error>,
}

impl Upstream {
    pub fn new(stream: ByteStream) -> Upstream {
        Upstream { stream, read: BytesMut::new(), failed: None }
    }

    /// With what was read from it and not yet taken.
    pub fn into_parts(self) -> (ByteStream, BytesMut) {
        (self.stream, self.read)
    }

    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Returns whether there is more to come. Can be dropped without losing anything.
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

    /// Most answers are small and come at once. By way of the stack they take no more memory than they are long.
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let mut bytes = [MaybeUninit::uninit(); FIRST_READ_BYTES];
        let mut read = ReadBuf::uninit(&mut bytes);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
        if read.remaining() == 0 {
            self.read.reserve(FIRST_READ_BYTES + READ_BYTES);
        }
        self.read.extend_from_slice(read.filled());
        if read.remaining() == 0 {
            // What has come with it is sent on with it. The end shows again at the next read.
            if let Poll::Ready(Err(error)) = pin!(self.stream.read_buf(&mut self.read)).poll(cx) {
                self.failed = Some(error);
            }
        }
        Poll::Ready(Ok(!read.filled().is_empty()))
    }

    /// Whether the program has neither closed the connection nor said something unasked.
    fn is_quiet(&mut self) -> bool {
        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        let polled =
            Pin::new(&mut self.stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut buffer);
        self.read.is_empty() && matches!(polled, Poll::Pending)
    }
}

/// No two of these share a connection. A sandbox that was moved or has begun anew has another generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PoolKey {
    Api,
    Sandbox {
        sandbox_id: SandboxId,
        generation: Generation,
        target: Target,
        /// The owner counts a connection's traffic as use, or not.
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
    /// The first one was kept.
    begins: Notify,
}

impl Pool {
    /// For one of so many threads.
    pub fn new(threads: usize) -> Pool {
        Pool {
            of_port_max: KEPT_BY_THREAD.max(KEPT_MAX / threads),
            idle: Mutex::default(),
            begins: Notify::new(),
        }
    }

    /// The one that was used last.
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

    /// Closes those that are idle for too long, or whose program or sandbox has gone. Never returns.
    pub async fn tidy(&self) {
        loop {
            self.begins.notified().await;
            while self.close_old() {
                sleep(LOOK_EVERY).await;
            }
        }
    }

    /// Returns whether some are left.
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
        assert!(pool.take(&key(1, 1, 80, true)).is_none(), "it serves one request at a time");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_is_no_longer_good_is_not_used() {
        let pool = Pool::new(1);
        let key = key(1, 1, 80, true);

        let (upstream, closed) = connected();
        pool.put(key, upstream);
        drop(closed);
        assert!(pool.take(&key).is_none(), "closed by the program");

        let (upstream, mut speaks) = connected();
        pool.put(key, upstream);
        speaks.write_all(b"HTTP/1.1 200 OK\r\n").await.unwrap();
        assert!(pool.take(&key).is_none(), "an answer to nobody's question");

        let (upstream, _far) = connected();
        pool.put(key, upstream);
        tokio::time::advance(KEPT_FOR).await;
        assert!(pool.take(&key).is_none(), "old");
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
