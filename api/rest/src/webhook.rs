//! Webhook endpoints, messages and payloads.

use std::collections::BTreeSet;

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::isolation::Isolation;
use atoll_api::webhooks::WebhookEvent;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use crate::{SandboxState, SnapshotState, Timestamp, VolumeState};

/// The dashboard page that manages an organization's webhooks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WebhookAppPortalAccess {
    /// Always empty, because the dashboard uses its normal login.
    pub token: String,
    pub url: String,
}

/// The webhook status of an organization. Webhooks need no initialization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WebhookInitializationStatus {
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    /// The organization's ID, because Atoll does not use Svix.
    #[schema(required)]
    pub svix_application_id: Option<String>,
    #[schema(required)]
    pub last_error: Option<String>,
    pub retry_count: u32,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WebhookEndpoint {
    pub id: Uuid,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub url: String,
    pub description: String,
    /// The events to deliver. An empty list selects all events.
    pub events: BTreeSet<WebhookEvent>,
    pub enabled: bool,
    /// The reason, if the endpoint was disabled automatically.
    #[schema(required)]
    pub disabled_reason: Option<String>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewWebhookEndpoint {
    #[serde(flatten)]
    pub endpoint: WebhookEndpoint,
    /// The signing secret.
    pub secret: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateWebhookEndpoint {
    /// An HTTPS or HTTP URL without credentials.
    #[schema(required = true)]
    pub url: String,
    pub description: String,
    /// The events to deliver. An empty list selects all events.
    pub events: BTreeSet<WebhookEvent>,
    /// Defaults to true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
}

/// Changes to a webhook endpoint. Omitted fields stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct UpdateWebhookEndpoint {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub events: Option<BTreeSet<WebhookEvent>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WebhookSecret {
    pub secret: String,
    /// Until this time, messages are also signed with the previous secret.
    #[schema(required)]
    pub previous_signs_until: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WebhookMessages {
    /// The messages, newest first.
    pub items: Vec<WebhookMessage>,
    /// The total number of events dropped because the queue was full.
    pub dropped: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WebhookMessage {
    /// The value of the `webhook-id` header.
    pub id: String,
    /// The event type, as in the payload.
    pub event: String,
    pub state: WebhookDeliveryState,
    #[schema(value_type = Object)]
    pub payload: serde_json::Value,
    /// One delivery per subscribed endpoint. Empty until the message is first sent.
    pub deliveries: Vec<WebhookDelivery>,
    pub created_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WebhookDelivery {
    pub endpoint_id: Uuid,
    pub state: WebhookDeliveryState,
    /// Null unless the state is `waiting`.
    #[schema(required)]
    pub next_attempt_at: Option<Timestamp>,
    /// The most recent attempts, oldest first.
    pub attempts: Vec<WebhookAttempt>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WebhookDeliveryState {
    /// The first attempt or a retry is pending.
    Waiting,
    Delivered,
    /// Automatic retries have stopped. The message can still be resent manually.
    Failed,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WebhookAttempt {
    pub at: Timestamp,
    pub duration_ms: u64,
    /// Null if there was no response.
    #[schema(required)]
    pub status_code: Option<u16>,
    #[schema(required)]
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ResendWebhookMessage {
    /// Defaults to every endpoint that has not received the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint_id: Option<Uuid>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct WebhookTest {
    /// The ID of the test message in the list of messages.
    pub message_id: String,
}

/// The payload of `sandbox.created`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SandboxCreatedWebhook {
    pub event: WebhookEvent,
    pub timestamp: Timestamp,
    #[schema(value_type = String)]
    pub id: SandboxId,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub state: SandboxState,
    pub sandbox_class: String,
    /// The isolation level at which the sandbox runs. An Atoll extension.
    pub isolation: Isolation,
    pub created_at: Timestamp,
}

/// The payload of `sandbox.state.updated`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SandboxStateUpdatedWebhook {
    pub event: WebhookEvent,
    pub timestamp: Timestamp,
    #[schema(value_type = String)]
    pub id: SandboxId,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub old_state: SandboxState,
    pub new_state: SandboxState,
    /// The isolation level at which the sandbox runs. An Atoll extension, absent after deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// Present if the sandbox is restarting from a restore point because its node was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<crate::Failover>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_termination: Option<crate::SandboxTermination>,
    pub updated_at: Timestamp,
}

/// The payload of `snapshot.created`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotCreatedWebhook {
    pub event: WebhookEvent,
    pub timestamp: Timestamp,
    pub id: Uuid,
    pub name: String,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub state: SnapshotState,
    pub created_at: Timestamp,
}

/// The payload of `snapshot.state.updated`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotStateUpdatedWebhook {
    pub event: WebhookEvent,
    pub timestamp: Timestamp,
    pub id: Uuid,
    pub name: String,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub old_state: SnapshotState,
    pub new_state: SnapshotState,
    pub updated_at: Timestamp,
}

/// The payload of `snapshot.removed`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotRemovedWebhook {
    pub event: WebhookEvent,
    pub timestamp: Timestamp,
    pub id: Uuid,
    pub name: String,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub removed_at: Timestamp,
}

/// The payload of `volume.created`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeCreatedWebhook {
    pub event: WebhookEvent,
    pub timestamp: Timestamp,
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub name: String,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub state: VolumeState,
    pub created_at: Timestamp,
}

/// The payload of `volume.state.updated`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeStateUpdatedWebhook {
    pub event: WebhookEvent,
    pub timestamp: Timestamp,
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub name: String,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub old_state: VolumeState,
    pub new_state: VolumeState,
    /// Present if the volume is restarting from a restore point because its node was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<crate::Failover>,
    pub updated_at: Timestamp,
}
