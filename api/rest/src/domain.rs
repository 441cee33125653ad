//! Custom domains, an Atoll extension.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Domain {
    pub name: String,
    pub sandbox_id: String,
    pub port: u16,
    /// Whether a CA has issued a certificate for the domain.
    pub certified: bool,
    /// Why the last certificate request failed.
    pub error_reason: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PointDomain {
    /// The sandbox's ID or name.
    pub sandbox: String,
    pub port: u16,
}
