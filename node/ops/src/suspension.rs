//! Decides what a suspended organization may do. It cannot create, start or enlarge anything. It can still read and
//! export its data, secure and delete its resources, and manage its members.

use atoll_consensus::state::cluster::{Activation, OrganizationRecord};

use crate::Op;
use crate::catalogue::CatalogueOp;

/// The operations that stay available, by wire name and grouped by the reason. Any other operation is denied.
const ALLOWED: &[&str] = &[
    // They only read.
    "Ancestors Audit AuditOfNode ClusterStatus DiffCheckpoints EntrypointLogs FindSnapshots FindVolume Forks Get \
     GetRegistry GetSecret GetService GetServiceLogs GetSnapshot GetTermination GetTimeline GetWebhook KeptOrder List ListApiKeys \
     Listed ListInvitations ListMembers ListMessages ListOwnInvitations ListRegistries ListRoles ListSecrets \
     ListServices ListSnapshots ListVolumes ListWarmPools ListWebhooks MessagesOfRegion Metrics Order ReadEgressLog \
     ReadInvitation RevealSecret Usage UsageOfRegion UseBySandbox UseBySandboxInRegion UseOfSandbox UsersOfBucket \
     ValidateSsh Volume VolumesOfRegion LocateSnapshot",
    // They stop or delete something, or keep existing files safe.
    "Archive Delete DeleteCheckpoint DeleteDomain DeleteRegistry DeleteSecret DeleteService DeleteSnapshot \
     DeleteVolume DeleteWarmPool DeleteWebhook Pause Save Stop",
    // They grant or revoke access to sandboxes, whose files can be exported during the grace period.
    "ExpirePreview ExpirePreviews GrantAccess IssueSsh PreviewToken RevokeSsh RotateSigningKey SigningKey SignPreview \
     ListSshTokens RevokeSshById Touch",
    // They change a setting. No timer extends the grace period, and warm pools stay empty.
    "ResizeWarmPool ReviseWebhook RotateSecret SetCollector SetDefaultQueue SetDefaultRegion SetEgress \
     SetEgressPolicy SetIntervals SetLabels SetOrganizationEgressPolicy SetPublic SetPublicPort SetSecrets \
     SetSshAuthorities SetTimeout SetTtl UpdateLabels UpdateRegistry UpdateSecret",
    // They read or change egress rules.
    "DeleteRuleSet ListRuleSets UpdateEgressPolicy UpdateOrganizationEgressPolicy UpdateRuleSet",
    // They deliver webhooks, which report what the suspension stops.
    "RefreshWebhooks ResendInRegion ResendMessage TestWebhook WatchInRegion",
    // They manage members and rotate keys, or concern the user's other organizations.
    "AcceptInvitation CancelInvitation CreateApiKey DeclineInvitation DeleteApiKey DeleteRole PutRole \
     LinkLogin RedeemInvitation RemoveMember ReviseInvitation SetAccess",
    // They concern the backups of the whole cluster.
    "GetBackupSchedule ScheduleBackups",
    // They require an administrator, whose own organization may be suspended.
    "BackUp CheckReplication CordonNode CreateJoinToken CreateOrganization CreateUser DefaultQuota \
     DeleteOrganization DrainNode GiveDomains HoldVersion RemoveNode RemoveRegion RequireIsolation Rotate SetQuota \
     Suspend CheckClusterDomain DiagnoseCluster DisableClusterDomain EnableClusterDomain SetDefaultIsolation \
     ListClusterCredentials RevokeClusterCredential GetClusterConfig UpdateClusterConfig",
];

pub fn is_allowed(op: &Op) -> bool {
    match op {
        Op::Catalogue(CatalogueOp::ActivateSnapshot(op)) => op.activation == Activation::Inactive,
        _ => allowed_names().any(|name| name == op.name()),
    }
}

fn allowed_names() -> impl Iterator<Item = &'static str> {
    ALLOWED.iter().flat_map(|names| names.split_whitespace())
}

/// Returns the message for a denied request, or `None` if the organization is not suspended.
pub fn denial(organization: &OrganizationRecord, now_ms: u64) -> Option<String> {
    organization
        .suspension(now_ms)
        .map(|suspension| format!("Organization is suspended: {}", suspension.reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::ActivateSnapshot;
    use crate::{SandboxReference, regional};

    const DENIED: &str = "ActivateSnapshot Create CreateBucket CreateCheckpoint CreateRegistry CreateSecret \
        CreateSnapshot CreateVolume CreateWarmPool CreateWebhook Fork ForkMany GrantPush Invite PointDomain Recover \
        Resize RestartService RestoreCheckpoint RetrySnapshot SetService Snapshot Start TagSnapshot WarmSnapshot \
        ExportFork FindNames ImportFork ReserveNames";

    #[test]
    fn every_operation_is_classified_once() {
        let classified: Vec<&str> = allowed_names().chain(DENIED.split_whitespace()).collect();
        let is_unclear = |name: &&str| classified.iter().filter(|other| *other == name).count() != 1;
        let unclear: Vec<&str> = Op::names().filter(is_unclear).collect();
        assert!(unclear.is_empty(), "list {unclear:?} in either ALLOWED or DENIED");
        let obsolete: Vec<_> = classified.iter().filter(|name| !Op::names().any(|op| op == **name)).collect();
        assert!(obsolete.is_empty(), "there are no operations {obsolete:?}");
    }

    #[test]
    fn suspended_organization_can_stop_but_not_start() {
        let sandbox = || SandboxReference::Name("box".into());
        let activate = |activation| Op::from(ActivateSnapshot { id_or_name: "base".into(), activation });

        assert!(is_allowed(&regional::Stop { sandbox: sandbox(), force: false }.into()));
        assert!(!is_allowed(&regional::Start { sandbox: sandbox() }.into()));
        assert!(is_allowed(&activate(Activation::Inactive)));
        assert!(!is_allowed(&activate(Activation::Active)));
    }
}
