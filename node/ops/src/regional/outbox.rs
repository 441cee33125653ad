//! Operations on a region's webhook outbox. Only nodes send them.

use atoll_api::ids::OrganizationId;
use atoll_api::webhooks::MessageId;
use uuid::Uuid;

use crate::{MessageFilter, MessagePage};

regional_operations! {
    OutboxOp in Outbox {
        /// Between nodes: the receiver's region notes the organization's events for its webhooks.
        WatchInRegion { organization_id: OrganizationId } -> (),
        /// Between nodes: messages to webhooks about what happened in the receiver's region.
        MessagesOfRegion { organization_id: OrganizationId, filter: MessageFilter, limit: u32 } -> MessagePage,
        /// Between nodes: one of those is sent again.
        ResendInRegion { organization_id: OrganizationId, message_id: MessageId, webhook_id: Option<Uuid> } -> (),
    }
}
