//! Operations on the catalogue: snapshots, the registries that an organization pulls from, and its secrets. Any node can carry them out.

use atoll_consensus::state::cluster::{Activation, RegistryRecord, SecretRecord, SnapshotRecord};
use uuid::Uuid;

use crate::{NewSnapshot, RegistrySpec, SecretSpec};

operations! {
    CatalogueOp in Catalogue {
        /// The organization's own and the general snapshots, without unlisted ones.
        ListSnapshots {} -> Vec<(String, SnapshotRecord)>,
        GetSnapshot { id_or_name: String } -> (String, SnapshotRecord),
        CreateSnapshot(NewSnapshot) -> (String, SnapshotRecord),
        ActivateSnapshot { id_or_name: String, activation: Activation } -> (String, SnapshotRecord),
        RetrySnapshot { id_or_name: String } -> (String, SnapshotRecord),
        DeleteSnapshot { id_or_name: String } -> (),
        /// Those of the caller's organization.
        ListRegistries {} -> Vec<(Uuid, RegistryRecord)>,
        GetRegistry { registry_id: Uuid } -> (Uuid, RegistryRecord),
        CreateRegistry(RegistrySpec) -> (Uuid, RegistryRecord),
        UpdateRegistry { registry_id: Uuid, registry: RegistrySpec } -> (Uuid, RegistryRecord),
        DeleteRegistry { registry_id: Uuid } -> (),
        /// Those of the caller's organization.
        ListSecrets {} -> Vec<(Uuid, SecretRecord)>,
        GetSecret { secret_id: Uuid } -> (Uuid, SecretRecord),
        CreateSecret { name: String, secret: SecretSpec } -> (Uuid, SecretRecord),
        UpdateSecret { secret_id: Uuid, secret: SecretSpec } -> (Uuid, SecretRecord),
        DeleteSecret { secret_id: Uuid } -> (),
    }
}
