//! Operations on sandboxes. The sandbox's region carries them out, so they are sent between nodes, also of different
//! versions: an operation only gains optional fields.

use std::collections::BTreeMap;

use atoll_api::ids::{OrganizationId, RegionName, SandboxId};
use atoll_api::sandbox_token::Operation;
use atoll_api::webhooks::MessageId;
use atoll_consensus::state::region::{CreateRequest, Span};
use uuid::Uuid;

use crate::audit::{AuditPage, AuditQuery};
use crate::{
    AnyVolume, BucketSpec, CreateSandbox, IntervalChange, ItemizedUse, ListSandboxes, MessageFilter,
    MessagePage, Metrics as MetricsReport, Order as KeptSandboxes, Password, PreviewAccess, QuotaChange,
    RegionUsage, SandboxPage, SandboxReference, SandboxView, SignedPreview, SortKey, SshAccess, SshValidity,
    VolumeView,
};

operations! {
    SandboxOp in Sandbox {
        /// Returns when the sandbox runs or has failed, or after 30 s; at once if its image is still to be built.
        Create(CreateSandbox) -> SandboxView,
        Get { sandbox: SandboxReference } -> SandboxView,
        List(ListSandboxes) -> SandboxPage,
        Start { sandbox: SandboxReference } -> SandboxView,
        Stop { sandbox: SandboxReference, force: bool } -> SandboxView,
        Delete { sandbox: SandboxReference } -> SandboxView,
        /// The sandbox must be running. `Start` resumes it.
        Pause { sandbox: SandboxReference } -> SandboxView,
        /// Changes what the sandbox may connect to. `None`: unchanged. See [`atoll_api::egress::Change`].
        SetEgress {
            sandbox: SandboxReference,
            block_all: Option<bool>,
            networks: Option<String>,
            domains: Option<String>,
            proxy: Option<String>,
        } -> SandboxView,
        /// Names of secrets, by the variables that stand for them. Replaces all.
        SetSecrets { sandbox: SandboxReference, secrets: BTreeMap<String, String> } -> SandboxView,
        SetLabels { sandbox: SandboxReference, labels: BTreeMap<String, String> } -> SandboxView,
        SetPublic { sandbox: SandboxReference, public: bool } -> SandboxView,
        SetPublicPort { sandbox: SandboxReference, port: u16, public: bool } -> SandboxView,
        SetIntervals { sandbox: SandboxReference, change: IntervalChange } -> SandboxView,
        PreviewToken { sandbox: SandboxReference, port: u16 } -> PreviewAccess,
        SignPreview { sandbox: SandboxReference, port: u16, expires_in_s: u64 } -> SignedPreview,
        ExpirePreview { sandbox: SandboxReference, port: u16, token: String } -> (),
        /// Ends all signed previews of the sandbox.
        ExpirePreviews { sandbox: SandboxReference } -> (),
        SigningKey { sandbox: SandboxReference } -> Password,
        /// Returns a token for this sandbox: see [`atoll_api::sandbox_token`].
        GrantAccess {
            sandbox: SandboxReference,
            operations: Vec<Operation>,
            ports: Option<Vec<u16>>,
            expires_at_ms: u64,
        } -> Password,
        /// Returns the new key.
        RotateSigningKey { sandbox: SandboxReference } -> Password,
        /// Revokes earlier tokens.
        IssueSsh { sandbox: SandboxReference, expires_in_minutes: u64 } -> SshAccess,
        /// `None`: all tokens.
        RevokeSsh { sandbox: SandboxReference, token: Option<String> } -> SandboxView,
        ValidateSsh { token: String } -> SshValidity,
        /// Records that the sandbox is in use.
        Touch { sandbox: SandboxReference } -> (),
        /// Adds the sandbox's disk to the catalogue as a snapshot, and its memory if that is asked for and can be had.
        Snapshot { sandbox: SandboxReference, name: String, memory: Option<bool> } -> SandboxView,
        /// Creates a sandbox with a copy of this one's disk, and of its memory: if that can be had (`None`), in any case, or not at all. Returns when it
        /// runs or has failed, or after 30 s.
        Fork {
            sandbox: SandboxReference,
            name: Option<String>,
            request: Option<CreateRequest>,
            memory: Option<bool>,
        } -> SandboxView,
        /// The sandboxes that were forked from this one.
        Forks { sandbox: SandboxReference } -> Vec<SandboxView>,
        /// The sandbox that this one was forked from, that one's parent, and so on.
        Ancestors { sandbox: SandboxReference } -> Vec<SandboxView>,
        /// Takes a checkpoint now, unless the last one has everything. Returns once another node has it, or after a while.
        Save { sandbox: SandboxReference } -> SandboxView,
        /// The sandbox must be stopped. `Start` restores it.
        Archive { sandbox: SandboxReference } -> SandboxView,
        /// Between nodes: the sandboxes of the receiver's region that match a list, with sort keys but unsorted.
        Order(ListSandboxes) -> Vec<(SortKey, SandboxId)>,
        /// Between nodes: those of these sandboxes in the receiver's region that still match the list, in this order.
        Listed { list: ListSandboxes, sandbox_ids: Vec<SandboxId> } -> Vec<SandboxView>,
        /// Between nodes: an order that the receiver keeps for a client's next pages; `None` if it was dropped.
        KeptOrder { number: u64 } -> Option<KeptSandboxes>,
        /// `None`: unchanged.
        Resize {
            sandbox: SandboxReference,
            cpu: Option<u32>,
            memory_gib: Option<u32>,
            disk_gib: Option<u32>,
        } -> SandboxView,
        /// Starts a failed sandbox again with its own disk. With `skip_start` it is left stopped.
        Recover { sandbox: SandboxReference, skip_start: bool } -> SandboxView,
        /// The sandbox's resource usage, now and lately.
        Metrics { sandbox: SandboxReference } -> MetricsReport,
        /// What the image's own program has printed; `None`: the sandbox does not run.
        EntrypointLogs { sandbox: SandboxReference } -> MetricsReport,
        CreateVolume {
            name: String,
            disk_gib: Option<u32>,
            labels: BTreeMap<String, String>
        } -> VolumeView,
        Volume { volume: SandboxReference } -> VolumeView,
        /// Refused if it cannot be read with these keys.
        CreateBucket(BucketSpec) -> AnyVolume,
        /// A volume or a bucket.
        FindVolume { volume: SandboxReference } -> AnyVolume,
        /// Of all regions, and buckets.
        ListVolumes {} -> Vec<AnyVolume>,
        /// Between nodes: names of some sandboxes in the receiver's region that mount this bucket.
        UsersOfBucket { bucket_id: SandboxId } -> Vec<String>,
        /// Between nodes.
        VolumesOfRegion {} -> Vec<VolumeView>,
        /// Refused while a sandbox mounts it.
        DeleteVolume { volume: SandboxReference } -> (),
        /// Deletes the sandbox this long from now; 0: never.
        SetTtl { sandbox: SandboxReference, minutes: u32 } -> SandboxView,
        /// Of an organization in every region that answers. Administrators may ask about any.
        Usage { organization_id: OrganizationId } -> Vec<RegionUsage>,
        /// The same for the receiver's region only. Sent only by nodes.
        UsageOfRegion { organization_id: OrganizationId } -> Vec<RegionUsage>,
        /// When a sandbox or volume of the organization has used something between these times, and how much. Also one that was deleted lately.
        UseOfSandbox { organization_id: OrganizationId, sandbox_id: SandboxId, from_ms: u64, until_ms: u64 } -> Vec<Span>,
        /// What each sandbox of an organization has used between these times, in every region that answers.
        UseBySandbox { organization_id: OrganizationId, from_ms: u64, until_ms: u64 } -> ItemizedUse,
        /// The same for the receiver's region only. Sent only by nodes.
        UseBySandboxInRegion { organization_id: OrganizationId, from_ms: u64, until_ms: u64 } -> ItemizedUse,
        /// What was changed in an organization, of all nodes that answer.
        Audit(AuditQuery) -> AuditPage,
        /// The same of the receiver only. Sent only by nodes.
        AuditOfNode(AuditQuery) -> AuditPage,
        /// For administrators. `None`: in every region.
        SetQuota { organization_id: OrganizationId, region: Option<RegionName>, change: QuotaChange } -> Vec<RegionUsage>,
        /// Between nodes: the receiver's region notes the organization's events for its webhooks.
        WatchInRegion { organization_id: OrganizationId } -> (),
        /// Between nodes: messages to webhooks about what happened in the receiver's region.
        MessagesOfRegion { organization_id: OrganizationId, filter: MessageFilter, limit: u32 } -> MessagePage,
        /// Between nodes: one of those is sent again.
        ResendInRegion { organization_id: OrganizationId, message_id: MessageId, webhook_id: Option<Uuid> } -> (),
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::wire;
    use serde::{Deserialize, Serialize};

    use super::*;

    /// Some of the verbs as nodes of the first release write and read them.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum First {
        Create(Box<CreateSandbox>),
        Get { sandbox: SandboxReference },
        Stop { sandbox: SandboxReference, force: bool },
        ValidateSsh { token: String },
    }

    #[test]
    fn operations_are_encoded_as_in_command_version_1() {
        let sandbox = || SandboxReference::Name("s".into());
        let create = || CreateSandbox { name: Some("s".into()), ..Default::default() };
        for (first, now) in [
            (First::Create(create().into()), Create(create()).into()),
            (First::Get { sandbox: sandbox() }, Get { sandbox: sandbox() }.into()),
            (
                First::Stop { sandbox: sandbox(), force: true },
                Stop { sandbox: sandbox(), force: true }.into(),
            ),
            (First::ValidateSsh { token: "t".into() }, ValidateSsh { token: "t".into() }.into()),
        ] {
            let (written, now): (Vec<u8>, SandboxOp) = (wire::encode(&first).unwrap(), now);
            assert_eq!(wire::encode(&now).unwrap(), written);
            assert_eq!(wire::decode::<SandboxOp>(&written).unwrap(), now);
        }
    }
}
