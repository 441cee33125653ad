//! How many streams a peer may open on a connection: a few times as many as it uses.
//!
//! quinn keeps a slot for each stream that is allowed, takes them in turn, and leaves each as large as its largest transfer has made it: up to
//! some 100 KiB. A generous allowance would therefore grow for days, however few streams are open at a time.
//!
//! QUIC counts a stream until both sides have ended it, so only the peer knows for sure that it has none left. quinn does not send
//! `STREAMS_BLOCKED`; an empty one-way stream says it instead. The first of those only says that the peer knows how to.

use std::time::Duration;

use futures_util::FutureExt;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::time::Instant;

const AT_FIRST: u32 = 512;
const AT_LEAST: u32 = 32;
/// A slot is free again a round trip after its stream has ended. If a lap takes less than this many, the peer needs the slots for that.
const LAP_ROUND_TRIPS_MIN: u32 = 8;
const LAP_MIN: Duration = Duration::from_millis(100);

/// Of the side that takes streams.
pub(crate) struct Allowance<'a> {
    connection: &'a Connection,
    allowed: u32,
    max: u32,
    can_ask: bool,
    lap: Lap,
}

/// As many streams as are allowed.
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

    /// `handled`: streams that have a handler now.
    pub(crate) async fn accept(&mut self, handled: u32) -> Result<(SendStream, RecvStream), ConnectionError> {
        self.follow(handled);
        loop {
            let listens = self.allowed < self.max || !self.can_ask;
            tokio::select! {
                biased;
                accepted = self.connection.accept_bi() => return accepted,
                Ok(mut plea) = self.connection.accept_uni(), if listens => {
                    // Reading its end lets the peer send the next at once.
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
        // A peer that cannot ask may be keeping every stream that it has opened.
        let used = if self.can_ask { handled } else { handled.max(self.lap.streams) };
        // Before it has to ask, which costs a round trip.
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

    /// What was allowed before stays so until it has been used.
    fn allow(&mut self, streams: u32) {
        let streams = streams.min(self.max);
        if streams != self.allowed {
            (self.allowed, self.lap) = (streams, Lap::begin());
            self.connection.set_max_concurrent_bi_streams(streams.into());
        }
    }
}

/// Tells a peer that it may keep the allowance small. One of an earlier release takes no such stream.
pub(crate) fn announce(connection: &Connection) {
    drop(connection.open_uni().now_or_never());
}

/// Opens a stream, and asks for more while none is left. The peer takes one plea at a time.
pub(crate) async fn open(connection: &Connection) -> Result<(SendStream, RecvStream), ConnectionError> {
    loop {
        tokio::select! {
            biased;
            opened = connection.open_bi() => return opened,
            plea = connection.open_uni() => drop(plea?),
        }
    }
}
