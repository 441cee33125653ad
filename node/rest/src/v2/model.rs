//! Request and response bodies of API v2. Request fields are permissive and optional, so that handlers can
//! report precise errors.

use std::collections::BTreeMap;

use atoll_api::ids::SandboxId;
use atoll_api::isolation::Isolation;
use atoll_api_rest::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateSandbox {
    /// The image's name or ID. Defaults to the cluster's default image.
    pub image: Option<String>,
    pub name: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub env: Option<BTreeMap<String, String>>,
    /// The number of cores. One core is two CPUs.
    pub cpu: Option<f64>,
    /// If greater than `cpu`, this many cores are allocated and reserved.
    pub cores_max: Option<f64>,
    pub memory_mib: Option<i64>,
    pub memory_max_mib: Option<i64>,
    pub disk_mib: Option<i64>,
    pub disk_max_mib: Option<i64>,
    /// Ignored. Every sandbox can be stopped, paused and forked.
    pub persistent: Option<bool>,
    /// Not supported.
    pub spot: Option<bool>,
    /// Not supported.
    pub kvm: Option<bool>,
    pub user: Option<String>,
    /// Has no effect, because every port is reachable with a token. Only TCP is accepted.
    pub ports: Option<Vec<PortMapping>>,
    pub volumes: Option<Vec<VolumeMount>>,
    pub secrets: Option<Vec<SecretAttachment>>,
    pub network_policy: Option<NetworkRequest>,
    pub lifecycle_policy: Option<LifecycleRequest>,
    /// Not supported. Start the desktop after creating the sandbox.
    #[schema(value_type = Option<Object>)]
    pub desktop: Option<Value>,
    pub cpu_arch: Option<String>,
    /// Not supported.
    pub cpu_type: Option<String>,
    pub region_id: Option<String>,
    /// Ignored. The request returns when the sandbox is running or has failed, or after 30 s.
    pub wait_seconds: Option<i64>,
    /// Ignored.
    pub create_timeout_seconds: Option<i64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PortMapping {
    pub port: u16,
    pub proto: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VolumeMount {
    /// The volume's name or ID.
    pub volume: String,
    pub mount_path: String,
    pub subpath: Option<String>,
    /// Mounts the volume read-only.
    pub read_only: Option<bool>,
}

/// A secret's name, optionally with an environment variable. The variable defaults to the secret's name.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum SecretAttachment {
    Name(String),
    Binding { name: String, env: Option<String> },
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = LifecycleWish)]
pub struct LifecycleRequest {
    pub timeout_seconds: Option<i64>,
    pub on_timeout: Option<String>,
    /// -1 disables the idle timeout.
    pub idle_expiry_seconds: Option<i64>,
    pub on_idle_timeout: Option<String>,
    pub wake_on_request: Option<bool>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = NetworkWish)]
