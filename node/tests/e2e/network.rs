//! Tests traffic into, out of and between sandboxes.

pub mod allow_list;
pub mod audits;
pub mod certificate;
pub mod data_path;
pub mod domains;
pub mod egress;
pub mod frameworks;
pub mod links;
pub mod protocols;
mod secret_hosts;
pub mod secrets;
