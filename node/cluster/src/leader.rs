//! Region-level controllers. Most are active only while this node leads the region's Raft group.

pub mod certificate;
pub mod pacing;
pub mod preview_tokens;
pub mod queue;
pub mod region;
mod settings_report;
mod vm_offer;
pub mod warm_pools;
pub mod webhooks;
