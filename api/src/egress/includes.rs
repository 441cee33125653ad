//! An organization's named rule sets, which the policies of its sandboxes include.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Action, EgressPolicy, Network, PolicyError, Rule, Target, truncate};

/// The maximum number of `include` rules in a policy, which bounds the number of rules to enforce.
pub const INCLUDES_MAX: usize = 5;
const NAME_CHARS_MAX: usize = 63;

pub type RuleSets = BTreeMap<RuleSetName, Vec<Rule>>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RuleSetName(String);

impl FromStr for RuleSetName {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<RuleSetName, PolicyError> {
        let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let is_valid = text.len() <= NAME_CHARS_MAX
            && text.starts_with(is_alphanumeric)
            && text.chars().all(|c| is_alphanumeric(c) || "._-".contains(c));
        match is_valid {
            true => Ok(RuleSetName(text.to_owned())),
            false => Err(PolicyError::InvalidRuleSetName(truncate(text))),
        }
    }
}

impl TryFrom<String> for RuleSetName {
    type Error = PolicyError;

    fn try_from(text: String) -> Result<RuleSetName, PolicyError> {
        text.parse()
    }
}

impl From<RuleSetName> for String {
    fn from(name: RuleSetName) -> String {
        name.0
    }
}

impl fmt::Display for RuleSetName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl Rule {
    /// Returns the rule set that an `include` rule names.
    pub fn included(&self) -> Option<&RuleSetName> {
        match &self.target {
            Target::Include(name) => Some(name),
            Target::Network(_) | Target::Host(_) | Target::Http(..) => None,
        }
    }
}

impl EgressPolicy {
    pub fn includes(&self) -> impl Iterator<Item = &RuleSetName> {
        self.rules.iter().filter_map(Rule::included)
    }

    /// Replaces each `include` with the rules of its set. If a set is missing, the result denies all traffic, because
    /// skipping the set would also skip its `deny` rules.
    pub fn expand(&self, sets: &RuleSets) -> EgressPolicy {
        let parts = self.rules.iter().map(|rule| match rule.included() {
            Some(name) => sets.get(name).map(Vec::as_slice),
            None => Some(std::slice::from_ref(rule)),
        });
        let everything = Target::Network(Network { address: Ipv4Addr::UNSPECIFIED, prefix_bits: 0 });
        let rules = match parts.collect::<Option<Vec<&[Rule]>>>() {
            Some(parts) => parts.concat(),
            None => vec![Rule { action: Action::Deny, target: everything }],
        };
        EgressPolicy { rules, default: self.default, log: self.log }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::egress::{Ruleset, Verdict};
    use crate::runner::RunnerEgress;

    fn policy(rules: &[&str]) -> EgressPolicy {
        EgressPolicy::parse(rules, Action::Allow, true).unwrap()
    }

    fn sets() -> RuleSets {
        [("pypi".parse().unwrap(), policy(&["allow pypi.org", "deny *.pypi.org"]).rules)].into()
    }

    #[test]
    fn include_is_replaced_in_place() {
        let expanded = policy(&["deny a.org", "include pypi", "deny b.org"]).expand(&sets());
        assert_eq!(expanded, policy(&["deny a.org", "allow pypi.org", "deny *.pypi.org", "deny b.org"]));
    }

    #[test]
    fn missing_or_unexpanded_set_denies_everything() {
        let missing = policy(&["allow a.org", "include pypi", "include gone"]).expand(&sets());
        for policy in [missing, policy(&["include pypi"])] {
            let egress = RunnerEgress { policy: policy.non_empty(), ..RunnerEgress::default() };
            let rules = Ruleset::new(&egress).unwrap();
            assert!(rules.restricts() && rules.logs());
            assert_eq!(rules.lookup("a.org").verdict, Verdict::Deny);
            assert!(rules.partition().0.is_empty());
        }
    }

    #[test]
    fn names_and_the_number_of_includes_are_limited() {
        assert_eq!(" include  a.b_c-1 ".parse::<Rule>().unwrap().to_string(), "include a.b_c-1");
        for name in ["..", "-a", "PyPI", "a b", "a/b", &"a".repeat(NAME_CHARS_MAX + 1)] {
            assert!(format!("include {name}").parse::<Rule>().is_err(), "{name}");
        }
        assert!("allow include a".parse::<Rule>().is_err());
        assert_eq!(Rule::parse_all(&["include a"; INCLUDES_MAX + 1]), Err(PolicyError::TooManyIncludes));
    }
}
