//! Partial updates of egress policies.

use serde::{Deserialize, Serialize};

use super::{Action, EgressPolicy, PolicyError, Rule};

/// A change to a list of rules. The fields apply in the order of their declaration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RulesUpdate {
    pub replace: Option<Vec<Rule>>,
    pub remove: Vec<Rule>,
    /// Rules that go first, so that they take effect. An existing rule moves to the front.
    pub add: Vec<Rule>,
    /// Rules that go last. An existing rule keeps its position.
    pub append: Vec<Rule>,
}

impl RulesUpdate {
    pub fn apply_to(&self, current: &[Rule]) -> Result<Vec<Rule>, PolicyError> {
        let base = self.replace.as_deref().unwrap_or(current);
        // Ignoring a mistyped rule would leave the intended rule in force.
        if let Some(missing) = self.remove.iter().find(|rule| !base.contains(rule)) {
            return Err(PolicyError::NoSuchRule(missing.to_string()));
        }
        let mut rules = Vec::new();
        extend_unique(&mut rules, &self.add);
        let is_kept = |rule: &&Rule| !self.remove.contains(rule) && !self.add.contains(rule);
        rules.extend(base.iter().filter(is_kept).cloned());
        extend_unique(&mut rules, &self.append);
        Rule::check_limits(&rules)?;
        Ok(rules)
    }

    /// Returns the rules that the update may introduce.
    pub fn new_rules(&self) -> Vec<Rule> {
        self.replace.iter().flatten().chain(&self.add).chain(&self.append).cloned().collect()
    }
}

fn extend_unique(rules: &mut Vec<Rule>, more: &[Rule]) {
    for rule in more {
        if !rules.contains(rule) {
            rules.push(rule.clone());
        }
    }
}

/// A change to an egress policy. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyUpdate {
    pub rules: RulesUpdate,
    pub default: Option<Action>,
    pub log: Option<bool>,
}

impl PolicyUpdate {
    pub fn apply_to(&self, current: &EgressPolicy) -> Result<EgressPolicy, PolicyError> {
        Ok(EgressPolicy {
            rules: self.rules.apply_to(&current.rules)?,
            default: self.default.unwrap_or(current.default),
            log: self.log.unwrap_or(current.log),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::egress::RULES_MAX;

    fn rules(texts: &[&str]) -> Vec<Rule> {
        Rule::parse_all(texts).unwrap()
    }

    #[test]
    fn replacing_the_rules_keeps_the_default_and_the_log() {
        let current = EgressPolicy::parse(&["allow a.org"], Action::Deny, true).unwrap();
        let replace = RulesUpdate { replace: Some(rules(&["allow b.org"])), ..RulesUpdate::default() };
        let update = PolicyUpdate { rules: replace, ..PolicyUpdate::default() };

        assert_eq!(update.apply_to(&current), EgressPolicy::parse(&["allow b.org"], Action::Deny, true));
        assert_eq!(PolicyUpdate::default().apply_to(&current), Ok(current));
    }

    #[test]
    fn added_rules_go_first_and_appended_rules_last_without_duplicates() {
        let current = rules(&["allow *.a.org", "deny x.a.org", "allow b.org", "deny 192.0.2.1"]);
        let update = RulesUpdate {
            replace: None,
            remove: rules(&["deny 192.0.2.1/32"]),
            add: rules(&["deny X.a.org", "deny y.a.org", "deny y.a.org"]),
            append: rules(&["allow *.a.org", "allow c.org"]),
        };

        let expected = ["deny x.a.org", "deny y.a.org", "allow *.a.org", "allow b.org", "allow c.org"];
        assert_eq!(update.apply_to(&current), Ok(rules(&expected)));
    }

    #[test]
    fn removing_a_missing_rule_or_exceeding_the_limit_fails() {
        let full = rules(&["allow a.org"; RULES_MAX]);
        let remove = RulesUpdate { remove: rules(&["allow b.org"]), ..RulesUpdate::default() };
        assert_eq!(remove.apply_to(&full), Err(PolicyError::NoSuchRule("allow b.org".into())));
        let add = RulesUpdate { add: rules(&["allow b.org"]), ..RulesUpdate::default() };
        assert_eq!(add.apply_to(&full), Err(PolicyError::TooManyRules));
    }
}
