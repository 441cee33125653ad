//! Settings for API rate limits.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

/// API requests per minute for each organization on this node. Excess requests receive 429. Toolbox, preview and SSH
/// traffic is exempt. Default: unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RateLimits {
    /// All authenticated requests.
    pub authenticated: Option<NonZeroU32>,
    /// Requests that create or fork a sandbox.
    pub sandbox_create: Option<NonZeroU32>,
    /// Requests that start, stop, pause, resize, archive or delete a sandbox.
    pub sandbox_lifecycle: Option<NonZeroU32>,
    /// Requests that list sandboxes.
    pub sandbox_list: Option<NonZeroU32>,
    /// Requests without a credential or to public routes, per IPv4 address or IPv6 /64. Health checks are exempt.
    pub anonymous: Option<NonZeroU32>,
    /// Requests with an invalid credential, per address. This limit never blocks a valid credential.
    pub failed_auth: Option<NonZeroU32>,
}

impl RateLimits {
    pub fn is_unset(&self) -> bool {
        *self == RateLimits::default()
    }
}
