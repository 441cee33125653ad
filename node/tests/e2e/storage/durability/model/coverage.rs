//! Requires a decision about every operation of the control plane: the model performs it, or a reason says why not.

use std::collections::BTreeSet;

use atoll_ops::Op;

use super::{Operation, Save, Setup};

/// Operations that change stored files, each with an operation of the model that performs it.
const COVERED: &[(&str, Operation)] = &[
    ("Archive", Operation::Save(Save::Archive)),
    ("BackUp", Operation::RestoreCluster),
    ("CheckReplication", Operation::JoinOrLeave),
    ("CordonNode", Operation::Drain),
    ("Create", Operation::CreateFromSnapshot),
    ("CreateCheckpoint", Operation::Save(Save::Checkpoint)),
    ("CreateSnapshot", Operation::Import),
    ("CreateVolume", Operation::Write),
    ("Delete", Operation::Save(Save::Delete)),
    ("DeleteCheckpoint", Operation::Save(Save::Checkpoint)),
    ("DeleteSnapshot", Operation::Save(Save::Snapshot)),
    ("DrainNode", Operation::Drain),
    ("Fork", Operation::Fork),
    ("ForkMany", Operation::ForkBatch),
    ("Pause", Operation::Save(Save::Pause)),
    ("RemoveNode", Operation::JoinOrLeave),
    ("Resize", Operation::Resize),
    ("RestoreCheckpoint", Operation::Save(Save::RollBack)),
    ("Save", Operation::Save(Save::Backup)),
    ("Snapshot", Operation::Save(Save::Snapshot)),
    ("Start", Operation::Start),
    ("Stop", Operation::Save(Save::Stop)),
];

/// All other operations, by the reason why the model leaves them out.
const EXEMPT: &[(&str, &str)] = &[
    (
        "they change nothing",
        "Ancestors Audit AuditOfNode ClusterStatus DiffCheckpoints EntrypointLogs FindSnapshots FindVolume Forks Get \
         GetRegistry GetSecret GetService GetServiceLogs GetSnapshot GetTermination GetTimeline GetWebhook KeptOrder List \
         ListApiKeys Listed ListInvitations ListMembers ListMessages ListOwnInvitations ListRegistries ListRoles \
         ListSecrets ListServices ListSnapshots ListVolumes ListWarmPools ListWebhooks MessagesOfRegion Metrics Order \
         PreviewToken ReadEgressLog ReadInvitation RevealSecret SigningKey Usage UsageOfRegion UseBySandbox \
         UseBySandboxInRegion UseOfSandbox UsersOfBucket ValidateSsh Volume VolumesOfRegion ListSshTokens DiagnoseCluster",
    ),
    (
        "they change only Raft state, whose durability the simulation and the crash tests check",
        "AcceptInvitation ActivateSnapshot CancelInvitation CreateApiKey CreateJoinToken CreateOrganization \
         CreateRegistry CreateSecret CreateUser CreateWebhook DeclineInvitation DefaultQuota DeleteApiKey DeleteDomain \
         DeleteRegistry DeleteRole DeleteSecret DeleteService DeleteWebhook ExpirePreview ExpirePreviews GiveDomains \
         GrantAccess GrantPush HoldVersion Invite IssueSsh LinkLogin PointDomain PutRole RedeemInvitation RefreshWebhooks \
         RemoveMember RemoveRegion RequireIsolation ResendInRegion ResendMessage ReviseInvitation ReviseWebhook \
         RevokeSsh Rotate RotateSecret RotateSigningKey SetAccess SetCollector SetDefaultQueue SetDefaultRegion \
         SetEgress SetEgressPolicy SetLabels SetOrganizationEgressPolicy SetPublic SetPublicPort SetQuota SetSecrets \
         SetService SetSshAuthorities SignPreview TagSnapshot TestWebhook UpdateRegistry UpdateSecret WatchInRegion",
    ),
    ("it changes the same state as SetLabels", "UpdateLabels"),
    ("they only decide when BackUp runs", "GetBackupSchedule ScheduleBackups"),
    ("it proposes the same command as RevokeSsh", "RevokeSshById"),
    ("they concern only credentials, which are Raft state", "ListClusterCredentials RevokeClusterCredential"),
    (
        "they concern only egress rules, which are Raft state",
        "DeleteRuleSet ListRuleSets UpdateEgressPolicy UpdateOrganizationEgressPolicy UpdateRuleSet",
    ),
    (
        "they concern only the cluster's domain, which the domain suite checks",
        "CheckClusterDomain DisableClusterDomain EnableClusterDomain",
    ),
    ("they concern only settings, which are Raft state", "GetClusterConfig UpdateClusterConfig"),
    ("they affect only sandboxes that are created later", "SetDefaultIsolation"),
    ("they affect only processes or timers", "RestartService Touch"),
    (
        "they lead to a start, stop, archive or delete, and promise nothing themselves",
        "Recover SetIntervals SetTimeout SetTtl Suspend",
    ),
    ("they destroy data on request, so nothing has to survive", "DeleteOrganization DeleteVolume"),
    (
        "members of a warm pool have no user data until a create claims them",
        "CreateWarmPool DeleteWarmPool ResizeWarmPool",
    ),
    ("it only reads the inventories of nodes", "LocateSnapshot"),
    ("they are a Save and a Create in different regions", "ExportFork ImportFork"),
    ("they concern only reservations, which end with their request", "FindNames ReserveNames"),
    ("they fetch or build an image again from its source", "RetrySnapshot WarmSnapshot"),
    ("the bucket's service stores the files", "CreateBucket"),
];

pub fn every_operation_is_covered_or_exempt() {
    let exempt = EXEMPT.iter().flat_map(|(_, names)| names.split_whitespace());
    let listed: BTreeSet<&str> = COVERED.iter().map(|(name, _)| *name).chain(exempt).collect();
    let all: BTreeSet<&str> = Op::names().collect();

    let missing: Vec<_> = all.difference(&listed).collect();
    assert!(missing.is_empty(), "add {missing:?} to the model, or list the reason why that is not needed");
    let obsolete: Vec<_> = listed.difference(&all).collect();
    assert!(obsolete.is_empty(), "there are no operations {obsolete:?}");
    let performed = [Operation::round(Setup::Full, 1), vec![Operation::RestoreCluster]].concat();
    for (name, operation) in COVERED {
        assert!(
            performed.contains(operation),
            "the model never performs {operation:?}, which should cover {name}"
        );
    }
}
