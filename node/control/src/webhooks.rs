//! Operations on webhooks. Endpoints are stored in the cluster group. Messages are stored in the region where
//! the event occurred, except for snapshot and test messages, which are in the cluster group.

pub(crate) mod endpoints;

use std::sync::Arc;

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, RegionName, RequestId};
use atoll_api::webhooks::MessageId;
use atoll_common::clock::now_ms;
use atoll_consensus::replicated::HasOutbox;
use atoll_consensus::state::cluster::{ClusterCommand, WebhookCommand};
use atoll_consensus::state::outbox::{DeliveryState, Message, OutboxCommand};
use atoll_consensus::state::region::RegionCommand;
use atoll_ops::regional::{MessagesOfRegion, OutboxOp, ResendInRegion, WatchInRegion};
use atoll_ops::webhooks::{self as ops, WebhookOp};
use atoll_ops::*;
use futures_util::future::join_all;
use tracing::debug;
use uuid::Uuid;

use crate::organizations::members::{require_member, require_owner};
use crate::plane::ControlPlane;
use crate::records::Records;
use crate::region::unavailable;

impl ControlPlane {
    pub(crate) async fn webhooks(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: WebhookOp,
    ) -> Result<OpResponse, OpError> {
        // Make changes committed through other nodes visible (read-your-writes).
        match &op {
            WebhookOp::ListWebhooks(_) | WebhookOp::GetWebhook(_) => self.cluster.catch_up().await,
            _ => self.cluster.linearize().await.map_err(unavailable)?,
        }
        Ok(match op {
            WebhookOp::CreateWebhook(create) => {
                let organization_id = create.organization_id;
                let created = self.webhook_handler.create(caller, create).await?;
                self.watch_everywhere(caller, request_id, organization_id).await;
                ops::CreateWebhook::reply(created)
            }
            WebhookOp::RefreshWebhooks(ops::RefreshWebhooks { organization_id }) => {
                require_member(&self.cluster, caller, organization_id)?;
                self.watch_everywhere(caller, request_id, organization_id).await;
                ops::RefreshWebhooks::reply(())
            }
            WebhookOp::ListMessages(list) => {
                ops::ListMessages::reply(self.list_messages(caller, request_id, list).await?)
            }
            WebhookOp::ResendMessage(resend) => {
                ops::ResendMessage::reply(self.resend_message(caller, request_id, resend).await?)
            }
            endpoint_op => self.webhook_handler.perform(caller, endpoint_op).await?,
        })
    }

    /// Makes every region start recording the organization's events. The leader of an unreachable region
    /// reconciles this later.
    async fn watch_everywhere(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        organization_id: OrganizationId,
    ) {
        let regions: Vec<RegionName> = self.cluster.read(|state| state.active_regions().cloned().collect());
        let watch = WatchInRegion { organization_id };
        let requests =
            regions.iter().map(|region| self.perform_in(region, caller, request_id, watch.clone().into()));
        for (region, response) in regions.iter().zip(join_all(requests).await) {
            if let Err(error) = response {
                debug!(%region, %error, "cannot enable webhook events in a region yet");
            }
        }
    }

    async fn list_messages(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        list: ops::ListMessages,
    ) -> Result<MessagePage, OpError> {
        let ops::ListMessages { organization_id, filter, limit } = list;
        require_owner(&self.cluster, caller, organization_id)?;
        let mut all = self.cluster.read(|state| page(state, organization_id, filter, limit));
        let regions: Vec<RegionName> = self.cluster.read(|state| state.active_regions().cloned().collect());
        let op = MessagesOfRegion { organization_id, filter, limit };
        let requests =
            regions.iter().map(|region| self.perform_in(region, caller, request_id, op.clone().into()));
        for (region, response) in regions.iter().zip(join_all(requests).await) {
            match response.and_then(MessagesOfRegion::read) {
                Ok(page) => {
                    all.messages.extend(page.messages);
                    all.dropped += page.dropped;
                }
                Err(_) => all.unreachable_regions.push(region.clone()),
            }
        }
        newest_first(&mut all.messages, limit);
        Ok(all)
    }

    async fn resend_message(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        resend: ops::ResendMessage,
    ) -> Result<(), OpError> {
        let ops::ResendMessage { organization_id, message_id, webhook_id } = resend;
        require_owner(&self.cluster, caller, organization_id)?;
        let Some(ordinal) = message_id.region else {
            let command =
                self.cluster.read(|state| resend_command(state, organization_id, message_id, webhook_id))?;
            return self.webhook_handler.propose(WebhookCommand::Outbox(command)).await;
        };
        let region = self.region_by_ordinal(ordinal).ok_or_else(|| message_not_found(message_id))?;
        let op = ResendInRegion { organization_id, message_id, webhook_id };
        ResendInRegion::read(self.perform_in(&region, caller, request_id, op.into()).await?)
    }
}

/// Reads and resends the webhook messages of this node's region.
pub(crate) struct OutboxHandler {
    records: Arc<Records>,
}

