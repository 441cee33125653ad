//! This node's copy of the cluster secret, which can be rotated at runtime. The cluster state stores each new
//! secret sealed with its predecessor. Removed nodes no longer receive the state, so they cannot follow a
//! rotation.

use std::sync::Arc;

use atoll_certs::seal::ClusterSecret;
use atoll_consensus::ClusterGroup;
use parking_lot::Mutex;
use tracing::error;

/// The purpose label used to seal a rotated secret.
pub const NEXT_SECRET: &str = "next cluster secret";
/// The purpose label used to seal the secrets among the cluster-wide settings.
pub const SETTINGS_SECRETS: &str = "cluster settings";

pub struct Secrets {
    cluster: ClusterGroup,
    cached: Mutex<Cached>,
}

struct Cached {
    secret: Arc<ClusterSecret>,
    /// The number of rotations in the cluster state that have been processed.
    seen: usize,
}

impl Secrets {
    /// Starts from `secret`, the secret that this node had when it last ran.
    pub fn new(cluster: ClusterGroup, secret: ClusterSecret) -> Secrets {
        Secrets { cluster, cached: Mutex::new(Cached { secret: Arc::new(secret), seen: 0 }) }
    }

    /// Returns the latest secret in the local replica.
    pub fn current(&self) -> Arc<ClusterSecret> {
        let mut cached = self.cached.lock();
        let seen = cached.seen;
        let newer = self.cluster.read(|state| {
            let has_rotated = state.new_secrets.len() != seen;
            has_rotated.then(|| (newest(&cached.secret, &state.new_secrets), state.new_secrets.len()))
        });
        if let Some((secret, seen)) = newer {
            *cached = Cached { secret: Arc::new(secret), seen };
        }
        cached.secret.clone()
    }
}

/// Follows the chain of `rotations` from `known` and returns the latest secret. `known` may be the original
/// secret or any later one.
pub fn newest(known: &ClusterSecret, rotations: &[Vec<u8>]) -> ClusterSecret {
    rotations.iter().fold(known.clone(), |known, sealed| {
        let Ok(next) = known.unseal(NEXT_SECRET, sealed) else { return known };
        match next.try_into() {
            Ok(bytes) => ClusterSecret::from_bytes(bytes),
            Err(_) => {
                error!("a new cluster secret in the state has a wrong length");
                known
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_secret_is_reachable_only_from_predecessors() {
        let all: Vec<ClusterSecret> = (0..4).map(|_| ClusterSecret::generate()).collect();
        let rotations: Vec<Vec<u8>> =
            all.windows(2).map(|pair| pair[0].seal(NEXT_SECRET, pair[1].reveal())).collect();

        for known in &all {
            assert!(newest(known, &rotations) == all[3]);
        }
        let foreign = ClusterSecret::generate();
        assert!(newest(&foreign, &rotations) == foreign);
    }
}
