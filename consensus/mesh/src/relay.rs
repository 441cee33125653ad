//! Bidirectional copying between two streams, in large chunks and without holding buffers while idle.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::ReadBuf;
use tokio::task::coop::poll_proceed;
use tokio::time::{Instant, sleep};

use crate::dial::Duplex;

const CHUNK_BYTES: usize = 64 * 1024;
/// The task yields after copying this many bytes.
const YIELD_AFTER_BYTES: u64 = 128 * 1024;

/// Relays until both directions reach EOF or an error occurs. Half-closes are propagated.
pub async fn relay(one: &mut impl Duplex, other: &mut impl Duplex) -> io::Result<()> {
    relay_until(|_, forward, backward| forward.has_ended() && backward.has_ended(), one, other).await
}

/// Relays until either direction reaches EOF, for protocols that do not use half-close.
pub async fn relay_until_one_ends(one: &mut impl Duplex, other: &mut impl Duplex) -> io::Result<()> {
    relay_until(|_, forward, backward| forward.has_ended() || backward.has_ended(), one, other).await
}

/// Like [`relay`], but a half-closed connection times out after being idle for `linger`. Use this for
/// untrusted peers, which may never close.
pub async fn relay_lingering(
    one: &mut impl Duplex,
    other: &mut impl Duplex,
    linger: Duration,
) -> io::Result<()> {
    let (mut idle_timer, mut last_bytes) = (pin!(sleep(linger)), None);
    let is_done = |cx: &mut Context<'_>, forward: &Direction, backward: &Direction| {
        if forward.has_ended() == backward.has_ended() {
            return forward.has_ended();
        }
        let bytes = forward.bytes + backward.bytes;
        if last_bytes.replace(bytes) != Some(bytes) {
            idle_timer.as_mut().reset(Instant::now() + linger);
        }
        idle_timer.as_mut().poll(cx).is_ready()
    };
    relay_until(is_done, one, other).await
}

async fn relay_until(
    mut is_done: impl FnMut(&mut Context<'_>, &Direction, &Direction) -> bool,
    one: &mut impl Duplex,
    other: &mut impl Duplex,
) -> io::Result<()> {
    let (mut forward, mut backward) = (Direction::default(), Direction::default());
    poll_fn(|cx| {
        let mut scratch = [MaybeUninit::uninit(); CHUNK_BYTES];
        let _ = forward.poll(cx, one, other, &mut scratch)?;
        let _ = backward.poll(cx, other, one, &mut scratch)?;
        if is_done(cx, &forward, &backward) { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}

#[derive(Default)]
struct Direction {
    /// Data that the writer has not accepted yet.
    pending: Vec<u8>,
    stage: Stage,
    /// The total number of bytes written.
    bytes: u64,
}

#[derive(Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Open,
    Ending,
    Ended,
}

impl Direction {
    fn has_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        reader: &mut impl Duplex,
        writer: &mut impl Duplex,
        scratch: &mut [MaybeUninit<u8>],
    ) -> Poll<io::Result<()>> {
        self.pending.drain(..write(cx, writer, &self.pending, &mut self.bytes)?);
        let before = self.bytes;
        while self.stage == Stage::Open {
            if !self.pending.is_empty() {
                return Poll::Pending;
            }
            self.pending = Vec::new();
            if self.bytes - before >= YIELD_AFTER_BYTES {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            // Consume cooperative budget, so that a steady trickle of small reads also yields.
            let coop = ready!(poll_proceed(cx));
            let mut read = ReadBuf::uninit(scratch);
            if Pin::new(&mut *reader).poll_read(cx, &mut read)?.is_pending() {
                ready!(Pin::new(writer).poll_flush(cx))?;
                return Poll::Pending;
            }
            coop.made_progress();
            match read.filled() {
                [] => self.stage = Stage::Ending,
                bytes => self.pending.extend_from_slice(&bytes[write(cx, writer, bytes, &mut self.bytes)?..]),
            }
        }
        if self.stage == Stage::Ending {
            ready!(Pin::new(writer).poll_shutdown(cx))?;
            self.stage = Stage::Ended;
        }
        Poll::Ready(Ok(()))
    }
}

/// Writes as much as possible without blocking and returns the count. After a short write, the task is woken
/// when `writer` is ready.
fn write(cx: &mut Context<'_>, writer: &mut impl Duplex, bytes: &[u8], total: &mut u64) -> io::Result<usize> {
    let mut written = 0;
    while written < bytes.len() {
        match Pin::new(&mut *writer).poll_write(cx, &bytes[written..])? {
            Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
            Poll::Ready(count) => written += count,
            Poll::Pending => break,
        }
    }
    *total += written as u64;
    Ok(written)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn half_closed_relay_times_out_only_when_idle() {
        const LINGER: Duration = Duration::from_secs(10);
        let ((mut client, mut one), (mut other, mut server)) = (duplex(64), duplex(64));
        let relayed = tokio::spawn(async move { relay_lingering(&mut one, &mut other, LINGER).await });

        sleep(3 * LINGER).await;
        client.shutdown().await.unwrap();
        for _ in 0..5 {
            sleep(LINGER / 2).await;
            server.write_all(b"x").await.unwrap();
        }
        let last = Instant::now();
        relayed.await.unwrap().unwrap();

        assert_eq!(last.elapsed().as_secs(), LINGER.as_secs());
        assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 5);
    }

    #[tokio::test]
    async fn slow_receiver_gets_all_data_and_responds_after_eof() {
        let ((mut client, mut one), (mut other, mut server)) = (duplex(1 << 20), duplex(1_000));
        let relayed = tokio::spawn(async move { relay(&mut one, &mut other).await });
        let sent: Vec<u8> = (0..300_000u32).map(|number| (number % 251) as u8).collect();
        let (mut received, mut response) = (Vec::new(), Vec::new());

        client.write_all(&sent).await.unwrap();
        client.shutdown().await.unwrap();
        server.read_to_end(&mut received).await.unwrap();
        server.write_all(b"thanks").await.unwrap();
        server.shutdown().await.unwrap();
        client.read_to_end(&mut response).await.unwrap();

        assert!(received == sent && response == b"thanks");
        relayed.await.unwrap().unwrap();
    }
}
