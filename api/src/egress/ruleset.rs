//! Evaluates all of a sandbox's egress rules. The resolver, the firewall and the proxy share this code, so they agree.

use std::fmt;
use std::net::Ipv4Addr;

use super::{
    Action, AllowedEgress, EgressError, EgressPolicy, HttpRequest, Network, Rule, RuleSource, Target,
};
use crate::runner::RunnerEgress;

/// The ports on which HTTP rules apply.
pub const HTTP_PORTS: [u16; 2] = [80, 443];

/// The policies that apply to a sandbox. Traffic must pass all of them, so none can widen another.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ruleset {
    layers: Vec<(RuleSource, EgressPolicy)>,
}

/// Ordered from the least to the most restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Allow,
    /// Only HTTP is allowed, and each request is decided separately.
    Inspect,
    Deny,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision<'a> {
    pub verdict: Verdict,
    pub source: RuleSource,
    pub reason: Reason<'a>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason<'a> {
    Rule(&'a Rule),
    Default(Action),
    Other(&'a str),
}

/// The facts known when a decision is made.
#[derive(Clone, Copy)]
struct Traffic<'a> {
    host: Option<&'a str>,
    address: Option<Ipv4Addr>,
    request: Option<&'a HttpRequest>,
}

impl Ruleset {
    /// Fails only if the allow lists were not produced by an [`super::EgressUpdate`].
    pub fn new(egress: &RunnerEgress) -> Result<Ruleset, EgressError> {
        let layers = [
            (RuleSource::Organization, egress.organization_policy.as_deref().cloned()),
            (RuleSource::Allowlist, allowlist_policy(AllowedEgress::from_egress(egress)?)),
            (RuleSource::Sandbox, egress.policy.as_deref().cloned()),
        ];
        Ok(Ruleset { layers: layers.into_iter().filter_map(|(source, it)| Some((source, it?))).collect() })
    }

    /// Returns rules that make the proxy deny everything, for a sandbox whose real rules are unknown.
    pub fn deny_all() -> Ruleset {
        Ruleset {
            layers: vec![(
                RuleSource::Platform,
                EgressPolicy { default: Action::Deny, ..EgressPolicy::default() },
            )],
        }
    }

    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    pub fn logs(&self) -> bool {
        self.policies().any(|policy| policy.log)
    }

    pub fn restricts(&self) -> bool {
        self.policies().any(EgressPolicy::restricts)
    }

    /// See [`Rule::needs_interception`].
    pub fn needs_interception(&self) -> bool {
        self.layers
            .iter()
            .any(|(source, policy)| *source == RuleSource::Platform || policy.needs_interception())
    }

    pub fn has_http_rules(&self) -> bool {
        self.policies().any(EgressPolicy::has_http_rules)
    }

    pub fn has_allowlists(&self) -> bool {
        self.layers.iter().any(|(source, _)| *source == RuleSource::Allowlist)
    }

    /// Returns whether the allow lists have networks but no domains. They then let any name resolve to those networks.
    pub fn lists_only_networks(&self) -> bool {
        self.layers.iter().any(lists_only_networks)
    }

    /// Decides a DNS query. Each address in the response must also pass [`Ruleset::connection`].
    pub fn lookup(&self, host: &str) -> Decision<'_> {
        let layers = self.layers.iter().filter(|layer| !lists_only_networks(layer));
        decide(layers, Traffic { host: Some(host), address: None, request: None })
    }

    /// Decides a connection to `address`, which `host` resolved to.
    pub fn connection(&self, host: Option<&str>, address: Ipv4Addr) -> Decision<'_> {
        decide(self.layers.iter(), Traffic { host, address: Some(address), request: None })
    }

    /// Decides an HTTP request. The verdict is never [`Verdict::Inspect`].
    pub fn request(&self, host: Option<&str>, address: Ipv4Addr, request: &HttpRequest) -> Decision<'_> {
        decide(self.layers.iter(), Traffic { host, address: Some(address), request: Some(request) })
    }

    /// Returns whether the address is reachable without resolving a name first.
    pub fn allows_address(&self, address: Ipv4Addr) -> bool {
        self.connection(None, address).verdict == Verdict::Allow
    }

    /// Partitions the address space into allowed and denied networks, according to [`Ruleset::allows_address`].
    pub fn partition(&self) -> (Vec<Network>, Vec<Network>) {
        let rules = self.policies().flat_map(|policy| &policy.rules);
        let listed: Vec<Network> = rules.filter_map(network_of).collect();
        let (mut pending, mut uniform) =
            (vec![Network { address: Ipv4Addr::UNSPECIFIED, prefix_bits: 0 }], Vec::new());
        while let Some(network) = pending.pop() {
            if listed.iter().any(|it| it.prefix_bits > network.prefix_bits && network.contains(it.address)) {
                let prefix_bits = network.prefix_bits + 1;
                let upper = Ipv4Addr::from_bits(network.address.to_bits() | (1 << (32 - prefix_bits)));
                pending.extend([network.address, upper].map(|address| Network { address, prefix_bits }));
            } else {
                uniform.push(network);
            }
        }
        uniform.into_iter().partition(|network| self.allows_address(network.address))
    }

    fn policies(&self) -> impl Iterator<Item = &EgressPolicy> {
        self.layers.iter().map(|(_, policy)| policy)
    }
}

