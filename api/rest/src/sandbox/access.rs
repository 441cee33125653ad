//! URLs and tokens for a sandbox's previews, SSH and toolbox.

use atoll_api::ids::SandboxId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PortPreviewUrl {
    #[schema(value_type = String)]
    pub sandbox_id: SandboxId,
    pub url: String,
    /// The value for the `X-Daytona-Preview-Token` header.
    pub token: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SignedPortPreviewUrl {
    #[schema(value_type = String)]
    pub sandbox_id: SandboxId,
    pub port: u16,
    pub token: String,
    /// Grants access to the port until it expires.
    pub url: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SshAccessDto {
    pub id: uuid::Uuid,
    #[schema(value_type = String)]
    pub sandbox_id: SandboxId,
    pub token: String,
    pub expires_at: Timestamp,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The full command line. Clients split it at spaces and run it.
    pub ssh_command: String,
    /// Whether the token is concurrent.
    pub concurrent: bool,
}

/// A valid SSH token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SshTokenInfo {
    pub id: uuid::Uuid,
    /// Whether the token stays valid when another token is created.
    pub concurrent: bool,
    /// The name or ID of the user who created the token. Absent if it was not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SshAccessValidationDto {
    pub valid: bool,
    /// Empty when the token is not valid.
    pub sandbox_id: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ToolboxProxyUrl {
    pub url: String,
}
