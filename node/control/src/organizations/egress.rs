//! Operations on the egress settings of an organization.

use atoll_api::access::Caller;
use atoll_api::egress::{EgressPolicy, Rule, RuleSetName, RuleSets};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterOutcome, ClusterRejection, OrganizationChange, RuleSetSwap,
};
use atoll_ops::{OpError, cluster as ops};

use crate::cluster::ClusterHandler;
use crate::region::{bad_request, unavailable};
use crate::sandboxes::egress::{prepare_policy, unsupported_runtime};

/// An attempt fails only if another update succeeds, so this many simultaneous updates all succeed.
const ATTEMPTS_MAX: usize = 32;

impl ClusterHandler {
    pub(crate) async fn set_egress_policy(
        &self,
        caller: &Caller,
        set: ops::SetOrganizationEgressPolicy,
    ) -> Result<(), OpError> {
        self.require_owner(caller, set.organization_id)?;
        self.prepare_rules(&set.policy.rules).await?;
        self.require_enforceable(&set.policy)?;
        let change = OrganizationChange::EgressPolicy(set.policy.non_empty());
        self.update_organization(set.organization_id, change).await
    }

    pub(crate) async fn update_egress_policy(
        &self,
        caller: &Caller,
        op: ops::UpdateOrganizationEgressPolicy,
    ) -> Result<EgressPolicy, OpError> {
        let ops::UpdateOrganizationEgressPolicy { organization_id, update } = op;
        self.require_owner(caller, organization_id)?;
        self.require_organization(organization_id).await?;
        self.prepare_rules(&update.rules.new_rules()).await?;
        self.compare_and_swap(|| {
            let current = self.cluster.read(|state| state.egress_policy(organization_id));
            let current = current.map_err(|error| OpError::NotFound(error.to_string()))?;
            let policy = update.apply_to(&current).map_err(bad_request)?;
            self.require_enforceable(&policy)?;
            let change = OrganizationChange::SwapEgressPolicy {
                expected: Box::new(current),
                policy: Box::new(policy.clone()),
            };
            Ok((ClusterCommand::ReviseOrganization { organization_id, change }, policy))
        })
        .await
    }

    pub(crate) fn rule_sets(&self, caller: &Caller) -> RuleSets {
        let sets =
            self.cluster.read(|state| Some(state.rule_sets.get(&caller.organization_id)?.sets.clone()));
        sets.unwrap_or_default()
    }

    pub(crate) async fn update_rule_set(
        &self,
        caller: &Caller,
        op: ops::UpdateRuleSet,
    ) -> Result<Vec<Rule>, OpError> {
        let ops::UpdateRuleSet { name, update } = op;
        self.require_owner(caller, caller.organization_id)?;
        self.prepare_rules(&update.new_rules()).await?;
        self.compare_and_swap(|| {
            let current = self.rule_set(caller, &name);
            if current.is_none() && update.replace.is_none() {
                return Err(no_rule_set(&name));
            }
            let rules = update.apply_to(current.as_deref().unwrap_or_default()).map_err(bad_request)?;
            Ok((swap_rule_set(caller, &name, current, Some(rules.clone())), rules))
        })
        .await
    }

    pub(crate) async fn delete_rule_set(&self, caller: &Caller, name: &RuleSetName) -> Result<(), OpError> {
        self.require_owner(caller, caller.organization_id)?;
        self.compare_and_swap(|| {
            let current = self.rule_set(caller, name).ok_or_else(|| no_rule_set(name))?;
            Ok((swap_rule_set(caller, name, Some(current), None), ()))
        })
        .await
    }

    fn rule_set(&self, caller: &Caller, name: &RuleSetName) -> Option<Vec<Rule>> {
        self.cluster.read(|state| state.rule_set(caller.organization_id, name).cloned())
    }

    async fn prepare_rules(&self, rules: &[Rule]) -> Result<(), OpError> {
        if let Some(name) = rules.iter().find_map(Rule::included) {
            return Err(OpError::BadRequest(format!(
                "only a sandbox's policy can include a rule set; replace \"include {name}\" with its rules"
            )));
        }
        prepare_policy(&self.cluster, &self.secrets, rules).await
    }

    fn require_enforceable(&self, policy: &EgressPolicy) -> Result<(), OpError> {
        let is_unenforceable =
            self.cluster.read(|state| state.nodes.keys().any(|id| !self.peers.features(*id).egress_control));
        match is_unenforceable && *policy != EgressPolicy::default() {
            true => Err(unsupported_runtime()),
            false => Ok(()),
        }
    }

    /// Builds a command and its result from the replica and proposes the command, until it is not rejected as stale.
    async fn compare_and_swap<T>(
        &self,
        build: impl Fn() -> Result<(ClusterCommand, T), OpError>,
    ) -> Result<T, OpError> {
        for _ in 0..ATTEMPTS_MAX {
            let (command, result) = build()?;
            let outcome = self.cluster.propose(command).await.map_err(unavailable)?;
            match outcome {
                ClusterOutcome::Applied => return Ok(result),
                ClusterOutcome::Rejected(ClusterRejection::StaleSetting) => {
                    self.cluster.linearize().await.map_err(unavailable)?;
                }
                ClusterOutcome::Rejected(rejection) => return Err(OpError::Conflict(rejection.to_string())),
            }
        }
        Err(OpError::Conflict(ClusterRejection::StaleSetting.to_string()))
    }
}

fn swap_rule_set(
    caller: &Caller,
    name: &RuleSetName,
    expected: Option<Vec<Rule>>,
    rules: Option<Vec<Rule>>,
) -> ClusterCommand {
    let (organization_id, name) = (caller.organization_id, name.clone());
    ClusterCommand::SwapRuleSet(Box::new(RuleSetSwap {
        organization_id,
        name,
        expected,
        rules,
        now_ms: now_ms(),
    }))
}

fn no_rule_set(name: &RuleSetName) -> OpError {
    OpError::NotFound(format!("there is no egress rule set {name}"))
}
