//! Obtains certificates for custom domains, one at a time. All organizations share the cluster's ACME account
//! and its rate limits, so each has a daily limit on orders for new names. Renewals take priority.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use atoll_api::ids::OrganizationId;
use atoll_consensus::state::cluster::{ClusterCommand, DomainCommand};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::{CertificateRenewer, MAX_FAILURE_CHARS, retry_delay};

const MAX_NEW_ORDERS_PER_DAY: usize = 20;
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Kept short because an order blocks all other domains.
const ISSUANCE_TIMEOUT: Duration = Duration::from_secs(120);
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Rate limit and backoff state for the orders this node has placed as leader.
#[derive(Default)]
pub(super) struct OrderLimiter {
    recent_orders: VecDeque<(Instant, OrganizationId)>,
    cooldowns: BTreeMap<String, Cooldown>,
}

/// A period during which a domain is skipped.
struct Cooldown {
    until: Instant,
    failures: u32,
}

impl OrderLimiter {
    fn try_acquire(&mut self, organization_id: OrganizationId, now: Instant) -> bool {
        self.recent_orders.retain(|(at, _)| now < *at + DAY);
        let allowed = self.recent_orders.iter().filter(|(_, by)| *by == organization_id).count()
            < MAX_NEW_ORDERS_PER_DAY;
        self.recent_orders.extend(allowed.then_some((now, organization_id)));
        allowed
    }

    fn start_cooldown(&mut self, name: String, failures: u32) {
        let delay = if failures == 0 { RECHECK_INTERVAL } else { retry_delay(failures) };
        self.cooldowns.insert(name, Cooldown { until: Instant::now() + delay, failures });
    }
}

impl CertificateRenewer<'_> {
    pub(super) async fn certify_next_domain(&self, orders: &mut OrderLimiter) {
        let Some(name) = self.next_domain(orders) else { return };
        let current = self.cluster.read(|state| state.domains.get(&name)?.certificate.clone());
        let order = self.obtain(std::slice::from_ref(&name), current.as_ref(), self.node_solver());
        let issued = timeout(ISSUANCE_TIMEOUT, order).await;
        let outcome = issued.context("it took too long").flatten();
        let outcome = outcome.map_err(|error| format!("{error:#}").chars().take(MAX_FAILURE_CHARS).collect());
        let failures = orders.cooldowns.get(&name).map_or(0, |cooldown| cooldown.failures);
        orders.start_cooldown(name.clone(), if outcome.is_ok() { 0 } else { failures + 1 });
        let certify = ClusterCommand::Domain(Box::new(DomainCommand::Certify { name, outcome }));
        if let Err(error) = self.cluster.propose(certify).await {
            warn!(%error, "cannot record a domain's certificate");
        }
    }

    fn next_domain(&self, orders: &mut OrderLimiter) -> Option<String> {
        let now = Instant::now();
        let mut eligible: Vec<_> = self.cluster.read(|state| {
            // After fixing their DNS, users set the domain again. That clears its failure and ends the
            // backoff.
            orders.cooldowns.retain(|name, cooldown| {
                state.domains.get(name).is_some_and(|domain| {
                    cooldown.failures == 0 || domain.failure.is_some() || domain.certificate.is_some()
                })
            });
            let eligible = state
                .domains
                .iter()
                .filter(|(name, _)| orders.cooldowns.get(*name).is_none_or(|cooldown| cooldown.until <= now));
            eligible.map(|(name, domain)| (name.clone(), domain.clone())).collect()
        });
        eligible.sort_by_key(|(_, domain)| domain.certificate.is_none());
        for (name, domain) in eligible {
            let is_renewal = domain.certificate.is_some();
            let certificate = domain.certificate.filter(|record| record.directory == self.config.directory);
            if certificate.is_some_and(|record| !self.needs_renewal(&record, SystemTime::now())) {
                orders.start_cooldown(name, 0);
            } else if is_renewal || orders.try_acquire(domain.organization_id, now) {
                return Some(name);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daily_order_limit_is_per_organization() {
        let [one, other] = [1, 2].map(|number| OrganizationId(uuid::Uuid::from_u128(number)));
        let (mut orders, now) = (OrderLimiter::default(), Instant::now());

        assert_eq!((0..100).filter(|_| orders.try_acquire(one, now)).count(), MAX_NEW_ORDERS_PER_DAY);
        assert!(orders.try_acquire(other, now));
        assert!(orders.try_acquire(one, now + DAY));
    }
}
