//! Egress policies.

use atoll_api::egress::{Action, EgressPolicy, PolicyError};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An egress policy. Unknown fields are rejected, so that a typo cannot leave traffic open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EgressPolicyDto {
    /// Rules such as `deny 10.0.0.0/8` or `allow GET example.org/docs/**`. The first match decides.
    pub rules: Vec<String>,
    /// The action if no rule matches.
    pub default: Action,
    /// Whether to keep an egress log.
    pub log: bool,
}

impl EgressPolicyDto {
    pub fn parse(&self) -> Result<EgressPolicy, PolicyError> {
        EgressPolicy::parse(&self.rules, self.default, self.log)
    }
}

impl From<EgressPolicy> for EgressPolicyDto {
    fn from(EgressPolicy { rules, default, log }: EgressPolicy) -> Self {
        EgressPolicyDto { rules: rules.into_iter().map(String::from).collect(), default, log }
    }
}
