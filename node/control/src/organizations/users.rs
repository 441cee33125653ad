//! Creation of users by an administrator, for clusters without an identity provider.

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::Permissions;
use atoll_api::tokens::ApiKey;
use atoll_cluster::mail::normalize_address;
use atoll_cluster::membership::bootstrap::hint;
use atoll_cluster::routing::logins::derive_id;
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{ApiKeyRecord, ClusterCommand, OrganizationRecord, UserRecord};
use atoll_ops::cluster::CreateUser;
use atoll_ops::{NewApiKey, OpError, Password};
use tracing::info;
use uuid::Uuid;

use crate::caller_key::{CallerKey, key_permissions};
use crate::cluster::ClusterHandler;

impl ClusterHandler {
    /// Creates a user. IDs are derived from the email address, so concurrent requests create one user and an
    /// interrupted request can be retried.
    pub(crate) async fn create_user(
        &self,
        caller: &Caller,
        create: CreateUser,
    ) -> Result<NewApiKey, OpError> {
        self.require_admin(caller)?;
        let email = normalize_address(&create.email).map_err(OpError::BadRequest)?;
        let (user_id, organization_id) = self.ids_for(&email);
        let has_key = |key: &ApiKeyRecord| key.user_id == user_id && key.organization_id == organization_id;
        if self.cluster.read(|state| state.api_keys.values().any(has_key)) {
            return Err(OpError::Conflict(format!(
                "{email} is already a user; create another key with `atoll key create NAME --organization {organization_id}`"
            )));
        }
        let (name, created_at_ms) = (create.name, now_ms());
        let organization = Box::new(OrganizationRecord {
            name: name.clone(),
            created_by: user_id,
            created_at_ms,
            default_region: None,
            suspension: None,
            default_queue_minutes: None,
            settings: Default::default(),
        });
        // The administrator vouches for the address.
        let user =
            UserRecord { name, email, email_verified: true, created_at_ms, personal: Some(organization_id) };
        self.propose(ClusterCommand::LogIn { user_id, user: Box::new(user), organization }).await?;
        let key = ApiKey::from_random(rand::random());
        let record = first_key(
            &key,
            organization_id,
            user_id,
            key_permissions(&self.cluster, caller),
            CallerKey::lookup(&self.cluster, caller).await?.expires_at_ms,
        );
        self.propose(ClusterCommand::CreateApiKey { key_hash: key.hash(), key: record.clone() }).await?;
        info!(%user_id, by = caller.key_name, "user created");
        Ok(NewApiKey { secret: Password(key.reveal().to_owned()), record })
    }

    /// Derives the user and organization IDs for an address. If that organization was deleted, the address
    /// gets fresh IDs.
    fn ids_for(&self, email: &str) -> (UserId, OrganizationId) {
        let mut previous = Uuid::nil();
        loop {
            let user_id = UserId(derive_id(&["user", email, &previous.to_string()]));
            let organization_id = OrganizationId(derive_id(&["personal", &user_id.to_string()]));
            if !self.cluster.read(|state| state.deleted_organizations.contains_key(&organization_id)) {
                return (user_id, organization_id);
            }
            previous = user_id.0;
        }
    }
}

/// Builds the record of a user's first API key.
pub(crate) fn first_key(
    key: &ApiKey,
    organization_id: OrganizationId,
    user_id: UserId,
    permissions: Permissions,
    expires_at_ms: Option<u64>,
) -> ApiKeyRecord {
    ApiKeyRecord {
        name: "first".to_owned(),
        organization_id,
        user_id,
        hint: hint(key),
        may_administer: false,
        created_at_ms: now_ms(),
        expires_at_ms,
        permissions,
        last_used_at_ms: None,
        issuer_key: None,
    }
}
