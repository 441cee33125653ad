//! Restores a cluster offline from a backup, with this machine as its only node.
//!
//! The file is encrypted by [`Sealer`]. It contains the format version (u32), followed by records of `length
//! (u64) ‖ bytes`, all big-endian. The first record is the [`Backup`]. The others are blobs, each preceded by
//! its digest as text. A record preceded by [`NEWER_STATE_MARKER`] instead is a [`Backup`] that replaces the
//! earlier one.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::io::{self, Read, Write};
use std::time::{Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use atoll_api::ids::{NodeId, RegionName};
use atoll_api::wire;
use atoll_certs::identity::NodeKey;
use atoll_certs::sealed_file::{Sealer, Unsealer};
use atoll_cluster::membership::bootstrap::{node_record, prepare_data_dir};
use atoll_cluster::membership::joining::JoinTarget;
use atoll_cluster::membership::trust::cluster_ca;
use atoll_common::clock::now_ms;
use atoll_common::config::{Config, Layout, Settings};
use atoll_consensus::Offline;
use atoll_consensus::state::region::RegionState;
use atoll_images::store::{Reference, Store, Version};
use atoll_mesh::stream::GroupName;
use atoll_ops::Backup;
use atoll_runtime::Digest;
use atoll_store::open_store;

use crate::commands::backup::PROGRESS_INTERVAL;

const FORMAT_VERSION: u32 = 1;
/// Larger than the state of any cluster. A larger declared length is rejected before reading.
const MAX_STATE_BYTES: u64 = 4 << 30;
const CHUNK_BYTES: usize = 1 << 20;
const DIGEST_BYTES: usize = "sha256:".len() + 64;
const NEWER_STATE_MARKER: [u8; DIGEST_BYTES] = [b'+'; DIGEST_BYTES];

pub fn write_state(writer: &mut Sealer<impl Write>, state: &[u8]) -> io::Result<()> {
    writer.write_all(&FORMAT_VERSION.to_be_bytes())?;
    writer.write_all(&(state.len() as u64).to_be_bytes())?;
    writer.write_all(state)
}

pub fn write_newer_state(writer: &mut Sealer<impl Write>, state: &[u8]) -> io::Result<()> {
    writer.write_all(&NEWER_STATE_MARKER)?;
    writer.write_all(&(state.len() as u64).to_be_bytes())?;
    writer.write_all(state)
}

/// Writes a blob's digest and length. The caller must write its contents next.
pub fn write_blob_header(writer: &mut Sealer<impl Write>, digest: &Digest, bytes: u64) -> io::Result<()> {
    writer.write_all(digest.to_string().as_bytes())?;
    writer.write_all(&bytes.to_be_bytes())
}

pub struct BackupFile<R: Read> {
    pub backup: Backup,
    reader: Unsealer<R>,
}

impl<R: Read> BackupFile<R> {
    pub fn open(source: R, passphrase: &str) -> Result<BackupFile<R>> {
        let mut reader = Unsealer::new(source, passphrase)?;
        let version = u32::from_be_bytes(read_array(&mut reader)?);
        ensure!(
            version == FORMAT_VERSION,
            "the backup has format {version}, but this version of atoll reads format {FORMAT_VERSION}"
        );
        Ok(BackupFile { backup: read_state(&mut reader)?, reader })
    }

    pub fn has_blobs(mut self) -> Result<bool> {
        Ok(self.next_blob()?.is_some())
    }

    /// Advances to the next blob and returns its digest and length.
    fn next_blob(&mut self) -> Result<Option<(Digest, u64)>> {
        loop {
            let mut first = [0; 1];
            if self.reader.read(&mut first)? == 0 {
                return Ok(None);
            }
            let rest: [u8; DIGEST_BYTES - 1] = read_array(&mut self.reader)?;
            let name = [&first[..], &rest].concat();
            if name == NEWER_STATE_MARKER {
                self.backup = read_state(&mut self.reader)?;
                continue;
            }
            let digest = String::from_utf8_lossy(&name).parse()?;
            return Ok(Some((digest, u64::from_be_bytes(read_array(&mut self.reader)?))));
        }
    }

    /// Extracts the blobs into `store` and returns their digests.
    async fn unpack(&mut self, store: &Store) -> Result<BTreeSet<Digest>> {
        let (mut unpacked, mut bytes, mut last_progress) = (BTreeSet::new(), 0, Instant::now());
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Some((digest, mut remaining)) = self.next_blob()? {
            let mut writer = store.writer()?;
            while remaining > 0 {
                let length = CHUNK_BYTES.min(usize::try_from(remaining).unwrap_or(CHUNK_BYTES));
                self.reader.read_exact(&mut chunk[..length]).context("read an image of the backup")?;
                writer.write(&chunk[..length]).await?;
                remaining -= length as u64;
                bytes += length as u64;
                if last_progress.elapsed() >= PROGRESS_INTERVAL {
                    eprintln!("Read {} MB", bytes / 1_000_000);
                    last_progress = Instant::now();
                }
            }
            writer.finish(Some(&digest)).await.context("extract an image from the backup")?;
            unpacked.insert(digest);
        }
        Ok(unpacked)
    }

    fn ensure_has_region(&self, region: &RegionName) -> Result<()> {
        let regions = &self.backup.regions;
        let names = regions.keys().map(RegionName::to_string).collect::<Vec<_>>().join(", ");
        ensure!(
            regions.contains_key(region),
            "the backup has no region {region}; pass one of {names} as --region"
        );
        Ok(())
    }

    /// Verifies the file by reading it to the end, and reports what a restore would recover.
    pub fn dry_run(mut self, region_name: &RegionName) -> Result<Outcome> {
        self.ensure_has_region(region_name)?;
        let mut blobs = BTreeSet::new();
        while let Some((digest, bytes)) = self.next_blob()? {
            let read = io::copy(&mut (&mut self.reader).take(bytes), &mut io::sink())?;
            ensure!(read == bytes, "the backup is truncated in {digest}");
            blobs.insert(digest);
        }
        Ok(restored_region(&mut self.backup, region_name, NodeId(1), |manifest| blobs.contains(manifest))?.1)
    }
}

/// Takes a region's state out of the backup. An image counts as complete if its manifest is present.
fn restored_region(
    backup: &mut Backup,
    region_name: &RegionName,
    node_id: NodeId,
    has_blob: impl Fn(&Digest) -> bool,
) -> Result<(RegionState, Outcome)> {
    let is_complete = |image: &&str| pinned_digest(image).is_some_and(|manifest| has_blob(&manifest));
    let images = backup.images().into_iter().filter(is_complete).map(str::to_owned).collect();
    let region = backup
        .regions
        .remove(region_name)
        .with_context(|| format!("the backup has no region {region_name}"))?;
    let before = region.sandboxes.len();
    let region = region.restored_on(node_id, &images, backup.taken_at_ms, now_ms());
    let sandboxes = region.sandboxes.len();
    let omitted_regions = backup.regions.keys().cloned().collect();
    Ok((
        region,
        Outcome {
            node_id: None,
            has_joined: false,
            sandboxes,
            sandboxes_lost: before - sandboxes,
            omitted_regions,
        },
    ))
}

fn read_state(source: &mut impl Read) -> Result<Backup> {
    let length = u64::from_be_bytes(read_array(source)?);
    ensure!(length <= MAX_STATE_BYTES, "the backup claims to have {length} bytes of state");
    let mut state = Vec::new();
    source.take(length).read_to_end(&mut state).context("read the backup")?;
    wire::decode(&state).context("read the backup's state")
}

fn read_array<const N: usize>(source: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    source.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// The result of a restore.
pub struct Outcome {
    /// `None` in a dry run.
    pub node_id: Option<NodeId>,
    /// Whether the node joined a previously restored cluster.
    pub has_joined: bool,
    pub sandboxes: usize,
    /// The number of sandboxes whose disks are not in the backup.
    pub sandboxes_lost: usize,
    pub omitted_regions: Vec<RegionName>,
}

impl Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outcome { node_id, has_joined, sandboxes, sandboxes_lost, omitted_regions } = self;
        match node_id {
            Some(node_id) if *has_joined => {
                write!(f, "Node {node_id} has joined the cluster with {sandboxes} sandboxes.")?
            }
            Some(node_id) => write!(
                f,
                "Node {node_id} is now the cluster's only node, with {sandboxes} sandboxes. Existing API keys remain valid."
            )?,
            None => write!(f, "The backup is intact and would restore {sandboxes} sandboxes.")?,
        }
        if *sandboxes_lost > 0 {
            write!(
                f,
                "\n{sandboxes_lost} sandboxes cannot be restored because the backup does not contain their disks."
            )?;
        }
        for region in omitted_regions {
            write!(f, "\nRegion {region} is not restored here; restore it on another machine with --token.")?;
        }
        Ok(())
    }
}

