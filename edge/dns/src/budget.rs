//! Limits how many more bytes the server sends over UDP than it receives.
//!
//! Once a budget is spent, responses are truncated to the size of their query, and resolvers use TCP. Forged queries
//! therefore gain almost nothing, and cannot stop the resolver whose address they use from getting answers.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Instant;

/// The budget of one /24 or /56 network. It covers more than 100 typical answers.
pub(crate) const NETWORK_BYTES_PER_S: usize = 8 * 1024;
/// The budget of all networks together.
pub(crate) const TOTAL_BYTES_PER_S: usize = 256 * 1024;
/// Networks share this many budgets by a keyed hash, so that forged addresses cannot grow the table.
const SLOTS: usize = 4096;

/// The bytes spent in the current second.
pub(crate) struct Budget {
    started_at: Instant,
    total: usize,
    by_network: Vec<usize>,
    hasher: RandomState,
}

impl Budget {
    pub(crate) fn new(now: Instant) -> Budget {
        Budget { started_at: now, total: 0, by_network: vec![0; SLOTS], hasher: RandomState::new() }
    }

    pub(crate) fn remaining(&mut self, client: IpAddr, now: Instant) -> usize {
        if now.saturating_duration_since(self.started_at).as_secs() >= 1 {
            (self.started_at, self.total) = (now, 0);
            self.by_network.fill(0);
        }
        let of_network = NETWORK_BYTES_PER_S.saturating_sub(self.by_network[self.slot(client)]);
        of_network.min(TOTAL_BYTES_PER_S.saturating_sub(self.total))
    }

    pub(crate) fn spend(&mut self, client: IpAddr, bytes: usize) {
        let slot = self.slot(client);
        self.by_network[slot] += bytes;
        self.total += bytes;
    }

    fn slot(&self, client: IpAddr) -> usize {
        self.hasher.hash_one(network(client)) as usize % SLOTS
    }
}

/// Returns the first address of the client's /24 or /56 network.
pub(crate) fn network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4((address.to_bits() & (u32::MAX << 8)).into()),
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << 72)).into()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_network_shares_one_budget_that_is_renewed_every_second() {
        let now = Instant::now();
        let mut budget = Budget::new(now);
        for (client, neighbour) in [("192.0.2.1", "192.0.2.200"), ("2001:db8:0:1::1", "2001:db8:0:ff::2")] {
            budget.spend(client.parse().unwrap(), NETWORK_BYTES_PER_S);
            assert_eq!(budget.remaining(neighbour.parse().unwrap(), now), 0, "{neighbour}");
        }

        let later = now + Duration::from_secs(1);
        assert_eq!(budget.remaining("192.0.2.1".parse().unwrap(), later), NETWORK_BYTES_PER_S);
    }

    #[test]
    fn many_networks_together_stay_within_the_total() {
        let now = Instant::now();
        let (mut budget, mut spent) = (Budget::new(now), 0);
        for number in 0..=255 {
            let client = IpAddr::from([10, number, 0, 1]);
            let bytes = budget.remaining(client, now);
            budget.spend(client, bytes);
            spent += bytes;
        }

        assert_eq!(spent, TOTAL_BYTES_PER_S);
    }
}
