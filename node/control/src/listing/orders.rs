//! Keeps the order of a sorted list while a client pages through it, so that a sandbox that is used, resized or renamed
//! meanwhile is neither skipped nor repeated. The number of orders is bounded; a dropped one is computed again.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use atoll_api::ids::{NodeId, OrganizationId, ParseIdError, SandboxId};
use atoll_ops::Order;

const ORDERS_MAX: usize = 256;
/// Maximum for all orders together, at 16 bytes each. A single order that is larger is kept alone.
const SANDBOX_IDS_MAX: usize = 500_000;
const KEPT_FOR: Duration = Duration::from_secs(600);
/// A numbered page continues an order that was used within this time; see [`Orders::latest`].
const CONTINUED_WITHIN: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Orders {
    /// Least recently used first.
    kept: Mutex<Vec<Kept>>,
}

struct Kept {
    number: u64,
    organization_id: OrganizationId,
    /// The encoded request, by which the next numbered page finds the order.
    query: Vec<u8>,
    order: Arc<Order>,
    used_at: Instant,
}

impl Orders {
    /// `random` becomes the number of the order.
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

    /// The order of an equal request, if it was used within the last minute. For numbered pages.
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

/// Where the next page begins. Written as `o.<node>.<number>.<place>.<sandbox id>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OrderCursor {
    /// The node that keeps the order.
    pub node_id: NodeId,
    pub number: u64,
    pub place: usize,
    /// The last sandbox shown. If the order was dropped, a new one continues after it.
    pub after: SandboxId,
}

impl OrderCursor {
    pub fn looks_like(text: &str) -> bool {
        text.starts_with("o.")
    }

    /// Where to continue in a new order, after the cursor's own was dropped.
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
            assert!(orders.find(organization(1), 0, now).is_some(), "used all the time");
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
