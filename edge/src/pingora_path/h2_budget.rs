//! Bounds the total memory held by HTTP/2 requests. One connection carries hundreds of streams, HPACK expands
//! a few bytes to a large head, and a client that reads no responses keeps all of them in memory.
//!
//! A connection's first request is free, as with HTTP/1, and its next few may use the whole budget. Further
//! requests share half of the budget, and, as in `policy::fair_share`, no connection gets more than is still
//! free.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::message::Request;

/// The measured size of Pingora's state and buffers for a request with a small pending response.
const REQUEST_BYTES: usize = 64 * 1024;
/// The received head, the edge's copy and the upstream request.
const COPIES_OF_HEAD: usize = 3;
const BYTES_PER_FIELD: usize = 128;
/// A response with chunks of this size may fill Pingora's internal queues.
const LARGE_CHUNK_BYTES: usize = 16 * 1024;
const QUEUED_BYTES: usize = 512 * 1024;
/// Slightly more than the number of HTTP/1 connections that browsers open per host.
const PRIORITY_REQUESTS: usize = 8;

/// The memory budget, shared by all of the edge's threads.
pub struct H2Budget {
    bytes_max: usize,
    held_bytes: AtomicUsize,
}

/// One request's share of the budget, released on drop.
pub struct Reservation {
    budget: Arc<H2Budget>,
    bytes: usize,
    may_grow: bool,
}

impl H2Budget {
    pub fn new(bytes_max: usize) -> Arc<H2Budget> {
        Arc::new(H2Budget { bytes_max, held_bytes: AtomicUsize::new(0) })
    }

    /// Reserves memory for a request on a connection that already has `in_flight` requests. Returns `None` if
    /// the connection has used up its share.
    pub fn try_reserve(self: &Arc<H2Budget>, request: &Request, in_flight: usize) -> Option<Reservation> {
        let mut reservation = Reservation { budget: self.clone(), bytes: 0, may_grow: in_flight > 0 };
        if in_flight == 0 {
            return Some(reservation);
        }
        let text_bytes = request.target.len() + request.fields.bytes();
        let bytes = REQUEST_BYTES + COPIES_OF_HEAD * text_bytes + BYTES_PER_FIELD * request.fields.count();
        let total = reservation.add(bytes);
        let fits = match in_flight {
            ..PRIORITY_REQUESTS => total <= self.bytes_max,
            PRIORITY_REQUESTS.. => total + in_flight * bytes <= self.bytes_max / 2,
        };
        fits.then_some(reservation)
    }
}

impl Reservation {
    pub fn record_response_chunk(&mut self, bytes: usize) {
        if bytes >= LARGE_CHUNK_BYTES && std::mem::take(&mut self.may_grow) {
            self.add(QUEUED_BYTES);
        }
    }

    /// Grows the reservation and returns the total reserved by all requests.
    fn add(&mut self, bytes: usize) -> usize {
        self.bytes += bytes;
        self.budget.held_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.held_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::fields::Fields;

    fn fill_connection(budget: &Arc<H2Budget>, request: &Request) -> Vec<Reservation> {
        (0..).map_while(|in_flight| budget.try_reserve(request, in_flight)).collect()
    }

    #[test]
    fn connection_share_shrinks_but_never_below_one_request() {
        let budget = H2Budget::new(128 * REQUEST_BYTES);

        let greedy: Vec<_> = (0..16).map(|_| fill_connection(&budget, &Request::default())).collect();

        let counts: Vec<_> = greedy.iter().map(Vec::len).collect();
        assert_eq!(counts, [33, 17, 9, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 3, 1, 1]);
        drop(greedy);
        assert_eq!(budget.held_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn large_heads_and_responses_reserve_more() {
        let budget = H2Budget::new(128 * REQUEST_BYTES);
        let value = "a".repeat(20_000);
        for fields in [&[("x", value.as_str())][..], &[("x", ""); 420]] {
            let request = Request { fields: Fields::from_pairs(fields), ..Request::default() };
            assert_eq!(fill_connection(&budget, &request).len(), 17);
        }

        let mut reservation = budget.try_reserve(&Request::default(), 1).unwrap();
        for bytes in [100, LARGE_CHUNK_BYTES, LARGE_CHUNK_BYTES] {
            reservation.record_response_chunk(bytes);
        }
        assert_eq!(budget.held_bytes.load(Ordering::Relaxed), REQUEST_BYTES + QUEUED_BYTES);
    }
}
