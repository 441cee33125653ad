//! Per-sandbox rate and concurrency limits for the resolver, and a global concurrency limit. The caller
//! supplies the time.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

/// Maximum concurrent queries and open connections across all sandboxes.
const IN_FLIGHT_MAX: usize = 1024;
const IN_FLIGHT_PER_SANDBOX_MAX: u32 = 64;
const QUERIES_PER_SECOND: f64 = 200.0;
const BURST: f64 = 400.0;

#[derive(Default)]
pub(super) struct Limits {
    in_flight: usize,
    /// Bounded by the size of the address range. Idle buckets are evicted once they are full.
    sandboxes: BTreeMap<Ipv4Addr, TokenBucket>,
}

struct TokenBucket {
    in_flight: u32,
    tokens: f64,
    updated_at: Instant,
}

impl TokenBucket {
    fn is_idle(&self, now: Instant) -> bool {
        self.in_flight == 0 && self.tokens_at(now) >= BURST
    }

    fn tokens_at(&self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.updated_at);
        (self.tokens + elapsed.as_secs_f64() * QUERIES_PER_SECOND).min(BURST)
    }
}

impl Limits {
    /// Returns whether to admit a query. If so, the caller must later call [`Limits::release`].
    pub(super) fn admit(&mut self, sandbox: Ipv4Addr, now: Instant) -> bool {
        if self.in_flight >= IN_FLIGHT_MAX {
            return false;
        }
        if !self.sandboxes.contains_key(&sandbox) {
            self.sandboxes.retain(|_, bucket| !bucket.is_idle(now));
        }
        let bucket = self.sandboxes.entry(sandbox).or_insert(TokenBucket {
            in_flight: 0,
            tokens: BURST,
            updated_at: now,
        });
        bucket.tokens = bucket.tokens_at(now);
        bucket.updated_at = now;
        if bucket.in_flight >= IN_FLIGHT_PER_SANDBOX_MAX || bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        bucket.in_flight += 1;
        self.in_flight += 1;
        true
    }

    pub(super) fn release(&mut self, sandbox: Ipv4Addr) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if let Some(bucket) = self.sandboxes.get_mut(&sandbox) {
            bucket.in_flight = bucket.in_flight.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const GREEDY: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 2);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 3);

    #[test]
    fn rate_limit_is_per_sandbox() {
        let (mut limits, now) = (Limits::default(), Instant::now());
        let mut query = |sandbox, now| {
            let admitted = limits.admit(sandbox, now);
            if admitted {
                limits.release(sandbox);
            }
            admitted
        };

        assert_eq!((0..1000).filter(|_| query(GREEDY, now)).count(), 400);
        assert!(query(OTHER, now));
        assert_eq!((0..1000).filter(|_| query(GREEDY, now + Duration::from_secs(1))).count(), 200);
    }

    #[test]
    fn concurrency_limit_is_per_sandbox() {
        let (mut limits, now) = (Limits::default(), Instant::now());

        assert_eq!((0..100).filter(|_| limits.admit(GREEDY, now)).count(), 64);
        assert!(limits.admit(OTHER, now));
        limits.release(GREEDY);
        assert!(limits.admit(GREEDY, now));
    }

    #[test]
    fn global_limit_applies_and_idle_buckets_are_evicted() {
        let (mut limits, now) = (Limits::default(), Instant::now());
        let sandboxes: Vec<Ipv4Addr> = (0..2000).map(|n| Ipv4Addr::from_bits(GREEDY.to_bits() + n)).collect();

        assert_eq!(sandboxes.iter().filter(|sandbox| limits.admit(**sandbox, now)).count(), IN_FLIGHT_MAX);
        sandboxes.iter().take(IN_FLIGHT_MAX).for_each(|sandbox| limits.release(*sandbox));
        assert!(limits.admit(Ipv4Addr::LOCALHOST, now + Duration::from_secs(60)));
        assert_eq!(limits.sandboxes.len(), 1);
    }
}
