//! A sandbox as the API describes it, in a list or by itself.

use std::collections::BTreeMap;
use std::fmt;

use atoll_api::termination::ErrorCause;
use atoll_api_rest::{SandboxState, SandboxVolume, Timestamp};
use serde::Deserialize;

#[derive(Clone, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(rename_all = "camelCase")]
pub struct Sandbox {
    pub id: String,
    pub state: State,
    #[serde(default)]
    pub name: String,
    /// The region.
    #[serde(default)]
    pub target: String,
    pub runner_id: Option<String>,
    pub snapshot: Option<String>,
    pub isolation: Option<String>,
    #[serde(default)]
    pub cpu: u32,
    #[serde(default)]
    pub memory: u32,
    #[serde(default)]
    pub disk: u32,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    #[serde(default)]
    pub volumes: Vec<SandboxVolume>,
    #[serde(default)]
    pub public: bool,
    #[serde(default)]
    pub unresponsive: bool,
    pub error_reason: Option<String>,
    pub error_cause: Option<ErrorCause>,
    pub last_termination: Option<Termination>,
    #[serde(default)]
    pub auto_stop_interval: u64,
    pub created_at: Option<Timestamp>,
    pub last_activity_at: Option<Timestamp>,
    pub awake_reason: Option<String>,
    pub backup_state: Option<String>,
    pub backup_created_at: Option<Timestamp>,
    pub backup_copies: Option<u32>,
    pub backup_error_reason: Option<String>,
    #[serde(default)]
    pub toolbox_proxy_url: String,
}

#[derive(Clone, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub struct Termination {
    pub reason: String,
}

#[derive(Clone, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(untagged)]
pub enum State {
    Known(SandboxState),
    /// A state that a later release has added.
    Other(String),
}

impl State {
    pub fn name(&self) -> &str {
        match self {
            State::Known(state) => state.name(),
            State::Other(name) => name,
        }
    }

    pub fn is(&self, state: SandboxState) -> bool {
        self.is_any(&[state])
    }

    pub fn is_any(&self, states: &[SandboxState]) -> bool {
        matches!(self, State::Known(state) if states.contains(state))
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn fields_may_be_missing_and_variants_may_be_new() {
        let minimal: Sandbox = from_value(json!({ "id": "a", "state": "started" })).unwrap();
        assert!(minimal.state.is(SandboxState::Started));

        let new = json!({ "id": "a", "state": "moving", "isolation": "new", "lastTermination": { "reason": "new" } });
        let new: Sandbox = from_value(new).unwrap();
        assert!(!new.state.is(SandboxState::Started));
        assert_eq!(format!("{:<8}|", new.state), "moving  |");

        assert!(from_value::<Sandbox>(json!({ "id": "a" })).is_err());
    }

    /// A misspelled optional field would otherwise always be absent.
    #[test]
    fn every_field_exists_in_the_servers_type() {
        let sandbox: Sandbox = from_value(json!({ "id": "a", "state": "started" })).unwrap();
        // No field accepts this value, whereas an unknown field is skipped.
        let is_field = |name: &str| {
            let error = from_value::<atoll_api_rest::Sandbox>(json!({ name: 0.5 })).unwrap_err();
            !error.to_string().starts_with("missing field")
        };
        for name in json!(sandbox).as_object().unwrap().keys() {
            assert!(is_field(name), "{name}");
        }
        assert!(!is_field("errorReson"));
    }
}
