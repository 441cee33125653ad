//! Egress policies and rule sets.

use atoll_api::egress::{Action, EgressPolicy, PolicyError, PolicyUpdate, Rule, RuleSetName, RulesUpdate};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An egress policy. Unknown fields are rejected, so that a typo cannot leave traffic open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EgressPolicyDto {
    /// Rules such as `deny 10.0.0.0/8`, `allow GET example.org/docs/**` or `include RULE_SET`. The first match decides.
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

/// A change to an egress policy. Omitted fields stay unchanged, and unknown fields are rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateEgressPolicy {
    /// Rules that replace all current rules, such as `deny 10.0.0.0/8`. The first match decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rules: Option<Vec<String>>,
    /// Rules to remove. The request fails if one of them does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remove: Option<Vec<String>>,
    /// Rules to insert before all other rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub add: Option<Vec<String>>,
    /// Rules to insert after all other rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub append: Option<Vec<String>>,
    /// The action if no rule matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub default: Option<Action>,
    /// Whether to keep an egress log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<bool>,
}

impl UpdateEgressPolicy {
    pub fn parse(&self) -> Result<PolicyUpdate, PolicyError> {
        let rules = RulesUpdate {
            replace: self.rules.as_deref().map(Rule::parse_all).transpose()?,
            remove: parse_rules(self.remove.as_deref())?,
            add: parse_rules(self.add.as_deref())?,
            append: parse_rules(self.append.as_deref())?,
        };
        Ok(PolicyUpdate { rules, default: self.default, log: self.log })
    }
}

impl From<&PolicyUpdate> for UpdateEgressPolicy {
    fn from(PolicyUpdate { rules, default, log }: &PolicyUpdate) -> Self {
        UpdateEgressPolicy {
            rules: rules.replace.as_deref().map(format_rules),
            remove: Some(format_rules(&rules.remove)),
            add: Some(format_rules(&rules.add)),
            append: Some(format_rules(&rules.append)),
            default: *default,
            log: *log,
        }
    }
}

/// A named list of egress rules. A sandbox's policy uses it with the rule `include NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EgressRuleSet {
    pub name: String,
    pub rules: Vec<String>,
}

impl EgressRuleSet {
    pub fn new(name: &RuleSetName, rules: &[Rule]) -> EgressRuleSet {
        EgressRuleSet { name: name.to_string(), rules: format_rules(rules) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetEgressRuleSet {
    /// Rules such as `allow pypi.org`. The first match decides.
    pub rules: Vec<String>,
}

/// A change to the rules of a rule set. Unknown fields are rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateEgressRuleSet {
    /// Rules to remove. The request fails if one of them does not exist.
    pub remove: Option<Vec<String>>,
    /// Rules to insert before all other rules.
    pub add: Option<Vec<String>>,
    /// Rules to insert after all other rules.
    pub append: Option<Vec<String>>,
}

impl UpdateEgressRuleSet {
    pub fn parse(&self) -> Result<RulesUpdate, PolicyError> {
        Ok(RulesUpdate {
            replace: None,
            remove: parse_rules(self.remove.as_deref())?,
            add: parse_rules(self.add.as_deref())?,
            append: parse_rules(self.append.as_deref())?,
        })
    }
}

fn parse_rules(rules: Option<&[String]>) -> Result<Vec<Rule>, PolicyError> {
    Rule::parse_all(rules.unwrap_or_default())
}

fn format_rules(rules: &[Rule]) -> Vec<String> {
    rules.iter().map(Rule::to_string).collect()
}
