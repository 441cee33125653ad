//! API keys.

use atoll_api::permissions::Permission;

use super::*;

fn create(text: &str, key: ApiKeyRecord) -> ClusterCommand {
    ClusterCommand::CreateApiKey { key_hash: hash(text), key }
}

fn named(name: &str, expires_at_ms: Option<u64>) -> ApiKeyRecord {
    ApiKeyRecord { name: name.into(), may_administer: false, ..api_key(1, expires_at_ms) }
}

#[test]
fn valid_key_names_are_unique_per_user() {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    world.accept(create("a", named("ci", Some(NOW_MS + 10))));
    world.accept(create("a", named("ci", Some(NOW_MS + 10))));

    world.reject(create("b", named("ci", None)), KeyNameTaken("ci".into()));
    let other_users_key = ApiKeyRecord { user_id: UserId(uuid::Uuid::from_u128(9)), ..named("ci", None) };
    world.accept(create("c", other_users_key));
    world.accept(create("d", ApiKeyRecord { created_at_ms: NOW_MS + 10, ..named("ci", None) }));

    assert!(world.state.api_key(hash("a"), NOW_MS + 10).is_none());
}

#[test]
fn last_admin_key_cannot_be_removed() {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    let remove = |text: &str| ClusterCommand::RemoveApiKey { key_hash: hash(text) };
    world.accept(create("first", ApiKeyRecord { name: "first".into(), ..api_key(1, None) }));
    world.accept(create("short", ApiKeyRecord { name: "short".into(), ..api_key(1, Some(NOW_MS + 10)) }));

    let restricted = Some([Permission::WriteSandboxes].into());
    let restricted = ApiKeyRecord { name: "no keys".into(), permissions: restricted, ..api_key(1, None) };
    world.accept(create("no keys", restricted));

    world.reject(remove("first"), LastAdministrator);
    world.accept(create("second", ApiKeyRecord { name: "second".into(), ..api_key(1, None) }));
    world.accept(remove("first"));
    world.accept(remove("first"));
    world.accept(remove("short"));

    world.reject(remove("second"), LastAdministrator);
}

#[test]
fn push_credentials_and_join_tokens_are_deleted_with_their_key() {
    let mut world = World::bootstrapped(1);
    world.accept(put_organization(1));
    world.accept(create("parent", named("parent", None)));
    let issuer_key = Some(hash("parent"));
    let push = || create("push", ApiKeyRecord { issuer_key, ..named("push", None) });
    let (token_hash, expires_at_ms) = (hash("join"), NOW_MS + 10);
    let join =
        || ClusterCommand::CreateJoinToken { token_hash, uses: 1, expires_at_ms, now_ms: NOW_MS, issuer_key };
    world.accept(push());
    world.accept(join());

    world.accept(ClusterCommand::RemoveApiKey { key_hash: hash("parent") });

    assert!(world.state.api_key(hash("push"), NOW_MS).is_none());
    assert!(!world.state.join_tokens.contains_key(&token_hash));
    world.reject(push(), NotFound);
    world.reject(join(), NotFound);
}
