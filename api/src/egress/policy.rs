//! Egress policies and the syntax of their rules. Rules are stored as text, so the syntax may only be extended.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Domain, INCLUDES_MAX, Network, RuleSetName, Scope, truncate};

pub const RULES_MAX: usize = 100;

/// The egress policy of a sandbox or an organization.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressPolicy {
    /// The first matching rule decides.
    pub rules: Vec<Rule>,
    /// The action if no rule matches.
    pub default: Action,
    /// Whether to keep an egress log.
    pub log: bool,
}

impl EgressPolicy {
    pub fn parse(rules: &[impl AsRef<str>], default: Action, log: bool) -> Result<EgressPolicy, PolicyError> {
        Ok(EgressPolicy { rules: Rule::parse_all(rules)?, default, log })
    }

    /// Returns the stored form, which is `None` for the default policy.
    pub fn non_empty(self) -> Option<Box<EgressPolicy>> {
        (self != EgressPolicy::default()).then(|| Box::new(self))
    }

    /// Returns whether the policy can deny anything.
    pub fn restricts(&self) -> bool {
        self.default == Action::Deny || self.rules.iter().any(|rule| rule.action == Action::Deny)
    }

    pub fn needs_interception(&self) -> bool {
        self.rules.iter().any(Rule::needs_interception)
    }

    /// Narrows the policy for a build step, which has no log, and no CA with which to terminate TLS.
    pub fn for_build(&self) -> EgressPolicy {
        let has_http_rules = self.has_http_rules();
        let narrow = |rule: &Rule| match (rule.action, &rule.target) {
            (Action::Deny, Target::Http(domain, _)) => {
                Some(Rule { action: Action::Deny, target: Target::Host(domain.clone()) })
            }
            // An allowed host may share its server with a host that has HTTP rules.
            (Action::Allow, Target::Host(_) | Target::Http(..)) if has_http_rules => None,
            _ => Some(rule.clone()),
        };
        EgressPolicy {
            rules: self.rules.iter().filter_map(narrow).collect(),
            default: self.default,
            log: false,
        }
    }

    pub fn has_http_rules(&self) -> bool {
        self.rules.iter().any(|rule| matches!(rule.target, Target::Http(..)))
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = EgressAction))]
#[serde(rename_all = "lowercase")]
pub enum Action {
    #[default]
    Allow,
    Deny,
}

/// A rule such as `deny 10.0.0.0/8`, `allow GET example.org/docs/**` or `include pypi`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rule {
    pub action: Action,
    pub target: Target,
}

impl Rule {
    /// Parses a list of at most [`RULES_MAX`] rules.
    pub fn parse_all(rules: &[impl AsRef<str>]) -> Result<Vec<Rule>, PolicyError> {
        if rules.len() > RULES_MAX {
            return Err(PolicyError::TooManyRules);
        }
        let rules = rules.iter().map(|rule| rule.as_ref().parse()).collect::<Result<Vec<Rule>, _>>()?;
        Rule::check_limits(&rules)?;
        Ok(rules)
    }

    pub(super) fn check_limits(rules: &[Rule]) -> Result<(), PolicyError> {
        if rules.len() > RULES_MAX {
            return Err(PolicyError::TooManyRules);
        }
        let includes = rules.iter().filter_map(Rule::included).count();
        if includes > INCLUDES_MAX { Err(PolicyError::TooManyIncludes) } else { Ok(()) }
    }

    /// Returns whether the rule needs the egress proxy on the HTTP ports of all addresses, because the firewall sees
    /// neither names nor requests. An address that is allowed only by name always goes through the proxy.
    pub fn needs_interception(&self) -> bool {
        matches!((self.action, &self.target), (_, Target::Http(..)) | (Action::Deny, Target::Host(_)))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Network(Network),
    /// All traffic to a host.
    Host(Domain),
    /// Some HTTP requests to a host.
    Http(Domain, Scope),
    /// The rules of a rule set. Until [`EgressPolicy::expand`] replaces it, such a rule denies all traffic. Releases
    /// without rule sets cannot parse it, so they never enforce the policy without the set.
    Include(RuleSetName),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("invalid egress rule {rule:?}: {hint}")]
    InvalidRule { rule: String, hint: &'static str },
    #[error("an egress policy or rule set can have at most {RULES_MAX} rules")]
    TooManyRules,
    #[error("cannot remove the egress rule {0:?}, because it is not among the current rules")]
    NoSuchRule(String),
    #[error("an egress policy can include at most {INCLUDES_MAX} rule sets")]
    TooManyIncludes,
    #[error(
        "invalid rule set name {0:?}: use up to 63 lowercase letters, digits, '.', '_' and '-', starting with a letter or digit"
    )]
    InvalidRuleSetName(String),
}

