//! Validates and applies cluster commands. `apply` is deterministic, never panics, and is idempotent for
//! every command.

use atoll_api::ids::NodeId;
use atoll_api::tokens::TokenHash;

use super::{
    ClusterCommand, ClusterIdentity, ClusterOutcome, ClusterRejection, ClusterState, NodeAddresses,
    NodeCapacity, NodeRecord,
};

pub(super) type ApplyResult = Result<(), ClusterRejection>;

/// Clusters below this command version have admitted older nodes, and their logs must replay unchanged.
const FIRST_VERSION_WITH_FLOOR: u32 = 23;

impl ClusterState {
    pub fn apply(&mut self, command: ClusterCommand) -> ClusterOutcome {
        use ClusterCommand::*;
        let previous = self.snapshot_before(&command);
        let result = match command {
            Bootstrap { identity } => self.bootstrap(identity),
            CreateJoinToken { token_hash, uses, expires_at_ms, now_ms, issuer_key } => {
                self.create_join_token(token_hash, uses, expires_at_ms, now_ms, issuer_key)
            }
            RevokeJoinTokens => {
                self.join_tokens.clear();
                Ok(())
            }
            RevokeJoinToken { token_hash } => {
                self.join_tokens.remove(&token_hash);
                Ok(())
            }
            AdmitNode { token_hash, node_id, node, now_ms } => {
                self.admit_node(token_hash, node_id, node, now_ms)
            }
            UpdateNode { node_id, settings, addresses, capacity, command_version } => self
                .update_node(node_id, addresses, capacity, command_version)
                .map(|()| self.node_settings.extend(settings.map(|report| (node_id, *report)))),
            ReportSettings { node_id, report } => self.report_settings(node_id, *report),
            RemoveNode { node_id, now_ms } => self.remove_node(node_id, now_ms),
            RemoveCheckedNode { node_id, removed_before, now_ms } => {
                self.remove_checked_node(node_id, removed_before, now_ms)
            }
            RemoveRegion { name } => self.remove_region(&name),
            RestoreRegion { token_hash, node_id, node, ordinal, now_ms } => self
                .check_admission(token_hash, node_id, &node, now_ms)
                .and_then(|()| self.restore_region(&node.region, ordinal, node_id, now_ms))
                .and_then(|()| self.admit_node(token_hash, node_id, node, now_ms)),
            ResetRegion { node_id, now_ms } => self.reset_region(node_id, now_ms),
            CordonNode { node_id, cordoned } => self.member_mut(node_id).map(|node| node.cordoned = cordoned),
            HoldVersion { command_version } => {
                self.held_version = command_version;
                Ok(())
            }
            ReplaceSecret { secret, resealed } => self.replace_secret(secret, resealed),
            ReplaceSshHostKey { before, after } => self.replace_ssh_host_key(&before, after),
            IntroduceCa { certificate_pem, before, sealed_key } => {
                self.introduce_ca(certificate_pem, &before, sealed_key)
            }
            NoteCas { node_id, cas } => self.member_mut(node_id).map(|node| node.cas = cas),
            ChangeDefaultQuota { change } => {
                self.default_quota = self.default_quota.changed(change);
                Ok(())
            }
            PutSettings { settings, secret_rotations } => self.put_settings(settings, secret_rotations),
            PutOrganization { organization_id, organization } => {
                self.put_organization(organization_id, organization)
            }
            PutApiKey { key_hash, key } => self.put_api_key(key_hash, key),
            CreateApiKey { key_hash, key } => self.create_api_key(key_hash, key),
            RemoveApiKey { key_hash } => self.remove_api_key(key_hash),
            NoteKeyUses { used } => {
                self.record_key_uses(used);
                Ok(())
            }
            DeleteApiKey { key_hash } => {
                self.api_keys.remove(&key_hash);
                self.revoke_derived_credentials();
                Ok(())
            }
            PutSnapshot { name, snapshot } => {
                self.snapshot_changes.invalidate();
                self.snapshots.insert(name, snapshot);
                Ok(())
            }
            DeleteSnapshot { name } => {
                self.snapshot_changes.invalidate();
                self.snapshots.remove(&name);
                Ok(())
            }
            CreateWarmPool { pool_id, pool } => self.create_warm_pool(pool_id, pool),
            ResizeWarmPool { pool_id, size, now_ms } => self.resize_warm_pool(pool_id, size, now_ms),
            DeleteWarmPool { pool_id } => {
                self.warm_pools.remove(&pool_id);
                Ok(())
            }
            NoteWarmPool { pool_id, error_reason } => {
                self.set_warm_pool_error(pool_id, error_reason);
                Ok(())
            }
            CreateSnapshot { name, snapshot, count_max } => self.create_snapshot(name, *snapshot, count_max),
            ClaimSnapshot { key, attempt, node_id, now_ms } => {
                self.claim_snapshot(&key, attempt, node_id, now_ms)
            }
            ReportSnapshot { key, attempt, report, now_ms } => {
                self.update_snapshot(&key, |snapshot| snapshot.report(attempt, report, now_ms))
            }
            RetrySnapshot { key, attempt, now_ms } => {
                self.update_snapshot(&key, |snapshot| snapshot.retry(attempt, now_ms))
            }
            ActivateSnapshot { key, activation, now_ms } => {
                self.update_snapshot(&key, |snapshot| snapshot.activate(activation, now_ms))
            }
            TagSnapshot { key, change } => self.update_snapshot(&key, |snapshot| snapshot.tag(change)),
            TouchSnapshot { key, now_ms } => self.update_snapshot(&key, |snapshot| snapshot.touch(now_ms)),
            RemoveSnapshot { key, now_ms: _ } => self.remove_snapshot(&key),
            PutRegistry { registry_id, registry } => self.put_registry(registry_id, registry),
            DeleteRegistry { registry_id, organization_id } => {
                self.delete_registry(registry_id, organization_id)
            }
            PutAuthoritySeed { before, after } => self.put_authority_seed(before.as_deref(), after),
            PutSecret { secret_id, before, secret } => self.put_secret(secret_id, before.as_deref(), *secret),
            DeleteSecret { secret_id, organization_id } => self.delete_secret(secret_id, organization_id),
            PutBucket { bucket_id, bucket } => self.put_bucket(bucket_id, *bucket),
            DeleteBucket { bucket_id, organization_id, now_ms } => {
                self.delete_bucket(bucket_id, organization_id, now_ms)
            }
            CreateOrganization { organization_id, organization } => {
                self.create_organization(organization_id, organization)
            }
            DeleteOrganization { organization_id, now_ms } => {
                self.delete_organization(organization_id, now_ms)
            }
            SwapRuleSet(swap) => self.swap_rule_set(*swap),
            ReviseOrganization { organization_id, change } => {
                self.update_organization(organization_id, change)
            }
            LogIn { user_id, user, organization } => self.log_in(user_id, *user, *organization),
            LinkLogin { key_hash, user_id } => self.link_login(key_hash, user_id),
            SetMemberAccess { organization_id, user_id, role, role_ids, now_ms } => {
                self.set_member_access(organization_id, user_id, role, role_ids, now_ms)
            }
            RemoveMember { organization_id, user_id, now_ms } => {
                self.remove_member(organization_id, user_id, now_ms)
            }
            PutRole { role_id, role } => self.put_role(role_id, *role),
            DeleteRole { role_id, organization_id } => self.delete_role(role_id, organization_id),
            PutInvitation { invitation_id, invitation, is_new } => {
                self.put_invitation(invitation_id, *invitation, is_new)
            }
            AcceptInvitation { invitation_id, joining, now_ms } => {
                self.accept_invitation(invitation_id, *joining, now_ms)
            }
            EndInvitation { invitation_id } => {
                self.invitations.remove(&invitation_id);
                Ok(())
            }
            Webhook(command) => self.apply_to_webhooks(command),
            Backup(command) => self.apply_to_backups(*command),
            Acme(command) => self.apply_to_acme(*command),
            ClusterDomain(command) => self.apply_to_cluster_domain(*command),
            SetDefaultIsolation { isolation, minimum } => {
                (self.default_isolation, self.lowered_isolation) = (isolation, minimum);
                Ok(())
            }
            Domain(command) => self.apply_to_domains(*command),
            ReserveName { id, reservation, now_ms } => self.reserve_name(id, reservation, now_ms),
            ReleaseName { id } => self.release_name(id),
        };
        if let Some(previous) = previous {
            self.emit_snapshot_event(previous);
        }
        self.advance_ca();
        match result {
            Ok(()) => ClusterOutcome::Applied,
            Err(rejection) => ClusterOutcome::Rejected(rejection),
        }
    }

