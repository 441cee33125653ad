//! The cluster-wide settings, an Atoll extension.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A setting that the cluster can store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterSetting {
    /// A dotted key, such as `login.issuer`.
    pub key: String,
    /// The value on the node that responds. A secret appears as `(set)`.
    pub value: Option<String>,
    /// Whether the cluster decides the value. Otherwise, each node's configuration does.
    pub stored: bool,
}

/// An atomic change of the cluster-wide settings.
#[derive(Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateClusterConfig {
    /// The new values by key. Each is a string, such as `8000`, `true` or `a.example,b.example`.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// The keys and tables to remove first.
    #[serde(default)]
    pub unset: Vec<String>,
}
