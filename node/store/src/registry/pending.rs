//! Upload sessions: their owner, progress and expiry. A session lives in one node's memory, and its data is
//! in a temporary file in the store.
//!
//! A finished upload becomes a blob. If an upload is cancelled, expires or fails, its file is deleted.

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::{NodeId, OrganizationId};
use atoll_images::store::BlobWriter;
use parking_lot::Mutex;

use super::errors::RegistryError;
use super::path::Repository;

/// Limit per node. Each upload holds an open file.
const MAX_UPLOADS: usize = 256;
/// Limit per organization on each node.
const MAX_UPLOADS_PER_ORGANIZATION: usize = 64;
/// An upload that receives nothing for this long is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// Identifies an upload and the node that holds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct UploadId {
    node_id: NodeId,
    random: [u8; 16],
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.node_id, hex::encode(self.random))
    }
}

impl FromStr for UploadId {
    type Err = RegistryError;

    fn from_str(text: &str) -> Result<UploadId, RegistryError> {
        let parsed = text.split_once('-').and_then(|(node_id, digits)| {
            let mut random = [0; 16];
            hex::decode_to_slice(digits, &mut random).ok()?;
            Some(UploadId { node_id: node_id.parse().ok()?, random })
        });
        parsed.ok_or_else(|| RegistryError::BlobUploadUnknown("there is no such upload".to_owned()))
    }
}

pub struct Upload {
    pub id: UploadId,
    organization_id: OrganizationId,
    path: String,
    /// Locked by the request that is writing. `None` once nothing more can be written.
    pub writer: Arc<tokio::sync::Mutex<Option<BlobWriter>>>,
    progress: Mutex<Progress>,
}

#[derive(Clone, Copy)]
struct Progress {
    written: u64,
    at: Instant,
}

impl Upload {
    pub fn written(&self) -> u64 {
        self.progress.lock().written
    }

    pub fn record_progress(&self, written: u64) {
        *self.progress.lock() = Progress { written, at: Instant::now() };
    }
}

pub struct Uploads {
    node_id: NodeId,
    open: Mutex<HashMap<UploadId, Arc<Upload>>>,
}

impl Uploads {
    pub fn new(node_id: NodeId) -> Uploads {
        Uploads { node_id, open: Mutex::default() }
    }

    pub fn begin(
        &self,
        repository: &Repository,
        writer: BlobWriter,
        now: Instant,
    ) -> Result<Arc<Upload>, RegistryError> {
        let mut open = self.open.lock();
        open.retain(|_, upload| now.saturating_duration_since(upload.progress.lock().at) < IDLE_TIMEOUT);
        let owner = repository.organization_id;
        let own = open.values().filter(|upload| upload.organization_id == owner).count();
        if open.len() >= MAX_UPLOADS || own >= MAX_UPLOADS_PER_ORGANIZATION {
            return Err(RegistryError::TooManyUploads);
        }
        let id = UploadId { node_id: self.node_id, random: rand::random() };
        let upload = Arc::new(Upload {
            id,
            organization_id: owner,
            path: repository.path.clone(),
            writer: Arc::new(tokio::sync::Mutex::new(Some(writer))),
            progress: Mutex::new(Progress { written: 0, at: now }),
        });
        open.insert(id, upload.clone());
        Ok(upload)
    }

    /// Finds an upload. It is visible only in the repository where it was started.
    pub fn find(&self, repository: &Repository, id: &str) -> Result<Arc<Upload>, RegistryError> {
        let id: UploadId = id.parse()?;
        if id.node_id != self.node_id {
            return Err(RegistryError::BlobUploadUnknown(format!(
                "this upload started on node {} and cannot continue on node {}; restart it and use a single node",
                id.node_id, self.node_id
            )));
        }
        let found = self.open.lock().get(&id).cloned().filter(|upload| {
            upload.organization_id == repository.organization_id && upload.path == repository.path
        });
        found.ok_or_else(|| {
            RegistryError::BlobUploadUnknown(
                "the upload does not exist or has expired; restart it".to_owned(),
            )
        })
    }

