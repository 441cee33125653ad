//! Metrics, traces, the access log and the audit log.

pub mod access_log;
pub mod audit;
pub mod metrics;
pub mod request_info;
pub mod span;
