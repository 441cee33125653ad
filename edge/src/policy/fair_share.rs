//! Keeps one sandbox or organization from using all of a node's concurrent requests. Each may use a multiple
//! of the capacity that is still free, like the dynamic thresholds of a shared-buffer switch. A single tenant
//! can therefore use most of the capacity, but never all of it.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use atoll_api::ids::{OrganizationId, SandboxId};
use parking_lot::Mutex;

/// With this multiplier, a single organization can use about four fifths of the capacity.
const FREE_CAPACITY_MULTIPLIER: usize = 4;
/// The number of requests that each organization can make regardless of load.
const GUARANTEED: usize = 8;
/// While usage is below `capacity / LOW_LOAD_DIVISOR`, requests are not attributed to tenants, which avoids
/// the lock.
const LOW_LOAD_DIVISOR: usize = 32;

pub struct FairShare {
    capacity: usize,
    in_progress: AtomicUsize,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    organizations: HashMap<OrganizationId, usize>,
    sandboxes: HashMap<SandboxId, usize>,
}

/// Counts one request against the capacity until dropped.
pub struct RequestPermit {
    fair_share: Arc<FairShare>,
    tenant: Option<(OrganizationId, SandboxId)>,
}

impl FairShare {
    pub fn new(capacity: usize) -> Arc<FairShare> {
        Arc::new(FairShare { capacity, in_progress: AtomicUsize::new(0), counts: Mutex::default() })
    }

    /// Returns a permit, or `None` if the organization or sandbox has used up its share.
    pub fn try_acquire(
        self: &Arc<FairShare>,
        organization_id: OrganizationId,
        sandbox_id: SandboxId,
    ) -> Option<RequestPermit> {
        let others = self.in_progress.fetch_add(1, Ordering::Relaxed);
        let mut permit = RequestPermit { fair_share: self.clone(), tenant: None };
        if others < self.capacity / LOW_LOAD_DIVISOR {
            return Some(permit);
        }
        let mut counts = self.counts.lock();
        let organization_count = counts.organizations.get(&organization_id).copied().unwrap_or(0);
        let sandbox_count = counts.sandboxes.get(&sandbox_id).copied().unwrap_or(0);
        // A sandbox's own requests count twice, which leaves capacity for the organization's other sandboxes.
        let share = self.capacity.saturating_sub(others).saturating_mul(FREE_CAPACITY_MULTIPLIER);
        if organization_count >= GUARANTEED && organization_count + sandbox_count >= share {
            return None;
        }
        counts.organizations.insert(organization_id, organization_count + 1);
        counts.sandboxes.insert(sandbox_id, sandbox_count + 1);
        permit.tenant = Some((organization_id, sandbox_id));
        Some(permit)
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if let Some((organization_id, sandbox_id)) = self.tenant {
            let mut counts = self.fair_share.counts.lock();
            decrement(&mut counts.organizations, organization_id);
            decrement(&mut counts.sandboxes, sandbox_id);
        }
        self.fair_share.in_progress.fetch_sub(1, Ordering::Relaxed);
    }
}

fn decrement<K: Hash + Eq>(counts: &mut HashMap<K, usize>, key: K) {
    if let Some(count @ 2..) = counts.remove(&key) {
        counts.insert(key, count - 1);
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;

    use super::*;

    fn acquire_all(fair_share: &Arc<FairShare>, organization: u128, sandbox: u8) -> Vec<RequestPermit> {
        let organization_id = OrganizationId(uuid::Uuid::from_u128(organization));
        let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [sandbox; 14]);
        std::iter::from_fn(|| fair_share.try_acquire(organization_id, sandbox_id)).collect()
    }

    #[test]
    fn one_organization_cannot_exhaust_capacity() {
        let fair_share = FairShare::new(1_000);

        let greedy: Vec<_> = (0..200).map(|sandbox| acquire_all(&fair_share, 1, sandbox)).collect();

        assert_eq!([greedy[0].len(), greedy[1].len(), greedy[199].len()], [677, 108, 0]);
        assert_eq!(acquire_all(&fair_share, 2, 200).len(), 129);
        drop(greedy);
        assert_eq!(acquire_all(&fair_share, 1, 0).len(), 677);
        assert!(fair_share.counts.lock().sandboxes.is_empty());
    }
}
