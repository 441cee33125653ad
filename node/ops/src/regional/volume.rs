//! Operations on volumes and mounted buckets.

use std::collections::BTreeMap;

use atoll_api::ids::{RegionName, SandboxId};

use crate::{AnyVolume, BucketSpec, SandboxReference, VolumeList, VolumeView};

regional_operations! {
    VolumeOp in Volume {
        CreateVolume {
            name: String,
            disk_gib: Option<u32>,
            labels: BTreeMap<String, String>,
            /// Only the receiving node reads this.
            #[serde(skip)]
            target: Option<RegionName>,
        } -> VolumeView,
        /// Registers a bucket. Fails if the keys do not grant read access.
        CreateBucket(BucketSpec) -> AnyVolume,
        Volume { volume: SandboxReference } -> VolumeView,
        /// Finds a volume or a bucket.
        FindVolume { volume: SandboxReference } -> AnyVolume,
        /// Lists buckets and the volumes of all regions.
        ListVolumes {} -> VolumeList,
        /// Internal: lists the volumes of the receiver's region.
        VolumesOfRegion {} -> Vec<VolumeView>,
        /// Internal: returns the names of some sandboxes in the receiver's region that mount the bucket.
        UsersOfBucket { bucket_id: SandboxId } -> Vec<String>,
        /// Deletes a volume. Fails while a sandbox mounts it.
        DeleteVolume { volume: SandboxReference } -> (),
    }
}
