//! Warm pools of pre-started sandboxes.

use std::collections::BTreeMap;

use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WarmPool {
    pub id: uuid::Uuid,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    /// The snapshot's name.
    pub snapshot: String,
    /// The region.
    pub target: String,
    /// The target number of ready sandboxes.
    pub pool: u32,
    /// The current number of ready sandboxes.
    pub current_size: u32,
    pub cpu: u32,
    /// GiB.
    pub mem: u32,
    /// GiB.
    pub disk: u32,
    pub os_user: String,
    pub env: BTreeMap<String, String>,
    /// Why the pool is below its target size, if known.
    pub error_reason: Option<String>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

/// A request to create a warm pool. Whole numbers may be written as floats, as some clients do.
#[derive(Debug, Clone, PartialEq, Deserialize, ToSchema)]
pub struct CreateWarmPool {
    /// The snapshot's ID or name. The pool serves create requests that use the snapshot's default resources,
    /// regardless of environment, user, labels and name.
    pub snapshot: String,
    pub pool: f64,
    /// The region. Defaults to the region of the receiving node.
    pub target: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Deserialize, ToSchema)]
pub struct UpdateWarmPool {
    /// 0 drains the pool.
    pub pool: f64,
}
