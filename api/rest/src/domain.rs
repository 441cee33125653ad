//! Custom domains, which are Atoll's own.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Domain {
    pub name: String,
    pub sandbox_id: String,
    pub port: u16,
    /// Whether an authority has issued a certificate for it.
    pub certified: bool,
    /// Why the last attempt to get one has failed.
    pub error_reason: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PointDomain {
    /// Its id or name.
    pub sandbox: String,
    pub port: u16,
}
