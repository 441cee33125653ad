//! An LRU cache of sort orders. It keeps pagination stable, so that a sandbox that is used, resized or
//! renamed between pages is neither skipped nor repeated. An evicted order is recomputed.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use atoll_api::ids::{NodeId, OrganizationId, ParseIdError, SandboxId};
use atoll_ops::Order;

const ORDERS_MAX: usize = 256;
/// Total across all cached orders, at 16 bytes per ID. A larger order is cached as the only entry.
const SANDBOX_IDS_MAX: usize = 500_000;
const KEPT_FOR: Duration = Duration::from_secs(600);
/// A numbered page reuses an order that was accessed within this time. See [`OrderCache::latest`].
const CONTINUED_WITHIN: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Orders {
    /// Least recently used first.
    kept: Mutex<Vec<Kept>>,
}

struct Kept {
    number: u64,
    organization_id: OrganizationId,
    /// The encoded request, which is the cache key for numbered pages.
    query: Vec<u8>,
    order: Arc<Order>,
    used_at: Instant,
}

impl Orders {
    /// Caches an order under the randomly chosen `number`.
    pub fn keep(
        &self,
        random: u64,
        organization_id: OrganizationId,
        query: Vec<u8>,
        order: Arc<Order>,
        now: Instant,
    ) {
        let mut kept = self.kept();
        kept.retain(|kept| now.duration_since(kept.used_at) < KEPT_FOR);
        kept.push(Kept { number: random, organization_id, query, order, used_at: now });
        let count = |kept: &[Kept]| kept.iter().map(|kept| kept.order.sandbox_ids.len()).sum::<usize>();
        while kept.len() > 1 && (kept.len() > ORDERS_MAX || count(&kept) > SANDBOX_IDS_MAX) {
            kept.remove(0);
        }
    }

    pub fn find(&self, organization_id: OrganizationId, number: u64, now: Instant) -> Option<Arc<Order>> {
        self.take_up(now, |kept| kept.number == number && kept.organization_id == organization_id)
    }

    /// Returns the order of an identical request from the last minute. Used for numbered pages.
    pub fn latest(&self, query: &[u8], now: Instant) -> Option<Arc<Order>> {
        self.take_up(now, |kept| kept.query == query && now.duration_since(kept.used_at) < CONTINUED_WITHIN)
    }

    fn take_up(&self, now: Instant, is_it: impl Fn(&Kept) -> bool) -> Option<Arc<Order>> {
        let mut kept = self.kept();
        let place = kept.iter().rposition(is_it)?;
        let mut found = kept.remove(place);
        found.used_at = now;
        let order = found.order.clone();
        kept.push(found);
        Some(order)
    }

    fn kept(&self) -> MutexGuard<'_, Vec<Kept>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The start of the next page, encoded as `o.<node>.<number>.<offset>.<sandbox id>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OrderCursor {
    /// The node that caches the order.
    pub node_id: NodeId,
    pub number: u64,
    pub place: usize,
    /// The last sandbox returned. If the order was evicted, pagination resumes after this sandbox.
    pub after: SandboxId,
}

impl OrderCursor {
    pub fn looks_like(text: &str) -> bool {
        text.starts_with("o.")
    }

    /// Returns the offset at which to resume in a recomputed order.
    pub fn place_in(&self, order: &Order) -> usize {
        let after = order.sandbox_ids.iter().position(|sandbox_id| *sandbox_id == self.after);
        after.map_or(self.place, |place| place + 1).min(order.sandbox_ids.len())
    }
}

impl fmt::Display for OrderCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OrderCursor { node_id, number, place, after } = self;
        write!(f, "o.{node_id}.{number:x}.{place}.{after}")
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
            place: part()?.parse().map_err(|_| ERROR)?,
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
    fn an_order_is_found_by_its_organization_only_until_it_is_old() {
        let (orders, now) = (Orders::default(), Instant::now());
        orders.keep(7, organization(1), b"q".into(), order(&[1, 2]), now);

        assert_eq!(orders.find(organization(2), 7, now), None);
        assert_eq!(orders.find(organization(1), 7, now), Some(order(&[1, 2])));
        assert_eq!(orders.latest(b"q", now), Some(order(&[1, 2])));
        assert_eq!(orders.latest(b"other", now), None);
        assert_eq!(orders.latest(b"q", now + CONTINUED_WITHIN), None);
        orders.keep(8, organization(1), b"p".into(), order(&[3]), now + KEPT_FOR * 2);
        assert_eq!(orders.find(organization(1), 7, now + KEPT_FOR * 2), None);
    }

    #[test]
    fn the_number_of_orders_is_bounded_and_the_last_used_stay() {
        let (orders, now) = (Orders::default(), Instant::now());
        for number in 0..1_000u64 {
            orders.keep(number, organization(1), number.to_be_bytes().into(), order(&[1]), now);
            assert!(orders.find(organization(1), 0, now).is_some(), "a recently used order was evicted");
        }

        assert_eq!(orders.kept().len(), ORDERS_MAX);
        assert_eq!(orders.find(organization(1), 1, now), None);
    }

    #[test]
    fn a_cursor_reads_what_it_prints_and_nothing_else() {
        let cursor = OrderCursor { node_id: NodeId(5), number: u64::MAX, place: 12, after: sandbox(1) };
        let text = cursor.to_string();
        assert_eq!(text.parse(), Ok(cursor));

        for wrong in
            ["", "o", "o.", "o.1.1.1.1", &format!("{text}."), &text.replacen('o', "p", 1), &text[1..]]
        {
            assert!(wrong.parse::<OrderCursor>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_forgotten_order_goes_on_after_the_last_one_shown() {
        let cursor = OrderCursor { node_id: NodeId(5), number: 1, place: 2, after: sandbox(2) };

        assert_eq!(cursor.place_in(&order(&[9, 1, 2, 3])), 3);
        assert_eq!(cursor.place_in(&order(&[1, 3, 4])), 2);
        assert_eq!(cursor.place_in(&order(&[1])), 1);
    }
}