    /// Removes an upload. Its file is deleted when the last request using it completes.
    pub fn remove(&self, upload: &Upload) {
        self.open.lock().remove(&upload.id);
    }

    /// Drops uploads that have been idle for too long.
    pub fn expire(&self, now: Instant) {
        self.open
            .lock()
            .retain(|_, upload| now.saturating_duration_since(upload.progress.lock().at) < IDLE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_images::store::{Registries, Store, StoreConfig};

    struct Fixture {
        store: Store,
        uploads: Uploads,
        dir: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Fixture {
            let dir = tempfile::tempdir().unwrap();
            let (path, seeds, registries) = (dir.path().to_owned(), vec![], Registries::default());
            let store = Store::open(StoreConfig { dir: path, seeds, registries }).unwrap();
            Fixture { store, uploads: Uploads::new(NodeId(1)), dir }
        }

        fn begin(&self, owner: u128, now: Instant) -> Result<Arc<Upload>, RegistryError> {
            self.uploads.begin(&repository(owner, "app"), self.store.writer().unwrap(), now)
        }

        fn files(&self) -> usize {
            std::fs::read_dir(self.dir.path().join("ingest")).unwrap().count()
        }
    }

    fn repository(owner: u128, path: &str) -> Repository {
        let organization_id = OrganizationId(uuid::Uuid::from_u128(owner));
        Repository { organization_id, path: path.to_owned(), raw_name: path.to_owned() }
    }

    #[test]
    fn upload_is_scoped_to_organization_repository_and_node() {
        let fixture = Fixture::new();
        let upload = fixture.begin(1, Instant::now()).unwrap();
        let id = upload.id.to_string();
        let find =
            |owner, path, id: &str| fixture.uploads.find(&repository(owner, path), id).map(|found| found.id);
        let other_node = UploadId { node_id: NodeId(2), ..upload.id };

        assert_eq!(find(1, "app", &id), Ok(upload.id));
        for (owner, path, id) in [
            (2, "app", id.as_str()),
            (1, "other", &id),
            (1, "app", "nonsense"),
            (1, "app", &other_node.to_string()),
            (1, "app", &UploadId { random: [0; 16], ..upload.id }.to_string()),
        ] {
            let missing = find(owner, path, id);
            assert!(matches!(missing, Err(RegistryError::BlobUploadUnknown(_))), "{owner} {path} {id}");
        }
        assert!(
            find(1, "app", &other_node.to_string()).unwrap_err().to_string().contains("0000000000000002")
        );
    }

    #[test]
    fn organization_limit_applies_and_idle_uploads_expire() {
        let fixture = Fixture::new();
        let start = Instant::now();
        let later = start + IDLE_TIMEOUT;
        for _ in 0..MAX_UPLOADS_PER_ORGANIZATION {
            fixture.begin(1, start).unwrap();
        }

        assert_eq!(fixture.begin(1, start).err(), Some(RegistryError::TooManyUploads));
        let used = fixture.begin(2, start).unwrap();
        assert_eq!(fixture.files(), MAX_UPLOADS_PER_ORGANIZATION + 1, "a refused upload leaves no file");
        used.progress.lock().at = later;
        fixture.begin(1, later).unwrap();

        assert_eq!(fixture.files(), 2, "expired uploads are deleted from disk");
        drop(used);
        fixture.uploads.expire(later + IDLE_TIMEOUT);
        assert_eq!(fixture.files(), 0);
    }

    #[test]
    fn node_limit_applies_across_organizations() {
        let fixture = Fixture::new();
        let now = Instant::now();
        let started = (0..MAX_UPLOADS).filter(|n| fixture.begin(*n as u128, now).is_ok()).count();

        assert_eq!(started, MAX_UPLOADS);
        assert_eq!(fixture.begin(u128::MAX, now).err(), Some(RegistryError::TooManyUploads));
    }
}
