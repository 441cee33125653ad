//! Code shared by both API versions: middleware, authentication, request parsing, errors and presentation.

pub(crate) mod auth;
pub(crate) mod base_url;
pub(crate) mod cold_starts;
pub(crate) mod errors;
pub(crate) mod facts;
pub(crate) mod idempotency;
pub(crate) mod input;
mod label_typos;
mod memory_size;
pub(crate) mod middleware;
pub(crate) mod permissions;
pub(crate) mod present;
mod region_hosts;
mod sandbox_token;
pub(crate) mod sdk_compat;
pub(crate) mod strict;
pub(crate) mod template_versions;
pub(crate) mod throttle;
mod unsupported;
pub mod validate;
mod volume_locks;
mod warnings;
