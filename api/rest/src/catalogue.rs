//! Snapshots, image registries and regions.

use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{CreateBuildInfo, Timestamp};

/// The progress of warming a snapshot on the nodes of a region.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotWarming {
    /// The number of nodes that have the whole image.
    pub ready: u32,
    /// The number of nodes that are still fetching the image.
    pub pending: u32,
    pub failures: Vec<WarmingFailure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WarmingFailure {
    pub runner_id: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotDto {
    pub id: uuid::Uuid,
    /// The owner. Absent if all organizations share the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub organization_id: Option<OrganizationId>,
    /// Whether the snapshot is available to all organizations.
    pub general: bool,
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_name: Option<String>,
    pub state: SnapshotState,
    /// The stored size of the layers in GiB. Null if unknown.
    #[schema(required = true)]
    pub size: Option<f64>,
    #[schema(required = true)]
    pub entrypoint: Option<Vec<String>>,
    pub cpu: u32,
    pub gpu: u32,
    /// GiB.
    pub mem: u32,
    /// GiB.
    pub disk: u32,
    #[schema(required = true)]
    pub error_reason: Option<String>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The last use, to the hour.
    #[schema(required = true)]
    pub last_used_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build_info: Option<BuildInfo>,
    /// Absent if the snapshot is available in every region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region_ids: Option<Vec<String>>,
    /// The reachable regions that store a complete copy. Present only with `locate=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_in: Option<Vec<String>>,
    /// The node that prepared the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_runner_id: Option<String>,
    /// The image reference, pinned to a digest. Absent until the digest is known.
    #[serde(default, rename = "ref", skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    #[schema(required = true)]
    pub source_sandbox_id: Option<String>,
    pub sandbox_class: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotState {
    Pending,
    Pulling,
    Building,
    Snapshotting,
    Active,
    Inactive,
    Error,
    BuildFailed,
    Removing,
}

/// The inputs of an image build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BuildInfo {
    pub dockerfile_content: String,
    pub context_hashes: Vec<String>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The image reference, pinned to a digest. Empty until the build finishes.
    pub snapshot_ref: String,
}

/// The URL of a build log. Add `?follow=true` to stream it until the build finishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildLogsUrl {
    pub url: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PaginatedSnapshots {
    pub items: Vec<SnapshotDto>,
    pub total: u64,
    /// The page number, starting at 1.
    pub page: u64,
    pub total_pages: u64,
}

/// Temporary credentials for pushing images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RegistryPushAccessDto {
    pub username: String,
    pub secret: String,
    /// The `host:port` prefix of image names.
    pub registry_url: String,
    pub registry_id: String,
    /// The path between the registry host and the image name.
    pub project: String,
    pub expires_at: Timestamp,
}

/// A request to create a snapshot from an image or a Dockerfile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateSnapshot {
    #[schema(required = true)]
    pub name: String,
    /// An image with a fixed tag or a digest. `latest` is rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_name: Option<String>,
    /// Defaults to the image's entrypoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// Whole CPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<i64>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu: Option<i64>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<String>>)]
    pub gpu_type: Option<serde_json::Value>,
    /// GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<i64>,
    /// GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_info: Option<CreateBuildInfo>,
    /// Restricts the snapshot to one region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region_id: Option<String>,
    /// `container`, or `linux-vm` to run sandboxes on gVisor, or in virtual machines if the operator has chosen that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sandbox_class: Option<String>,
}

/// An organization's image registry. The password is never returned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DockerRegistry {
    pub id: uuid::Uuid,
    pub name: String,
    pub url: String,
    pub username: String,
    pub project: String,
    pub registry_type: RegistryType,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RegistryType {
    Organization,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateDockerRegistry {
    #[schema(required = true)]
    pub name: String,
    #[schema(required = true)]
    pub url: String,
    #[schema(required = true)]
    pub username: String,
    #[schema(required = true)]
    pub password: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UpdateDockerRegistry {
    #[schema(required = true)]
    pub name: String,
    #[schema(required = true)]
    pub url: String,
    #[schema(required = true)]
    pub username: String,
    /// If omitted, the stored password is kept, provided that the URL is unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Region {
    /// The region's name, as used in `target`.
    pub id: String,
    pub name: String,
    pub region_type: RegionType,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RegionType {
    Shared,
}
