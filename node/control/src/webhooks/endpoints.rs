//! Operations on webhook endpoints and their signing secrets.

use std::sync::Arc;

use atoll_api::access::Caller;
use atoll_api::ids::OrganizationId;
use atoll_api::webhooks::MessageId;
use atoll_cluster::context::NodeContext;
use atoll_cluster::leader::webhooks::destination_policy::DestinationPolicy;
use atoll_cluster::leader::webhooks::signature::SigningKey;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{
    ClusterOutcome, ClusterRejection, WebhookChange, WebhookCommand, WebhookRecord,
};
use atoll_consensus::state::outbox::{Event, OutboxCommand};
use atoll_ops::webhooks::{self as ops, WebhookOp};
use atoll_ops::*;
use tracing::info;
use uuid::Uuid;

use super::command;
use crate::organizations::members::require_owner;
use crate::region::unavailable;

/// How long the previous secret keeps signing messages after a rotation.
const ROTATION_GRACE_PERIOD_MS: u64 = 24 * 3_600 * 1_000;
/// Maximum attempts when this secret or the cluster secret is rotated concurrently.
const MAX_ATTEMPTS: usize = 10;

pub(crate) struct WebhookHandler {
    pub(super) cluster: ClusterGroup,
    pub(super) secrets: Arc<Secrets>,
    /// This node's policy for endpoint addresses.
    pub(super) destination_policy: Arc<DestinationPolicy>,
}

impl WebhookHandler {
    pub(crate) fn new(node: &NodeContext, destination_policy: Arc<DestinationPolicy>) -> WebhookHandler {
        WebhookHandler { cluster: node.cluster.clone(), secrets: node.secrets.clone(), destination_policy }
    }

