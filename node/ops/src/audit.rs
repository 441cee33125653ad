//! Audit log entries and queries.

use std::cmp::Reverse;

use atoll_api::access::Caller;
use atoll_api::ids::OrganizationId;
use atoll_consensus::state::cluster::UserRecord;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const MAX_TEXT_CHARS: usize = 256;

/// Prefix of the action names of toolbox calls.
pub const TOOLBOX: &str = "toolbox";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    pub id: Uuid,
    pub at_ms: u64,
    pub organization_id: OrganizationId,
    pub actor_id: Uuid,
    /// The actor's display name: the user's email address or name, or the API key's name.
    pub actor: String,
    /// The first and last characters of the API key. `None` for a login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<(String, String)>,
    pub action: String,
    pub target_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_id: Option<String>,
    /// The response status. `None` for calls proxied to a sandbox.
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

    /// Truncates client-supplied fields to bound the size of the entry.
    pub fn truncated(mut self) -> AuditEntry {
        let texts = [&mut self.target_id, &mut self.address, &mut self.user_agent, &mut self.source];
        for text in texts.into_iter().flatten().chain([&mut self.actor, &mut self.action]) {
            if let Some((end, _)) = text.char_indices().nth(MAX_TEXT_CHARS) {
                text.truncate(end);
            }
        }
        self
    }
}

/// Filters for an audit log search. Fields set to `None` match all entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditQuery {
    pub organization_id: OrganizationId,
    #[serde(default)]
    pub from_ms: Option<u64>,
    #[serde(default)]
    pub to_ms: Option<u64>,
    /// Pagination cursor. Only entries older than this timestamp and ID are returned.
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
    /// Maximum number of entries to return.
    pub limit: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditPage {
    pub entries: Vec<AuditEntry>,
    /// Total number of matches, ignoring `limit` and `before`.
    pub total: u64,
}

impl AuditQuery {
    pub fn matches(&self, entry: &AuditEntry) -> bool {
        let field_matches =
            |filter: &Option<String>, value: &str| filter.as_ref().is_none_or(|filter| filter == value);
        entry.organization_id == self.organization_id
            && self.from_ms.is_none_or(|from_ms| entry.at_ms >= from_ms)
            && self.to_ms.is_none_or(|to_ms| entry.at_ms <= to_ms)
            && field_matches(&self.actor_id, &entry.actor_id.to_string())
            && field_matches(&self.action, &entry.action)
            && field_matches(&self.target_type, &entry.target_type)
            && field_matches(&self.target_id, entry.target_id.as_deref().unwrap_or_default())
            && self.status.is_none_or(|status| entry.status == Some(status))
    }
}

impl AuditPage {
    /// Merges pages from several nodes into one, newest first.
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

/// Returns the caller's display name. Prefers the user's email address or name, because key names are
/// arbitrary. Falls back to the key name if there is no user record.
pub fn actor(caller: &Caller, user: Option<&UserRecord>) -> String {
    match user {
        Some(user) if user.email_verified && !user.email.is_empty() => user.email.clone(),
        Some(user) => user.name.clone(),
        None => caller.key_name.clone(),
    }
}

/// Extracts the client address from an `X-Forwarded-For` list. Reads from the right, because the client can
/// forge earlier entries.
pub fn client_address(addresses: &str) -> String {
    let mut from_right = addresses.rsplit(',').map(str::trim);
    let last = from_right.next().unwrap_or_default();
    from_right.next().unwrap_or(last).to_owned()
}
