//! Named sets of egress rules.

use atoll_api::egress::{Rule, RuleSetName, RuleSets};
use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterRejection, ClusterState};

pub const RULE_SETS_PER_ORGANIZATION_MAX: usize = 32;

/// The rule sets of one organization.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleSetsRecord {
    /// Increases with every change. It is at least the time of that change in milliseconds, so that a change after
    /// a restore or a quorum recovery also exceeds the revisions that the cluster has lost.
    pub revision: u64,
    pub sets: RuleSets,
}

/// Creates, replaces or deletes a rule set. `None` stands for a set that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleSetSwap {
    pub organization_id: OrganizationId,
    pub name: RuleSetName,
    /// The rules that the proposer has read.
    pub expected: Option<Vec<Rule>>,
    pub rules: Option<Vec<Rule>>,
    pub now_ms: u64,
}

impl ClusterState {
    pub fn rule_set(&self, organization_id: OrganizationId, name: &RuleSetName) -> Option<&Vec<Rule>> {
        self.rule_sets.get(&organization_id)?.sets.get(name)
    }

    /// Returns 0 if the organization has never had a rule set.
    pub fn rule_sets_revision(&self, organization_id: OrganizationId) -> u64 {
        self.rule_sets.get(&organization_id).map_or(0, |record| record.revision)
    }

    pub(super) fn swap_rule_set(&mut self, swap: RuleSetSwap) -> ApplyResult {
        let RuleSetSwap { organization_id, name, expected, rules, now_ms } = swap;
        if !self.organizations.contains_key(&organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        let current = self.rule_set(organization_id, &name);
        let is_changed = current != rules.as_ref();
        if is_changed && current != expected.as_ref() {
            return Err(ClusterRejection::StaleSetting);
        }
        let count = self.rule_sets.get(&organization_id).map_or(0, |record| record.sets.len());
        if is_changed && current.is_none() && count >= RULE_SETS_PER_ORGANIZATION_MAX {
            return Err(ClusterRejection::TooManyRuleSets(RULE_SETS_PER_ORGANIZATION_MAX as u64));
        }
        let record = self.rule_sets.entry(organization_id).or_default();
        record.revision = record.revision.saturating_add(is_changed.into()).max(now_ms);
        match rules {
            Some(rules) => record.sets.insert(name, rules),
            None => record.sets.remove(&name),
        };
        Ok(())
    }
}
