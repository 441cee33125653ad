//! Operations on volumes and mounted buckets.

use std::collections::BTreeMap;

use atoll_api::ids::SandboxId;

use crate::{AnyVolume, BucketSpec, SandboxReference, VolumeView};

regional_operations! {
    VolumeOp in Volume {
        CreateVolume {
            name: String,
            disk_gib: Option<u32>,
            labels: BTreeMap<String, String>
        } -> VolumeView,
        /// Refused if it cannot be read with these keys.
        CreateBucket(BucketSpec) -> AnyVolume,
        Volume { volume: SandboxReference } -> VolumeView,
        /// A volume or a bucket.
        FindVolume { volume: SandboxReference } -> AnyVolume,
        /// Of all regions, and buckets.
        ListVolumes {} -> Vec<AnyVolume>,
        /// Between nodes.
        VolumesOfRegion {} -> Vec<VolumeView>,
        /// Between nodes: names of some sandboxes in the receiver's region that mount this bucket.
        UsersOfBucket { bucket_id: SandboxId } -> Vec<String>,
        /// Refused while a sandbox mounts it.
        DeleteVolume { volume: SandboxReference } -> (),
    }
}
