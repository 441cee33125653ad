//! Adapts a connection's concurrent stream limit to a small multiple of the peer's actual usage.
//!
//! quinn keeps a slot for each allowed stream and uses the slots in rotation. Each slot retains the memory of
//! its largest transfer, up to about 100 KiB. With a high limit, memory would grow for days even if few
//! streams are open at once.
//!
//! QUIC counts a stream until both sides have finished it, so only the peer knows when it is blocked. quinn
//! does not send `STREAMS_BLOCKED`, so the peer opens an empty unidirectional stream instead. The first such
//! stream only announces support for this signal.

use std::time::Duration;

use futures_util::FutureExt;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::time::Instant;

const AT_FIRST: u32 = 512;
const AT_LEAST: u32 = 32;
/// A slot is reusable one round trip after its stream ends. If a cycle takes fewer round trips than this, the
/// peer needs its slots, so the limit is not lowered.
const LAP_ROUND_TRIPS_MIN: u32 = 8;
const LAP_MIN: Duration = Duration::from_millis(100);

/// The stream limit on the accepting side of a connection.
pub(crate) struct Allowance<'a> {
    connection: &'a Connection,
    allowed: u32,
    max: u32,
    can_ask: bool,
    lap: Lap,
}

/// A measurement period, which lasts until the peer has opened as many streams as the limit.
struct Lap {
    began: Instant,
    streams: u32,
    most_handled: u32,
}

impl Lap {
    fn begin() -> Lap {
        Lap { began: Instant::now(), streams: 0, most_handled: 0 }
    }
}

impl Allowance<'_> {
    pub(crate) fn at_first(max: u32) -> u32 {
        max.min(AT_FIRST)
    }

    pub(crate) fn new(connection: &Connection, max: u32) -> Allowance<'_> {
        Allowance { connection, allowed: Allowance::at_first(max), max, can_ask: false, lap: Lap::begin() }
    }

    /// Accepts the next stream. `active` is the number of running handlers.
    pub(crate) async fn accept(&mut self, handled: u32) -> Result<(SendStream, RecvStream), ConnectionError> {
        self.follow(handled);
        loop {
            let listens = self.allowed < self.max || !self.can_ask;
            tokio::select! {
                biased;
                accepted = self.connection.accept_bi() => return accepted,
                Ok(mut plea) = self.connection.accept_uni(), if listens => {
                    // Reading to EOF lets the peer send its next signal immediately.
                    let _ = plea.read(&mut [0]).now_or_never();
                    if std::mem::replace(&mut self.can_ask, true) {
                        self.allow(self.allowed.saturating_mul(2));
                    }
                }
            }
        }
    }

    fn follow(&mut self, handled: u32) {
        self.lap.streams += 1;
        // A peer that cannot signal may still hold every stream that it has opened.
        let used = if self.can_ask { handled } else { handled.max(self.lap.streams) };
        // Raise the limit before the peer blocks, which would cost a round trip.
        if used >= self.allowed / 2 {
            return self.allow(self.allowed.saturating_mul(2));
        }
        self.lap.most_handled = self.lap.most_handled.max(handled);
        if self.lap.streams < self.allowed {
            return;
        }
        let lap = std::mem::replace(&mut self.lap, Lap::begin());
        let is_slow = lap.began.elapsed() >= LAP_MIN.max(self.connection.rtt() * LAP_ROUND_TRIPS_MIN);
        if is_slow && lap.most_handled < self.allowed / 4 {
            self.allow(AT_LEAST.max(self.allowed / 2));
        }
    }

    /// Sets the limit. Stream credit that was already granted remains valid.
    fn allow(&mut self, streams: u32) {
        let streams = streams.min(self.max);
        if streams != self.allowed {
            (self.allowed, self.lap) = (streams, Lap::begin());
            self.connection.set_max_concurrent_bi_streams(streams.into());
        }
    }
}

/// Tells the peer that this node signals when it is blocked, so the limit can stay low. Earlier releases do
/// not accept this stream.
pub(crate) fn announce(connection: &Connection) {
    drop(connection.open_uni().now_or_never());
}

/// Opens a stream, signalling the peer while blocked on the limit. The peer accepts one signal at a time.
pub(crate) async fn open(connection: &Connection) -> Result<(SendStream, RecvStream), ConnectionError> {
    loop {
        tokio::select! {
            biased;
            opened = connection.open_bi() => return opened,
            plea = connection.open_uni() => drop(plea?),
        }
    }
}
