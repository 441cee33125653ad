//! Users, members, roles and invitations.

use std::collections::BTreeSet;

use atoll_api::permissions::Permission;

use super::*;

fn user_id(n: u128) -> UserId {
    UserId(uuid::Uuid::from_u128(n))
}

fn id(n: u128) -> uuid::Uuid {
    uuid::Uuid::from_u128(n)
}

fn user(name: &str, personal: Option<u128>) -> UserRecord {
    UserRecord {
        name: name.into(),
        email: format!("{name}@example.org"),
        email_verified: true,
        created_at_ms: NOW_MS,
        personal: personal.map(organization),
    }
}

/// Logs in user `n`, whose personal organization is `10 + n`.
fn log_in(n: u128) -> ClusterCommand {
    let record = OrganizationRecord {
        name: format!("u{n}"),
        created_by: user_id(n),
        created_at_ms: NOW_MS,
        default_region: None,
        suspension: None,
        default_queue_minutes: None,
        settings: Default::default(),
    };
    let user = Box::new(user(&format!("u{n}"), Some(10 + n)));
    ClusterCommand::LogIn { user_id: user_id(n), user, organization: Box::new(record) }
}

fn access(n: u128, member: u128, role: MemberRole, role_ids: &[u128]) -> ClusterCommand {
    ClusterCommand::SetMemberAccess {
        organization_id: organization(n),
        user_id: user_id(member),
        role,
        role_ids: role_ids.iter().map(|n| id(*n)).collect(),
        now_ms: NOW_MS + 1,
    }
}

fn remove(n: u128, member: u128) -> ClusterCommand {
    ClusterCommand::RemoveMember {
        organization_id: organization(n),
        user_id: user_id(member),
        now_ms: NOW_MS,
    }
}

fn role(n: u128, org: u128, name: &str, permissions: &[Permission]) -> ClusterCommand {
    let role = RoleRecord {
        organization_id: organization(org),
        name: name.into(),
        description: String::new(),
        permissions: permissions.iter().copied().collect(),
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
    };
    ClusterCommand::PutRole { role_id: id(n), role: Box::new(role) }
}

fn invite(n: u128, to: u128, email: &str, role: MemberRole) -> ClusterCommand {
    let invitation = InvitationRecord {
        inviter_key: None,
        organization_id: organization(to),
        email: email.into(),
        role,
        role_ids: BTreeSet::new(),
        inviter: user_id(1),
        invited_by: "u1".into(),
        token_hash: hash(&format!("invitation {n}")),
        created_at_ms: NOW_MS,
        updated_at_ms: NOW_MS,
        expires_at_ms: NOW_MS + 100,
    };
    ClusterCommand::PutInvitation { invitation_id: id(n), invitation: Box::new(invitation), is_new: true }
}

fn accept(n: u128, by: u128, new: Option<&str>) -> ClusterCommand {
    let joining = Invitee { user_id: user_id(by), user: new.map(|name| user(name, None)), key: None };
    ClusterCommand::AcceptInvitation { invitation_id: id(n), joining: Box::new(joining), now_ms: NOW_MS }
}

fn key_of(n: u128, member: u128, text: &str) -> ClusterCommand {
    let key = ApiKeyRecord {
        name: text.into(),
        user_id: user_id(member),
        may_administer: false,
        ..api_key(n, None)
    };
    ClusterCommand::CreateApiKey { key_hash: hash(text), key }
}

