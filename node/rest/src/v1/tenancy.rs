//! Users and organizations, with their access, settings, quotas and audit logs.

pub(crate) mod account;
pub(super) mod api_keys;
pub(crate) mod audit;
pub(super) mod invitations;
pub(super) mod members;
pub(super) mod organizations;
pub(super) mod quotas;
pub(super) mod settings;
pub(super) mod usage;