impl EgressPolicy {
    /// Applies an organization's policy to a connection that the node makes on its behalf. `host` is a name or an
    /// address. The name is not resolved, so the policy must allow it at every address, and for every request
    /// unless `request` is given. The error explains the denial to the user.
    pub fn check_host(&self, host: &str, request: Option<&HttpRequest>) -> Result<(), String> {
        let traffic = Traffic { host: Some(host), address: host.parse().ok(), request };
        let may_match = |rule: &Rule| match &rule.target {
            Target::Network(_) => traffic.address.is_none(),
            Target::Host(_) | Target::Include(_) => false,
            Target::Http(domain, _) => request.is_none() && domain.matches(host),
        };
        let decides =
            |rule: &&Rule| matches(rule, traffic) || (rule.action == Action::Deny && may_match(rule));
        match outcome(self, self.rules.iter().find(decides)) {
            (Action::Allow, _) => Ok(()),
            (Action::Deny, reason) => Err(format!(
                "egress denied by the organization rule \"{reason}\": an owner can add \"allow {host}\" before it"
            )),
        }
    }
}

fn outcome<'a>(policy: &EgressPolicy, matched: Option<&'a Rule>) -> (Action, Reason<'a>) {
    match matched {
        Some(rule) => (rule.action, Reason::Rule(rule)),
        None => (policy.default, Reason::Default(policy.default)),
    }
}

fn allowlist_policy(allowed: AllowedEgress) -> Option<EgressPolicy> {
    let (networks, domains) = match allowed {
        AllowedEgress::All => return None,
        AllowedEgress::Nothing => Default::default(),
        AllowedEgress::Only { networks, domains } => (networks, domains),
    };
    let targets = networks.into_iter().map(Target::Network).chain(domains.into_iter().map(Target::Host));
    let rules = targets.map(|target| Rule { action: Action::Allow, target }).collect();
    Some(EgressPolicy { rules, default: Action::Deny, log: false })
}

fn network_of(rule: &Rule) -> Option<Network> {
    match rule.target {
        Target::Network(network) => Some(network),
        Target::Host(_) | Target::Http(..) | Target::Include(_) => None,
    }
}

fn lists_only_networks((source, policy): &(RuleSource, EgressPolicy)) -> bool {
    *source == RuleSource::Allowlist
        && !policy.rules.is_empty()
        && policy.rules.iter().all(|rule| network_of(rule).is_some())
}

fn decide<'a>(
    layers: impl Iterator<Item = &'a (RuleSource, EgressPolicy)>,
    traffic: Traffic<'_>,
) -> Decision<'a> {
    Decision::strictest(layers.map(|(source, policy)| {
        let (verdict, reason) = evaluate(policy, traffic);
        Decision { verdict, source: *source, reason }
    }))
}

fn evaluate<'a>(policy: &'a EgressPolicy, traffic: Traffic<'_>) -> (Verdict, Reason<'a>) {
    let position = policy.rules.iter().position(|rule| matches(rule, traffic));
    let (earlier, rest) = policy.rules.split_at(position.unwrap_or(policy.rules.len()));
    let (action, reason) = outcome(policy, rest.first());
    // Until the request is known, an earlier HTTP rule for the host can still reverse the outcome.
    let may_reverse = |rule: &&Rule| match (&rule.target, traffic.host, traffic.request) {
        (Target::Http(domain, _), Some(host), None) => rule.action != action && domain.matches(host),
        _ => false,
    };
    match (earlier.iter().find(may_reverse), action) {
        (Some(rule), Action::Deny) => (Verdict::Inspect, Reason::Rule(rule)),
        (Some(_), Action::Allow) => (Verdict::Inspect, reason),
        (None, Action::Allow) => (Verdict::Allow, reason),
        (None, Action::Deny) => (Verdict::Deny, reason),
    }
}

fn matches(rule: &Rule, Traffic { host, address, request }: Traffic<'_>) -> bool {
    match &rule.target {
        Target::Network(network) => address.map_or(network.prefix_bits == 0, |it| network.contains(it)),
        Target::Include(_) => true,
        Target::Host(domain) => host.is_some_and(|host| domain.matches(host)),
        Target::Http(domain, scope) => host.zip(request).is_some_and(|(host, request)| {
            domain.matches(host)
                && match rule.action {
                    Action::Allow => scope.contains(request),
                    Action::Deny => scope.may_contain(request),
                }
        }),
    }
}

