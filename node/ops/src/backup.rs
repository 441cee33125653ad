//! A cluster's state as one value: everything except the images of disks and snapshots.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::RegionName;
use atoll_certs::seal::ClusterSecret;
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::{Disk, RegionState};
use atoll_images::store::LOCAL_HOST;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub taken_at_ms: u64,
    /// Software version of the node that took the backup.
    pub version: String,
    /// Required to decrypt the sealed values in the state.
    pub secret: ClusterSecret,
    pub cluster: ClusterState,
    pub regions: BTreeMap<RegionName, RegionState>,
}

impl Backup {
    /// Returns the regions that had nodes but were unreachable when the backup was taken.
    pub fn missing_regions(&self) -> impl Iterator<Item = &RegionName> {
        self.cluster.active_regions().filter(|region| !self.regions.contains_key(region))
    }

    /// Returns the images that exist only in the cluster's own registry: disks and locally created snapshots.
    pub fn images(&self) -> BTreeSet<&str> {
        let sandboxes = self.regions.values().flat_map(|region| region.sandboxes.values());
        let disks = sandboxes.flat_map(|record| {
            let in_disk = match &record.storage.disk {
                Disk::Checkpoint(checkpoint) => Some(checkpoint),
                Disk::Image | Disk::Awaited => None,
            };
            let current = record.storage.checkpoint.iter().chain(in_disk);
            current.map(|checkpoint| checkpoint.image.as_str()).chain(record.storage.history.images())
        });
        let cluster = &self.cluster;
        let own = cluster.own_snapshots.values().flat_map(|own| own.values());
        let snapshots = cluster.snapshots.values().chain(own).map(|snapshot| snapshot.image.as_str());
        disks.chain(snapshots.filter(|image| image.starts_with(LOCAL_HOST))).collect()
    }
}