impl FromStr for Rule {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Rule, PolicyError> {
        let invalid = |hint| PolicyError::InvalidRule { rule: truncate(text), hint };
        let (action, target) = match text.trim().split_once(' ') {
            Some(("allow", target)) => (Action::Allow, target),
            Some(("deny", target)) => (Action::Deny, target),
            Some(("include", name)) => {
                return Ok(Rule {
                    action: Action::Deny,
                    target: Target::Include(name.trim_start().parse()?),
                });
            }
            _ => {
                return Err(invalid(
                    "write allow or deny, followed by a destination, or include and a rule set's name",
                ));
            }
        };
        Ok(Rule { action, target: parse_target(target.trim_start()).map_err(invalid)? })
    }
}

fn parse_target(text: &str) -> Result<Target, &'static str> {
    if let Ok(network) = text.parse().or_else(|_| format!("{text}/32").parse()) {
        return Ok(Target::Network(network));
    }
    let (host, scope) = Scope::split(text)?;
    let domain = host.parse().map_err(|_| {
        "the destination must be like 10.1.0.0/16, *.example.org or GET example.org/docs/**, without a port"
    })?;
    Ok(if scope.is_unlimited() { Target::Host(domain) } else { Target::Http(domain, scope) })
}

impl TryFrom<String> for Rule {
    type Error = PolicyError;

    fn try_from(text: String) -> Result<Rule, PolicyError> {
        text.parse()
    }
}

impl From<Rule> for String {
    fn from(rule: Rule) -> String {
        rule.to_string()
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Action::Allow => "allow",
            Action::Deny => "deny",
        })
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.target {
            Target::Include(_) => self.target.fmt(f),
            target => write!(f, "{} {target}", self.action),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Network(network) => network.fmt(f),
            Target::Host(domain) => domain.fmt(f),
            Target::Http(domain, scope) => scope.write(f, domain),
            Target::Include(name) => write!(f, "include {name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_round_trip_in_canonical_form() {
        for (text, canonical) in [
            (" deny  192.0.2.1 ", "deny 192.0.2.1/32"),
            ("allow *.Example.org.", "allow *.example.org"),
            ("allow HEAD|GET|GET a.org/x/*/**", "allow GET|HEAD a.org/x/*/**"),
            ("deny DELETE a.org", "deny DELETE a.org"),
            ("deny a.org/", "deny a.org/"),
        ] {
            let rule: Rule = text.parse().unwrap();
            assert_eq!(rule.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(rule));
        }
    }

    #[test]
    fn rules_that_cannot_be_enforced_are_rejected() {
        let targets = ",::/0,10.0.0.0/33,a.org:22,https://a.org,GET 10.0.0.1/x,GTE a.org,a.org/x*,a.org/**/x,a.org/../x,a.org/x?y";
        for target in targets.split(',') {
            assert!(format!("deny {target}").parse::<Rule>().is_err(), "{target}");
        }
        let rules = ["deny a.org"; RULES_MAX + 1];
        assert_eq!(EgressPolicy::parse(&rules, Action::Allow, false), Err(PolicyError::TooManyRules));
    }

    #[test]
    fn http_rules_fail_closed_in_builds() {
        let policy = |rules: &[&str]| EgressPolicy::parse(rules, Action::Deny, false).unwrap();
        let hosts = policy(&["deny x.a.org", "allow *.a.org"]);
        assert_eq!(hosts.for_build(), hosts);
        let http = policy(&["allow GET a.org", "deny PUT b.org", "allow c.org", "allow 192.0.2.1"]);
        assert_eq!(http.for_build(), policy(&["deny b.org", "allow 192.0.2.1"]));
    }
}
