//! Checks that all nodes share a backup directory: one node creates a marker file in it, and the others look for it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use uuid::Uuid;

use super::ClusterHandler;
use crate::plane::ControlPlane;

const IO_TIMEOUT: Duration = Duration::from_secs(5);
const PEER_TIMEOUT: Duration = Duration::from_secs(7);
const MAX_REQUEST_BYTES: usize = 4096;
const MAX_NAMED_NODES: usize = 5;
/// Bounds the threads that a hung network file system can block.
static IO_THREADS: Semaphore = Semaphore::const_new(4);

/// Why a directory is unsuitable for scheduled backups.
#[derive(Debug)]
pub enum DirectoryFault {
    /// This node cannot write to the directory, or no other node would find its backups.
    Unusable(String),
    /// Some of the other nodes share the directory, and some do not.
    PartlyShared(String),
}

#[derive(Clone, Serialize, Deserialize)]
struct Marker {
    dir: PathBuf,
    /// A new name each time, because NFS clients cache failed lookups.
    id: Uuid,
}

impl Marker {
    fn path(&self) -> PathBuf {
        self.dir.join(format!(".atoll-{}", self.id))
    }

    /// Succeeds if this node sees the marker and can write next to it.
    fn check(&self, me: NodeId) -> Result<(), String> {
        fs::metadata(self.path()).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => "does not share it".to_owned(),
            _ => format!("cannot read it: {error}"),
        })?;
        let own = self.path().with_extension(me.to_string());
        create(&own)?;
        fs::remove_file(own).map_err(|error| format!("cannot delete files in it: {error}"))
    }
}

impl ControlPlane {
    /// Checks a backup directory on this node, and on all other nodes that respond.
    pub fn check_backup_directory<'a>(&'a self, dir: &'a str) -> BoxFuture<'a, Result<(), DirectoryFault>> {
        Box::pin(self.cluster_handler.check_backup_directory(dir))
    }
}

impl ClusterHandler {
    pub(super) async fn check_backup_directory(&self, dir: &str) -> Result<(), DirectoryFault> {
        if !self.cluster.is_upgraded() {
            return Ok(());
        }
        let me = self.link.local_node();
        let (mut own_name, mut others) = (String::new(), Vec::new());
        self.cluster.read(|state| {
            for (id, node) in &state.nodes {
                if *id == me {
                    own_name.clone_from(&node.name);
                } else {
                    others.push((*id, node.name.clone()));
                }
            }
        });
        let marker = Marker { dir: dir.into(), id: Uuid::new_v4() };
        let path = marker.path();
        if let Err(fault) = run_io(move || create(&path)).await {
            return Err(DirectoryFault::Unusable(describe(dir, &[format!("{own_name} {fault}")])));
        }
        let ask = |(id, _): &(NodeId, String)| {
            call::<_, Result<(), String>>(
                &*self.link,
                *id,
                StreamHeader::BackupDirectory,
                &marker,
                PEER_TIMEOUT,
            )
        };
        let responses = join_all(others.iter().map(ask)).await;
        let path = marker.path();
        let _ = run_io(move || fs::remove_file(path).map_err(|error| error.to_string())).await;

        let (mut is_shared, mut faults) = (false, Vec::new());
        for ((_, name), response) in others.iter().zip(responses) {
            match response {
                Ok(Ok(())) => is_shared = true,
                Ok(Err(fault)) => faults.push(format!("{name} {fault}")),
                // An outage must not prevent backups, and each backup repeats the check.
                Err(_) => {}
            }
        }
        if faults.is_empty() {
            return Ok(());
        }
        faults.sort();
        let message = describe(&format!("{dir} of {own_name}"), &faults);
        Err(if is_shared { DirectoryFault::PartlyShared(message) } else { DirectoryFault::Unusable(message) })
    }

    pub(crate) async fn serve_backup_directory(&self, mut stream: ByteStream) -> anyhow::Result<()> {
        let marker: Marker = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
        let me = self.link.local_node();
        Ok(respond(&mut stream, &run_io(move || marker.check(me)).await).await?)
    }
}

fn create(path: &Path) -> Result<(), String> {
    File::create_new(path).map(drop).map_err(|error| format!("cannot write to it: {error}"))
}

fn describe(dir: &str, faults: &[String]) -> String {
    let mut list = faults[..faults.len().min(MAX_NAMED_NODES)].join("; ");
    if faults.len() > MAX_NAMED_NODES {
        list += &format!("; and {} more nodes", faults.len() - MAX_NAMED_NODES);
    }
    format!(
        "not every node can use the backup directory {dir}: {list}. Mount the same network storage on all nodes, \
         below /var/backups and writable for the node's user, or back up to a bucket"
    )
}

/// Runs `work` on a detached thread, because a hung mount would keep Tokio's blocking pool from shutting down.
async fn run_io(work: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<(), String> {
    let running = async {
        let permit = IO_THREADS.acquire().await.ok()?;
        let (sender, result) = oneshot::channel();
        let thread = std::thread::Builder::new().name("backup-dir".into());
        thread
            .spawn(move || {
                let _permit = permit;
                let _ = sender.send(work());
            })
            .ok()?;
        result.await.ok()
    };
    let result = timeout(IO_TIMEOUT, running).await.ok().flatten();
    result.unwrap_or_else(|| Err(format!("cannot access it within {IO_TIMEOUT:?}")))
}
