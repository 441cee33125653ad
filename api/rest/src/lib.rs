//! Request and response bodies of the REST API, with the field names and nullability that the public SDKs expect.
//!
//! A field that the SDKs' models require is never omitted, and a nullable field is written as `null`.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

use std::fmt;

use atoll_api::termination::ErrorCause;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use utoipa::ToSchema;

mod account;
mod backup_schedule;
mod catalogue;
mod checkpoint;
mod cluster_config;
mod cluster_credential;
mod cluster_domain;
mod diagnostics;
mod domain;
mod durability;
mod egress;
mod member;
mod object_storage;
mod runner;
mod sandbox;
mod secret;
mod service;
mod termination;
mod timeline;
mod usage;
mod volume;
mod warm_pool;
mod webhook;

pub use account::{
    ApiKeyList, ApiKeyResponse, CreateApiKey, CreateOrganization, CreateUser, GivenDomains, LinkLogin,
    NewUser, Organization, OtelConfig, RequiredIsolation, SshAuthorities, User, UserPublicKey,
};
pub use backup_schedule::{BackupAttempt, BackupHealth, BackupSchedule, SetBackupSchedule};
pub use catalogue::{
    BuildInfo, BuildLogsUrl, CreateDockerRegistry, CreateSnapshot, DockerRegistry, PaginatedSnapshots,
    Region, RegionType, RegistryPushAccessDto, RegistryType, SnapshotDto, SnapshotState, SnapshotWarming,
    UpdateDockerRegistry, WarmingFailure,
};
pub use checkpoint::{
    Checkpoint, CheckpointDiff, CreateCheckpoint, CreateForks, FileChange, FileChangeKind, FileType,
    ForkError, ForkResult, ForkResults, PatchOmitted, RestoreCheckpoint, Rollback, SandboxDiff,
};
pub use cluster_config::{ClusterSetting, UpdateClusterConfig};
pub use cluster_credential::{ClusterCredential, ClusterCredentialKind};
pub use cluster_domain::{
    AcmeExternalAccount, ClusterDomain, ClusterDomainAcme, ClusterDomainNode, ClusterDomainSettings,
    DelegationRecord,
};
pub use diagnostics::{ClusterDiagnostics, LinkDiagnostics, LinkFault, NodeDiagnostics};
pub use domain::{Domain, PointDomain};
pub use durability::{DiskAtRisk, Failover, ObjectKind, ReplicationStatus, UnderReplicatedObject};
pub use egress::{EgressPolicyDto, EgressRuleSet, SetEgressRuleSet, UpdateEgressPolicy, UpdateEgressRuleSet};
pub use member::{
    AuditLog, AuditScenarios, AuditTargetScenario, AvailableSandboxClass, CreateOrganizationInvitation,
    DayOfUse, InvitationToken, NewOrganizationInvitation, OrganizationInvitation, OrganizationRole,
    OrganizationSuspension, OrganizationUsageOverview, OrganizationUser, PaginatedAuditLogs,
    RedeemInvitation, RedeemedInvitation, RegionUsageOverview, RoleRequest,
    UpdateOrganizationDefaultQueueTimeout, UpdateOrganizationDefaultRegion, UpdateOrganizationInvitation,
    UpdateOrganizationMemberAccess, UpdateOrganizationQuota, UpdateOrganizationRegionQuota,
};
pub use object_storage::StorageAccessDto;
pub use runner::{Runner, RunnerScheduling, RunnerState};
pub use sandbox::{
    BuildProgress, CreateBuildInfo, CreateSandbox, CreateSandboxSnapshot, ForkSandbox, ListSandboxesResponse,
    MetricDataPoint, MetricSeries, MetricsResponse, PaginatedSandboxes, PortPreviewUrl, ResizeSandbox,
    Sandbox, SandboxDesiredState, SandboxLabels, SandboxListItem, SandboxState, SandboxVolume,
    SignedPortPreviewUrl, SshAccessDto, SshAccessValidationDto, SshTokenInfo, StartProgress, ToolboxProxyUrl,
    UpdateSandboxLabels, UpdateSandboxNetworkSettings, UpdateSandboxSecrets,
};
pub use secret::{CreateSecret, ListSecretsResponse, Secret, UpdateSecret};
pub use service::{
    Allocation, Announcement, BrokenLink, Cluster, ClusterGroup, ClusterNode, ClusterWarning,
    CreateJoinToken, DaytonaConfiguration, DefaultIsolation, DrainNode, DrainStep, Health, HealthIndicator,
    HostResources, JoinToken, MovedSandbox, NodeHealth, NodeLoad, OidcConfig, RegionLatency, Severity,
};
pub use termination::SandboxTermination;
pub use timeline::TimelineEvent;
pub use usage::{AggregatedUsage, SandboxUsage, UsagePeriod};
pub use volume::{BucketOfVolume, CreateVolume, VolumeBucket, VolumeDto, VolumeState};
pub use warm_pool::{CreateWarmPool, UpdateWarmPool, WarmPool};
pub use webhook::{
    CreateWebhookEndpoint, NewWebhookEndpoint, ResendWebhookMessage, SandboxCreatedWebhook,
    SandboxStateUpdatedWebhook, SnapshotCreatedWebhook, SnapshotRemovedWebhook, SnapshotStateUpdatedWebhook,
    UpdateWebhookEndpoint, VolumeCreatedWebhook, VolumeStateUpdatedWebhook, WebhookAppPortalAccess,
    WebhookAttempt, WebhookDelivery, WebhookDeliveryState, WebhookEndpoint, WebhookInitializationStatus,
    WebhookMessage, WebhookMessages, WebhookSecret, WebhookTest,
};