    fn bootstrap(&mut self, identity: ClusterIdentity) -> ApplyResult {
        match &self.identity {
            Some(existing) if *existing != identity => Err(ClusterRejection::AlreadyBootstrapped),
            Some(_) => Ok(()),
            None => {
                self.identity = Some(identity);
                Ok(())
            }
        }
    }

    fn admit_node(
        &mut self,
        token_hash: Option<TokenHash>,
        node_id: NodeId,
        node: NodeRecord,
        now_ms: u64,
    ) -> ApplyResult {
        self.check_admission(token_hash, node_id, &node, now_ms)?;
        if self.nodes.contains_key(&node_id) {
            return Ok(());
        }
        if !self.regions.contains_key(&node.region) {
            self.create_region(&node.region, node_id, now_ms)?;
        }
        if let Some(token) = token_hash.and_then(|hash| self.join_tokens.get_mut(&hash)) {
            token.uses_left = token.uses_left.saturating_sub(1);
        }
        self.nodes.insert(node_id, node);
        Ok(())
    }

    /// Checks the token, the identity and the name of a node that asks to join.
    pub fn check_admission(
        &self,
        token_hash: Option<TokenHash>,
        node_id: NodeId,
        node: &NodeRecord,
        now_ms: u64,
    ) -> Result<(), ClusterRejection> {
        if self.removed_nodes.contains_key(&node_id) {
            return Err(ClusterRejection::NodeRemoved);
        }
        if let Some(member) = self.nodes.get(&node_id) {
            return match member.region == node.region {
                true => Ok(()),
                false => Err(ClusterRejection::NodeInRegion(member.region.clone())),
            };
        }
        // Check the token first, so that other errors reveal nothing to unauthorized callers.
        self.check_join_token(token_hash, now_ms)?;
        if self.nodes.values().any(|member| member.name == node.name) {
            return Err(ClusterRejection::NodeNameTaken(node.name.clone()));
        }
        // The log may already have commands that the node cannot apply.
        let version = self.command_version();
        if version >= FIRST_VERSION_WITH_FLOOR && node.command_version < version {
            return Err(ClusterRejection::NodeOutdated);
        }
        Ok(())
    }

