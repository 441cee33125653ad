//! A sandbox's lifecycle, settings and access tokens.

pub(super) mod build;
pub(super) mod conditional;
pub(super) mod idle_policy;
pub(super) mod lifecycle;
pub(super) mod reserved_names;
pub(super) mod resize;
pub(super) mod services;
pub(super) mod stage;
pub(super) mod termination;
pub(super) mod timeout;
pub(super) mod tokens;
