//! SSH and preview tokens.

use atoll_api::ids::SandboxId;
use atoll_api::tokens::TokenHash;

use super::world::*;
use crate::state::region::RegionRejection::*;
use crate::state::region::*;

fn revoke(token_number: Option<u8>) -> RegionCommand {
    RegionCommand::RevokeSshTokens { sandbox_id: sandbox_id(1), token_hash: token_number.map(token) }
}

fn ssh_target(world: &World, token_number: u8, now_ms: u64) -> Option<SandboxId> {
    world.state.ssh_grant(token(token_number), now_ms).map(|grant| grant.sandbox_id)
}

#[test]
fn token_is_valid_until_expiry() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(preview_token(1, 2, 3000, NOW_MS + 10));

    let preview =
        |now_ms| world.state.preview_grant(token(2), now_ms).map(|grant| (grant.sandbox_id, grant.port));

    assert_eq!(ssh_target(&world, 1, NOW_MS + 9), Some(sandbox_id(1)));
    assert_eq!(ssh_target(&world, 1, NOW_MS + 10), None);
    assert_eq!(preview(NOW_MS + 9), Some((sandbox_id(1), 3000)));
    assert_eq!(preview(NOW_MS + 10), None);
    assert_eq!(ssh_target(&world, 2, NOW_MS), None, "a preview token does not grant SSH access");
}

#[test]
fn a_restore_revokes_tokens_and_advances_signing_keys() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(preview_token(2, 2, 3000, NOW_MS + 20));

    world.state.revoke_all_access(1_000, NOW_MS);

    world.state.check_invariants();
    assert_eq!(ssh_target(&world, 1, NOW_MS), None);
    assert_eq!(world.state.preview_grant(token(2), NOW_MS), None);
    assert_eq!([1, 2].map(|n| world.record(n).access.signing_key_version), [1_000; 2]);
}

/// Issues a token for sandbox 1 that is valid for 10 ms.
fn concurrent_token(token_hash: TokenHash, now_ms: u64) -> RegionCommand {
    RegionCommand::IssueSshToken {
        token_hash,
        sandbox_id: sandbox_id(1),
        expires_at_ms: now_ms + 10,
        now_ms,
        issuer: None,
        is_concurrent: true,
    }
}

#[test]
fn concurrent_ssh_tokens_neither_replace_nor_are_replaced() {
    let mut world = World::with_nodes(1).running(1, 1);
    let valid =
        |world: &World| (1..=4).filter(|n| ssh_target(world, *n, NOW_MS).is_some()).collect::<Vec<u8>>();
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(concurrent_token(token(2), NOW_MS));
    world.accept(concurrent_token(token(3), NOW_MS));
    assert_eq!(valid(&world), [1, 2, 3]);

    world.accept(ssh_token(1, 4, NOW_MS + 10));
    assert_eq!(valid(&world), [2, 3, 4]);
    world.accept(revoke(Some(2)));
    assert_eq!(valid(&world), [3, 4]);
    world.accept(revoke(None));
    assert!(world.state.ssh_tokens.is_empty());
}

#[test]
fn valid_concurrent_ssh_tokens_are_limited() {
    let mut world = World::with_nodes(1).running(1, 1);
    let numbered = |n: usize, now_ms| concurrent_token(TokenHash::of(&format!("concurrent {n}")), now_ms);
    for n in 1..=CONCURRENT_SSH_TOKENS_MAX {
        world.accept(numbered(n, NOW_MS));
    }

    world.reject(numbered(0, NOW_MS + 9), TooManySshTokens(CONCURRENT_SSH_TOKENS_MAX as u64));
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(numbered(0, NOW_MS + 10));
}

#[test]
fn new_ssh_token_replaces_previous_for_same_sandbox() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(ssh_token(2, 2, NOW_MS + 10));

    world.accept(ssh_token(1, 3, NOW_MS + 10));

    assert_eq!(ssh_target(&world, 1, NOW_MS), None);
    assert_eq!(ssh_target(&world, 2, NOW_MS), Some(sandbox_id(2)));
    assert_eq!(ssh_target(&world, 3, NOW_MS), Some(sandbox_id(1)));
}

#[test]
fn issuing_token_is_idempotent() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(preview_token(1, 2, 3000, NOW_MS + 10));
    let before = world.state.clone();

    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(preview_token(1, 2, 3000, NOW_MS + 10));

    assert_eq!(world.state, before);
}

#[test]
fn token_cannot_be_reused_for_other_target() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(preview_token(1, 2, 3000, NOW_MS + 10));

    world.reject(ssh_token(2, 1, NOW_MS + 10), TokenTaken);
    world.reject(preview_token(2, 2, 3000, NOW_MS + 10), TokenTaken);
    world.reject(preview_token(1, 2, 3001, NOW_MS + 10), TokenTaken);
}

#[test]
fn ssh_tokens_are_revoked_individually_or_together() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(ssh_token(2, 2, NOW_MS + 10));

    world.accept(revoke(Some(2)));
    assert_eq!(ssh_target(&world, 2, NOW_MS), Some(sandbox_id(2)), "another sandbox's token is not revoked");
    world.accept(revoke(Some(1)));
    assert_eq!(ssh_target(&world, 1, NOW_MS), None);

    world.accept(ssh_token(1, 3, NOW_MS + 10));
    world.accept(revoke(None));
    world.accept(revoke(None));
    assert_eq!(ssh_target(&world, 3, NOW_MS), None);
}

