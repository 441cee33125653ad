//! Arguments for egress policies and the egress log.

use atoll_api::egress::{Action, EgressPolicy, Rule};
use atoll_api_rest::EgressPolicyDto;
use clap::Args;

use super::ApiArgs;

#[derive(Debug, Args)]
pub struct EgressLogArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// Keep printing new events.
    #[arg(long, short)]
    pub follow: bool,
    /// Show only denied traffic.
    #[arg(long)]
    pub denied: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct EgressArgs {
    /// An egress rule, such as "allow GET example.org/docs/**". Repeatable; the first match decides.
    #[arg(long, value_name = "RULE")]
    egress_rule: Vec<Rule>,
    /// Deny outbound traffic that matches no rule.
    #[arg(long)]
    egress_default_deny: bool,
    /// Record DNS lookups and outbound connections.
    #[arg(long)]
    egress_log: bool,
}

impl EgressArgs {
    /// Returns `None` if no option was given.
    pub fn policy(&self) -> Option<EgressPolicyDto> {
        let default = if self.egress_default_deny { Action::Deny } else { Action::Allow };
        let policy = EgressPolicy { rules: self.egress_rule.clone(), default, log: self.egress_log };
        policy.non_empty().map(|policy| (*policy).into())
    }
}

#[derive(Debug, Args)]
pub struct EgressPolicyArgs {
    /// Replace all rules, as in "deny 10.0.0.0/8". Repeatable; the first match decides.
    #[arg(long, value_name = "RULE")]
    rule: Vec<Rule>,
    /// Set the action for traffic that matches no rule.
    #[arg(long, value_name = "ACTION", value_parser = ["allow", "deny"])]
    default: Option<String>,
    /// Turn the egress log on or off.
    #[arg(long, value_name = "STATE", value_parser = ["on", "off"])]
    log: Option<String>,
    /// Remove the policy before applying the other options.
    #[arg(long)]
    clear: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

impl EgressPolicyArgs {
    /// Returns `current` with the options applied.
    pub fn apply_to(&self, current: &EgressPolicyDto) -> EgressPolicyDto {
        let mut policy = if self.clear { EgressPolicyDto::default() } else { current.clone() };
        if !self.rule.is_empty() {
            policy.rules = self.rule.iter().map(Rule::to_string).collect();
        }
        if let Some(default) = &self.default {
            policy.default = if default == "allow" { Action::Allow } else { Action::Deny };
        }
        if let Some(log) = &self.log {
            policy.log = log == "on";
        }
        policy
    }

    pub fn has_changes(&self) -> bool {
        self.clear || !self.rule.is_empty() || self.default.is_some() || self.log.is_some()
    }
}
