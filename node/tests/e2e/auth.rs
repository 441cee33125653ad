//! Tests authentication, authorization and multi-tenancy.

pub mod logins;
pub mod organizations;
pub mod ssh_certificates;