/// The body of every error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ErrorBody {
    /// The request path, as the client sent it.
    pub path: String,
    pub timestamp: Timestamp,
    pub status_code: u16,
    /// The HTTP reason phrase.
    pub error: String,
    pub message: String,
    /// A machine-readable code, such as `NOT_FOUND` or `CONFLICT`.
    pub code: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<ErrorCause>,
    pub source: ErrorSource,
}

/// The component that produced an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ErrorSource {
    DaytonaApi,
    DaytonaDaemon,
    DaytonaProxy,
}

/// A UTC timestamp with millisecond precision, such as `2026-01-31T12:00:00.000Z`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ToSchema)]
#[schema(value_type = String, format = DateTime)]
pub struct Timestamp(pub u64);

/// The last millisecond of the year 9999, the latest time that RFC 3339 can represent.
const TIMESTAMP_MS_MAX: u64 = 253_402_300_799_999;

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.min(TIMESTAMP_MS_MAX);
        let seconds = i64::try_from(ms / 1000).expect("the maximum fits into 48 bits");
        let at = time::OffsetDateTime::from_unix_timestamp(seconds).expect("the maximum is in the year 9999");
        write!(
            f,
            "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:03}Z",
            at.year(),
            u8::from(at.month()),
            at.day(),
            at.hour(),
            at.minute(),
            at.second(),
            ms % 1000
        )
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let at = time::OffsetDateTime::parse(&text, &time::format_description::well_known::Rfc3339)
            .map_err(de::Error::custom)?;
        u64::try_from(at.unix_timestamp_nanos() / 1_000_000)
            .map(Timestamp)
            .map_err(|_| de::Error::custom("a time before 1970"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_round_trips_with_milliseconds() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_007, "2000-02-29T00:00:00.007Z"),
            (TIMESTAMP_MS_MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(Timestamp(ms).to_string(), text);
            assert_eq!(serde_json::from_value::<Timestamp>(text.into()).unwrap(), Timestamp(ms));
        }
    }

    #[test]
    fn out_of_range_timestamp_is_clamped() {
        assert_eq!(Timestamp(u64::MAX).to_string(), Timestamp(TIMESTAMP_MS_MAX).to_string());
    }
}
