//! Combines each sandbox's egress rules with its organization's policy and rule sets, for the runner and for the egress proxy.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use atoll_api::egress::{EgressPolicy, HTTP_PORTS, RuleSets, Ruleset};
use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::runner::{Interception, RunnerEgress};
use atoll_certs::sandbox_authority::SandboxAuthority;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::{ClusterState, UnknownOrganization};
use parking_lot::Mutex;
use tokio::sync::watch;

type Subscriptions = HashMap<SandboxId, watch::Sender<Arc<Ruleset>>>;

/// Publishes the current rules of the sandboxes that have connections through the proxy.
pub struct EgressPolicies {
    region: RegionGroup,
    cluster: ClusterGroup,
    subscriptions: Mutex<Subscriptions>,
}

impl EgressPolicies {
    pub fn new(region: RegionGroup, cluster: ClusterGroup) -> EgressPolicies {
        EgressPolicies { region, cluster, subscriptions: Mutex::default() }
    }

    pub(super) fn subscribe(&self, sandbox_id: SandboxId) -> watch::Receiver<Arc<Ruleset>> {
        self.subscriptions
            .lock()
            .entry(sandbox_id)
            .or_insert_with(|| watch::Sender::new(self.rules(sandbox_id)))
            .subscribe()
    }

    /// Updates the sandbox's open connections. Call this whenever its rules may have changed or it has left the node.
    pub(super) fn publish(&self, sandbox_id: SandboxId) {
        let subscriptions = self.subscriptions.lock();
        let Some(sender) = subscriptions.get(&sandbox_id) else { return };
        let rules = self.rules(sandbox_id);
        if *sender.borrow() != rules {
            sender.send_replace(rules);
        }
    }

    /// Forgets the sandboxes that have no open connections.
    pub(super) fn prune(&self) {
        self.subscriptions.lock().retain(|_, sender| !sender.is_closed());
    }

    fn rules(&self, sandbox_id: SandboxId) -> Arc<Ruleset> {
        let found = self.region.read(|state| {
            state
                .sandboxes
                .get(&sandbox_id)
                .map(|record| (record.organization_id, RunnerEgress::from(record.spec.egress.clone())))
        });
        let rules = found.and_then(|(organization_id, egress)| {
            let egress = self.cluster.read(|state| with_organization_policy(state, organization_id, &egress));
            let mut egress = egress.ok()?;
            self.expand_rule_sets(organization_id, &mut egress).ok()?;
            Ruleset::new(&egress).ok()
        });
        Arc::new(rules.unwrap_or_else(Ruleset::deny_all))
    }

    /// Replaces the `include` rules of the sandbox's policy. After an error, the policy denies all traffic.
    pub(super) fn expand_rule_sets(
        &self,
        organization_id: OrganizationId,
        egress: &mut RunnerEgress,
    ) -> Result<(), StaleRuleSets> {
        let Some(policy) = egress.policy.as_deref_mut().filter(|it| it.includes().next().is_some()) else {
            return Ok(());
        };
        let required = self.region.read(|state| state.rule_sets_revision(organization_id));
        self.cluster.read(|state| expand_rule_sets(state, organization_id, required, policy))
    }
}

/// The cluster replica lacks a change to the rule sets that the region knows of.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StaleRuleSets;

fn expand_rule_sets(
    state: &ClusterState,
    organization_id: OrganizationId,
    required_revision: u64,
    policy: &mut EgressPolicy,
) -> Result<(), StaleRuleSets> {
    let is_current = state.rule_sets_revision(organization_id) >= required_revision;
    *policy = match state.rule_sets.get(&organization_id).filter(|_| is_current) {
        Some(record) => policy.expand(&record.sets),
        None => policy.expand(&RuleSets::new()),
    };
    if is_current { Ok(()) } else { Err(StaleRuleSets) }
}

/// The part of the cluster state that sandboxes' egress settings depend on.
#[derive(Default)]
pub(super) struct ClusterInputs {
    policies: BTreeMap<OrganizationId, EgressPolicy>,
    rule_set_revisions: Vec<(OrganizationId, u64)>,
    /// The numbers of existing and deleted organizations. Every creation or deletion changes this pair.
    organization_counts: (usize, usize),
    authority_seed: Option<Vec<u8>>,
}

