//! Failover and wake-on-request settings of a sandbox. They are set through labels, which all clients
//! support.

use std::collections::BTreeMap;

use crate::idle::pause_after_seconds;

pub const ON_NODE_LOSS: &str = "atoll/on-node-loss";
pub const ON_PARTITION: &str = "atoll/on-partition";
pub const CHECKPOINT_INTERVAL: &str = "atoll/checkpoint-interval";
pub const CHECKPOINT_HISTORY: &str = "atoll/checkpoint-history";
pub const COPIES: &str = "atoll/copies";
pub const SAVE_BEFORE_REPLY: &str = "atoll/save-before-reply";
pub const WAKE_ON_REQUEST: &str = "atoll/wake-on-request";
pub const CHECKPOINT_INTERVAL_S: u32 = 60;
/// The interval has a lower bound because each restore point briefly freezes the sandbox.
const CHECKPOINT_INTERVAL_S_MIN: u32 = 5;
const COPIES_MAX: usize = 4;
/// The maximum number of manual checkpoints of a sandbox, and also of automatic ones.
pub const HISTORY_MAX: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Durability {
    pub on_node_loss: OnNodeLoss,
    pub on_partition: OnPartition,
    /// Seconds between restore points of a modified disk, or 0 for no periodic ones.
    pub checkpoint_interval_s: u32,
    /// The target number of disk replicas on other nodes.
    pub copies: usize,
    /// Whether replies wait until the writes before them are saved.
    pub saves_before_reply: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnNodeLoss {
    /// Restart on another node from the restore point.
    Restart,
    /// Wait for the node to return.
    Keep,
}

/// The policy for when a sandbox's node is partitioned from the majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnPartition {
    /// Freeze the sandbox so that another node can safely start it.
    Fence,
    /// Keep the sandbox running. This disables failover.
    KeepRunning,
}

impl Default for Durability {
    fn default() -> Durability {
        Durability {
            on_node_loss: OnNodeLoss::Restart,
            on_partition: OnPartition::Fence,
            checkpoint_interval_s: CHECKPOINT_INTERVAL_S,
            copies: 1,
            saves_before_reply: true,
        }
    }
}

impl Durability {
    /// Returns whether the sandbox restarts on another node when its owner is lost.
    pub fn can_fail_over(&self) -> bool {
        self.on_node_loss == OnNodeLoss::Restart && self.on_partition == OnPartition::Fence
    }

    /// Parses the settings from labels. The error is a user-facing message.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Durability, String> {
        let invalid = |label: &str, allowed: &str, found: &str| {
            Err(format!("{label} must be {allowed}, not {found:?}"))
        };
        let on_node_loss = match labels.get(ON_NODE_LOSS).map(String::as_str) {
            None | Some("restart") => OnNodeLoss::Restart,
            Some("keep") => OnNodeLoss::Keep,
            Some(other) => return invalid(ON_NODE_LOSS, "`restart` or `keep`", other),
        };
        let on_partition = match labels.get(ON_PARTITION).map(String::as_str) {
            None | Some("fence") => OnPartition::Fence,
            Some("keep-running") => OnPartition::KeepRunning,
            Some(other) => return invalid(ON_PARTITION, "`fence` or `keep-running`", other),
        };
        let checkpoint_interval_s = match labels.get(CHECKPOINT_INTERVAL) {
            None => CHECKPOINT_INTERVAL_S,
            Some(text) => match text.parse() {
                Ok(seconds) if seconds == 0 || seconds >= CHECKPOINT_INTERVAL_S_MIN => seconds,
                _ => {
                    let allowed = format!("a number of seconds, at least {CHECKPOINT_INTERVAL_S_MIN}, or 0");
                    return invalid(CHECKPOINT_INTERVAL, &allowed, text);
                }
            },
        };
        let copies = match labels.get(COPIES).map(|text| (text, text.parse())) {
            None => 1,
            Some((_, Ok(copies))) if (1..=COPIES_MAX).contains(&copies) => copies,
            Some((text, _)) => return invalid(COPIES, &format!("a number from 1 to {COPIES_MAX}"), text),
        };
        let saves_before_reply = match labels.get(SAVE_BEFORE_REPLY).map(String::as_str) {
            None | Some("true") => true,
            Some("false") => false,
            Some(other) => return invalid(SAVE_BEFORE_REPLY, "`true` or `false`", other),
        };
        Ok(Durability { on_node_loss, on_partition, checkpoint_interval_s, copies, saves_before_reply })
    }
}

/// Returns how many automatic checkpoints the sandbox keeps for rollbacks. The error is a user-facing message.
pub fn history_length(labels: &BTreeMap<String, String>) -> Result<usize, String> {
    let Some(text) = labels.get(CHECKPOINT_HISTORY) else { return Ok(0) };
    let length = text.parse().ok().filter(|length| *length <= HISTORY_MAX);
    length
        .ok_or_else(|| format!("{CHECKPOINT_HISTORY} must be a number from 0 to {HISTORY_MAX}, not {text:?}"))
}

/// Returns whether an incoming request starts the sandbox if it is stopped, paused or archived. The error is
/// a user-facing message.
pub fn wakes_on_request(labels: &BTreeMap<String, String>) -> Result<bool, String> {
    let pauses_when_idle = pause_after_seconds(labels)?.is_some();
    match labels.get(WAKE_ON_REQUEST).map(String::as_str) {
        None => Ok(pauses_when_idle),
        Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(other) => Err(format!("{WAKE_ON_REQUEST} must be `true` or `false`, not {other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(labels: &[(&str, &str)]) -> Result<Durability, String> {
        Durability::from_labels(&labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect())
    }

    #[test]
    fn labels_configure_durability() {
        assert_eq!(parse(&[("team", "a")]), Ok(Durability::default()));
        let parsed = parse(&[
            (ON_NODE_LOSS, "keep"),
            (ON_PARTITION, "keep-running"),
            (CHECKPOINT_INTERVAL, "0"),
            (COPIES, "2"),
            (SAVE_BEFORE_REPLY, "false"),
        ]);
        let (on_node_loss, on_partition) = (OnNodeLoss::Keep, OnPartition::KeepRunning);
        assert_eq!(
            parsed,
            Ok(Durability {
                on_node_loss,
                on_partition,
                checkpoint_interval_s: 0,
                copies: 2,
                saves_before_reply: false
            })
        );
        assert!(Durability::default().can_fail_over());
        for label in [(ON_NODE_LOSS, "keep"), (ON_PARTITION, "keep-running")] {
            assert!(!parse(&[label]).unwrap().can_fail_over(), "{label:?}");
        }
    }

    #[test]
    fn wake_on_request_is_opt_in() {
        let parse = |value: &str| wakes_on_request(&[(WAKE_ON_REQUEST.into(), value.into())].into());
        assert_eq!(
            (parse("true"), parse("false"), wakes_on_request(&BTreeMap::new())),
            (Ok(true), Ok(false), Ok(false))
        );
        assert!(parse("yes").unwrap_err().contains(WAKE_ON_REQUEST));
    }

    #[test]
    fn error_names_invalid_label_and_value() {
        for (label, value) in [
            (ON_NODE_LOSS, "Keep"),
            (ON_PARTITION, "freeze"),
            (CHECKPOINT_INTERVAL, "1"),
            (CHECKPOINT_INTERVAL, "1m"),
            (COPIES, "0"),
            (COPIES, "all"),
            (SAVE_BEFORE_REPLY, "no"),
        ] {
            let error = parse(&[(label, value)]).unwrap_err();
            assert!(error.contains(label) && error.contains(value), "{error}");
        }
    }
}