    pub(super) async fn perform(&self, caller: &Caller, op: WebhookOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            WebhookOp::ListWebhooks(ops::ListWebhooks { organization_id }) => {
                require_owner(&self.cluster, caller, organization_id)?;
                let mut all: Vec<(Uuid, WebhookRecord)> = self.cluster.read(|state| {
                    state.webhooks_of(organization_id).map(|(id, webhook)| (*id, webhook.clone())).collect()
                });
                all.sort_by_key(|(id, webhook)| (webhook.created_at_ms, *id));
                ops::ListWebhooks::reply(all)
            }
            WebhookOp::GetWebhook(ops::GetWebhook { organization_id, webhook_id }) => {
                ops::GetWebhook::reply((webhook_id, self.find(caller, organization_id, webhook_id)?))
            }
            WebhookOp::ReviseWebhook(ops::ReviseWebhook { organization_id, webhook_id, change }) => {
                self.find(caller, organization_id, webhook_id)?;
                let change = WebhookChange {
                    url: change.url.map(|url| self.validate_url(&url)).transpose()?,
                    ..change
                };
                let now_ms = now_ms();
                self.propose(WebhookCommand::Revise { webhook_id, organization_id, change, now_ms }).await?;
                ops::ReviseWebhook::reply((webhook_id, self.find(caller, organization_id, webhook_id)?))
            }
            WebhookOp::DeleteWebhook(ops::DeleteWebhook { organization_id, webhook_id }) => {
                self.find(caller, organization_id, webhook_id)?;
                self.propose(WebhookCommand::Delete { webhook_id, organization_id }).await?;
                info!(%organization_id, %webhook_id, by = caller.key_name, "webhook endpoint deleted");
                ops::DeleteWebhook::reply(())
            }
            WebhookOp::RevealSecret(ops::RevealSecret { organization_id, webhook_id }) => {
                let webhook = self.find(caller, organization_id, webhook_id)?;
                ops::RevealSecret::reply(self.reveal(webhook_id, &webhook)?)
            }
            WebhookOp::RotateSecret(ops::RotateSecret { organization_id, webhook_id }) => {
                let webhook = self.find(caller, organization_id, webhook_id)?;
                let rotated = self.replace_secret(webhook_id, webhook, PreviousSecret::KeepSigning).await?;
                info!(%organization_id, %webhook_id, by = caller.key_name, "webhook secret rotated");
                ops::RotateSecret::reply(self.reveal(webhook_id, &rotated)?)
            }
            WebhookOp::TestWebhook(ops::TestWebhook { organization_id, webhook_id }) => {
                self.find(caller, organization_id, webhook_id)?;
                ops::TestWebhook::reply(self.test(organization_id, webhook_id).await?)
            }
            other => {
                return Err(OpError::Internal(format!("{} is not an endpoint operation", other.name())));
            }
        })
    }

    pub(super) async fn create(
        &self,
        caller: &Caller,
        create: ops::CreateWebhook,
    ) -> Result<NewWebhook, OpError> {
        let ops::CreateWebhook { organization_id, url, description, events, enabled } = create;
        require_owner(&self.cluster, caller, organization_id)?;
        let (webhook_id, now_ms) = (Uuid::new_v4(), now_ms());
        let webhook = WebhookRecord {
            organization_id,
            url: self.validate_url(&url)?,
            description,
            events,
            enabled,
            disabled_because: None,
            sealed_secret: SigningKey::generate().seal(&self.secrets.current(), webhook_id),
            replaced: None,
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
        };
        self.propose(WebhookCommand::Create { webhook_id, webhook: Box::new(webhook) }).await?;
        info!(%organization_id, %webhook_id, by = caller.key_name, "webhook endpoint created");
        let mut record = self.find(caller, organization_id, webhook_id)?;
        if SigningKey::unseal(&self.secrets.current(), webhook_id, &record.sealed_secret).is_none() {
            // The cluster secret was rotated concurrently.
            record = self.replace_secret(webhook_id, record, PreviousSecret::Discard).await?;
        }
        let EndpointSecret { secret, .. } = self.reveal(webhook_id, &record)?;
        Ok(NewWebhook { webhook_id, record, secret })
    }

    fn validate_url(&self, text: &str) -> Result<String, OpError> {
        self.destination_policy.validate_url(text).map(String::from).map_err(OpError::BadRequest)
    }

    fn find(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
        webhook_id: Uuid,
    ) -> Result<WebhookRecord, OpError> {
        require_owner(&self.cluster, caller, organization_id)?;
        let is_own = |webhook: &&WebhookRecord| webhook.organization_id == organization_id;
        let found = self.cluster.read(|state| state.webhooks.get(&webhook_id).filter(is_own).cloned());
        found.ok_or_else(|| no_endpoint(webhook_id))
    }

    fn reveal(&self, webhook_id: Uuid, webhook: &WebhookRecord) -> Result<EndpointSecret, OpError> {
        let key = SigningKey::unseal(&self.secrets.current(), webhook_id, &webhook.sealed_secret);
        let key = key.ok_or_else(|| {
            OpError::Conflict(
                "the secret cannot be read: rotate it, and give the receiver the new one".into(),
            )
        })?;
        let until = webhook.replaced.as_ref().map(|replaced| replaced.signs_until_ms);
        let previous_until_ms = until.filter(|until_ms| now_ms() < *until_ms);
        Ok(EndpointSecret { secret: Password(key.reveal()), previous_until_ms })
    }

    async fn replace_secret(
        &self,
        webhook_id: Uuid,
        mut webhook: WebhookRecord,
        mut previous: PreviousSecret,
    ) -> Result<WebhookRecord, OpError> {
        for _ in 0..MAX_ATTEMPTS {
            let now_ms = now_ms();
            let replace = WebhookCommand::ReplaceSecret {
                webhook_id,
                before: webhook.sealed_secret,
                after: SigningKey::generate().seal(&self.secrets.current(), webhook_id),
                signs_until_ms: matches!(previous, PreviousSecret::KeepSigning)
                    .then(|| now_ms + ROTATION_GRACE_PERIOD_MS),
                now_ms,
            };
            let replaced = match self.cluster.propose(command(replace)).await.map_err(unavailable)? {
                ClusterOutcome::Applied => true,
                ClusterOutcome::Rejected(ClusterRejection::SealedChanged) => false,
                ClusterOutcome::Rejected(rejection) => return Err(map_rejection(rejection)),
            };
            let current = self.cluster.read(|state| state.webhooks.get(&webhook_id).cloned());
            webhook = current.ok_or_else(|| no_endpoint(webhook_id))?;
            if replaced {
                if SigningKey::unseal(&self.secrets.current(), webhook_id, &webhook.sealed_secret).is_some() {
                    return Ok(webhook);
                }
                previous = PreviousSecret::Discard;
            }
        }
        Err(OpError::Conflict("the secret was rotated concurrently; try again".into()))
    }

    async fn test(&self, organization_id: OrganizationId, webhook_id: Uuid) -> Result<MessageId, OpError> {
        let (test_id, now_ms) = (Uuid::new_v4(), now_ms());
        let test = OutboxCommand::Test { organization_id, endpoint_id: webhook_id, test_id, now_ms };
        self.propose(WebhookCommand::Outbox(test)).await?;
        let event = Event::Test { test_id, endpoint_id: webhook_id };
        let message_id = self.cluster.read(|state| {
            let mailbox = state.outbox.mailboxes.get(&organization_id)?;
            let (number, message) = mailbox.messages().find(|(_, message)| message.event == event)?;
            Some(MessageId { region: None, number, at_ms: message.at_ms })
        });
        message_id.ok_or_else(|| no_endpoint(webhook_id))
    }

    pub(super) async fn propose(&self, webhook: WebhookCommand) -> Result<(), OpError> {
        match self.cluster.propose(command(webhook)).await.map_err(unavailable)? {
            ClusterOutcome::Applied => Ok(()),
            ClusterOutcome::Rejected(rejection) => Err(map_rejection(rejection)),
        }
    }
}

/// What happens to the previous secret in a rotation.
#[derive(Clone, Copy)]
enum PreviousSecret {
    /// It keeps signing during the grace period.
    KeepSigning,
    Discard,
}

fn no_endpoint(webhook_id: Uuid) -> OpError {
    OpError::NotFound(format!("Webhook endpoint {webhook_id} not found"))
}

fn map_rejection(rejection: ClusterRejection) -> OpError {
    match rejection {
        ClusterRejection::NotFound => OpError::NotFound("it was deleted meanwhile".into()),
        rejection => OpError::Conflict(rejection.to_string()),
    }
}