    fn update_node(
        &mut self,
        node_id: NodeId,
        addresses: NodeAddresses,
        capacity: NodeCapacity,
        command_version: u32,
    ) -> ApplyResult {
        let node = self.member_mut(node_id)?;
        node.addresses = addresses;
        node.capacity = capacity;
        node.command_version = command_version;
        node.is_joining = false;
        Ok(())
    }

    fn report_settings(&mut self, node_id: NodeId, report: super::SettingsReport) -> ApplyResult {
        self.member_mut(node_id)?;
        self.node_settings.insert(node_id, report);
        Ok(())
    }

    fn remove_checked_node(&mut self, node_id: NodeId, removed_before: usize, now_ms: u64) -> ApplyResult {
        if self.nodes.contains_key(&node_id) && self.removed_nodes.len() != removed_before {
            return Err(ClusterRejection::ConcurrentRemoval);
        }
        self.remove_node(node_id, now_ms)
    }

    fn remove_node(&mut self, node_id: NodeId, now_ms: u64) -> ApplyResult {
        if self.removed_nodes.contains_key(&node_id) {
            return Ok(());
        }
        self.nodes.remove(&node_id).ok_or(ClusterRejection::NodeUnknown)?;
        self.removed_nodes.insert(node_id, now_ms);
        self.node_settings.remove(&node_id);
        Ok(())
    }

    fn member_mut(&mut self, node_id: NodeId) -> Result<&mut NodeRecord, ClusterRejection> {
        let is_removed = self.removed_nodes.contains_key(&node_id);
        self.nodes.get_mut(&node_id).ok_or(match is_removed {
            true => ClusterRejection::NodeRemoved,
            false => ClusterRejection::NodeUnknown,
        })
    }
}