pub(super) fn any_command() -> impl Strategy<Value = ClusterCommand> {
    let a_user = || 0..4u128;
    let an_organization = || prop_oneof![3 => 1..3u128, 1 => 11..14u128];
    let a_role = || prop_oneof![Just(MemberRole::Owner), Just(MemberRole::Member)];
    let roles = || vec(prop_oneof![1..3u128, 20..23u128], 0..2);
    prop_oneof![
        3 => (1..4u128).prop_map(log_in),
        3 => (an_organization(), a_user(), a_role(), roles())
            .prop_map(|(n, of, role, roles)| access(n, of, role, &roles)),
        2 => (an_organization(), a_user()).prop_map(|(n, of)| remove(n, of)),
        2 => (20..23u128, an_organization(), 0..2u8)
            .prop_map(|(n, of, name)| role(n, of, &name.to_string(), &[Permission::WriteSandboxes])),
        1 => (20..23u128, an_organization())
            .prop_map(|(n, of)| ClusterCommand::DeleteRole { role_id: id(n), organization_id: organization(of) }),
        3 => (30..33u128, an_organization(), 0..2u8, a_role())
            .prop_map(|(n, to, email, role)| invite(n, to, &email.to_string(), role)),
        4 => (30..33u128, a_user(), any::<bool>())
            .prop_map(|(n, by, is_new)| accept(n, by, is_new.then_some("new"))),
        1 => (30..33u128).prop_map(|n| ClusterCommand::EndInvitation { invitation_id: id(n) }),
        2 => (an_organization(), a_user(), 0..2u8).prop_map(|(n, of, text)| key_of(n, of, &format!("key {text}"))),
    ]
}

/// Creates organization 1 with an administrator key, and logs in users 1 and 2.
fn world() -> World {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    world.accept(ClusterCommand::CreateApiKey { key_hash: hash("first"), key: api_key(1, None) });
    world.accept(log_in(1));
    world.accept(log_in(2));
    world
}

fn link(key: &str, login: u128) -> ClusterCommand {
    ClusterCommand::LinkLogin { key_hash: hash(key), user_id: user_id(login) }
}

/// Adds user 3, who has the address of user 2, as an owner of organizations 1 and 11 with a key to each.
fn world_with_second_account() -> World {
    let mut world = world();
    for (invitation, to, key) in [(30, 11, "invited"), (31, 1, "elsewhere")] {
        world.accept(invite(invitation, to, "u2@example.org", MemberRole::Owner));
        world.accept(accept(invitation, 3, Some("u2")));
        world.accept(key_of(to, 3, key));
    }
    world
}

#[test]
fn linking_transfers_only_the_organization_of_the_key() {
    let mut world = world_with_second_account();

    world.accept(link("invited", 2));
    world.accept(link("invited", 2));

    let memberships = |n| world.state.memberships(user_id(n)).collect::<Vec<_>>();
    assert_eq!(memberships(2), [organization(11), organization(12)]);
    assert_eq!(memberships(3), [organization(1)]);
    let users = ["invited", "elsewhere"].map(|key| world.state.api_keys[&hash(key)].user_id);
    assert_eq!(users, [user_id(2), user_id(3)]);
}

#[test]
fn linking_needs_an_unrestricted_key_and_the_same_verified_address() {
    let mut world = world_with_second_account();
    let full = world.state.api_keys[&hash("invited")].clone();
    for key in [
        ApiKeyRecord { name: "expiring".into(), expires_at_ms: Some(NOW_MS + 1), ..full.clone() },
        ApiKeyRecord { name: "narrow".into(), permissions: Some([Permission::ManageApiKeys].into()), ..full },
    ] {
        let name = key.name.clone();
        world.accept(ClusterCommand::CreateApiKey { key_hash: hash(&name), key });
        world.reject(link(&name, 2), ClusterRejection::LinkKeyLimited);
    }
    world.reject(link("unknown", 2), ClusterRejection::NotFound);
    world.reject(link("first", 2), ClusterRejection::LinkEmailDiffers);
    world.reject(link("elsewhere", 1), ClusterRejection::LinkEmailDiffers);

    world.accept(invite(32, 11, "u2@example.org", MemberRole::Member));
    world.accept(accept(32, 2, None));
    world.reject(link("invited", 2), ClusterRejection::MemberAlready);

    world.state.users.get_mut(&user_id(2)).unwrap().email_verified = false;
    world.reject(link("elsewhere", 2), ClusterRejection::LinkEmailDiffers);
}

