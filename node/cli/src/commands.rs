//! Commands that are clients of the REST API.

#[cfg(feature = "node")]
pub mod backup;
mod batch;
mod build_context;
pub(crate) mod checkpoints;
pub(crate) mod cluster;
pub(crate) mod domains;
mod egress;
pub(crate) mod env;
#[cfg(feature = "node")]
pub(crate) mod images;
pub(crate) mod keys;
pub(crate) mod login;
pub(crate) mod manual;
pub(crate) mod organizations;
pub(crate) mod request;
pub(crate) mod rule_sets;
mod sandbox_create;
pub(crate) mod sandboxes;
pub(crate) mod secrets;
pub(crate) mod services;
pub(crate) mod snapshots;
pub(crate) mod users;
pub(crate) mod volumes;
pub(crate) mod whoami;
