//! Settings for webhook destinations.

use anyhow::Result;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::networks;

/// The allowlist for webhooks and metrics collectors. It must match on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WebhooksConfig {
    /// Private networks in which endpoints are allowed. Any organization owner can make nodes send requests there.
    pub allow: Vec<String>,
}

impl WebhooksConfig {
    pub(super) fn is_unset(&self) -> bool {
        *self == WebhooksConfig::default()
    }

    pub fn networks(&self) -> Result<Vec<IpNet>> {
        networks("webhooks.allow", &self.allow)
    }
}
