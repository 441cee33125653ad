//! The idle policy that pauses a sandbox within seconds, unless it is working.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub const PAUSE_AFTER_IDLE: &str = "atoll/pause-after-idle";
/// The owner needs several samples of a sandbox's work within this time.
const IDLE_SECONDS_MIN: u32 = 10;
/// The CPU use above which a sandbox is working. A compiler uses a whole CPU, and an idle server far less than this.
pub const BUSY_CPUS: f64 = 0.05;
/// The daemon responds with the [`AwakeReason`] for its work since the previous request, or `null`.
pub const WORK_PATH: &str = "/work";

/// Why a sandbox does not count as idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum AwakeReason {
    /// A client has used it.
    Request,
    /// A client waits for a command, or a command of API v2 is running.
    Command,
    /// Its processes use the CPU.
    Cpu,
    /// It exchanges data on connections that it has opened.
    Network,
    /// One of its processes has asked to keep it awake.
    Hold,
}

/// Returns after how many idle seconds the sandbox is paused, if it has this policy. The error is a user-facing message.
pub fn pause_after_seconds(labels: &BTreeMap<String, String>) -> Result<Option<u32>, String> {
    let Some(text) = labels.get(PAUSE_AFTER_IDLE) else { return Ok(None) };
    match text.parse() {
        Ok(0) => Ok(None),
        Ok(seconds @ IDLE_SECONDS_MIN..) => Ok(Some(seconds)),
        _ => Err(format!(
            "{PAUSE_AFTER_IDLE} must be a number of seconds, at least {IDLE_SECONDS_MIN}, or 0, not {text:?}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durability::{WAKE_ON_REQUEST, wakes_on_request};

    #[test]
    fn the_policy_has_a_minimum_and_wakes_on_request_by_default() {
        let labels = |value: &str| BTreeMap::from([(PAUSE_AFTER_IDLE.to_owned(), value.to_owned())]);
        let mut explicit = labels("10");
        explicit.insert(WAKE_ON_REQUEST.into(), "false".into());

        assert_eq!(["0", "10"].map(|value| pause_after_seconds(&labels(value))), [Ok(None), Ok(Some(10))]);
        assert!(["9", "30s", ""].iter().all(|value| wakes_on_request(&labels(value)).is_err()));
        assert_eq!(
            [labels("0"), labels("10"), explicit].map(|it| wakes_on_request(&it)),
            [false, true, false].map(Ok)
        );
    }
}
