//! Commands that are clients of the REST API.

pub mod backup;
mod batch;
mod build_context;
pub(crate) mod checkpoints;
pub(crate) mod domains;
mod egress;
mod exec;
mod forward;
pub(crate) mod images;
pub(crate) mod join_token;
pub(crate) mod keys;
pub(crate) mod login;
pub(crate) mod manual;
pub(crate) mod node_removal;
pub(crate) mod nodes;
pub(crate) mod organizations;
pub(crate) mod regions;
pub(crate) mod resources;
pub(crate) mod rotate;
pub(crate) mod run;
mod sandbox_create;
pub(crate) mod sandboxes;
pub(crate) mod services;
mod ssh;
pub(crate) mod top;
pub(crate) mod users;
pub(crate) mod whoami;
