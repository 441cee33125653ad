//! What a node does for its region, most of it only while it leads the region's Raft group.

pub mod certificate;
pub mod preview_tokens;
pub mod queue;
pub mod refill;
pub mod region;
pub mod webhooks;
