//! A limit on concurrent work that no single organization can exhaust.

use std::collections::HashMap;
use std::sync::Arc;

use atoll_api::ids::OrganizationId;
use parking_lot::Mutex;

/// An organization may hold this multiple of the free capacity, which is four fifths of the pool if it is alone.
const SHARE_OF_FREE: usize = 4;

/// Clones share one pool.
#[derive(Debug, Clone)]
pub struct TenantPool(Arc<Mutex<Counts>>);

#[derive(Debug)]
struct Counts {
    free: usize,
    held: HashMap<OrganizationId, usize>,
}

/// Returns its slot to the pool when dropped.
#[derive(Debug)]
pub struct TenantPermit {
    pool: TenantPool,
    organization_id: OrganizationId,
}

impl TenantPool {
    pub fn new(capacity: usize) -> TenantPool {
        TenantPool(Arc::new(Mutex::new(Counts { free: capacity, held: HashMap::new() })))
    }

    /// Returns `None` if the organization has used its share.
    pub fn try_acquire(&self, organization_id: OrganizationId) -> Option<TenantPermit> {
        let mut counts = self.0.lock();
        let held = counts.held.get(&organization_id).copied().unwrap_or(0);
        if held >= counts.free * SHARE_OF_FREE {
            return None;
        }
        counts.free -= 1;
        counts.held.insert(organization_id, held + 1);
        Some(TenantPermit { pool: self.clone(), organization_id })
    }
}

impl Drop for TenantPermit {
    fn drop(&mut self) {
        let mut counts = self.pool.0.lock();
        counts.free += 1;
        if let Some(held @ 2..) = counts.held.remove(&self.organization_id) {
            counts.held.insert(self.organization_id, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_organization_leaves_capacity_for_the_next() {
        let pool = TenantPool::new(100);
        let exhaust = |number: u8| {
            let organization_id = OrganizationId(format!("{number:032}").parse().unwrap());
            std::iter::from_fn(|| pool.try_acquire(organization_id)).collect::<Vec<_>>()
        };

        let permits = [1, 2, 3, 4].map(exhaust);

        assert_eq!(permits.each_ref().map(Vec::len), [80, 16, 4, 0]);
        drop(permits);
        assert_eq!(exhaust(1).len(), 80);
    }
}
