//! Commands that administer the cluster, its regions and its nodes.

pub(crate) mod check;
pub(crate) mod domain;
pub(crate) mod isolation;
pub(crate) mod join_token;
pub(crate) mod login_command;
pub(crate) mod node_removal;
pub(crate) mod nodes;
mod object_lists;
pub(crate) mod regions;
pub(crate) mod rotate;
