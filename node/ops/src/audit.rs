//! Audit log entries and queries.

use std::cmp::Reverse;

use atoll_api::access::Caller;
use atoll_api::ids::OrganizationId;
use atoll_consensus::state::cluster::UserRecord;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const TEXT_CHARS_MAX: usize = 256;

/// The actions of calls into sandboxes begin so.
pub const TOOLBOX: &str = "toolbox";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    pub id: Uuid,
    pub at_ms: u64,
    pub organization_id: OrganizationId,
    pub actor_id: Uuid,
    /// By which they are known: a user's address or name, or that of the key.
    pub actor: String,
    /// The key's first and last characters. None for who has logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<(String, String)>,
    pub action: String,
    pub target_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_id: Option<String>,
    /// Of the answer. None for what is passed on into a sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_agent: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
}

impl AuditEntry {
    pub fn is_toolbox_call(&self) -> bool {
        self.action.starts_with(TOOLBOX)
    }

    /// Clients choose these words, and a line must not be long.
    pub fn shortened(mut self) -> AuditEntry {
        let texts = [&mut self.target_id, &mut self.address, &mut self.user_agent, &mut self.source];
        for text in texts.into_iter().flatten().chain([&mut self.actor, &mut self.action]) {
            if let Some((end, _)) = text.char_indices().nth(TEXT_CHARS_MAX) {
                text.truncate(end);
            }
        }
        self
    }
}

/// What is `None` is not looked at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditQuery {
    pub organization_id: OrganizationId,
    #[serde(default)]
    pub from_ms: Option<u64>,
    #[serde(default)]
    pub to_ms: Option<u64>,
    /// Only what is older than this entry.
    #[serde(default)]
    pub before: Option<(u64, Uuid)>,
    #[serde(default)]
    pub actor_id: Option<String>,
    #[serde(default)]
    pub action: Option<String>,
    #[serde(default)]
    pub target_type: Option<String>,
    #[serde(default)]
    pub target_id: Option<String>,
    #[serde(default)]
    pub status: Option<u16>,
    /// How many at most.
    pub limit: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditPage {
    pub entries: Vec<AuditEntry>,
    /// How many there are, whatever the limit and `before` say.
    pub total: u64,
}

impl AuditQuery {
    pub fn finds(&self, entry: &AuditEntry) -> bool {
        let is = |wanted: &Option<String>, value: &str| wanted.as_ref().is_none_or(|wanted| wanted == value);
        entry.organization_id == self.organization_id
            && self.from_ms.is_none_or(|from_ms| entry.at_ms >= from_ms)
            && self.to_ms.is_none_or(|to_ms| entry.at_ms <= to_ms)
            && is(&self.actor_id, &entry.actor_id.to_string())
            && is(&self.action, &entry.action)
            && is(&self.target_type, &entry.target_type)
            && is(&self.target_id, entry.target_id.as_deref().unwrap_or_default())
            && self.status.is_none_or(|status| entry.status == Some(status))
    }
}

impl AuditPage {
    /// What several nodes have, as if one had it all.
    pub fn merged(pages: impl IntoIterator<Item = AuditPage>, limit: usize) -> AuditPage {
        let mut all = AuditPage::default();
        for page in pages {
            all.entries.extend(page.entries);
            all.total += page.total;
        }
        all.entries.sort_by_key(|entry| Reverse((entry.at_ms, entry.id)));
        all.entries.truncate(limit);
        all
    }
}

/// By their address or name, as anybody may name a key as they like. Whoever has only a key is known by its name.
pub fn actor(caller: &Caller, user: Option<&UserRecord>) -> String {
    match user {
        Some(user) if user.email_verified && !user.email.is_empty() => user.email.clone(),
        Some(user) => user.name.clone(),
        None => caller.key_name.clone(),
    }
}

/// The client's address, from a list to which each proxy has added whom it was asked by. What is further to the left may be the client's invention.
pub fn client_of(addresses: &str) -> String {
    let mut from_right = addresses.rsplit(',').map(str::trim);
    let last = from_right.next().unwrap_or_default();
    from_right.next().unwrap_or(last).to_owned()
}
