//! How much each organization may ask for.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

/// How many API requests of each organization this node answers in a minute; further ones get 429. What goes into sandboxes does not count: toolbox,
/// previews and SSH. Default: no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RateLimits {
    /// All of them.
    pub authenticated: Option<NonZeroU32>,
    /// Creates and forks of sandboxes.
    pub sandbox_create: Option<NonZeroU32>,
    /// Those that start, stop, pause, resize, archive or delete a sandbox.
    pub sandbox_lifecycle: Option<NonZeroU32>,
    /// Lists of sandboxes.
    pub sandbox_list: Option<NonZeroU32>,
    /// Requests without a credential, or to a route that needs none, from one address, or one IPv6 network of 64 bits. Health checks don't count.
    pub anonymous: Option<NonZeroU32>,
    /// Requests from one address whose credential is refused. A valid one is never held up by that.
    pub failed_auth: Option<NonZeroU32>,
}

impl RateLimits {
    pub fn is_unset(&self) -> bool {
        *self == RateLimits::default()
    }
}
