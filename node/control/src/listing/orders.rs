//! An LRU cache of sort orders. It keeps pagination stable, so that a sandbox that is used, resized or
//! renamed between pages is neither skipped nor repeated. An evicted order is recomputed.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::{NodeId, OrganizationId, ParseIdError, SandboxId};
use atoll_ops::Order;
use parking_lot::Mutex;

const MAX_ORDERS: usize = 256;
/// Total across all cached orders, at 16 bytes per ID. A larger order is cached as the only entry.
const MAX_SANDBOX_IDS: usize = 500_000;
const TTL: Duration = Duration::from_secs(600);
/// A numbered page reuses an order that was accessed within this time. See [`OrderCache::latest`].
const REUSE_WINDOW: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct OrderCache {
    /// Least recently used first.
    entries: Mutex<Vec<CachedOrder>>,
}

struct CachedOrder {
    number: u64,
    organization_id: OrganizationId,
    /// The encoded request, which is the cache key for numbered pages.
    query: Vec<u8>,
    order: Arc<Order>,
    used_at: Instant,
}

impl OrderCache {
    /// Caches an order under the randomly chosen `number`.
    pub fn insert(
        &self,
        number: u64,
        organization_id: OrganizationId,
        query: Vec<u8>,
        order: Arc<Order>,
        now: Instant,
    ) {
        let mut cached = self.entries.lock();
        cached.retain(|cached| now.duration_since(cached.used_at) < TTL);
        cached.push(CachedOrder { number, organization_id, query, order, used_at: now });
        let count = |cached: &[CachedOrder]| {
            cached.iter().map(|cached| cached.order.sandbox_ids.len()).sum::<usize>()
        };
        while cached.len() > 1 && (cached.len() > MAX_ORDERS || count(&cached) > MAX_SANDBOX_IDS) {
            cached.remove(0);
        }
    }

    pub fn find(&self, organization_id: OrganizationId, number: u64, now: Instant) -> Option<Arc<Order>> {
        self.find_and_touch(now, |cached| {
            cached.number == number && cached.organization_id == organization_id
        })
    }

    /// Returns the order of an identical request from the last minute. Used for numbered pages.
    pub fn latest(&self, query: &[u8], now: Instant) -> Option<Arc<Order>> {
        self.find_and_touch(now, |cached| {
            cached.query == query && now.duration_since(cached.used_at) < REUSE_WINDOW
        })
    }

    fn find_and_touch(&self, now: Instant, predicate: impl Fn(&CachedOrder) -> bool) -> Option<Arc<Order>> {
        let mut cached = self.entries.lock();
        let offset = cached.iter().rposition(predicate)?;
        let mut found = cached.remove(offset);
        found.used_at = now;
        let order = found.order.clone();
        cached.push(found);
        Some(order)
    }
}

/// The start of the next page, encoded as `o.<node>.<number>.<offset>.<sandbox id>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OrderCursor {
    /// The node that caches the order.
    pub node_id: NodeId,
    pub number: u64,
    pub offset: usize,
    /// The last sandbox returned. If the order was evicted, pagination resumes after this sandbox.
    pub after: SandboxId,
}

impl OrderCursor {
    pub fn has_prefix(text: &str) -> bool {
        text.starts_with("o.")
    }

    /// Returns the offset at which to resume in a recomputed order.
    pub fn offset_in(&self, order: &Order) -> usize {
        let after = order.sandbox_ids.iter().position(|sandbox_id| *sandbox_id == self.after);
        after.map_or(self.offset, |offset| offset + 1).min(order.sandbox_ids.len())
    }
}

impl fmt::Display for OrderCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OrderCursor { node_id, number, offset, after } = self;
        write!(f, "o.{node_id}.{number:x}.{offset}.{after}")
    }
}

impl FromStr for OrderCursor {
    type Err = ParseIdError;

    /// Accepts only what `Display` writes.
    fn from_str(text: &str) -> Result<OrderCursor, ParseIdError> {
        const ERROR: ParseIdError =
            ParseIdError { what: "cursor", expected: "the nextCursor of an earlier response" };
        let mut parts = text.splitn(5, '.').skip(1);
        let mut part = || parts.next().ok_or(ERROR);
        let cursor = OrderCursor {
            node_id: part()?.parse().map_err(|_| ERROR)?,
            number: u64::from_str_radix(part()?, 16).map_err(|_| ERROR)?,
            offset: part()?.parse().map_err(|_| ERROR)?,
            after: part()?.parse().map_err(|_| ERROR)?,
        };
        (cursor.to_string() == text).then_some(cursor).ok_or(ERROR)
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;
    use uuid::Uuid;

    use super::*;

    fn sandbox(n: u8) -> SandboxId {
        SandboxId::new(RegionOrdinal::new(0).unwrap(), [n; 14])
    }

    fn organization(n: u128) -> OrganizationId {
        OrganizationId(Uuid::from_u128(n))
    }

    fn order(numbers: &[u8]) -> Arc<Order> {
        let sandbox_ids = numbers.iter().map(|n| sandbox(*n)).collect();
        Arc::new(Order { sandbox_ids, unreachable_regions: Vec::new() })
    }

    #[test]
    fn cached_order_is_scoped_to_organization_and_expires() {
        let (orders, now) = (OrderCache::default(), Instant::now());
        orders.insert(7, organization(1), b"q".into(), order(&[1, 2]), now);

        assert_eq!(orders.find(organization(2), 7, now), None);
        assert_eq!(orders.find(organization(1), 7, now), Some(order(&[1, 2])));
        assert_eq!(orders.latest(b"q", now), Some(order(&[1, 2])));
        assert_eq!(orders.latest(b"other", now), None);
        assert_eq!(orders.latest(b"q", now + REUSE_WINDOW), None);
        orders.insert(8, organization(1), b"p".into(), order(&[3]), now + TTL * 2);
        assert_eq!(orders.find(organization(1), 7, now + TTL * 2), None);
    }

    #[test]
    fn cache_evicts_least_recently_used() {
        let (orders, now) = (OrderCache::default(), Instant::now());
        for number in 0..1_000u64 {
            orders.insert(number, organization(1), number.to_be_bytes().into(), order(&[1]), now);
            assert!(orders.find(organization(1), 0, now).is_some(), "a recently used order was evicted");
        }

        assert_eq!(orders.entries.lock().len(), MAX_ORDERS);
        assert_eq!(orders.find(organization(1), 1, now), None);
    }

    #[test]
    fn cursor_round_trips_and_rejects_malformed_input() {
        let cursor = OrderCursor { node_id: NodeId(5), number: u64::MAX, offset: 12, after: sandbox(1) };
        let text = cursor.to_string();
        assert_eq!(text.parse(), Ok(cursor));

        for invalid in
            ["", "o", "o.", "o.1.1.1.1", &format!("{text}."), &text.replacen('o', "p", 1), &text[1..]]
        {
            assert!(invalid.parse::<OrderCursor>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn evicted_order_resumes_after_last_sandbox() {
        let cursor = OrderCursor { node_id: NodeId(5), number: 1, offset: 2, after: sandbox(2) };

        assert_eq!(cursor.offset_in(&order(&[9, 1, 2, 3])), 3);
        assert_eq!(cursor.offset_in(&order(&[1, 3, 4])), 2);
        assert_eq!(cursor.offset_in(&order(&[1])), 1);
    }
}
