//! The endpoint and credentials for uploading build contexts.

use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Temporary S3 credentials, limited to the organization's prefix.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct StorageAccessDto {
    pub access_key: String,
    pub secret: String,
    pub session_token: String,
    /// The S3 endpoint URL, without a path.
    pub storage_url: String,
    /// The prefix of every object key.
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub bucket: String,
    pub region: String,
}
