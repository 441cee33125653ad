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

const INITIAL_LIMIT: u32 = 512;
const MIN_LIMIT: u32 = 32;
/// A slot is reusable one round trip after its stream ends. If a cycle takes fewer round trips than this, the
/// peer needs its slots, so the limit is not lowered.
const CYCLE_ROUND_TRIPS_MIN: u32 = 8;
const CYCLE_MIN: Duration = Duration::from_millis(100);

/// The stream limit on the accepting side of a connection.
pub(crate) struct StreamLimit<'a> {
    connection: &'a Connection,
    limit: u32,
    max: u32,
    has_announced: bool,
    cycle: Cycle,
}

/// A measurement period, which lasts until the peer has opened as many streams as the limit.
struct Cycle {
    started: Instant,
    streams: u32,
    peak_active: u32,
}

impl Cycle {
    fn begin() -> Cycle {
        Cycle { started: Instant::now(), streams: 0, peak_active: 0 }
    }
}

impl StreamLimit<'_> {
    pub(crate) fn initial(max: u32) -> u32 {
        max.min(INITIAL_LIMIT)
    }

    pub(crate) fn new(connection: &Connection, max: u32) -> StreamLimit<'_> {
        StreamLimit {
            connection,
            limit: StreamLimit::initial(max),
            max,
            has_announced: false,
            cycle: Cycle::begin(),
        }
    }

    /// Accepts the next stream. `active` is the number of running handlers.
    pub(crate) async fn accept(&mut self, active: u32) -> Result<(SendStream, RecvStream), ConnectionError> {
        self.adjust(active);
        loop {
            let accepts_signals = self.limit < self.max || !self.has_announced;
            tokio::select! {
                biased;
                accepted = self.connection.accept_bi() => return accepted,
                Ok(mut signal) = self.connection.accept_uni(), if accepts_signals => {
                    // Reading to EOF lets the peer send its next signal immediately.
                    let _ = signal.read(&mut [0]).now_or_never();
                    if std::mem::replace(&mut self.has_announced, true) {
                        self.set_limit(self.limit.saturating_mul(2));
                    }
                }
            }
        }
    }

    fn adjust(&mut self, active: u32) {
        self.cycle.streams += 1;
        // Raise the limit before the peer blocks, which would cost a round trip.
        if active >= self.limit / 2 {
            return self.set_limit(self.limit.saturating_mul(2));
        }
        self.cycle.peak_active = self.cycle.peak_active.max(active);
        if self.cycle.streams < self.limit {
            return;
        }
        let cycle = std::mem::replace(&mut self.cycle, Cycle::begin());
        let is_slow = cycle.started.elapsed() >= CYCLE_MIN.max(self.connection.rtt() * CYCLE_ROUND_TRIPS_MIN);
        if is_slow && cycle.peak_active < self.limit / 4 {
            self.set_limit(MIN_LIMIT.max(self.limit / 2));
        }
    }

    /// Sets the limit. Stream credit that was already granted remains valid.
    fn set_limit(&mut self, streams: u32) {
        let streams = streams.min(self.max);
        if streams != self.limit {
            (self.limit, self.cycle) = (streams, Cycle::begin());
            self.connection.set_max_concurrent_bi_streams(streams.into());
        }
    }
}

/// Tells the peer that this node signals when it is blocked, without which a node of 0.5.0 keeps raising the limit.
pub(crate) fn announce(connection: &Connection) {
    drop(connection.open_uni().now_or_never());
}

/// Opens a stream, signalling the peer while blocked on the limit. The peer accepts one signal at a time.
pub(crate) async fn open(connection: &Connection) -> Result<(SendStream, RecvStream), ConnectionError> {
    loop {
        tokio::select! {
            biased;
            opened = connection.open_bi() => return opened,
            signal = connection.open_uni() => drop(signal?),
        }
    }
}