#[test]
fn a_preview_link_is_revoked_by_sandbox_port_and_token() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
    world.accept(preview_token(1, 1, 3000, NOW_MS + 10));
    let revoke = |n: u8, port: u16| RegionCommand::RevokePreviewToken {
        sandbox_id: sandbox_id(n),
        port,
        token_hash: token(1),
    };

    world.accept(revoke(2, 3000));
    world.accept(revoke(1, 3001));
    assert!(world.state.preview_grant(token(1), NOW_MS).is_some());

    world.accept(revoke(1, 3000));
    world.accept(revoke(1, 3000));
    assert!(world.state.preview_grant(token(1), NOW_MS).is_none());
}

#[test]
fn end_access_revokes_only_issuers_tokens() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
    let with_issuer = |command, user| match command {
        RegionCommand::IssueSshToken { token_hash, sandbox_id, expires_at_ms, now_ms, .. } => {
            RegionCommand::IssueSshToken {
                token_hash,
                sandbox_id,
                expires_at_ms,
                now_ms,
                issuer: Some(issuer(user)),
                is_concurrent: true,
            }
        }
        RegionCommand::IssuePreviewToken { token_hash, sandbox_id, port, expires_at_ms, .. } => {
            let issuer = Some(issuer(user));
            RegionCommand::IssuePreviewToken { token_hash, sandbox_id, port, expires_at_ms, issuer }
        }
        other => other,
    };
    world.accept(with_issuer(ssh_token(1, 1, NOW_MS + 10), 1));
    world.accept(with_issuer(ssh_token(2, 2, NOW_MS + 10), 2));
    world.accept(with_issuer(preview_token(1, 3, 3000, NOW_MS + 10), 1));
    world.accept(with_issuer(preview_token(1, 4, 3000, NOW_MS + 10), 2));
    world.accept(preview_token(2, 5, 3000, NOW_MS + 10));
    assert_eq!(world.state.issuers().collect::<Vec<_>>(), [issuer(1), issuer(2)]);

    world.accept(RegionCommand::EndAccess { issuers: [issuer(1)].into(), now_ms: NOW_MS + 5 });

    assert_eq!((ssh_target(&world, 1, NOW_MS), ssh_target(&world, 2, NOW_MS)), (None, Some(sandbox_id(2))));
    let is_valid = |n| world.state.preview_grant(token(n), NOW_MS).is_some();
    assert_eq!([3, 4, 5].map(is_valid), [false, true, true]);
    // Browsers with a session must present their signed URL again.
    assert_eq!([1, 2].map(|n| world.record(n).access.previews_revoked_at_ms), [NOW_MS + 5, 0]);
    assert_eq!(world.state.issuers().collect::<Vec<_>>(), [issuer(2)]);
}

#[test]
fn a_sandbox_has_a_bounded_number_of_preview_links() {
    let mut state = World::with_nodes(1).running(1, 1).state;
    let mut issue = |n: usize| {
        state.apply(RegionCommand::IssuePreviewToken {
            token_hash: TokenHash::of(&n.to_string()),
            sandbox_id: sandbox_id(1),
            port: 3000,
            expires_at_ms: NOW_MS + 10,
            issuer: None,
        })
    };

    let issued = (0..PREVIEW_TOKENS_PER_SANDBOX_MAX).filter(|n| issue(*n) == APPLIED).count();

    assert_eq!(issued, PREVIEW_TOKENS_PER_SANDBOX_MAX);
    let full = rejected(TooManyTokens(PREVIEW_TOKENS_PER_SANDBOX_MAX as u64));
    assert_eq!(issue(PREVIEW_TOKENS_PER_SANDBOX_MAX), full);
    assert_eq!(issue(0), APPLIED, "a duplicate does not count against the limit");
}

#[test]
fn tokens_of_an_unknown_sandbox_are_not_found() {
    let mut world = World::with_nodes(1);

    world.reject(ssh_token(1, 1, NOW_MS + 10), NotFound);
    world.reject(preview_token(1, 1, 3000, NOW_MS + 10), NotFound);
    world.reject(revoke(None), NotFound);
}

#[test]
fn expired_tokens_are_dropped_and_valid_ones_kept() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
    world.accept(ssh_token(1, 1, NOW_MS + 10));
    world.accept(ssh_token(2, 2, NOW_MS + 20));
    world.accept(preview_token(1, 3, 3000, NOW_MS + 10));
    world.accept(preview_token(1, 4, 3000, NOW_MS + 20));
    assert_eq!(world.state.next_expiry_ms(), Some(NOW_MS + 10));

    world.accept(RegionCommand::ExpireTokens { now_ms: NOW_MS + 10 });

    assert_eq!(world.state.ssh_tokens.keys().collect::<Vec<_>>(), [&token(2)]);
    assert_eq!(world.state.preview_tokens.keys().collect::<Vec<_>>(), [&token(4)]);
}

#[test]
fn the_signing_key_is_replaced_one_version_at_a_time() {
    let rotate =
        |version| RegionCommand::RotateSigningKey { sandbox_id: sandbox_id(1), version, now_ms: NOW_MS };
    let mut world = World::with_nodes(1).running(1, 1);
    let version = |world: &World| world.state.facts(sandbox_id(1)).map(|facts| facts.signing_key_version);
    assert_eq!(version(&world), Some(0));

    world.accept(rotate(1));
    assert_eq!(version(&world), Some(1));

    world.accept(rotate(1));
    assert_eq!(version(&world), Some(1), "rotation is idempotent");

    for (wrong, case) in [(0, "an older version"), (3, "a skipped version")] {
        world.reject(rotate(wrong), StaleSigningKey { current: 1 });
        assert_eq!(version(&world), Some(1), "{case}");
    }
}
