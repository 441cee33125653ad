//! Secrets: values that sandboxes use without seeing them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// A secret, without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Secret {
    pub id: uuid::Uuid,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// The text that a sandbox sees instead of the value.
    pub placeholder: String,
    /// The hosts that may receive the value. An empty list allows any host, unless `headerRulesOnly` is set.
    pub hosts: Vec<String>,
    /// Whether only the header rules of E2B's API can use the secret. Setting `hosts` clears it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub header_rules_only: bool,
    /// Whether the value is also put into the path, query and body of requests.
    pub everywhere: bool,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateSecret {
    #[schema(required = true)]
    pub name: String,
    #[schema(required = true)]
    pub value: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Hosts such as `api.example.org` or `*.example.org`, with an optional port. If omitted, empty or `*`, any
    /// host is allowed on port 443. Methods and a path limit the requests, as in `GET example.org/docs/**`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hosts: Option<Vec<String>>,
    /// Also substitute the value in the path, query and body of requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub everywhere: Option<bool>,
}

/// Changes to a secret. Omitted fields stay unchanged.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UpdateSecret {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hosts: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub everywhere: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ListSecretsResponse {
    pub items: Vec<Secret>,
    /// The total across all pages.
    pub total: u64,
    /// `null` on the last page.
    #[schema(required = true)]
    pub next_cursor: Option<String>,
}
