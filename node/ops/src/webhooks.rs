//! Operations on an organization's webhooks, for its owners. Any node can carry them out.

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
        /// Answered when all regions that can be reached note events for it.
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
        /// The one before also signs for a day.
        RotateSecret { organization_id: OrganizationId, webhook_id: Uuid } -> EndpointSecret,
        /// Sends something to it, once, also if it is disabled.
        TestWebhook { organization_id: OrganizationId, webhook_id: Uuid } -> MessageId,
        /// The newest messages of all regions.
        ListMessages { organization_id: OrganizationId, filter: MessageFilter, limit: u32 } -> MessagePage,
        /// `None`: to every endpoint that has not got it.
        ResendMessage { organization_id: OrganizationId, message_id: MessageId, webhook_id: Option<Uuid> } -> (),
        /// Makes all regions note the organization's events, if it has endpoints. They do so by themselves, too. Any member may ask for it.
        RefreshWebhooks { organization_id: OrganizationId } -> (),
    }
}
