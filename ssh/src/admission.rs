//! Limits connections in total and per client address. A [`Permit`] releases its slot when dropped.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

pub(crate) struct Admission {
    connections_max: usize,
    connections_per_address_max: usize,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LimitReached {
    #[error("Too many SSH connections to this node. Try again, or another node.")]
    Node,
    #[error("Too many SSH connections from your address. Close some and try again.")]
    Address,
}

pub(crate) struct Permit {
    admission: Arc<Admission>,
    address: IpAddr,
}

impl Admission {
    pub(crate) fn new(connections_max: usize, connections_per_address_max: usize) -> Arc<Admission> {
        Arc::new(Admission { connections_max, connections_per_address_max, counts: Mutex::default() })
    }

    pub(crate) fn admit(self: &Arc<Self>, address: IpAddr) -> Result<Permit, LimitReached> {
        let address = address.to_canonical();
        let mut counts = self.counts.lock();
        if counts.total >= self.connections_max {
            return Err(LimitReached::Node);
        }
        let address_count = counts.by_address.get(&address).copied().unwrap_or(0);
        if address_count >= self.connections_per_address_max {
            return Err(LimitReached::Address);
        }
        counts.total += 1;
        counts.by_address.insert(address, address_count + 1);
        Ok(Permit { admission: self.clone(), address })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.admission.counts.lock();
        counts.total -= 1;
        if let Some(count) = counts.by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, last])
    }

    #[test]
    fn per_address_limit_is_enforced() {
        let admission = Admission::new(3, 2);

        let _first = admission.admit(address(1)).unwrap();
        let _second = admission.admit(address(1)).unwrap();

        assert_eq!(admission.admit(address(1)).err(), Some(LimitReached::Address));
        assert!(admission.admit(address(2)).is_ok());
    }

    #[test]
    fn total_limit_is_enforced() {
        let admission = Admission::new(2, 2);

        let _permits = [admission.admit(address(1)).unwrap(), admission.admit(address(2)).unwrap()];

        assert_eq!(admission.admit(address(3)).err(), Some(LimitReached::Node));
    }

    #[test]
    fn dropped_permit_releases_slot() {
        let admission = Admission::new(1, 1);

        drop(admission.admit(address(1)).unwrap());

        assert!(admission.counts.lock().by_address.is_empty());
        assert!(admission.admit(address(2)).is_ok());
    }

    #[test]
    fn ipv4_mapped_address_shares_limit() {
        let admission = Admission::new(9, 1);

        let _permit = admission.admit(address(1)).unwrap();

        assert_eq!(admission.admit("::ffff:127.0.0.1".parse().unwrap()).err(), Some(LimitReached::Address));
    }
}
