//! Webhook endpoints and snapshot events.

use std::collections::BTreeSet;
use std::fmt;

use atoll_api::ids::OrganizationId;
use atoll_api::webhooks::WebhookEvent;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ApplyResult, ClusterCommand, ClusterRejection, ClusterState, Listing, SnapshotKey};
use crate::state::outbox::{Event, OutboxCommand, OutboxRejection, SnapshotChange};

pub const WEBHOOKS_PER_ORGANIZATION_MAX: usize = 10;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookRecord {
    pub organization_id: OrganizationId,
    pub url: String,
    pub description: String,
    /// The subscribed events. Empty means all.
    pub events: BTreeSet<WebhookEvent>,
    pub enabled: bool,
    /// Why the endpoint was disabled automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled_because: Option<String>,
    /// The signing secret, sealed with the cluster secret.
    pub sealed_secret: Vec<u8>,
    /// The previous secret, which also signs during a grace period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<ReplacedSecret>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedSecret {
    pub sealed: Vec<u8>,
    pub signs_until_ms: u64,
}

/// A partial update. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WebhookChange {
    pub url: Option<String>,
    pub description: Option<String>,
    pub events: Option<BTreeSet<WebhookEvent>>,
    pub enabled: Option<bool>,
}

/// Webhook commands. Variants and fields may be added but never removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WebhookCommand {
    Create {
        webhook_id: Uuid,
        webhook: Box<WebhookRecord>,
    },
    Revise {
        webhook_id: Uuid,
        organization_id: OrganizationId,
        change: WebhookChange,
        now_ms: u64,
    },
    /// Rotates the signing secret if its sealed value is `before`. Without `signs_until_ms`, the current
    /// secret was never usable, so it is discarded and its predecessor is kept.
    ReplaceSecret {
        webhook_id: Uuid,
        before: Vec<u8>,
        after: Vec<u8>,
        signs_until_ms: Option<u64>,
        now_ms: u64,
    },
    /// Disables an endpoint at its receiver's request. Succeeds even if the endpoint does not exist.
    Disable {
        webhook_id: Uuid,
        /// The URL that made the request. The command has no effect if the URL has changed.
        url: String,
        because: String,
        now_ms: u64,
    },
    /// Succeeds even if the endpoint does not exist.
    Delete {
        webhook_id: Uuid,
        organization_id: OrganizationId,
    },
    Outbox(OutboxCommand),
}

impl fmt::Debug for WebhookRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookRecord").field("enabled", &self.enabled).finish_non_exhaustive()
    }
}

impl WebhookRecord {
    pub fn is_subscribed_to(&self, event: WebhookEvent) -> bool {
        self.enabled && (self.events.is_empty() || self.events.contains(&event))
    }
}

