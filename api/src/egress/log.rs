//! Entries of a sandbox's egress log.

use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::{Action, Decision, Verdict};

/// A DNS lookup, connection or HTTP request, with the rule that decided it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct EgressEvent {
    /// Unix time in microseconds. It increases strictly within a log, so it also serves as a cursor.
    pub time_us: u64,
    pub protocol: Protocol,
    pub action: Action,
    pub source: RuleSource,
    pub rule: String,
    pub host: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<Ipv4Addr>,
    pub port: Option<u16>,
    pub method: Option<String>,
    /// The normalized path, without the query.
    pub path: Option<String>,
}

impl EgressEvent {
    /// Creates an event without a destination. The log sets the time.
    pub fn new(protocol: Protocol, decision: &Decision<'_>) -> EgressEvent {
        EgressEvent {
            time_us: 0,
            protocol,
            action: if decision.verdict == Verdict::Deny { Action::Deny } else { Action::Allow },
            source: decision.source,
            rule: decision.reason.to_string(),
            host: None,
            address: None,
            port: None,
            method: None,
            path: None,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EgressLog {
    /// Whether the policy of the sandbox or its organization enables the log.
    pub enabled: bool,
    /// Oldest first.
    pub events: Vec<EgressEvent>,
    /// Whether some of the requested events have been overwritten by newer ones.
    pub truncated: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = EgressProtocol))]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Dns,
    Http,
    Tcp,
    Udp,
    Icmp,
    /// Any other IP protocol.
    Ip,
}

/// The configuration that a rule belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = EgressRuleSource))]
#[serde(rename_all = "lowercase")]
pub enum RuleSource {
    /// Restrictions that no policy can lift.
    Platform,
    Organization,
    /// `networkBlockAll`, `networkAllowList` and `domainAllowList`.
    Allowlist,
    Sandbox,
    /// The scope of a secret.
    Secret,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for RuleSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}
