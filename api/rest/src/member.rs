//! Organization members, roles, invitations, quotas and audit logs.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::MemberRole;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use crate::Timestamp;

/// A member of an organization, or a user who has one of its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct OrganizationUser {
    #[schema(value_type = String)]
    pub user_id: UserId,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub name: String,
    /// Empty if the user has no known address.
    pub email: String,
    /// An `owner` has all permissions, and a `member` has those of the assigned roles.
    pub role: String,
    pub assigned_roles: Vec<OrganizationRole>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct OrganizationRole {
    pub id: Uuid,
    pub name: String,
    pub description: String,
    pub permissions: Vec<String>,
    /// Whether the role is built in. Built-in roles exist in every organization and cannot be changed.
    pub is_global: bool,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = CreateOrganizationRole)]
pub struct RoleRequest {
    pub name: String,
    #[serde(default)]
    pub description: String,
    pub permissions: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateOrganizationMemberAccess {
    #[schema(value_type = String)]
    pub role: MemberRole,
    #[serde(default)]
    pub assigned_role_ids: BTreeSet<Uuid>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct OrganizationInvitation {
    pub id: Uuid,
    pub email: String,
    pub invited_by: String,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub organization_name: String,
    pub expires_at: Timestamp,
    pub status: String,
    pub role: String,
    pub assigned_roles: Vec<OrganizationRole>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewOrganizationInvitation {
    #[serde(flatten)]
    pub invitation: OrganizationInvitation,
    /// The invitation link. Anyone who has it can accept, and it is never shown again.
    pub link: String,
    /// Whether the link was also sent by e-mail.
    pub mailed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreateOrganizationInvitation {
    pub email: String,
    #[schema(value_type = String)]
    pub role: MemberRole,
    #[serde(default)]
    pub assigned_role_ids: BTreeSet<Uuid>,
    /// Defaults to a week from now.
    #[serde(default)]
    pub expires_at: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateOrganizationInvitation {
    #[schema(value_type = String)]
    pub role: MemberRole,
    #[serde(default)]
    pub assigned_role_ids: BTreeSet<Uuid>,
    /// If absent, the expiry stays unchanged.
    #[serde(default)]
    pub expires_at: Option<Timestamp>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvitationToken {
    /// The token from the invitation link.
    pub token: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RedeemInvitation {
    /// The token from the invitation link.
    pub token: String,
    /// The new user's name. Ignored if the request has a credential.
    #[serde(default)]
    pub name: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RedeemedInvitation {
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub organization_name: String,
    /// The user's first API key there. It is never shown again. Null for people who log in without a key.
    #[schema(required = true)]
    pub key: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateOrganizationDefaultRegion {
    pub default_region_id: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateOrganizationDefaultQueueTimeout {
    /// Minutes. If null, requests without `queueTimeout` do not wait.
    #[schema(required = true)]
    pub default_queue_timeout: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct OrganizationSuspension {
    pub reason: String,
    /// If absent, the suspension lasts until it is lifted.
    #[serde(default)]
    pub until: Option<Timestamp>,
    /// The grace period after which running sandboxes are stopped.
    #[serde(default)]
    pub suspension_cleanup_grace_period_hours: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct OrganizationUsageOverview {
    /// Unreachable regions are omitted.
    pub region_usage: Vec<RegionUsageOverview>,
    pub total_snapshot_quota: u32,
    pub current_snapshot_usage: u32,
    pub total_volume_quota: u32,
    pub current_volume_usage: u32,
}

/// Quotas and usage in one region. Memory and disk are in GiB, and a quota of 0 means unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RegionUsageOverview {
    pub region_id: String,
    pub sandbox_class: String,
    pub total_cpu_quota: u32,
    pub current_cpu_usage: u64,
    pub total_memory_quota: u32,
    pub current_memory_usage: u64,
    pub total_disk_quota: u32,
    pub current_disk_usage: u64,
    pub total_gpu_quota: u32,
    pub current_gpu_usage: u64,
    #[schema(required = true)]
    pub max_cpu_per_sandbox: Option<u32>,
    #[schema(required = true)]
    pub max_memory_per_sandbox: Option<u32>,
    #[schema(required = true)]
    pub max_disk_per_sandbox: Option<u32>,
    #[schema(required = true)]
    pub max_disk_per_non_ephemeral_sandbox: Option<u32>,
    #[schema(required = true)]
    pub max_cpu_per_gpu: Option<u32>,
    #[schema(required = true)]
    pub max_memory_per_gpu: Option<u32>,
    #[schema(required = true)]
    pub max_disk_per_gpu: Option<u32>,
}

/// An organization's resource-hours in one region on one day (UTC).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DayOfUse {
    /// The date, such as `2026-01-31`.
    pub date: String,
    pub region_id: String,
    pub cpu_hours: f64,
    pub memory_gib_hours: f64,
    pub disk_gib_hours: f64,
}

/// New quota values. Null or omitted fields stay unchanged, and 0 means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UpdateOrganizationRegionQuota {
    pub total_cpu_quota: Option<u32>,
    pub total_memory_quota: Option<u32>,
    pub total_disk_quota: Option<u32>,
    pub max_cpu_per_sandbox: Option<u32>,
    pub max_memory_per_sandbox: Option<u32>,
    pub max_disk_per_sandbox: Option<u32>,
    /// Ignored, because a quota applies to all sandbox classes together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sandbox_class: Option<String>,
}

/// New quota values. Null or omitted fields stay unchanged, and 0 means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UpdateOrganizationQuota {
    pub max_cpu_per_sandbox: Option<u32>,
    pub max_memory_per_sandbox: Option<u32>,
    pub max_disk_per_sandbox: Option<u32>,
    /// Quotas that Atoll does not support.
    #[serde(flatten)]
    #[schema(ignore)]
    pub others: BTreeMap<String, serde_json::Value>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct AvailableSandboxClass {
    pub region_id: String,
    pub sandbox_class: String,
    pub gpu_available: bool,
}

/// An audit log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditLog {
    pub id: Uuid,
    pub actor_id: String,
    /// The name of the user or of the API key.
    pub actor_email: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor_api_key_prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor_api_key_suffix: Option<String>,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub action: String,
    pub target_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_id: Option<String>,
    /// Absent for toolbox calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status_code: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_agent: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    pub created_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PaginatedAuditLogs {
    pub items: Vec<AuditLog>,
    pub total: u64,
    pub page: u32,
    pub total_pages: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditScenarios {
    pub targets: Vec<AuditTargetScenario>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditTargetScenario {
    pub target_type: String,
    pub actions: Vec<String>,
}