impl ClusterState {
    pub fn webhooks_of(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (&Uuid, &WebhookRecord)> {
        self.webhooks.iter().filter(move |(_, webhook)| webhook.organization_id == organization_id)
    }

    pub(super) fn apply_to_webhooks(&mut self, command: WebhookCommand) -> ApplyResult {
        match command {
            WebhookCommand::Create { webhook_id, webhook } => self.create_webhook(webhook_id, *webhook),
            WebhookCommand::Revise { webhook_id, organization_id, change, now_ms } => {
                let webhook = self.webhook_mut(webhook_id)?;
                if webhook.organization_id != organization_id {
                    return Err(ClusterRejection::NotFound);
                }
                webhook.update(change);
                webhook.updated_at_ms = webhook.updated_at_ms.max(now_ms);
                Ok(())
            }
            WebhookCommand::ReplaceSecret { webhook_id, before, after, signs_until_ms, now_ms } => {
                let webhook = self.webhook_mut(webhook_id)?;
                if webhook.sealed_secret == after {
                    return Ok(());
                }
                if webhook.sealed_secret != before {
                    return Err(ClusterRejection::SealedChanged);
                }
                if let Some(signs_until_ms) = signs_until_ms {
                    webhook.replaced = Some(ReplacedSecret { sealed: before, signs_until_ms });
                }
                webhook.sealed_secret = after;
                webhook.updated_at_ms = webhook.updated_at_ms.max(now_ms);
                Ok(())
            }
            WebhookCommand::Disable { webhook_id, url, because, now_ms } => {
                let webhook = self.webhooks.get_mut(&webhook_id);
                if let Some(webhook) = webhook.filter(|webhook| webhook.enabled && webhook.url == url) {
                    webhook.enabled = false;
                    webhook.disabled_because = Some(because);
                    webhook.updated_at_ms = webhook.updated_at_ms.max(now_ms);
                }
                Ok(())
            }
            WebhookCommand::Delete { webhook_id, organization_id } => {
                let is_owned = self.webhooks_of(organization_id).any(|(id, _)| *id == webhook_id);
                if is_owned {
                    self.webhooks.remove(&webhook_id);
                }
                if self.webhooks_of(organization_id).next().is_none() {
                    self.outbox.unwatch(organization_id);
                }
                Ok(())
            }
            // The cluster's mailboxes are derived from its endpoints.
            WebhookCommand::Outbox(OutboxCommand::Watch { .. } | OutboxCommand::Unwatch { .. }) => Ok(()),
            WebhookCommand::Outbox(command) => {
                self.outbox.apply(command).map_err(|rejection| match rejection {
                    OutboxRejection::Unknown => ClusterRejection::NotFound,
                    OutboxRejection::QueueFull => ClusterRejection::WebhookQueueFull,
                })
            }
        }
    }

    fn create_webhook(&mut self, webhook_id: Uuid, webhook: WebhookRecord) -> ApplyResult {
        let organization_id = webhook.organization_id;
        if self.webhooks.get(&webhook_id).is_some_and(|existing| existing.organization_id == organization_id)
        {
            return Ok(());
        }
        if !self.organizations.contains_key(&organization_id) || self.webhooks.contains_key(&webhook_id) {
            return Err(ClusterRejection::NotFound);
        }
        if self.webhooks_of(organization_id).count() >= WEBHOOKS_PER_ORGANIZATION_MAX {
            return Err(ClusterRejection::TooManyWebhooks(WEBHOOKS_PER_ORGANIZATION_MAX as u64));
        }
        self.webhooks.insert(webhook_id, webhook);
        self.outbox.watch(organization_id);
        Ok(())
    }

    fn webhook_mut(&mut self, webhook_id: Uuid) -> Result<&mut WebhookRecord, ClusterRejection> {
        self.webhooks.get_mut(&webhook_id).ok_or(ClusterRejection::NotFound)
    }

    pub(super) fn remove_webhooks(&mut self, organization_id: OrganizationId) {
        self.webhooks.retain(|_, webhook| webhook.organization_id != organization_id);
        self.outbox.unwatch(organization_id);
    }

    pub(super) fn check_webhooks(&self) {
        let with_endpoints: BTreeSet<&OrganizationId> =
            self.webhooks.values().map(|webhook| &webhook.organization_id).collect();
        assert!(
            with_endpoints.iter().all(|id| self.organizations.contains_key(*id)),
            "every endpoint must belong to an organization"
        );
        assert!(
            with_endpoints.into_iter().eq(self.outbox.mailboxes.keys()),
            "mailboxes must match the organizations with endpoints"
        );
        self.outbox.check();
    }
}

impl WebhookRecord {
    fn update(&mut self, change: WebhookChange) {
        let WebhookChange { url, description, events, enabled } = change;
        self.url = url.unwrap_or_else(|| std::mem::take(&mut self.url));
        self.description = description.unwrap_or_else(|| std::mem::take(&mut self.description));
        self.events = events.unwrap_or_else(|| std::mem::take(&mut self.events));
        if let Some(enabled) = enabled {
            self.enabled = enabled;
            self.disabled_because = None;
        }
    }
}

/// An organization's snapshot as it was before the current command.
pub(super) struct SnapshotBefore {
    key: SnapshotKey,
    organization_id: OrganizationId,
    /// The creation time and state.
    before: Option<(u64, &'static str)>,
    now_ms: u64,
}

impl ClusterState {
    /// Records the current state of the snapshot that the command changes, if its organization has endpoints.
    pub(super) fn snapshot_before(&self, command: &ClusterCommand) -> Option<SnapshotBefore> {
        use ClusterCommand::*;
        let (key, now_ms) = match command {
            CreateSnapshot { name, snapshot, .. } => (snapshot.key(name), snapshot.created_at_ms),
            RemoveSnapshot { key, now_ms } => (key.clone(), now_ms.unwrap_or_default()),
            ClaimSnapshot { key, now_ms, .. }
            | ReportSnapshot { key, now_ms, .. }
            | RetrySnapshot { key, now_ms, .. }
            | ActivateSnapshot { key, now_ms, .. } => (key.clone(), *now_ms),
            _ => return None,
        };
        let organization_id = key.organization_id.filter(|id| self.outbox.watches(*id))?;
        let before = self.listed(&key);
        Some(SnapshotBefore { key, organization_id, before, now_ms })
    }

    /// Returns the snapshot's creation time and state. Unlisted snapshots emit no events, so they yield
    /// `None`.
    fn listed(&self, key: &SnapshotKey) -> Option<(u64, &'static str)> {
        let snapshot = self.snapshot_by_key(key).filter(|snapshot| snapshot.listing == Listing::Listed)?;
        Some((snapshot.created_at_ms, snapshot.state.name()))
    }

    pub(super) fn emit_snapshot_event(&mut self, previous: SnapshotBefore) {
        let SnapshotBefore { key, organization_id, before, now_ms } = previous;
        let after = self.listed(&key);
        let Some((created_at_ms, _)) = after.or(before).filter(|_| before != after) else { return };
        let state = |seen: Option<(u64, &str)>| seen.map(|(_, state)| state.to_owned());
        let change = SnapshotChange {
            snapshot_id: key.id,
            name: key.name,
            created_at_ms,
            before: state(before),
            after: state(after),
        };
        self.outbox.push(organization_id, now_ms.max(created_at_ms), Event::Snapshot(change));
    }
}
