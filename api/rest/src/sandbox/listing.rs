//! Pages of sandbox lists.

use std::collections::BTreeMap;

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::isolation::Isolation;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Sandbox, SandboxDesiredState, SandboxState};
use crate::Timestamp;

/// A sandbox summary for list responses. Omits the environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SandboxListItem {
    #[schema(value_type = String)]
    pub id: SandboxId,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub name: String,
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runner_id: Option<String>,
    /// Minutes. Present while the sandbox is queued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_timeout: Option<u32>,
    pub sandbox_class: String,
    /// The isolation level at which the sandbox runs. An Atoll extension.
    pub isolation: Isolation,
    pub state: SandboxState,
    pub desired_state: SandboxDesiredState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    pub user: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_reason: Option<String>,
    /// True while the sandbox is running but its daemon does not respond. Stop and start the sandbox to recover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unresponsive: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_termination: Option<crate::SandboxTermination>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recoverable: Option<bool>,
    /// The warm pool that the sandbox was claimed from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_pool_id: Option<uuid::Uuid>,
    pub public: bool,
    pub network_block_all: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_allow_list: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain_allow_list: Option<String>,
    pub cpu: u32,
    pub gpu: u32,
    pub memory: u32,
    pub disk: u32,
    pub labels: BTreeMap<String, String>,
    pub backup_state: String,
    pub auto_stop_interval: u32,
    pub auto_pause_interval: u32,
    pub auto_archive_interval: u32,
    pub auto_delete_interval: i32,
    /// When the sandbox's TTL expires. Absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_destroy_at: Option<Timestamp>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub last_activity_at: Timestamp,
    pub toolbox_proxy_url: String,
}

impl From<Sandbox> for SandboxListItem {
    fn from(sandbox: Sandbox) -> Self {
        let Sandbox {
            id,
            organization_id,
            name,
            snapshot,
            user,
            env: _,
            labels,
            public,
            network_block_all,
            network_allow_list,
            domain_allow_list,
            outbound_proxy_url: _,
            kvm: _,
            target,
            cpu,
            gpu,
            memory,
            disk,
            state,
            desired_state,
            error_reason,
            error_cause: _,
            unresponsive,
            last_termination,
            recoverable,
            warm_pool_id,
            backup_state,
            backup_created_at: _,
            backup_copies: _,
            backup_bytes: _,
            backup_error_reason: _,
            last_failover: _,
            parent_id: _,
            linked_sandbox_id: _,
            volumes: _,
            build_info: _,
            auto_stop_interval,
            auto_pause_interval,
            auto_archive_interval,
            auto_delete_interval,
            auto_destroy_at,
            created_at,
            updated_at,
            last_activity_at,
            sandbox_class,
            isolation,
            runner_id,
            queue_timeout,
            queue_timed_out_at: _,
            awake_reason: _,
            toolbox_proxy_url,
        } = sandbox;
        SandboxListItem {
            id,
            organization_id,
            name,
            target,
            runner_id,
            queue_timeout,
            sandbox_class,
            isolation,
            state,
            desired_state,
            snapshot,
            user,
            error_reason,
            unresponsive,
            last_termination,
            recoverable,
            warm_pool_id,
            public,
            network_block_all,
            network_allow_list,
            domain_allow_list,
            cpu,
            gpu,
            memory,
            disk,
            labels,
            backup_state,
            auto_stop_interval,
            auto_pause_interval,
            auto_archive_interval,
            auto_delete_interval,
            auto_destroy_at,
            created_at,
            updated_at,
            last_activity_at,
            toolbox_proxy_url,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ListSandboxesResponse {
    pub items: Vec<SandboxListItem>,
    /// Null on the last page.
    #[schema(required = true)]
    pub next_cursor: Option<String>,
}

/// A numbered page, for clients that predate cursors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PaginatedSandboxes {
    pub items: Vec<Sandbox>,
    pub total: u64,
    pub page: u64,
    pub total_pages: u64,
}
