//! Carries revocations around a broken link.
//!
//! Only the leader replicates the `cluster` log. A node that reaches another region but not the leader would therefore
//! keep admitting revoked keys to that region's sandboxes. Such a node fetches the other region's access list, and
//! applies it on top of its own replica until the replica catches up. A list only ever takes access away.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::{Caller, Issuer};
use atoll_api::ids::NodeId;
use atoll_api::permissions::{Permissions, intersect};
use atoll_api::tokens::TokenHash;
use atoll_consensus::ClusterGroup;
use atoll_consensus::state::cluster::ClusterState;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::warn;

use crate::context::NodeContext;

/// How long Raft gets to deliver the entries that a peer already has.
const REPLICATION_GRACE: Duration = Duration::from_millis(500);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: usize = 16;

/// The permissions of every API key, and of every member without a key.
#[derive(Serialize, Deserialize)]
struct AccessList {
    /// The list reflects the `cluster` log up to at least this index.
    index: u64,
    issuers: BTreeMap<Issuer, Permissions>,
}

impl AccessList {
    fn new(index: u64, state: &ClusterState) -> AccessList {
        let mut issuers = BTreeMap::new();
        for (hash, key) in &state.api_keys {
            let (organization_id, user_id) = (key.organization_id, key.user_id);
            let Some(roles) = state.member_permissions(organization_id, user_id) else { continue };
            let issuer = Issuer { organization_id, user_id, key: Some(*hash) };
            issuers.insert(issuer, intersect(&key.permissions, &roles));
            // Tokens of earlier releases name no key.
            issuers.insert(Issuer { key: None, ..issuer }, roles);
        }
        for (&organization_id, members) in &state.members {
            for &user_id in members.keys() {
                let Some(roles) = state.member_permissions(organization_id, user_id) else { continue };
                issuers.insert(Issuer { organization_id, user_id, key: None }, roles);
            }
        }
        AccessList { index, issuers }
    }

    /// Returns the most that a replica at index `applied` may grant, or `None` if the issuer is revoked.
    fn limit(&self, issuer: Issuer, applied: u64) -> Option<Permissions> {
        if applied >= self.index { Some(None) } else { self.issuers.get(&issuer).cloned() }
    }
}

pub struct Revocations {
    cluster: ClusterGroup,
    link: Arc<dyn Link>,
    list: RwLock<Option<AccessList>>,
}

impl Revocations {
    pub(super) fn new(node: &NodeContext) -> Revocations {
        Revocations { cluster: node.cluster.clone(), link: node.link.clone(), list: RwLock::default() }
    }

    /// Restricts a caller that the local replica has accepted. Returns `None` if its access was revoked.
    pub(super) fn restrict(&self, caller: Caller, key: Option<TokenHash>) -> Option<Caller> {
        let Some(limit) = self.limit(caller.issuer(key))? else { return Some(caller) };
        Some(Caller { permissions: intersect(&caller.permissions, &Some(limit)), ..caller })
    }

    /// Returns the last index that the local replica has applied.
    pub(super) fn applied(&self) -> u64 {
        *self.cluster.changes().borrow()
    }

    /// Fetches the access list of a peer that has applied `index`, unless the local replica keeps up.
    pub(super) async fn keep_up_with(&self, peer: NodeId, index: u64) {
        if self.known_index() >= index {
            return;
        }
        sleep(REPLICATION_GRACE).await;
        if self.known_index() >= index {
            return;
        }
        let fetched: Result<AccessList, LinkError> =
            call(&*self.link, peer, StreamHeader::AccessList, &(), FETCH_TIMEOUT).await;
        match fetched {
            Ok(list) if list.index > self.known_index() => *self.list.write() = Some(list),
            Ok(_) => {}
            Err(error) => warn!(%peer, %error, "cannot fetch revocations; this node may accept revoked keys"),
        }
    }

    /// Serves an `AccessList` stream.
    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            read_message::<_, ()>(&mut stream, MAX_REQUEST_BYTES).await?;
            let index = self.applied();
            let list = self.cluster.read(|state| AccessList::new(index, state));
            Ok(respond(&mut stream, &list).await?)
        })
    }

    /// Returns the most that the local replica may grant, or `None` if the issuer is revoked.
    pub(super) fn limit(&self, issuer: Issuer) -> Option<Permissions> {
        self.list.read().as_ref().map_or(Some(None), |list| list.limit(issuer, self.applied()))
    }

    fn known_index(&self) -> u64 {
        self.list.read().as_ref().map_or(0, |list| list.index).max(self.applied())
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::permissions::Permission;
    use atoll_api::wire;

    use super::*;

    #[test]
    fn a_list_limits_access_until_the_replica_catches_up() {
        let [kept, revoked] =
            ["kept", "revoked"].map(|key| Caller::anonymous().issuer(Some(TokenHash::of(key))));
        let reduced: Permissions = Some([Permission::WriteSnapshots].into());
        let sent = AccessList { index: 7, issuers: BTreeMap::from([(kept, reduced.clone())]) };

        let list: AccessList = wire::decode(&wire::encode(&sent).unwrap()).unwrap();

        assert_eq!((list.limit(kept, 6), list.limit(revoked, 6)), (Some(reduced), None));
        assert_eq!((list.limit(kept, 7), list.limit(revoked, 7)), (Some(None), Some(None)));
    }
}
