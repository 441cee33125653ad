//! Operations on a region's webhook outbox. Only nodes send them.

use atoll_api::ids::OrganizationId;
use atoll_api::webhooks::MessageId;
use uuid::Uuid;

use crate::{MessageFilter, MessagePage};

regional_operations! {
    OutboxOp in Outbox {
        /// Makes the receiver's region record webhook events for the organization.
        WatchInRegion { organization_id: OrganizationId } -> (),
        /// Lists the webhook messages of the receiver's region.
        MessagesOfRegion { organization_id: OrganizationId, filter: MessageFilter, limit: u32 } -> MessagePage,
        /// Resends a message from the receiver's region.
        ResendInRegion { organization_id: OrganizationId, message_id: MessageId, webhook_id: Option<Uuid> } -> (),
    }
}
