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

const PIECE_BYTES: usize = 64 * 1024;
/// The task yields after copying this many bytes.
const TURN_BYTES: u64 = 128 * 1024;

/// Relays until both directions reach EOF or an error occurs. Half-closes are propagated.
pub async fn relay(one: &mut impl Duplex, other: &mut impl Duplex) -> io::Result<()> {
    relay_until(|_, there, back| there.has_ended() && back.has_ended(), one, other).await
}

/// Relays until either direction reaches EOF, for protocols that do not use half-close.
pub async fn relay_until_one_ends(one: &mut impl Duplex, other: &mut impl Duplex) -> io::Result<()> {
    relay_until(|_, there, back| there.has_ended() || back.has_ended(), one, other).await
}

/// Like [`relay`], but a half-closed connection times out after being idle for `linger`. Use this for
/// untrusted peers, which may never close.
pub async fn relay_lingering(
    one: &mut impl Duplex,
    other: &mut impl Duplex,
    linger: Duration,
) -> io::Result<()> {
    let (mut silence, mut since_bytes) = (pin!(sleep(linger)), None);
    let is_over = |cx: &mut Context<'_>, there: &Way, back: &Way| {
        if there.has_ended() == back.has_ended() {
            return there.has_ended();
        }
        let bytes = there.bytes + back.bytes;
        if since_bytes.replace(bytes) != Some(bytes) {
            silence.as_mut().reset(Instant::now() + linger);
        }
        silence.as_mut().poll(cx).is_ready()
    };
    relay_until(is_over, one, other).await
}

async fn relay_until(
    mut is_over: impl FnMut(&mut Context<'_>, &Way, &Way) -> bool,
    one: &mut impl Duplex,
    other: &mut impl Duplex,
) -> io::Result<()> {
    let (mut there, mut back) = (Way::default(), Way::default());
    poll_fn(|cx| {
        let mut piece = [MaybeUninit::uninit(); PIECE_BYTES];
        let _ = there.poll(cx, one, other, &mut piece)?;
        let _ = back.poll(cx, other, one, &mut piece)?;
        if is_over(cx, &there, &back) { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}

#[derive(Default)]
struct Way {
    /// Data that the writer has not accepted yet.
    waiting: Vec<u8>,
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

impl Way {
    fn has_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut impl Duplex,
        to: &mut impl Duplex,
        piece: &mut [MaybeUninit<u8>],
    ) -> Poll<io::Result<()>> {
        self.waiting.drain(..write(cx, to, &self.waiting, &mut self.bytes)?);
        let before = self.bytes;
        while self.stage == Stage::Open {
            if !self.waiting.is_empty() {
                return Poll::Pending;
            }
            self.waiting = Vec::new();
            if self.bytes - before >= TURN_BYTES {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            // Consume cooperative budget, so that a steady trickle of small reads also yields.
            let turn = ready!(poll_proceed(cx));
            let mut read = ReadBuf::uninit(piece);
            if Pin::new(&mut *from).poll_read(cx, &mut read)?.is_pending() {
                ready!(Pin::new(to).poll_flush(cx))?;
                return Poll::Pending;
            }
            turn.made_progress();
            match read.filled() {
                [] => self.stage = Stage::Ending,
                bytes => self.waiting.extend_from_slice(&bytes[write(cx, to, bytes, &mut self.bytes)?..]),
            }
        }
        if self.stage == Stage::Ending {
            ready!(Pin::new(to).poll_shutdown(cx))?;
            self.stage = Stage::Ended;
        }
        Poll::Ready(Ok(()))
    }
}

/// Writes as much as possible without blocking and returns the count. After a short write, the task is woken
/// when `writer` is ready.
fn write(cx: &mut Context<'_>, to: &mut impl Duplex, bytes: &[u8], total: &mut u64) -> io::Result<usize> {
    let mut written = 0;
    while written < bytes.len() {
        match Pin::new(&mut *to).poll_write(cx, &bytes[written..])? {
            Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
            Poll::Ready(more) => written += more,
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
    async fn a_half_closed_stream_lasts_while_something_comes() {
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
    async fn a_narrow_receiver_gets_all_and_answers_after_the_senders_end() {
        let ((mut client, mut one), (mut other, mut server)) = (duplex(1 << 20), duplex(1_000));
        let relayed = tokio::spawn(async move { relay(&mut one, &mut other).await });
        let sent: Vec<u8> = (0..300_000u32).map(|number| (number % 251) as u8).collect();
        let (mut received, mut answer) = (Vec::new(), Vec::new());

        client.write_all(&sent).await.unwrap();
        client.shutdown().await.unwrap();
        server.read_to_end(&mut received).await.unwrap();
        server.write_all(b"thanks").await.unwrap();
        server.shutdown().await.unwrap();
        client.read_to_end(&mut answer).await.unwrap();

        assert!(received == sent && answer == b"thanks");
        relayed.await.unwrap().unwrap();
    }
}
