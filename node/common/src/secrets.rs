//! The cluster's secret as this node knows it. It may be replaced while the node runs: the cluster's state has each new one, sealed with
//! the one before, and a node that was removed no longer receives it.

use std::sync::{Arc, Mutex, PoisonError};

use atoll_certs::seal::ClusterSecret;
use atoll_consensus::ClusterGroup;
use tracing::error;

/// The purpose that a new secret is sealed for.
pub const NEXT_SECRET: &str = "next cluster secret";

pub struct Secrets {
    cluster: ClusterGroup,
    known: Mutex<Known>,
}

struct Known {
    secret: Arc<ClusterSecret>,
    /// How many of the state's new secrets have been looked at.
    seen: usize,
}

impl Secrets {
    /// `secret` is the one that this node had when it last ran.
    pub fn new(cluster: ClusterGroup, secret: ClusterSecret) -> Secrets {
        Secrets { cluster, known: Mutex::new(Known { secret: Arc::new(secret), seen: 0 }) }
    }

    /// The newest one that the replica has.
    pub fn now(&self) -> Arc<ClusterSecret> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let seen = known.seen;
        let newer = self.cluster.read(|state| {
            let is_news = state.new_secrets.len() != seen;
            is_news.then(|| (newest(&known.secret, &state.new_secrets), state.new_secrets.len()))
        });
        if let Some((secret, seen)) = newer {
            *known = Known { secret: Arc::new(secret), seen };
        }
        known.secret.clone()
    }
}

/// The last of `replaced` that can be reached from `known`, which may be any of them or the first one of all.
pub fn newest(known: &ClusterSecret, replaced: &[Vec<u8>]) -> ClusterSecret {
    replaced.iter().fold(known.clone(), |known, sealed| {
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
    fn the_newest_secret_is_found_from_any_earlier_one_and_from_no_other() {
        let all: Vec<ClusterSecret> = (0..4).map(|_| ClusterSecret::generate()).collect();
        let replaced: Vec<Vec<u8>> =
            all.windows(2).map(|pair| pair[0].seal(NEXT_SECRET, pair[1].reveal())).collect();

        for known in &all {
            assert!(newest(known, &replaced) == all[3]);
        }
        let foreign = ClusterSecret::generate();
        assert!(newest(&foreign, &replaced) == foreign);
    }
}
