//! Failovers and replication.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// A restart on another node. Changes made after `checkpointCreatedAt` are lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Failover {
    pub at: Timestamp,
    /// The image of the checkpoint that the sandbox restarted from.
    pub checkpoint: String,
    pub checkpoint_created_at: Timestamp,
}