pub async fn restore<R: Read>(config: &Config, mut file: BackupFile<R>) -> Result<Outcome> {
    let region_name = &config.region;
    file.ensure_has_region(region_name)?;
    prepare_data_dir(config)?;
    let layout = config.layout();
    let store = open_store(config)?;
    file.unpack(&store).await?;

    let (now, now_ms, key) = (SystemTime::now(), now_ms(), NodeKey::generate());
    let node_id = key.node_id();
    let (region, outcome) = restored_region(&mut file.backup, region_name, node_id, |manifest| {
        store.open_local(manifest).is_some()
    })?;
    let Backup { secret, cluster, .. } = file.backup;
    let cluster_identity = cluster.identity.as_ref().context("the backup has no cluster identity")?;
    if cluster_identity.denies_private_networks {
        config.deny_private_networks_by_default()?;
    }
    let ca = cluster_ca(cluster_identity, &secret)?;
    let chain = ca.sign_node(&key.csr(), node_id, now).context("sign the node's certificate")?;
    let identity = key.certify(&chain, now).context("create the first node's identity")?;
    secret.save(&layout.cluster_secret()).context("save the cluster secret")?;
    std::fs::write(layout.ca_certificate(), ca.certificate().to_pem()).context("write the CA certificate")?;

    let cluster = cluster.restored_on(node_id, node_record(config, now_ms), now_ms)?;
    let offline = empty_storage(&layout)?;
    offline
        .bootstrap_with_state(&GroupName::Cluster, node_id, cluster)
        .context("write the cluster's state")?;
    let group = GroupName::Region(region_name.clone());
    offline.bootstrap_with_state(&group, node_id, region).context("write the region's state")?;
    // Save the identity last. It marks the node as initialized, and until then the restore can be retried.
    identity.save(&layout.identity_dir()).context("save the identity")?;
    Ok(Outcome { node_id: Some(node_id), ..outcome })
}

