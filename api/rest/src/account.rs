//! API keys, users and organizations.

use std::collections::BTreeMap;

use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::isolation::Isolation;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ApiKeyList {
    pub name: String,
    /// The key, masked except for its first and last characters.
    pub value: String,
    pub created_at: Timestamp,
    pub permissions: Vec<String>,
    /// Whether the key can administer the cluster.
    pub administrator: bool,
    /// The last use, to the minute. Null if no use is recorded.
    #[schema(required = true)]
    pub last_used_at: Option<Timestamp>,
    #[schema(required = true)]
    pub expires_at: Option<Timestamp>,
    #[schema(value_type = String)]
    pub user_id: UserId,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreateApiKey {
    /// Unique among the user's keys.
    pub name: String,
    /// Defaults to the permissions of the caller's key.
    #[serde(default)]
    pub permissions: Option<Vec<String>>,
    /// If absent, the key never expires.
    #[serde(default)]
    pub expires_at: Option<Timestamp>,
    /// Whether the key can administer the cluster. Only an administrator can set this.
    #[serde(default)]
    pub administrator: bool,
    /// Creates the key in another organization. For an administrator who is not a member, this creates a new user
    /// there.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub organization_id: Option<OrganizationId>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ApiKeyResponse {
    pub name: String,
    /// The key itself, which is never shown again.
    pub value: String,
    pub created_at: Timestamp,
    pub permissions: Vec<String>,
    #[schema(required = true)]
    pub expires_at: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct User {
    #[schema(value_type = String)]
    pub id: UserId,
    pub name: String,
    /// Empty if the user has no known address.
    pub email: String,
    pub email_verified: bool,
    pub public_keys: Vec<UserPublicKey>,
    pub created_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UserPublicKey {
    pub key: String,
    pub name: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreateOrganization {
    pub name: String,
    /// The default region for sandboxes. Defaults to the region of the receiving node.
    #[serde(default)]
    pub default_region_id: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Organization {
    #[schema(value_type = String)]
    pub id: OrganizationId,
    pub name: String,
    #[schema(value_type = String)]
    pub created_by: UserId,
    pub personal: bool,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub suspended: bool,
    /// The Unix epoch if the organization was never suspended, because clients reject null.
    pub suspended_at: Timestamp,
    pub suspension_reason: String,
    pub suspended_until: Timestamp,
    pub suspension_cleanup_grace_period_hours: u32,
    pub max_cpu_per_sandbox: u32,
    pub max_memory_per_sandbox: u32,
    pub max_disk_per_sandbox: u32,
    pub secret_quota: u32,
    pub max_secrets_per_sandbox: u32,
    pub snapshot_deactivation_timeout_minutes: u32,
    #[schema(required = true)]
    pub default_queue_timeout: Option<u32>,
    pub sandbox_limited_network_egress: bool,
    pub preview_warning_enabled: bool,
    pub sso_enabled: bool,
    pub scim_enabled: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_region_id: Option<String>,
    #[schema(required = true)]
    pub authenticated_rate_limit: Option<u32>,
    #[schema(required = true)]
    pub sandbox_create_rate_limit: Option<u32>,
    #[schema(required = true)]
    pub sandbox_lifecycle_rate_limit: Option<u32>,
    #[schema(value_type = BTreeMap<String, Object>)]
    pub experimental_config: BTreeMap<String, serde_json::Value>,
    #[schema(required = true)]
    pub otel_config: Option<OtelConfig>,
    /// The domains, including subdomains, that the organization may route to its sandboxes. An Atoll extension.
    pub domains: Vec<String>,
    /// The public keys of the trusted SSH CAs. An Atoll extension.
    pub ssh_authorities: Vec<String>,
    /// The policy that applies to all of the organization's sandboxes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_policy: Option<crate::EgressPolicyDto>,
    /// The minimum isolation of new sandboxes and builds. An Atoll extension.
    pub isolation: Isolation,
    #[schema(required = true)]
    pub authenticated_rate_limit_ttl_seconds: Option<u32>,
    #[schema(required = true)]
    pub sandbox_create_rate_limit_ttl_seconds: Option<u32>,
    #[schema(required = true)]
    pub sandbox_lifecycle_rate_limit_ttl_seconds: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtelConfig {
    /// An OTLP/HTTP URL, such as `https://collector.example.org:4318`.
    pub endpoint: String,
    /// Sent with each request, and never shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreateUser {
    pub name: String,
    /// The address at which the user receives invitations.
    pub email: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct NewUser {
    #[schema(value_type = String)]
    pub id: UserId,
    /// The user's personal organization.
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    /// The user's first key, which is never shown again.
    pub api_key: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RequiredIsolation {
    pub isolation: Isolation,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SshAuthorities {
    /// Public keys, each as in a `.pub` file.
    pub keys: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct GivenDomains {
    pub domains: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct LinkLogin {
    /// An ID token from the cluster's identity provider.
    pub id_token: String,
}
