//! Operations on the catalogue: an organization's snapshots, registries and secrets. Any node can execute
//! them.

use atoll_api::ids::RegionName;
use atoll_api_rest::SnapshotWarming;
use atoll_consensus::state::cluster::{Activation, RegistryRecord, SecretRecord, SnapshotRecord, TagChange};
use uuid::Uuid;

use crate::{NewSnapshot, RegistrySpec, SecretSpec, SnapshotList, SnapshotQuery};

operations! {
    CatalogueOp in Catalogue {
        /// Lists the organization's snapshots and shared snapshots, excluding unlisted ones.
        ListSnapshots(SnapshotQuery) -> SnapshotList,
        /// Lists only the snapshots whose names start with `prefix`. With `allow_stale`, the node reads its replica
        /// without contacting the leader.
        FindSnapshots { prefix: String, allow_stale: bool } -> Vec<(String, SnapshotRecord)>,
        GetSnapshot { id_or_name: String } -> (String, SnapshotRecord),
        CreateSnapshot(NewSnapshot) -> (String, SnapshotRecord),
        ActivateSnapshot { id_or_name: String, activation: Activation } -> (String, SnapshotRecord),
        RetrySnapshot { id_or_name: String } -> (String, SnapshotRecord),
        /// Changes the tags of a build of an E2B template.
        TagSnapshot { id_or_name: String, change: TagChange } -> (),
        /// Makes the nodes of a region fetch the image, and returns their progress.
        WarmSnapshot { id_or_name: String, region: Option<RegionName> } -> SnapshotWarming,
        /// Asks the nodes which regions store the snapshot.
        LocateSnapshot { id_or_name: String } -> Vec<String>,
        DeleteSnapshot { id_or_name: String } -> (),
        /// Lists the registries of the caller's organization.
        ListRegistries {} -> Vec<(Uuid, RegistryRecord)>,
        GetRegistry { registry_id: Uuid } -> (Uuid, RegistryRecord),
        CreateRegistry(RegistrySpec) -> (Uuid, RegistryRecord),
        UpdateRegistry { registry_id: Uuid, registry: RegistrySpec } -> (Uuid, RegistryRecord),
        DeleteRegistry { registry_id: Uuid } -> (),
        /// Lists the secrets of the caller's organization.
        ListSecrets {} -> Vec<(Uuid, SecretRecord)>,
        GetSecret { secret_id: Uuid } -> (Uuid, SecretRecord),
        CreateSecret { name: String, secret: SecretSpec } -> (Uuid, SecretRecord),
        UpdateSecret { secret_id: Uuid, secret: SecretSpec } -> (Uuid, SecretRecord),
        DeleteSecret { secret_id: Uuid } -> (),
    }
}