/// Restores one more region, and joins the cluster that [`restore`] has started from the same backup.
pub async fn restore_region<R: Read>(
    config: &Config,
    mut file: BackupFile<R>,
    explicit: &Settings,
    target: &JoinTarget,
) -> Result<Outcome> {
    let (region_name, layout) = (&config.region, config.layout());
    file.ensure_has_region(region_name)?;
    prepare_data_dir(config)?;
    let blobs = file.unpack(&open_store(config)?).await?;
    let cluster_id =
        file.backup.cluster.identity.as_ref().context("the backup has no cluster identity")?.cluster_id;

    let identity = target.request_admission(config, explicit, Some(cluster_id)).await?;
    let node_id = identity.node_id();
    let (region, outcome) =
        restored_region(&mut file.backup, region_name, node_id, |manifest| blobs.contains(manifest))?;
    let group = GroupName::Region(region_name.clone());
    empty_storage(&layout)?
        .bootstrap_with_state(&group, node_id, region)
        .context("write the region's state")?;
    identity.save(&layout.identity_dir()).context("save the identity")?;
    Ok(Outcome { node_id: Some(node_id), has_joined: true, omitted_regions: Vec::new(), ..outcome })
}

fn empty_storage(layout: &Layout) -> Result<Offline> {
    // The node has no identity yet, so these files are left from an interrupted restore.
    match std::fs::remove_dir_all(layout.consensus_dir()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(error).context("clear the storage");
        }
        _ => {}
    }
    Offline::open(&layout.consensus_dir()).context("open the storage")
}

/// Returns the digest of a pinned image reference.
pub fn pinned_digest(image: &str) -> Option<Digest> {
    match image.parse::<Reference>().ok()?.version {
        Version::Digest(digest) => Some(digest),
        Version::Tag(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use atoll_certs::seal::ClusterSecret;
    use atoll_consensus::state::cluster::ClusterState;
    use atoll_images::store::StoreConfig;

    use super::*;

    #[tokio::test]
    async fn unpack_uses_the_newest_state_and_extracts_all_blobs() {
        let taken_at = |taken_at_ms| Backup {
            taken_at_ms,
            version: "1".into(),
            secret: ClusterSecret::generate(),
            cluster: ClusterState::default(),
            regions: Default::default(),
        };
        let (older, newer) = (taken_at(1), taken_at(2));
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig { dir: dir.path().into(), ..StoreConfig::default() }).unwrap();
        let blobs = ["one", "two"].map(|content| (Digest::of(content.as_bytes()), content));

        let mut sealed = Sealer::new(Vec::new(), "passphrase").unwrap();
        write_state(&mut sealed, &wire::encode(&older).unwrap()).unwrap();
        for (index, (digest, content)) in blobs.iter().enumerate() {
            write_blob_header(&mut sealed, digest, content.len() as u64).unwrap();
            sealed.write_all(content.as_bytes()).unwrap();
            if index == 0 {
                write_newer_state(&mut sealed, &wire::encode(&newer).unwrap()).unwrap();
            }
        }
        let sealed = sealed.finish().unwrap();
        let mut file = BackupFile::open(sealed.as_slice(), "passphrase").unwrap();
        assert_eq!(file.backup, older);
        let unpacked = file.unpack(&store).await.unwrap();

        assert_eq!(file.backup, newer);
        assert_eq!(unpacked, blobs.iter().map(|(digest, _)| *digest).collect());
        assert!(blobs.iter().all(|(digest, _)| store.open_local(digest).is_some()));
    }
}
