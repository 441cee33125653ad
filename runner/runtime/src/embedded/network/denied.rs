//! Destinations that the operator blocks for all sandboxes, regardless of their egress policies.

use ipnet::Ipv4Net;

#[derive(Debug, Clone, Default)]
pub struct Denied {
    pub networks: Vec<Ipv4Net>,
    /// Exceptions from `networks`.
    pub exceptions: Vec<Ipv4Net>,
    /// The mesh's UDP ports. They are blocked for every destination, including the exceptions.
    pub mesh_ports: Vec<u16>,
}

impl Denied {
    /// The denied networks without the exceptions. Other rules govern the sandboxes' own range.
    pub(super) fn effective(&self, sandboxes: Ipv4Net) -> Vec<Ipv4Net> {
        let exceptions = || self.exceptions.iter().chain([&sandboxes]);
        let (mut pending, mut effective) = (Ipv4Net::aggregate(&self.networks), Vec::new());
        while let Some(network) = pending.pop() {
            if exceptions().any(|exception| exception.contains(&network)) {
                continue;
            }
            if exceptions().any(|exception| network.contains(exception)) {
                pending.extend(network.subnets(network.prefix_len() + 1).into_iter().flatten());
            } else {
                effective.push(network);
            }
        }
        effective
    }
}