#[test]
fn first_login_creates_personal_organization() {
    let mut world = world();
    world.accept(log_in(1));

    let renamed = Box::new(UserRecord { name: "Ada".into(), ..user("u1", None) });
    let organization_of =
        OrganizationRecord { name: "other".into(), ..world.state.organizations[&organization(11)].clone() };
    world.accept(ClusterCommand::LogIn {
        user_id: user_id(1),
        user: renamed,
        organization: Box::new(organization_of),
    });

    assert_eq!(world.state.users[&user_id(1)].name, "Ada");
    assert_eq!(world.state.organizations[&organization(11)].name, "u1");
    assert_eq!(world.state.memberships(user_id(1)).collect::<Vec<_>>(), [organization(11)]);
    assert_eq!(world.state.member_permissions(organization(11), user_id(1)), Some(None));
    assert_eq!(world.state.member_permissions(organization(11), user_id(2)), None);
}

#[test]
fn permissions_follow_roles() {
    let mut world = world();
    world.accept(invite(30, 1, "u2@example.org", MemberRole::Member));
    world.accept(accept(30, 2, None));
    world.accept(accept(30, 2, None));
    let permissions = |world: &World| world.state.member_permissions(organization(1), user_id(2)).unwrap();
    assert_eq!(permissions(&world), Some([].into()));

    world.accept(role(20, 1, "reader", &[Permission::ReadVolumes]));
    world.accept(access(1, 2, MemberRole::Member, &[20, 7]));
    assert_eq!(permissions(&world), Some([Permission::ReadVolumes, Permission::ReadAuditLogs].into()));

    world.reject(access(1, 2, MemberRole::Member, &[21]), RoleUnknown(id(21)));
    world.reject(access(11, 1, MemberRole::Owner, &[20]), RoleUnknown(id(20)));
    world.accept(ClusterCommand::DeleteRole { role_id: id(20), organization_id: organization(1) });
    assert_eq!(permissions(&world), Some([Permission::ReadAuditLogs].into()));
    world.accept(access(1, 2, MemberRole::Owner, &[]));
    assert_eq!(permissions(&world), None);
}

#[test]
fn removing_member_deletes_their_keys() {
    let mut world = world();
    world.reject(key_of(1, 2, "too early"), NotMember);
    world.accept(invite(30, 1, "u2@example.org", MemberRole::Member));
    world.accept(accept(30, 2, None));
    world.accept(key_of(1, 2, "theirs"));
    world.accept(key_of(12, 2, "personal"));

    world.accept(remove(1, 2));
    world.accept(remove(1, 2));

    assert!(world.state.api_key(hash("theirs"), NOW_MS).is_none());
    assert!(world.state.api_key(hash("personal"), NOW_MS).is_some());
    world.reject(key_of(1, 2, "too late"), NotMember);
}

#[test]
fn key_only_user_can_be_assigned_role_and_removed() {
    let mut world = world();
    world.accept(key_of(1, 9, "ci"));
    assert_eq!(world.state.member_permissions(organization(1), user_id(9)), Some(None));
    assert!(!world.state.has_left(organization(1), user_id(9)));
    // An unknown user is treated as a pruned former member.
    assert!(world.state.has_left(organization(1), user_id(8)));

    world.accept(access(1, 9, MemberRole::Member, &[2]));
    let allowed = world.state.member_permissions(organization(1), user_id(9)).unwrap();
    assert_eq!(allowed, Some([Permission::WriteSandboxes, Permission::DeleteSandboxes].into()));
    world.accept(remove(1, 9));
    assert!(world.state.has_left(organization(1), user_id(9)));
    assert!(world.state.api_key(hash("ci"), NOW_MS).is_none());
    world.reject(key_of(1, 9, "ci"), NotMember);
    world.reject(remove(1, 8), NotFound);
}

