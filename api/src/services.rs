//! Services: long-running commands that a sandbox's daemon starts with the sandbox and supervises.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::access::is_reserved_port;

/// The limit on a sandbox's services from the API, and separately on those from files.
pub const SERVICES_MAX: usize = 16;
/// The limit on [`ServiceSpec::text_bytes`].
pub const SPEC_BYTES_MAX: usize = 16 * 1024;
/// How long one request can wait for a service to become ready.
pub const WAIT_SECONDS_MAX: u32 = 20;
const NAME_BYTES_MAX: usize = 63;
const VARIABLES_MAX: usize = 128;

/// The declaration of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ServiceSpec {
    /// A shell command that stays in the foreground.
    pub command: String,
    /// The working directory. Defaults to the sandbox's working directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
    /// Environment variables in addition to the sandbox's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// The account to run as. Defaults to the sandbox's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The TCP port that the service listens on. Preview requests wait for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// A shell command that exits with 0 once the service is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_command: Option<String>,
    #[serde(default)]
    pub restart: RestartPolicy,
}

/// Whether a service is restarted after its command exits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    #[default]
    Always,
    OnFailure,
    Never,
}

impl ServiceSpec {
    /// Checks the fields. The error is a message for the user.
    pub fn validate(&self) -> Result<(), String> {
        if let Some((field, _)) = self.text_fields().find(|(_, text)| text.trim().is_empty()) {
            return Err(format!("{field} must not be empty"));
        }
        if self.text_bytes() > SPEC_BYTES_MAX || self.env.len() > VARIABLES_MAX {
            return Err(format!(
                "a service can have {SPEC_BYTES_MAX} bytes of text and {VARIABLES_MAX} variables; move the rest into a script"
            ));
        }
        if self.texts().any(|text| text.contains('\0')) {
            return Err("a service must not contain NUL characters".to_owned());
        }
        if let Some(name) = self.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            return Err(format!("env: {name:?} is not a valid variable name"));
        }
        match self.port {
            Some(port) if port == 0 || is_reserved_port(port) => {
                Err(format!("port {port} is reserved; choose another"))
            }
            _ => Ok(()),
        }
    }

    /// Returns all user-supplied text.
    pub fn texts(&self) -> impl Iterator<Item = &String> {
        self.text_fields().map(|(_, text)| text).chain(self.env.keys()).chain(self.env.values())
    }

    /// Returns the total length of [`ServiceSpec::texts`].
    pub fn text_bytes(&self) -> usize {
        self.texts().map(String::len).sum()
    }

    fn text_fields(&self) -> impl Iterator<Item = (&'static str, &String)> {
        let fields = [
            ("command", Some(&self.command)),
            ("cwd", self.cwd.as_ref()),
            ("user", self.user.as_ref()),
            ("readyCommand", self.ready_command.as_ref()),
        ];
        fields.into_iter().filter_map(|(field, text)| Some((field, text?)))
    }
}

/// Checks a service's name. A valid name is safe in file names and URL paths.
pub fn validate_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    if (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with(['-', '_'])
    {
        return Ok(());
    }
    Err(format!(
        "a service name must have 1 to {NAME_BYTES_MAX} lowercase letters, digits, hyphens or underscores, and start with a letter or digit"
    ))
}

/// The services that were declared through the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredServices {
    /// Counts changes, so that a reader can wait until the daemon has applied one.
    pub revision: u64,
    pub specs: BTreeMap<String, ServiceSpec>,
}

impl DeclaredServices {
    /// Returns whether no service was ever declared.
    pub fn is_unused(&self) -> bool {
        self.revision == 0
    }
}

/// A service and its current state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Service {
    pub name: String,
    pub source: ServiceSource,
    /// Absent if the service's file is invalid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<ServiceSpec>,
    pub state: ServiceState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<i32>,
    /// The number of automatic restarts since the service was last started.
    pub restarts: u32,
    /// The number of runs that were OOM-killed since the service was last started. Absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oom_kills: Option<u32>,
    /// The exit code of the previous run, or 128 + n for signal n.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// Why the command could not be started, why the service is not ready yet, or what was wrong with its previous run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Service {
    /// Returns a service that has not run yet.
    pub fn new(name: &str, source: ServiceSource, spec: Option<ServiceSpec>, state: ServiceState) -> Service {
        Service {
            name: name.to_owned(),
            source,
            spec,
            state,
            pid: None,
            restarts: 0,
            oom_kills: None,
            exit_code: None,
            error: None,
        }
    }
}

/// Where a service is declared. The API takes precedence over a file with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum ServiceSource {
    Api,
    File,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum ServiceState {
    /// The sandbox is not running.
    Stopped,
    /// The readiness checks have not passed yet.
    Starting,
    Ready,
    /// The command has exited and is restarted after a delay.
    Backoff,
    /// The command succeeded and is not restarted.
    Exited,
    /// The command failed and is not restarted, or its file is invalid.
    Failed,
}

impl ServiceState {
    /// Returns whether the service is not ready but may become ready without intervention.
    pub fn is_pending(self) -> bool {
        matches!(self, ServiceState::Starting | ServiceState::Backoff)
    }
}

/// A service's combined stdout and stderr.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct ServiceLogs {
    pub text: String,
    /// The `offset` that continues after `text`.
    pub next_offset: u64,
    /// Whether output between the requested offset and `text` was discarded.
    pub truncated: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_specs_are_rejected_with_the_reason() {
        for (spec, reason) in [
            (json!({ "command": " " }), "command must not be empty"),
            (json!({ "command": "a", "readyCommand": "" }), "readyCommand must not be empty"),
            (json!({ "command": "a", "env": { "A": "\0" } }), "NUL"),
            (json!({ "command": "a", "env": { "A=B": "" } }), "variable name"),
            (json!({ "command": "a", "port": 0 }), "reserved"),
            (json!({ "command": "a", "port": 2280 }), "reserved"),
            (json!({ "command": "a".repeat(SPEC_BYTES_MAX + 1) }), "script"),
        ] {
            let error = serde_json::from_value::<ServiceSpec>(spec).unwrap().validate().unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn names_are_safe_in_paths() {
        assert_eq!(validate_name("web-2_a"), Ok(()));
        for name in ["", "..", "a/b", "a b", "a?b", "a\r\n", "-a", "Web", &"a".repeat(64)] {
            assert!(validate_name(name).is_err(), "{name:?}");
        }
    }
}