impl ClusterInputs {
    /// Copies the inputs from `state`, and returns whether they have changed.
    pub(super) fn update(&mut self, state: &ClusterState) -> bool {
        let policies = || {
            state
                .organizations
                .iter()
                .filter_map(|(id, it)| Some((id, it.settings.egress_policy.as_deref()?)))
        };
        let revisions = || state.rule_sets.iter().map(|(id, record)| (*id, record.revision));
        let counts = (state.organizations.len(), state.deleted_organizations.len());
        let has_changed = counts != self.organization_counts
            || !policies().eq(&self.policies)
            || !revisions().eq(self.rule_set_revisions.iter().copied())
            || state.authority_seed != self.authority_seed;
        if has_changed {
            self.organization_counts = counts;
            self.policies = policies().map(|(id, policy)| (*id, policy.clone())).collect();
            self.rule_set_revisions = revisions().collect();
            self.authority_seed.clone_from(&state.authority_seed);
        }
        has_changed
    }
}

/// Adds the organization's policy to a sandbox's own settings. On an error, the caller must deny all traffic.
pub(super) fn with_organization_policy(
    state: &ClusterState,
    organization_id: OrganizationId,
    own: &RunnerEgress,
) -> Result<RunnerEgress, UnknownOrganization> {
    Ok(RunnerEgress { organization_policy: state.egress_policy(organization_id)?.non_empty(), ..own.clone() })
}

/// Sends the sandbox's HTTP ports through the proxy. Without a CA, blocks all traffic instead.
pub(super) fn intercept_http(egress: &mut RunnerEgress, authority: Option<&SandboxAuthority>) {
    let Some(authority) = authority else {
        egress.block_all = true;
        return;
    };
    let mut ports = [egress.intercepted_ports(), &HTTP_PORTS].concat();
    ports.sort_unstable();
    ports.dedup();
    egress.interception = Some(Interception { ports, authority_pem: authority.certificate_pem() });
}

#[cfg(test)]
mod tests {
    use atoll_api::egress::Action;
    use atoll_api::ids::UserId;
    use atoll_consensus::state::cluster::{OrganizationRecord, RuleSetsRecord};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn egress_is_unknown_until_the_organization_is_replicated() {
        let (mut state, mut inputs) = (ClusterState::default(), ClusterInputs::default());
        let (id, own) = (OrganizationId(Uuid::nil()), RunnerEgress::default());
        assert_eq!(with_organization_policy(&state, id, &own), Err(UnknownOrganization));

        let organization = OrganizationRecord {
            name: "Default".into(),
            created_by: UserId(Uuid::nil()),
            created_at_ms: 0,
            default_region: None,
            suspension: None,
            default_queue_minutes: None,
            settings: Default::default(),
        };
        state.organizations.insert(id, organization);

        assert_eq!(with_organization_policy(&state, id, &own), Ok(RunnerEgress::default()));
        assert!(inputs.update(&state), "waiting sandboxes must be assigned");
        assert!(!inputs.update(&state));
    }

    #[test]
    fn stale_or_deleted_rule_sets_deny_all_traffic() {
        let (mut state, mut inputs) = (ClusterState::default(), ClusterInputs::default());
        let id = OrganizationId(Uuid::nil());
        let policy = |rule: &str| EgressPolicy::parse(&[rule], Action::Allow, false).unwrap();
        let expand = |state: &ClusterState, required| {
            let mut expanded = policy("include a");
            (expand_rule_sets(state, id, required, &mut expanded), expanded)
        };
        assert_eq!(expand(&state, 7), (Err(StaleRuleSets), policy("deny 0.0.0.0/0")));

        let sets = [("a".parse().unwrap(), policy("allow a.org").rules)].into();
        state.rule_sets.insert(id, RuleSetsRecord { revision: 7, sets });
        assert!(inputs.update(&state), "waiting sandboxes must be assigned");
        assert_eq!(expand(&state, 7), (Ok(()), policy("allow a.org")));
        assert_eq!(expand(&state, 8), (Err(StaleRuleSets), policy("deny 0.0.0.0/0")));

        state.rule_sets.insert(id, RuleSetsRecord { revision: 8, sets: RuleSets::new() });
        assert!(inputs.update(&state), "running sandboxes must be updated");
        assert_eq!(expand(&state, 7), (Ok(()), policy("deny 0.0.0.0/0")));
    }
}
