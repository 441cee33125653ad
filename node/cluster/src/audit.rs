//! The audit log. Each node records the requests it served in local files, and any node can search the logs
//! of all nodes. The log is bounded in size. It is not replicated, because each entry would cost every node
//! as much as the change it records.

mod file;
mod retention;
mod search;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use atoll_common::clock::now_ms;
use atoll_consensus::ClusterGroup;
use atoll_edge::ToolboxCall;
use atoll_ops::audit::{AuditEntry, AuditPage, AuditQuery, TOOLBOX, actor, client_address};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use uuid::Uuid;

use file::LogFiles;

/// Capacity of the write queue, enough to absorb a burst of many seconds.
const QUEUE_CAPACITY: usize = 16_384;
/// Maximum number of entries per write.
const MAX_BATCH_SIZE: usize = 1_024;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Handle to this node's audit log. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AuditLog {
    files: Logs,
    entries: mpsc::Sender<AuditEntry>,
    /// Allows one search at a time, because a search scans every file.
    search_permits: Arc<Semaphore>,
}

/// Toolbox calls far outnumber API changes, so they have a separate log and cannot evict API entries.
#[derive(Debug, Clone)]
struct Logs {
    api: LogFiles,
    toolbox: LogFiles,
}

impl AuditLog {
    /// Opens the log, and returns a handle together with the writer task.
    pub fn open(
        dir: &Path,
        cancel: CancellationToken,
    ) -> Result<(AuditLog, impl Future<Output = ()> + use<>)> {
        let open = |name: &str| {
            let dir = dir.join(name);
            LogFiles::open(&dir).with_context(|| format!("open the audit log in {}", dir.display()))
        };
        let files = Logs { api: open("api")?, toolbox: open("toolbox")? };
        let (entries, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let search_permits = Arc::new(Semaphore::new(1));
        Ok((AuditLog { files: files.clone(), entries, search_permits }, run_writer(files, receiver, cancel)))
    }

    /// Queues an entry without blocking. If the queue is full, the entry goes to the node's process log
    /// instead.
    pub fn record(&self, entry: AuditEntry) {
        if let Err(error) = self.entries.try_send(entry.truncated()) {
            let (mpsc::error::TrySendError::Full(entry) | mpsc::error::TrySendError::Closed(entry)) = error;
            warn!(?entry, "audit log queue is full; dropping an entry");
        }
    }

    pub async fn search(&self, query: AuditQuery) -> AuditPage {
        let Logs { api, toolbox } = self.files.clone();
        let permit = self.search_permits.clone().acquire_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let limit = query.limit;
            AuditPage::merged([api.search(&query), toolbox.search(&query)], limit)
        });
        task.await.unwrap_or_default()
    }
}

/// Records the toolbox calls that the edge proxies to sandboxes.
#[derive(Clone)]
pub struct EdgeAuditLog {
    pub log: AuditLog,
    pub cluster: ClusterGroup,
}

impl fmt::Debug for EdgeAuditLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EdgeAuditLog")
    }
}

impl atoll_edge::AuditSink for EdgeAuditLog {
    fn record(&self, call: ToolboxCall) {
        self.log.record(AuditEntry {
            id: Uuid::new_v4(),
            at_ms: now_ms(),
            organization_id: call.caller.organization_id,
            actor_id: call.caller.user_id.0,
            actor: self.cluster.read(|state| actor(&call.caller, state.users.get(&call.caller.user_id))),
            key: None,
            action: toolbox_action(&call.path),
            target_type: "sandbox".to_owned(),
            target_id: Some(call.sandbox_id.to_string()),
            status: None,
            address: call.addresses.as_deref().map(client_address),
            user_agent: call.user_agent,
            source: None,
        });
    }
}

/// Derives the action name from the first two path segments. Later segments may be user-supplied names.
fn toolbox_action(path: &str) -> String {
    let path = path.strip_prefix("/e2b/envd").or_else(|| path.strip_prefix("/e2b")).unwrap_or(path);
    let mut segments = path.split('/').filter(|segment| !segment.is_empty() && *segment != "v2").take(2);
    let is_plain =
        |segment: &&str| segment.bytes().all(|b| b.is_ascii_lowercase() || matches!(b, b'-' | b'_'));
    segments
        .by_ref()
        .take_while(is_plain)
        .fold(TOOLBOX.to_owned(), |action, segment| format!("{action}_{}", segment.replace('-', "_")))
}

/// Runs the writer task. On cancellation, drains the queue before returning.
async fn run_writer(files: Logs, mut receiver: mpsc::Receiver<AuditEntry>, cancel: CancellationToken) {
    let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
    loop {
        let mut entries = Vec::new();
        tokio::select! {
            _ = expiry.tick() => {
                let (Logs { api, toolbox }, now) = (files.clone(), SystemTime::now());
                let expired = tokio::task::spawn_blocking(move || api.expire(now).and(toolbox.expire(now)));
                if let Ok(Err(error)) = expired.await {
                    warn!(%error, "cannot remove old audit log entries");
                }
                continue;
            }
            count = receiver.recv_many(&mut entries, MAX_BATCH_SIZE) => if count == 0 { return },
            () = cancel.cancelled() => {
                receiver.close();
                if receiver.recv_many(&mut entries, MAX_BATCH_SIZE).await == 0 {
                    return;
                }
            }
        }
        let Logs { api, toolbox } = files.clone();
        let written = tokio::task::spawn_blocking(move || {
            let (calls, changes): (Vec<_>, Vec<_>) =
                entries.into_iter().partition(AuditEntry::is_toolbox_call);
            api.append(&changes).and(toolbox.append(&calls))
        });
        let written = written.await;
        if let Ok(Err(error)) = written {
            warn!(%error, "cannot write audit log entries");
        }
    }
}
