//! Obtains certificates for custom domains, one at a time. All organizations share the cluster's ACME account
//! and its rate limits, so each has a daily limit on orders for new names. Renewals take priority.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use atoll_api::ids::OrganizationId;
use atoll_consensus::state::cluster::{ClusterCommand, DomainCommand};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::{Renewal, pause_after};

const FIRST_ORDERS_A_DAY_MAX: usize = 20;
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Kept short because an order blocks all other domains.
const ISSUED_WITHIN: Duration = Duration::from_secs(120);
const GOOD_ONES_READ_EVERY: Duration = Duration::from_secs(60);
const FAILURE_CHARS_MAX: usize = 400;

/// Rate limit and backoff state for the orders this node has placed as leader.
#[derive(Default)]
pub(super) struct Orders {
    of_last_day: VecDeque<(Instant, OrganizationId)>,
    rests: BTreeMap<String, Rest>,
}

/// A period during which a domain is skipped.
struct Rest {
    until: Instant,
    failures: u32,
}

impl Orders {
    fn take(&mut self, organization_id: OrganizationId, now: Instant) -> bool {
        self.of_last_day.retain(|(at, _)| now < *at + DAY);
        let may =
            self.of_last_day.iter().filter(|(_, by)| *by == organization_id).count() < FIRST_ORDERS_A_DAY_MAX;
        self.of_last_day.extend(may.then_some((now, organization_id)));
        may
    }

    fn rest(&mut self, name: String, failures: u32) {
        let pause = if failures == 0 { GOOD_ONES_READ_EVERY } else { pause_after(failures) };
        self.rests.insert(name, Rest { until: Instant::now() + pause, failures });
    }
}

impl Renewal {
    pub(super) async fn certify_next_domain(&self, orders: &mut Orders) {
        let Some(name) = self.next_domain(orders) else { return };
        let issued =
            timeout(ISSUED_WITHIN, self.obtain(std::slice::from_ref(&name), self.proof_by_nodes())).await;
        let outcome = issued.context("it took too long").flatten();
        let outcome = outcome.map_err(|error| format!("{error:#}").chars().take(FAILURE_CHARS_MAX).collect());
        let failures = orders.rests.get(&name).map_or(0, |rest| rest.failures);
        orders.rest(name.clone(), if outcome.is_ok() { 0 } else { failures + 1 });
        let certify = ClusterCommand::Domain(Box::new(DomainCommand::Certify { name, outcome }));
        if let Err(error) = self.cluster.propose(certify).await {
            warn!(%error, "cannot record a domain's certificate");
        }
    }

    fn next_domain(&self, orders: &mut Orders) -> Option<String> {
        let now = Instant::now();
        let mut awake: Vec<_> = self.cluster.read(|state| {
            // After fixing their DNS, users set the domain again. That clears its failure and ends the
            // backoff.
            orders.rests.retain(|name, rest| {
                state.domains.get(name).is_some_and(|domain| {
                    rest.failures == 0 || domain.failure.is_some() || domain.certificate.is_some()
                })
            });
            let awake = state
                .domains
                .iter()
                .filter(|(name, _)| orders.rests.get(*name).is_none_or(|rest| rest.until <= now));
            awake.map(|(name, domain)| (name.clone(), domain.clone())).collect()
        });
        awake.sort_by_key(|(_, domain)| domain.certificate.is_none());
        for (name, domain) in awake {
            let is_renewal = domain.certificate.is_some();
            let certificate = domain.certificate.filter(|record| record.directory == self.config.directory);
            if certificate.is_some_and(|record| !self.is_worn(&record, SystemTime::now())) {
                orders.rest(name, 0);
            } else if is_renewal || orders.take(domain.organization_id, now) {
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
    fn an_organization_that_has_used_its_orders_up_waits_alone() {
        let [one, other] = [1, 2].map(|number| OrganizationId(uuid::Uuid::from_u128(number)));
        let (mut orders, now) = (Orders::default(), Instant::now());

        assert_eq!((0..100).filter(|_| orders.take(one, now)).count(), FIRST_ORDERS_A_DAY_MAX);
        assert!(orders.take(other, now));
        assert!(orders.take(one, now + DAY));
    }
}
