//! The bodies of the v2 interface. Fields of requests are wide and optional, so that the handlers can say themselves what is wrong.

use std::collections::BTreeMap;

use atoll_api::ids::SandboxId;
use atoll_api_rest::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateSandbox {
    /// Name or id of an image; the default image when left out.
    pub image: Option<String>,
    pub name: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub env: Option<BTreeMap<String, String>>,
    /// Cores, each of two CPUs.
    pub cpu: Option<f64>,
    /// What the sandbox gets and has reserved, if it is more than `cpu`.
    pub cores_max: Option<f64>,
    pub memory_mib: Option<i64>,
    pub memory_max_mib: Option<i64>,
    pub disk_mib: Option<i64>,
    pub disk_max_mib: Option<i64>,
    /// Accepted: every sandbox can be stopped, paused and forked.
    pub persistent: Option<bool>,
    /// Not supported.
    pub spot: Option<bool>,
    /// Not supported.
    pub kvm: Option<bool>,
    pub user: Option<String>,
    /// Accepted: every port can be reached with a token.
    pub ports: Option<Vec<PortMapping>>,
    pub volumes: Option<Vec<VolumeMount>>,
    pub secrets: Option<Vec<SecretAttachment>>,
    pub network_policy: Option<NetworkRequest>,
    pub lifecycle_policy: Option<LifecycleRequest>,
    /// Not supported: start the desktop in the sandbox.
    #[schema(value_type = Option<Object>)]
    pub desktop: Option<Value>,
    pub cpu_arch: Option<String>,
    /// Not supported.
    pub cpu_type: Option<String>,
    pub region_id: Option<String>,
    /// Accepted: the answer comes when the sandbox runs or has failed, or after 30 s.
    pub wait_seconds: Option<i64>,
    /// Accepted.
    pub create_timeout_seconds: Option<i64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PortMapping {
    pub port: u16,
    pub proto: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VolumeMount {
    /// Name or id.
    pub volume: String,
    pub mount_path: String,
    pub subpath: Option<String>,
    /// Not supported.
    pub read_only: Option<bool>,
}

/// A secret's name, which is also the variable, or both.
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
    /// −1: never.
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
    /// Not supported: they belong into the URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_secret: Option<String>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Created {
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub name: String,
    pub status: &'static str,
    pub toolbox_proxy_url: String,
    /// For how long this answer is held at most.
    pub wait_cap_seconds: u64,
    /// Opens the sandbox's toolbox and ports.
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
    pub region_id: String,
    /// Cores, each of two CPUs.
    pub cpu: f64,
    pub cores_max: f64,
    pub memory_mib: u64,
    pub memory_max_mib: u64,
    pub disk_mib: u64,
    pub disk_max_mib: u64,
    /// Always empty: ports are reached through the nodes.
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
    /// Of the pages so far and this one, if more follow.
    pub total: u64,
    pub total_relation: &'static str,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SandboxList {
    /// Without those that do not exist.
    pub sandboxes: Vec<Sandbox>,
}

/// What is being done, and to what.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Operation {
    pub id: String,
    pub status: &'static str,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct ForkSandbox {
    pub name: Option<String>,
    /// Whether it goes on with the programs of this sandbox, or starts anew from its files. Left out: it goes on where that is possible, which is on
    /// gVisor. With `true` it is refused elsewhere.
    pub memory: Option<bool>,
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
    /// Not supported: delete the image when it is no longer needed.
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
    /// Changes whenever the rules do.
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
    /// `toolbox`, `toolbox:exec`, `toolbox:fs`, `toolbox:git`, `desktop`, `sandbox:stop`, `sandbox:pause` or `sandbox:delete`; when left out,
    /// all that the caller's own key may do. Or `ssh` alone.
    pub operations: Option<Vec<String>>,
    /// At most 128; all when left out.
    pub ports: Option<Vec<u16>>,
    /// At most a day; an hour when left out.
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
    /// GET: download, POST: upload.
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
    /// 60 when left out.
    pub expires_in_seconds: Option<i64>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SignedPreview {
    pub url: String,
    pub token: String,
    pub expires_at: Timestamp,
}

/// Exactly one of `source`, `dockerfile` and `context_upload_id`.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateImage {
    pub source: Option<ImageSource>,
    pub dockerfile: Option<String>,
    /// Of a build context, which has the Dockerfile in it.
    pub context_upload_id: Option<String>,
    pub name: Option<String>,
    pub region_id: Option<String>,
    pub cpu_arch: Option<String>,
    /// Accepted, and changes nothing: images without a name are removed when nothing needs them.
    pub idle_expiry_seconds: Option<i64>,
}

#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateBuildContext {
    /// Its path within the tar; `Dockerfile` when left out.
    pub dockerfile: Option<String>,
    pub bytes: Option<u64>,
    pub sha256: Option<String>,
    /// Where it will be built. All regions have one storage.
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
    /// Takes the bytes by PUT, without any other credential.
    pub url: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ImageSource {
    /// `registry`.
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
    /// Name or id.
    pub snapshot: String,
    pub name: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub lifecycle_policy: Option<LifecycleRequest>,
    /// Accepted: every port can be reached with a token.
    pub ports: Option<Vec<PortMapping>>,
    pub region_id: Option<String>,
    /// Accepted: the answer comes when the sandbox runs or has failed, or after 30 s.
    pub wait_seconds: Option<i64>,
    /// Accepted.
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
    /// `full`, or `disk` if it has no memory.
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
    /// Your own, to be mounted like a disk.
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

/// Names of secrets.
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

/// Never with its value.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Secret {
    pub name: String,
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
    /// `basic`, `ghcr` or `gcr`: a user and a password.
    pub kind: Option<String>,
    /// Required for a new one.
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

/// The key that the request was made with, never its text.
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

/// As RFC 8693 has it.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(default)]
pub struct ExchangeToken {
    pub grant_type: String,
    /// What the provider of logins has signed.
    pub subject_token: String,
    pub subject_token_type: String,
    /// The organization to act for.
    pub project_id: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ExchangedToken {
    pub access_token: String,
    /// In seconds.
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