impl OutboxHandler {
    pub(crate) fn new(records: Arc<Records>) -> OutboxHandler {
        OutboxHandler { records }
    }

    pub(crate) async fn perform(&self, caller: &Caller, op: OutboxOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            OutboxOp::WatchInRegion(WatchInRegion { organization_id }) => {
                WatchInRegion::reply(self.watch(caller, organization_id).await?)
            }
            OutboxOp::MessagesOfRegion(MessagesOfRegion { organization_id, filter, limit }) => {
                MessagesOfRegion::reply(self.messages(caller, organization_id, filter, limit).await?)
            }
            OutboxOp::ResendInRegion(resend) => ResendInRegion::reply(self.resend(caller, resend).await?),
        })
    }

    pub(crate) async fn watch(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
    ) -> Result<(), OpError> {
        require_member(&self.records.cluster, caller, organization_id)?;
        // The new endpoint may not have replicated to this node yet.
        self.records.cluster.linearize().await.map_err(unavailable)?;
        let has_endpoints =
            self.records.cluster.read(|state| state.webhooks_of(organization_id).next().is_some());
        if !has_endpoints {
            return Ok(());
        }
        // Propose even if the watch exists. The leader may be about to remove it because the previous
        // endpoint was deleted.
        self.records.propose(RegionCommand::Outbox(OutboxCommand::Watch { organization_id })).await
    }

    pub(crate) async fn messages(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
        filter: MessageFilter,
        limit: u32,
    ) -> Result<MessagePage, OpError> {
        require_owner(&self.records.cluster, caller, organization_id)?;
        self.records.linearize().await?;
        Ok(self.records.group.read(|state| page(state, organization_id, filter, limit)))
    }

    pub(crate) async fn resend(&self, caller: &Caller, resend: ResendInRegion) -> Result<(), OpError> {
        let ResendInRegion { organization_id, message_id, webhook_id } = resend;
        require_owner(&self.records.cluster, caller, organization_id)?;
        self.records.linearize().await?;
        let command = self
            .records
            .group
            .read(|state| resend_command(state, organization_id, message_id, webhook_id))?;
        self.records.propose(RegionCommand::Outbox(command)).await
    }
}

fn page(
    state: &impl HasOutbox,
    organization_id: OrganizationId,
    filter: MessageFilter,
    limit: u32,
) -> MessagePage {
    let Some(mailbox) = state.outbox().mailboxes.get(&organization_id) else { return MessagePage::default() };
    let id = |number, message: &Message| MessageId { region: state.region(), number, at_ms: message.at_ms };
    let matches_filter = |number: &u64| filter == MessageFilter::All || mailbox.given_up.contains_key(number);
    let found = mailbox.messages().filter(|(number, _)| matches_filter(number));
    let mut messages: Vec<(MessageId, Message)> =
        found.map(|(number, message)| (id(number, message), message.clone())).collect();
    newest_first(&mut messages, limit);
    MessagePage { messages, dropped: mailbox.dropped, unreachable_regions: Vec::new() }
}

fn newest_first(messages: &mut Vec<(MessageId, Message)>, limit: u32) {
    messages.sort_by_key(|(id, _)| std::cmp::Reverse((id.at_ms, id.number, id.region)));
    messages.truncate(limit as usize);
}

fn resend_command(
    state: &impl HasOutbox,
    organization_id: OrganizationId,
    message_id: MessageId,
    endpoint_id: Option<Uuid>,
) -> Result<OutboxCommand, OpError> {
    let mailbox = state.outbox().mailboxes.get(&organization_id);
    let message = mailbox.and_then(|mailbox| mailbox.message(message_id.number));
    let message = message.filter(|message| message.at_ms == message_id.at_ms);
    let message = message.ok_or_else(|| message_not_found(message_id))?;
    if let Some(endpoint_id) = endpoint_id.filter(|id| !message.deliveries.contains_key(id)) {
        let reason = format!("message {message_id} was not addressed to endpoint {endpoint_id}");
        return Err(OpError::BadRequest(reason));
    }
    let mut deliveries = message.deliveries.values().peekable();
    let all_delivered =
        deliveries.peek().is_some() && deliveries.all(|it| it.next == DeliveryState::Delivered);
    if all_delivered && endpoint_id.is_none() {
        let reason = "every endpoint has received this message; set endpointId to resend it";
        return Err(OpError::BadRequest(reason.into()));
    }
    Ok(OutboxCommand::Resend {
        organization_id,
        number: message_id.number,
        endpoint_id,
        now_ms: now_ms(),
        is_bounded: true,
    })
}

fn message_not_found(message_id: MessageId) -> OpError {
    OpError::NotFound(format!("Message {message_id} not found; it may have expired"))
}

/// Wraps a webhook command for the cluster group.
fn command(command: WebhookCommand) -> ClusterCommand {
    ClusterCommand::Webhook(command)
}
