//! Converts events to the webhook payloads of the public API.

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::webhooks::WebhookEvent;
use atoll_api_rest::{
    BuildProgress, SandboxCreatedWebhook, SandboxState, SandboxStateUpdatedWebhook, SnapshotCreatedWebhook,
    SnapshotRemovedWebhook, SnapshotState, SnapshotStateUpdatedWebhook, Timestamp, VolumeCreatedWebhook,
    VolumeState, VolumeStateUpdatedWebhook,
};
use atoll_consensus::state::outbox::{Event, Message, SandboxChange, SnapshotChange};
use atoll_consensus::state::region::Stage;
use serde::Serialize;
use serde_json::{Value, json};

use crate::public_state::{public_failover, state_at, volume_state};
use crate::volume_names::strip_volume_prefix;

/// The event name of test messages.
pub const TEST: &str = "webhook.test";

#[derive(Debug, Clone, PartialEq)]
pub struct Payload {
    /// `None` for a test message.
    pub event: Option<WebhookEvent>,
    pub body: Value,
}

impl Payload {
    /// Builds a message's payload. Returns `None` if the change is not visible in the public API.
    pub fn from_message(organization_id: OrganizationId, message: &Message) -> Option<Payload> {
        let (at, organization) = (Timestamp(message.at_ms), organization_id);
        match &message.event {
            Event::Sandbox(change) => match &change.volume {
                None => sandbox(organization, at, change),
                Some(name) => {
                    let state = |stage: &Stage| volume_state(stage.desired, &stage.phase);
                    let volume = Volume {
                        id: change.sandbox_id,
                        name: strip_volume_prefix(name).to_owned(),
                        created_at: Timestamp(change.created_at_ms),
                        before: change.before.as_ref().map(state),
                        after: change.after.as_ref().map_or(VolumeState::Deleted, state),
                        failover: change.failover.as_deref().map(public_failover),
                    };
                    volume.payload(organization, at)
                }
            },
            Event::Snapshot(change) => snapshot(organization, at, change),
            Event::Bucket(change) => {
                let (before, after) = match change.exists {
                    true => (None, VolumeState::Ready),
                    false => (Some(VolumeState::Ready), VolumeState::Deleted),
                };
                let (id, name) = (change.bucket_id, change.name.clone());
                let created_at = Timestamp(change.created_at_ms);
                Volume { id, name, created_at, before, after, failover: None }.payload(organization, at)
            }
            Event::Test { endpoint_id, .. } => {
                let body = json!({
                    "event": TEST, "timestamp": at, "organizationId": organization, "endpointId": endpoint_id,
                });
                Some(Payload { event: None, body })
            }
        }
    }

    pub fn event_name(&self) -> &'static str {
        self.event.map_or(TEST, WebhookEvent::name)
    }
}

fn build_payload(event: WebhookEvent, body: impl Serialize) -> Option<Payload> {
    let body = serde_json::to_value(body).expect("all map keys are strings");
    Some(Payload { event: Some(event), body })
}

fn sandbox(organization_id: OrganizationId, at: Timestamp, change: &SandboxChange) -> Option<Payload> {
    // Build progress is in the catalogue, which this Raft group cannot see.
    let state = |stage: &Stage| state_at(stage, BuildProgress::Waiting);
    let new_state = change.after.as_ref().map_or(SandboxState::Destroyed, state);
    let isolation = change.isolation.max(change.node_isolation);
    let Some(old_state) = change.before.as_ref().map(state) else {
        let event = WebhookEvent::SandboxCreated;
        return build_payload(
            event,
            SandboxCreatedWebhook {
                event,
                timestamp: at,
                id: change.sandbox_id,
                organization_id,
                state: new_state,
                sandbox_class: change.isolation.class().to_owned(),
                isolation,
                created_at: Timestamp(change.created_at_ms),
            },
        );
    };
    if old_state == new_state && change.failover.is_none() {
        return None;
    }
    let event = WebhookEvent::SandboxStateUpdated;
    build_payload(
        event,
        SandboxStateUpdatedWebhook {
            event,
            timestamp: at,
            id: change.sandbox_id,
            organization_id,
            old_state,
            new_state,
            isolation: change.after.is_some().then_some(isolation),
            failover: change.failover.as_deref().map(public_failover),
            last_termination: change.termination.map(Into::into),
            updated_at: at,
        },
    )
}

/// A state change of a disk volume or a bucket.
struct Volume {
    id: SandboxId,
    name: String,
    created_at: Timestamp,
    /// `None` if the volume was just created.
    before: Option<VolumeState>,
    after: VolumeState,
    failover: Option<atoll_api_rest::Failover>,
}

impl Volume {
    fn payload(self, organization_id: OrganizationId, at: Timestamp) -> Option<Payload> {
        let Volume { id, name, created_at, before, after, failover } = self;
        match before {
            None => {
                let event = WebhookEvent::VolumeCreated;
                let (timestamp, state) = (at, after);
                build_payload(
                    event,
                    VolumeCreatedWebhook { event, timestamp, id, name, organization_id, state, created_at },
                )
            }
            Some(old_state) if old_state == after && failover.is_none() => None,
            Some(old_state) => {
                let event = WebhookEvent::VolumeStateUpdated;
                build_payload(
                    event,
                    VolumeStateUpdatedWebhook {
                        event,
                        timestamp: at,
                        id,
                        name,
                        organization_id,
                        old_state,
                        new_state: after,
                        failover,
                        updated_at: at,
                    },
                )
            }
        }
    }
}

fn snapshot(organization_id: OrganizationId, at: Timestamp, change: &SnapshotChange) -> Option<Payload> {
    let state = |name: &String| serde_json::from_value::<SnapshotState>(json!(name)).ok();
    let (id, name) = (change.snapshot_id.0, change.name.clone());
    match (&change.before, &change.after) {
        (None, None) => None,
        (_, None) => {
            let event = WebhookEvent::SnapshotRemoved;
            build_payload(
                event,
                SnapshotRemovedWebhook { event, timestamp: at, id, name, organization_id, removed_at: at },
            )
        }
        (None, Some(after)) => {
            let event = WebhookEvent::SnapshotCreated;
            let (state, created_at) = (state(after)?, Timestamp(change.created_at_ms));
            build_payload(
                event,
                SnapshotCreatedWebhook { event, timestamp: at, id, name, organization_id, state, created_at },
            )
        }
        (Some(before), Some(after)) => {
            let event = WebhookEvent::SnapshotStateUpdated;
            let (old_state, new_state) = (state(before)?, state(after)?);
            build_payload(
                event,
                SnapshotStateUpdatedWebhook {
                    event,
                    timestamp: at,
                    id,
                    name,
                    organization_id,
                    old_state,
                    new_state,
                    updated_at: at,
                },
            )
        }
    }
}
