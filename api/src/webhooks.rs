//! Webhook event types and message IDs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{ParseIdError, RegionOrdinal};

/// A webhook event type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum WebhookEvent {
    #[serde(rename = "sandbox.created")]
    SandboxCreated,
    #[serde(rename = "sandbox.state.updated")]
    SandboxStateUpdated,
    #[serde(rename = "snapshot.created")]
    SnapshotCreated,
    #[serde(rename = "snapshot.state.updated")]
    SnapshotStateUpdated,
    #[serde(rename = "snapshot.removed")]
    SnapshotRemoved,
    #[serde(rename = "volume.created")]
    VolumeCreated,
    #[serde(rename = "volume.state.updated")]
    VolumeStateUpdated,
}

impl WebhookEvent {
    pub fn name(self) -> &'static str {
        match self {
            WebhookEvent::SandboxCreated => "sandbox.created",
            WebhookEvent::SandboxStateUpdated => "sandbox.state.updated",
            WebhookEvent::SnapshotCreated => "snapshot.created",
            WebhookEvent::SnapshotStateUpdated => "snapshot.state.updated",
            WebhookEvent::SnapshotRemoved => "snapshot.removed",
            WebhookEvent::VolumeCreated => "volume.created",
            WebhookEvent::VolumeStateUpdated => "volume.state.updated",
        }
    }
}

/// A unique message ID that is stable across failovers, so receivers can deduplicate. Formatted as
/// `msg_<region>_<number>_<time>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MessageId {
    /// The region whose outbox holds the message, or `None` for the cluster's outbox.
    pub region: Option<RegionOrdinal>,
    pub number: u64,
    /// Keeps IDs unique when a cluster restored from a backup reuses numbers.
    pub at_ms: u64,
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("msg_")?;
        match self.region.map(RegionOrdinal::to_base36) {
            None => f.write_str("c")?,
            Some([first, second]) => write!(f, "{}{}", char::from(first), char::from(second))?,
        }
        write!(f, "_{}_{}", self.number, self.at_ms)
    }
}

impl FromStr for MessageId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let parse = || {
            let mut parts = text.strip_prefix("msg_")?.split('_');
            let region = match parts.next()?.as_bytes() {
                b"c" => None,
                [first, second] => Some(RegionOrdinal::from_base36([*first, *second])?),
                _ => return None,
            };
            let (number, at_ms) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            let id = MessageId { region, number, at_ms };
            (id.to_string() == text).then_some(id)
        };
        parse().ok_or(ParseIdError { what: "message id", expected: "msg_… as messages are listed" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_serializes_to_public_name() {
        for event in [WebhookEvent::SandboxCreated, WebhookEvent::SnapshotRemoved] {
            assert_eq!(serde_json::to_value(event).unwrap(), event.name());
        }
    }

    #[test]
    fn message_id_round_trips() {
        for region in [None, RegionOrdinal::new(0), RegionOrdinal::new(1_295)] {
            let id = MessageId { region, number: 12, at_ms: 1_766_388_228_000 };
            assert_eq!(id.to_string().parse(), Ok(id));
            assert!(!id.to_string().contains('.'), "dots separate the parts of the signed content");
        }
        for invalid in ["", "msg_", "msg_c_1", "msg_c_+1_2", "msg_c_1_2_3", "msg_000_1_2", "msg_zz_1_x"] {
            assert!(invalid.parse::<MessageId>().is_err(), "{invalid}");
        }
    }
}
