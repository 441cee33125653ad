//! Chooses where in the FORWARD chain the sandboxes' traffic is accepted.
//!
//! The rule must follow the operator's rules that block specific destinations, and precede any rule that blocks
//! everything. Both kinds may be in a chain that FORWARD jumps to, such as DOCKER-USER.

use std::collections::{HashMap, HashSet};

/// Returns how many FORWARD rules must precede ours. `rules` is the output of `iptables -S`.
pub(super) fn rules_before<'a>(rules: impl Iterator<Item = &'a str>) -> usize {
    let mut chains: Chains<'_> = HashMap::new();
    for (chain, rule) in rules.filter_map(|line| line.strip_prefix("-A ")?.split_once(' ')) {
        chains.entry(chain).or_default().push(Rule::parse(rule));
    }
    let mut count = 0;
    for (index, rule) in chains.get("FORWARD").into_iter().flatten().enumerate() {
        match rule.blocks(&chains, Scope::All, &mut HashSet::new()) {
            Some(Scope::All) => break,
            Some(Scope::Destination) => count = index + 1,
            Some(Scope::Other) | None => {}
        }
    }
    count
}

type Chains<'a> = HashMap<&'a str, Vec<Rule<'a>>>;

/// The packets that a rule matches, in order of importance for the position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Scope {
    Other,
    Destination,
    All,
}

struct Rule<'a> {
    scope: Scope,
    target: &'a str,
}

impl<'a> Rule<'a> {
    fn parse(text: &'a str) -> Rule<'a> {
        // Only comments and log prefixes are quoted.
        let words: Vec<&str> = text.split('"').step_by(2).flat_map(str::split_whitespace).collect();
        let jump = words.iter().position(|word| matches!(*word, "-j" | "-g")).unwrap_or(words.len());
        let conditions = &words[..jump];
        let scope = if conditions
            .iter()
            .any(|word| matches!(*word, "-d" | "--dst-range" | "dst" | "--dport" | "--dports"))
        {
            Scope::Destination
        } else if conditions.iter().all(|word| !word.starts_with('-') || matches!(*word, "-m" | "--comment"))
        {
            Scope::All
        } else {
            Scope::Other
        };
        Rule { scope, target: words.get(jump + 1).copied().unwrap_or_default() }
    }

    /// Returns the scope that this rule or its target chains block, for packets that arrive within `outer`.
    fn blocks(
        &self,
        chains: &Chains<'a>,
        outer: Scope,
        seen: &mut HashSet<(&'a str, Scope)>,
    ) -> Option<Scope> {
        let scope = if [outer, self.scope].contains(&Scope::Destination) {
            Scope::Destination
        } else {
            outer.min(self.scope)
        };
        if matches!(self.target, "DROP" | "REJECT") {
            return Some(scope);
        }
        let chain = chains.get(self.target).filter(|_| seen.insert((self.target, scope)))?;
        chain.iter().filter_map(|rule| rule.blocks(chains, scope, seen)).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rule_follows_specific_blocks_and_precedes_general_ones() {
        for (rules, expected) in [
            ("-P FORWARD DROP", 0),
            ("-A FORWARD -d 192.0.2.1/32 -j DROP;-A FORWARD -j REJECT --reject-with icmp-host-prohibited", 1),
            ("-A FORWARD -j USER;-A FORWARD -i eth0 -j DROP;-A USER -d 192.0.2.0/24 -j DROP", 1),
            ("-A FORWARD -d 192.0.2.1/32 -j LOGDROP;-A LOGDROP -j LOG;-A LOGDROP -j DROP", 1),
            ("-A FORWARD -j last;-A FORWARD -d 192.0.2.1/32 -j DROP;-A last -j REJECT", 0),
            (r#"-A FORWARD -m comment --comment "no -d here" -j DROP"#, 0),
        ] {
            assert_eq!(rules_before(rules.split(';')), expected, "{rules}");
        }
    }
}