#[test]
fn last_owner_cannot_be_removed() {
    let mut world = world();
    world.reject(remove(11, 1), LastOwner);
    world.reject(access(11, 1, MemberRole::Member, &[]), LastOwner);
    world.accept(invite(30, 11, "u2@example.org", MemberRole::Owner));
    world.accept(accept(30, 2, None));

    world.accept(remove(11, 1));
    world.reject(remove(11, 2), LastOwner);
    // The bootstrap key is the only administrator key.
    world.accept(invite(31, 1, "u2@example.org", MemberRole::Owner));
    world.accept(accept(31, 2, None));
    world.reject(remove(1, 0), LastAdministrator);
    world.reject(access(1, 0, MemberRole::Member, &[1]), LastAdministrator);
}

#[test]
fn invitation_is_single_use() {
    let mut world = world();
    world.accept(invite(30, 1, "new@example.org", MemberRole::Member));
    world.reject(
        invite(31, 1, "new@example.org", MemberRole::Owner),
        InvitedAlready("new@example.org".into()),
    );
    world.accept(invite(31, 11, "new@example.org", MemberRole::Owner));
    let by_token = |world: &World, now_ms| {
        world.state.invitation_by_token(hash("invitation 30"), now_ms).map(|(id, _)| id)
    };
    assert_eq!((by_token(&world, NOW_MS), by_token(&world, NOW_MS + 100)), (Some(id(30)), None));

    // A new user cannot take an existing user's ID.
    world.reject(accept(30, 0, Some("mallory")), NotFound);
    world.reject(accept(30, 5, None), NotFound);
    world.accept(accept(30, 5, Some("new")));
    // A concurrent update must not recreate the accepted invitation.
    let ClusterCommand::PutInvitation { invitation_id, invitation, .. } =
        invite(30, 1, "new@example.org", MemberRole::Owner)
    else {
        unreachable!()
    };
    world.reject(ClusterCommand::PutInvitation { invitation_id, invitation, is_new: false }, NotFound);
    world.reject(accept(30, 2, None), NotFound);

    assert_eq!(by_token(&world, NOW_MS), None);
    assert_eq!(world.state.users[&user_id(5)].name, "new");
    world.accept(invite(32, 1, "again@example.org", MemberRole::Member));
    world.reject(accept(32, 5, None), MemberAlready);
    world.accept(ClusterCommand::EndInvitation { invitation_id: id(32) });
    world.reject(accept(32, 2, None), NotFound);
}

#[test]
fn removing_inviter_revokes_their_invitations() {
    let mut world = world();
    world.accept(invite(30, 11, "u2@example.org", MemberRole::Owner));
    world.accept(accept(30, 2, None));
    world.accept(invite(31, 11, "friend@example.org", MemberRole::Owner));
    world.accept(invite(32, 1, "friend@example.org", MemberRole::Owner));

    world.accept(remove(11, 1));

    assert_eq!(world.state.invitations.keys().collect::<Vec<_>>(), [&id(32)]);
}

#[test]
fn a_deleted_organization_leaves_no_members_roles_or_invitations() {
    let mut world = world();
    world.accept(role(20, 11, "r", &[]));
    world.accept(invite(30, 11, "a", MemberRole::Member));

    world.accept(ClusterCommand::DeleteOrganization { organization_id: organization(11), now_ms: NOW_MS });

    assert!(world.state.roles.is_empty() && world.state.invitations.is_empty());
    assert_eq!(world.state.memberships(user_id(1)).count(), 0);
    world.accept(log_in(1));
    assert_eq!(world.state.memberships(user_id(1)).count(), 0, "the personal organization is not recreated");
}

#[test]
fn key_created_before_first_login_stays_valid() {
    let mut world = world();
    world.accept(key_of(1, 3, "early"));

    world.accept(log_in(3));

    assert_eq!(world.state.member_permissions(organization(1), user_id(3)), Some(None));
}
