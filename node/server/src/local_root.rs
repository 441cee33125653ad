//! Gives root on this machine a temporary administrator key, and records that in the audit log.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_api::access::Caller;
use atoll_cluster::audit::AuditLog;
use atoll_cluster::routing::local_keys::LocalKeys;
use atoll_common::clock::now_ms;
use atoll_common::local_access::LocalAccess;
use atoll_consensus::ClusterGroup;
use atoll_ops::audit::AuditEntry;
use atoll_ops::callers::local_admin;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tracing::warn;

/// Further commands wait until one has exited.
const CONNECTIONS_MAX: usize = 64;
/// Longer than any drain or backup should take.
const KEY_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

pub struct LocalRoot {
    pub node_name: String,
    pub http: SocketAddr,
    pub cluster: ClusterGroup,
    pub keys: LocalKeys,
    pub audit: AuditLog,
}

impl LocalRoot {
    pub async fn serve(self, listener: UnixListener) {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => connections.push(self.serve_connection(stream)),
                    Err(error) => {
                        warn!(%error, "cannot accept a local administrator's connection");
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                },
                Some(()) = connections.next() => {}
            }
        }
    }

    async fn serve_connection(&self, stream: UnixStream) {
        if let Err(error) = self.grant(stream).await {
            warn!("denied local administration: {error:#}");
        }
    }

    async fn grant(&self, mut stream: UnixStream) -> Result<()> {
        // The kernel reports the ID in this process's user namespace, so root of another namespace does not pass.
        let uid = stream.peer_cred()?.uid();
        ensure!(uid == 0, "user {uid} is not root");
        let name = format!("root on {}", self.node_name);
        let caller = self.cluster.read(|state| local_admin(state, &name));
        let caller = caller.context("the cluster has no administrator yet")?;
        self.audit.record(self.audit_entry(&caller));
        let key = self.keys.issue(caller);
        let line = serde_json::to_string(&LocalAccess { http: self.http, api_key: key.reveal() })? + "\n";
        stream.write_all(line.as_bytes()).await?;
        // The command sends nothing, so this returns when it exits.
        let _ = tokio::time::timeout(KEY_LIFETIME, stream.read_u8()).await;
        Ok(())
    }

    fn audit_entry(&self, caller: &Caller) -> AuditEntry {
        AuditEntry {
            id: uuid::Uuid::new_v4(),
            at_ms: now_ms(),
            organization_id: caller.organization_id,
            actor_id: caller.user_id.0,
            actor: caller.key_name.clone(),
            key: None,
            action: "local_login".to_owned(),
            target_type: "runner".to_owned(),
            target_id: Some(self.node_name.clone()),
            status: None,
            address: None,
            user_agent: None,
            source: None,
        }
    }
}
