//! Operations that owners use to manage an organization's webhooks. Any node can execute them.

use std::collections::BTreeSet;

use atoll_api::ids::OrganizationId;
use atoll_api::webhooks::{MessageId, WebhookEvent};
use atoll_consensus::state::cluster::{WebhookChange, WebhookRecord};
use uuid::Uuid;

use crate::{EndpointSecret, MessageFilter, MessagePage, NewWebhook};

operations! {
    WebhookOp in Webhook {
        ListWebhooks { organization_id: OrganizationId } -> Vec<(Uuid, WebhookRecord)>,
        GetWebhook { organization_id: OrganizationId, webhook_id: Uuid } -> (Uuid, WebhookRecord),
        /// Creates an endpoint. Returns once all reachable regions record events for it.
        CreateWebhook {
            organization_id: OrganizationId,
            url: String,
            description: String,
            events: BTreeSet<WebhookEvent>,
            enabled: bool,
        } -> NewWebhook,
        ReviseWebhook { organization_id: OrganizationId, webhook_id: Uuid, change: WebhookChange } -> (Uuid, WebhookRecord),
        DeleteWebhook { organization_id: OrganizationId, webhook_id: Uuid } -> (),
        RevealSecret { organization_id: OrganizationId, webhook_id: Uuid } -> EndpointSecret,
        /// Rotates the signing secret. The previous secret keeps signing for one day.
        RotateSecret { organization_id: OrganizationId, webhook_id: Uuid } -> EndpointSecret,
        /// Sends a test message without retries, even if the endpoint is disabled.
        TestWebhook { organization_id: OrganizationId, webhook_id: Uuid } -> MessageId,
        /// The newest messages of all regions.
        ListMessages { organization_id: OrganizationId, filter: MessageFilter, limit: u32 } -> MessagePage,
        /// Resends a message to one endpoint or, if `webhook_id` is `None`, to all that have not received it.
        ResendMessage { organization_id: OrganizationId, message_id: MessageId, webhook_id: Option<Uuid> } -> (),
        /// Makes all regions record the organization's events now, if it has endpoints. Regions also
        /// reconcile this automatically. Available to all members.
        RefreshWebhooks { organization_id: OrganizationId } -> (),
    }
}