pub struct NetworkRequest {
    pub block_all: Option<bool>,
    pub allow_cidrs: Option<Vec<String>>,
    pub allow_domains: Option<Vec<String>>,
    pub outbound_proxy: Option<OutboundProxy>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct OutboundProxy {
    pub url: String,
    /// Not supported. Put the credentials in the URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_secret: Option<String>,
    /// Not supported. Programs can bypass the proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transparent_tcp: Option<bool>,
    /// Not supported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<bool>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Created {
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub name: String,
    pub status: &'static str,
    pub toolbox_proxy_url: String,
    /// The maximum time that a create request waits for the sandbox.
    pub wait_cap_seconds: u64,
    /// Grants access to the sandbox's toolbox and ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_token_expires_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<Reference>,
    pub lifecycle_policy: LifecyclePolicy,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Reference {
    pub id: String,
    pub name: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct LifecyclePolicy {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_timeout: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_expiry_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_idle_timeout: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout_at: Option<Timestamp>,
    pub last_activity_at: Timestamp,
    pub wake_on_request: bool,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Sandbox {
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub name: String,
    pub status: &'static str,
    pub class: &'static str,
    /// The isolation level at which the sandbox runs. An Atoll extension.
    pub isolation: Isolation,
    pub region_id: String,
    /// The number of cores. One core is two CPUs.
    pub cpu: f64,
    pub cores_max: f64,
    pub memory_mib: u64,
    pub memory_max_mib: u64,
    pub disk_mib: u64,
    pub disk_max_mib: u64,
    /// Always empty, because nodes proxy all ports.
    pub port_map: Vec<u16>,
    pub labels: BTreeMap<String, String>,
    pub persistent: bool,
    pub spot: bool,
    pub kvm: bool,
    pub user: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<Reference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_build_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// True while the sandbox is running but its daemon does not respond. Stop and start the sandbox to recover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unresponsive: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_termination: Option<atoll_api_rest::SandboxTermination>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub forked_from: Option<SandboxId>,
    pub lifecycle_policy: LifecyclePolicy,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub last_activity_at: Timestamp,
    pub toolbox_proxy_url: String,
    pub ssh_gateway_host: String,
    pub ssh_gateway_port: u16,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SandboxPage {
    pub sandboxes: Vec<Sandbox>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    /// The number of sandboxes on this page. It is a lower bound on the total if `total_relation` is `gte`.
    pub total: u64,
    pub total_relation: &'static str,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SandboxList {
    /// Sandboxes that do not exist are omitted.
    pub sandboxes: Vec<Sandbox>,
}

/// The ID and current status of the resource that a request affected.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Operation {
    pub id: String,
    pub status: &'static str,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct ForkSandbox {
    pub name: Option<String>,
    /// Whether the fork resumes this sandbox's processes instead of starting from its files only. This
    /// requires gVisor, where it is the default. On other runtimes, `true` is rejected.
    pub memory: Option<bool>,
    /// The fork's region. Defaults to the parent's. A fork into another region copies only files.
    pub target: Option<String>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Forked {
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub status: &'static str,
    #[schema(value_type = String)]
    pub forked_from: SandboxId,
    pub toolbox_proxy_url: String,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct SetLabels {
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Labels {
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CaptureImage {
    pub name: Option<String>,
    /// Not supported. Delete the image when it is no longer needed.
    pub idle_expiry_seconds: Option<i64>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct LifecycleOf {
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub lifecycle_policy: LifecyclePolicy,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct NetworkPolicy {
    pub desired: NetworkRules,
    /// Changes whenever the rules change.
    pub desired_revision: u32,
    pub applied: NetworkRules,
    pub applied_revision: u32,
    pub status: &'static str,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct NetworkRules {
    pub version: u32,
    pub block_all: bool,
    pub allow_cidrs: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_domains: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound_proxy: Option<OutboundProxy>,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct GrantAccess {
    /// Any of `toolbox`, `toolbox:exec`, `toolbox:fs`, `toolbox:git`, `desktop`, `sandbox:stop`,
    /// `sandbox:pause` and `sandbox:delete`. Defaults to all of these that the caller's key permits. `ssh`
    /// must be requested on its own.
    pub operations: Option<Vec<String>>,
    /// Up to 128 ports. Defaults to all ports that Atoll does not reserve.
    pub ports: Option<Vec<u16>>,
    /// At most one day. Defaults to one hour.
    pub ttl_seconds: Option<i64>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct AccessToken {
    pub access_token: String,
    pub token_type: &'static str,
    pub expires_at: Timestamp,
    pub operations: Vec<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<u16>>,
}

#[derive(Debug, Clone, Deserialize, ToSchema)]
pub struct SignFile {
    /// `GET` to download, or `POST` to upload.
    pub method: String,
    pub path: String,
    pub expires_at: Timestamp,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SignedFile {
    pub signature: String,
    pub expires_at: Timestamp,
    pub method: String,
    pub path: String,
    pub url: String,
}

#[derive(Debug, Clone, Deserialize, ToSchema)]
pub struct SetPort {
    pub public: bool,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Port {
    pub port: u16,
    pub public: bool,
    pub url: String,
    pub created_at: Timestamp,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct PortPage {
    pub ports: Vec<Port>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Preview {
    pub url: String,
    pub token: String,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct SignPreview {
    /// Defaults to 60.
    pub expires_in_seconds: Option<i64>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SignedPreview {
    pub url: String,
    pub token: String,
    pub expires_at: Timestamp,
}

/// A request to create an image. Set exactly one of `source`, `dockerfile` and `context_upload_id`.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateImage {
    pub source: Option<ImageSource>,
    pub dockerfile: Option<String>,
    /// The ID of an uploaded build context that contains the Dockerfile.
    pub context_upload_id: Option<String>,
    pub name: Option<String>,
    pub region_id: Option<String>,
    pub cpu_arch: Option<String>,
    /// Ignored. Anonymous images are removed when they are no longer in use.
    pub idle_expiry_seconds: Option<i64>,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateBuildContext {
    /// The Dockerfile's path in the archive. Defaults to `Dockerfile`.
    pub dockerfile: Option<String>,
    pub bytes: Option<u64>,
    pub sha256: Option<String>,
    /// The region for the build. All regions share the same storage.
    pub region_id: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CompleteBuildContext {
    pub region_id: Option<String>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct BuildContext {
    pub id: String,
    pub region_id: String,
    /// `uploading` or `ready`.
    pub state: &'static str,
    pub bytes: u64,
    pub sha256: String,
    pub dockerfile: String,
    pub parts: Vec<ContextPart>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ContextPart {
    pub part_number: u32,
    pub bytes: u64,
    /// A presigned URL for uploading the part with `PUT`.
    pub url: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ImageSource {
    /// Must be `registry`.
    pub r#type: String,
    pub r#ref: Option<String>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Image {
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    pub anonymous: bool,
    pub class: &'static str,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub default: bool,
    pub deprecated: bool,
    pub format_outdated: bool,
    pub format_version: u32,
    pub origin: &'static str,
    pub platform: bool,
    pub region_id: String,
    pub region_ids: Vec<String>,
    pub retention: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub source: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    pub disk_mib: u64,
    pub cursor: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ImagePage {
    pub images: Vec<Image>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    pub total: u64,
    pub total_relation: &'static str,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateSnapshot {
    pub name: String,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateFromSnapshot {
    /// The snapshot's name or ID.
    pub snapshot: String,
    pub name: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub lifecycle_policy: Option<LifecycleRequest>,
    /// Has no effect, because every port is reachable with a token. Only TCP is accepted.
    pub ports: Option<Vec<PortMapping>>,
    pub region_id: Option<String>,
    /// Ignored. The request returns when the sandbox is running or has failed, or after 30 s.
    pub wait_seconds: Option<i64>,
    /// Ignored.
    pub create_timeout_seconds: Option<i64>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Snapshot {
    pub id: String,
    pub name: String,
    pub status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    pub class: &'static str,
    /// `full` if the snapshot includes memory, and `disk` otherwise.
    pub kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub sandbox_id: Option<SandboxId>,
    pub region_id: String,
    pub region_ids: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub cursor: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SnapshotPage {
    pub snapshots: Vec<Snapshot>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    pub total: u64,
    pub total_relation: &'static str,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct EventTicket {
    pub ticket: String,
    pub expires_in_ms: u64,
    pub subprotocol: &'static str,
}

#[derive(Debug, Clone, Deserialize, ToSchema)]
pub struct NameImage {
    pub name: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ImageBuild {
    pub id: String,
    pub image_id: String,
    pub status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Always `off`: builds are not billed.
    pub charge_status: &'static str,
    pub cpu: f64,
    pub memory_mib: u32,
    pub region_id: String,
    pub created_at: Timestamp,
    pub started_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Timestamp>,
    pub updated_at: Timestamp,
    pub duration_seconds: u64,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ImageBuildPage {
    pub image_builds: Vec<ImageBuild>,
}

#[derive(Debug, Clone, Deserialize, ToSchema)]
pub struct CreateVolume {
    pub name: String,
    /// `disk` or `bucket`.
    pub r#type: Option<String>,
    pub size_gib: Option<i64>,
    /// An existing bucket to mount as the volume.
    pub bucket: Option<BucketOptions>,
}

#[derive(Debug, Clone, Deserialize, ToSchema)]
pub struct BucketOptions {
    pub name: String,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub prefix: Option<String>,
    pub credentials: Option<BucketCredentials>,
}

/// The names of the secrets that hold the bucket's credentials.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
pub struct BucketCredentials {
    pub access_key_secret: Option<String>,
    pub secret_key_secret: Option<String>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Volume {
    pub id: String,
    pub name: String,
    pub r#type: &'static str,
    pub status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    pub size_gib: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub cursor: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct VolumePage {
    pub volumes: Vec<Volume>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    pub total: u64,
    pub total_relation: &'static str,
}

#[derive(Debug, Clone, Deserialize, ToSchema)]
pub struct PutSecret {
    pub value: String,
    pub allowed_domains: Option<Vec<String>>,
    pub description: Option<String>,
}

/// A secret, without its value.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Secret {
    pub name: String,
    /// Always `value`.
    pub kind: &'static str,
    pub description: String,
    pub allowed_domains: Vec<String>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub cursor: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SecretPage {
    pub secrets: Vec<Secret>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    pub total: u64,
    pub total_relation: &'static str,
}

#[derive(Debug, Clone, Deserialize, ToSchema)]
pub struct SetSandboxSecrets {
    pub secrets: Vec<SecretAttachment>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SandboxSecrets {
    pub secrets: Vec<String>,
    pub bindings: Vec<SecretBinding>,
    pub desired_revision: u32,
    pub applied_revision: u32,
    pub status: &'static str,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SecretBinding {
    pub name: String,
    pub env: String,
}

#[derive(Debug, Clone, Deserialize, ToSchema)]
pub struct PutRegistry {
    pub username: String,
    /// `basic`, `ghcr` or `gcr`. All kinds use a username and password.
    pub kind: Option<String>,
    /// Required when adding a registry.
    pub password: Option<String>,
    pub description: Option<String>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Registry {
    pub host: String,
    pub username: String,
    pub kind: &'static str,
    pub description: String,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RegistryPage {
    pub registries: Vec<Registry>,
}

/// The API key that authenticated the request, without its secret value.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct CurrentKey {
    pub id: String,
    pub name: String,
    pub key_prefix: &'static str,
    pub project_id: String,
    pub project_permissions: Vec<&'static str>,
    pub created_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    pub sync_to_v0: bool,
    pub context: KeyContext,
}

/// An OAuth 2.0 token exchange request (RFC 8693).
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct ExchangeToken {
    pub grant_type: String,
    /// An ID token from the identity provider.
    pub subject_token: String,
    pub subject_token_type: String,
    /// The ID of the organization to scope the token to.
    pub project_id: String,
    /// Only `daytona:api` is supported.
    pub audience: Option<String>,
    /// Not supported.
    pub resource: Option<String>,
    /// Not supported.
    pub scope: Option<String>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ExchangedToken {
    pub access_token: String,
    /// The remaining lifetime in seconds.
    pub expires_in: u64,
    pub token_type: &'static str,
    pub issued_token_type: &'static str,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct KeyContext {
    pub org_id: String,
    pub org_name: String,
    pub project_name: String,
}
