//! Commands that administer the cluster, its regions and its nodes.

#[cfg(feature = "node")]
pub(crate) mod check;
#[cfg(feature = "node")]
pub(crate) mod config;
#[cfg(feature = "node")]
pub(crate) mod credentials;
#[cfg(feature = "node")]
pub(crate) mod domain;
#[cfg(feature = "node")]
pub(crate) mod isolation;
#[cfg(feature = "node")]
pub(crate) mod join_token;
pub(crate) mod login_command;
#[cfg(feature = "node")]
pub(crate) mod node_removal;
pub(crate) mod nodes;
mod object_lists;
pub(crate) mod regions;
pub(crate) mod releases;
#[cfg(feature = "node")]
pub(crate) mod rotate;