impl<'a> Decision<'a> {
    /// The denial of traffic that HTTP rules cannot be applied to.
    pub const NOT_HTTP: Self = Self::platform_denial("HTTP rules require HTTP on port 80 or 443");

    pub const fn platform_denial(reason: &'a str) -> Self {
        Decision { verdict: Verdict::Deny, source: RuleSource::Platform, reason: Reason::Other(reason) }
    }

    /// Returns the most restrictive decision. Among equals, the first that is not a default allow wins.
    pub fn strictest(decisions: impl Iterator<Item = Self>) -> Self {
        let reason = Reason::Default(Action::Allow);
        let strictest = decisions.min_by_key(|it| (std::cmp::Reverse(it.verdict), it.reason == reason));
        strictest.unwrap_or(Decision { verdict: Verdict::Allow, source: RuleSource::Sandbox, reason })
    }
}

impl fmt::Display for Reason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Rule(rule) => rule.fmt(f),
            Reason::Default(action) => write!(f, "default {action}"),
            Reason::Other(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

    fn ruleset(organization: &[&str], sandbox: &[&str]) -> Ruleset {
        let parse = |rules: &[&str]| EgressPolicy::parse(rules, Action::Allow, false).unwrap().non_empty();
        let (organization_policy, policy) = (parse(organization), parse(sandbox));
        Ruleset::new(&RunnerEgress { organization_policy, policy, ..RunnerEgress::default() }).unwrap()
    }

    #[test]
    fn sandbox_narrows_but_cannot_widen_the_organization_policy() {
        let rules = ruleset(&["allow *.a.org", "deny 0.0.0.0/0"], &["deny x.a.org", "allow b.org"]);
        for (host, verdict, source) in [
            ("y.a.org", Verdict::Allow, RuleSource::Organization),
            ("x.a.org", Verdict::Deny, RuleSource::Sandbox),
            ("b.org", Verdict::Deny, RuleSource::Organization),
        ] {
            for decision in [rules.lookup(host), rules.connection(Some(host), ADDRESS)] {
                assert_eq!((decision.verdict, decision.source), (verdict, source), "{host}");
            }
        }
    }

    #[test]
    fn hosts_are_inspected_only_if_the_request_matters() {
        for (rules, verdict) in [
            (["allow GET a.org", "deny a.org"], Verdict::Inspect),
            (["deny PUT a.org", "allow a.org"], Verdict::Inspect),
            (["deny PUT a.org", "deny a.org"], Verdict::Deny),
            (["deny 192.0.2.1", "allow GET a.org"], Verdict::Deny),
            (["allow a.org", "deny PUT a.org"], Verdict::Allow),
        ] {
            assert_eq!(ruleset(&[], &rules).connection(Some("a.org"), ADDRESS).verdict, verdict, "{rules:?}");
        }
    }

    #[test]
    fn partition_agrees_with_the_rules() {
        let rules = ruleset(&["allow 192.0.2.7", "deny 192.0.2.0/25"], &["deny 192.0.2.200/30"]);
        let (allowed, denied) = rules.partition();
        for host in 0..=255 {
            let address = Ipv4Addr::new(192, 0, 2, host);
            let count = |networks: &[Network]| networks.iter().filter(|it| it.contains(address)).count();
            let expected = if matches!(host, 7 | 128..200 | 204..) { (1, 0) } else { (0, 1) };
            assert_eq!((count(&allowed), count(&denied)), expected, "{address}");
        }
    }

    #[test]
    fn unresolved_host_must_be_allowed_for_every_address_and_request() {
        let get = HttpRequest::new("GET", "/");
        for (rules, host, request, is_allowed) in [
            (["allow a.org", "deny 192.0.2.1"], "a.org", None, true),
            (["deny 192.0.2.1", "allow a.org"], "a.org", None, false),
            (["allow 192.0.2.1", "allow b.org"], "a.org", None, false),
            (["deny 192.0.2.1", "allow 0.0.0.0/0"], "192.0.2.2", None, true),
            (["deny 192.0.2.1", "allow 0.0.0.0/0"], "::ffff:192.0.2.1", None, false),
            (["deny PUT a.org", "allow a.org"], "a.org", None, false),
            (["deny PUT a.org", "allow a.org"], "a.org", Some(&get), true),
            (["allow GET a.org", "deny a.org"], "a.org", None, false),
            (["allow GET a.org", "deny a.org"], "a.org", Some(&get), true),
        ] {
            let policy = EgressPolicy::parse(&rules, Action::Deny, false).unwrap();
            assert_eq!(policy.check_host(host, request).is_ok(), is_allowed, "{rules:?} {host} {request:?}");
        }
    }
}
