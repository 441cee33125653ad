//! Restores a cluster offline from a backup, with this machine as its only node, or one region into a running cluster.

mod bucket;
mod next_steps;
pub mod services;
mod settings;
pub mod source;

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::io::{self, Read};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use atoll_api::ids::{ImageRef, NodeId, RegionName};
use atoll_api::sandbox::Desired;
use atoll_certs::identity::NodeKey;
use atoll_cluster::membership::bootstrap::{node_record, prepare_data_dir};
use atoll_cluster::membership::joining::JoinTarget;
use atoll_cluster::membership::trust::cluster_ca;
use atoll_common::clock::now_ms;
use atoll_common::config::{Config, Layout, Settings};
use atoll_consensus::Offline;
use atoll_consensus::state::region::RegionState;
use atoll_images::store::Store;
use atoll_mesh::stream::GroupName;
use atoll_ops::{Backup, BackupObject};
use atoll_store::open_store;

use crate::backup_file::{BackupFile, Contents, pinned_digest};

fn ensure_has_region(backup: &Backup, region: &RegionName) -> Result<()> {
    let regions = &backup.regions;
    let names = regions.keys().map(RegionName::to_string).collect::<Vec<_>>().join(", ");
    ensure!(
        regions.contains_key(region),
        "the backup has no region {region}; pass one of {names} as --region"
    );
    Ok(())
}

/// Verifies the file by reading it to the end, and reports what a restore would recover.
pub async fn dry_run<R: Read>(file: BackupFile<R>, region_name: &RegionName) -> Result<Outcome> {
    ensure_has_region(&file.backup, region_name)?;
    Ok(restored_region(&mut file.read(None).await?, region_name, NodeId(1), BTreeSet::new())?.1)
}

/// More rotations than a sandbox can have had since its backup. The amount is random, so that two restores of one backup
/// give different keys.
const SIGNING_KEY_ADVANCE: std::ops::Range<u32> = 1 << 20..1 << 22;

/// Takes a region's state out of the backup, without the objects whose images are incomplete.
fn restored_region(
    contents: &mut Contents,
    region_name: &RegionName,
    node_id: NodeId,
    from_bucket: BTreeSet<ImageRef>,
) -> Result<(RegionState, Outcome)> {
    let Contents { backup, blobs, is_damaged } = contents;
    let mut region = backup
        .regions
        .remove(region_name)
        .with_context(|| format!("the backup has no region {region_name}"))?;
    let (mut images, mut skipped) = (from_bucket, BTreeSet::new());
    for (object, image) in Backup::region_contents(&region).into_iter().chain(backup.shared_contents()) {
        match pinned_digest(&image).map(|manifest| blobs.check_image(manifest)) {
            _ if images.contains(&image) => continue,
            Some(Ok(())) => images.insert(image),
            Some(Err(_)) | None => skipped.insert(object),
        };
    }
    let mut rolled_back = Vec::new();
    for (sandbox_id, entry) in region.fall_back_to_history(&images, now_ms()) {
        let object = BackupObject::disk(sandbox_id, &region.sandboxes[&sandbox_id]);
        skipped.remove(&object);
        rolled_back.push((object, entry.name.unwrap_or_else(|| entry.id.to_string())));
    }
    let of_users =
        region.sandboxes.iter().filter(|(_, it)| it.desired != Desired::Deleted && it.warm_pool().is_none());
    let before: Vec<_> = of_users.map(|(id, record)| (*id, BackupObject::disk(*id, record))).collect();
    let mut region = region.restored_on(node_id, &images, backup.taken_at_ms, now_ms());
    region.revoke_all_access(rand::random_range(SIGNING_KEY_ADVANCE), now_ms());
    let (mut sandboxes, mut sandboxes_lost) = (0, 0);
    for (sandbox_id, object) in before {
        // A skipped sandbox keeps its record, with the restore point, until the leader withdraws its node.
        let kept = region.sandboxes.get(&sandbox_id).filter(|record| record.desired != Desired::Deleted);
        if kept.is_some_and(|record| record.restore_point().is_some()) {
            sandboxes += 1;
        } else {
            sandboxes_lost += 1;
            skipped.insert(object);
        }
    }
    // A backup without disks lacks every image, which is not worth a list.
    if blobs.is_empty() && !*is_damaged {
        skipped.clear();
    }
    let outcome = Outcome {
        node_id: None,
        has_joined: false,
        is_damaged: *is_damaged,
        sandboxes,
        sandboxes_lost,
        skipped,
        rolled_back,
        omitted_regions: backup.regions.keys().cloned().collect(),
    };
    Ok((region, outcome))
}

/// The result of a restore.
pub struct Outcome {
    /// `None` in a dry run.
    pub node_id: Option<NodeId>,
    /// Whether the node joined a running cluster.
    pub has_joined: bool,
    pub is_damaged: bool,
    pub sandboxes: usize,
    /// The number of sandboxes whose disks are not in the backup.
    pub sandboxes_lost: usize,
    /// The objects whose images are damaged or missing.
    pub skipped: BTreeSet<BackupObject>,
    /// The sandboxes that get a checkpoint of their history in place of their disk, with its name.
    pub rolled_back: Vec<(BackupObject, String)>,
    pub omitted_regions: Vec<RegionName>,
}

impl Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outcome { node_id, has_joined, is_damaged, sandboxes, sandboxes_lost, omitted_regions, .. } =
            self;
        match node_id {
            Some(node_id) if *has_joined => {
                write!(f, "Node {node_id} has joined the cluster with {sandboxes} sandboxes.")?
            }
            Some(node_id) => write!(
                f,
                "Node {node_id} is now the cluster's only node, with {sandboxes} sandboxes. Existing API keys remain valid."
            )?,
            None if *is_damaged => write!(f, "The backup would restore {sandboxes} sandboxes.")?,
            None => write!(f, "The backup is intact and would restore {sandboxes} sandboxes.")?,
        }
        if *is_damaged {
            write!(f, "\nThe backup is damaged. Use another copy of the file if you have one.")?;
        }
        if *sandboxes_lost > 0 {
            write!(
                f,
                "\n{sandboxes_lost} sandboxes cannot be restored because the backup does not contain their disks."
            )?;
        }
        for object in &self.skipped {
            write!(f, "\nSkipped {object}: its data is damaged or not in the backup.")?;
        }
        for (object, checkpoint) in &self.rolled_back {
            write!(
                f,
                "\nRolled back {object} to checkpoint {checkpoint}: its disk is damaged or not in the backup."
            )?;
        }
        for region in omitted_regions {
            write!(f, "\nRegion {region} is not restored here; restore it on another machine with --token.")?;
        }
        if *sandboxes > 0 {
            write!(
                f,
                "\nSandboxes need new SSH tokens, preview links and file links. They get the public ports and egress \
                 rules that they had in the backup, so repeat any later restriction."
            )?;
        }
        Ok(())
    }
}

pub async fn restore<R: Read>(config: &Config, file: BackupFile<R>) -> Result<Outcome> {
    let region_name = &config.region;
    ensure_has_region(&file.backup, region_name)?;
    prepare_data_dir(config)?;
    let layout = config.layout();
    let store = open_store(config)?;
    let mut contents = file.read(Some(&store)).await?;
    let from_bucket = bucket::fetch_newer_disks(config, &store, &mut contents).await?;

    let (now, now_ms, key) = (SystemTime::now(), now_ms(), NodeKey::generate());
    let node_id = key.node_id();
    let (region, outcome) = restored_region(&mut contents, region_name, node_id, from_bucket)?;
    restore_tags(&store, &contents)?;
    if let Some(saved) = &contents.backup.file_settings {
        for table in settings::inherit(config, saved)? {
            eprintln!(
                "warning: the previous node.toml had [{table}] with local files, which no backup contains; \
                 configure it again unless the cluster stores it"
            );
        }
    }
    let Backup { secret, cluster, .. } = contents.backup;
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

/// Restores a region that has no nodes, and joins its cluster. The backup's cluster-wide state is not used, so keys
/// that the cluster has revoked stay revoked.
pub async fn restore_region<R: Read>(
    config: &Config,
    file: BackupFile<R>,
    explicit: &Settings,
    target: &JoinTarget,
) -> Result<Outcome> {
    let (region_name, layout) = (&config.region, config.layout());
    ensure_has_region(&file.backup, region_name)?;
    prepare_data_dir(config)?;
    let store = open_store(config)?;
    let mut contents = file.read(Some(&store)).await?;
    let from_bucket = bucket::fetch_newer_disks(config, &store, &mut contents).await?;
    restore_tags(&store, &contents)?;
    let cluster_id =
        contents.backup.cluster.identity.as_ref().context("the backup has no cluster identity")?.cluster_id;
    let record = contents.backup.cluster.regions.get(region_name);
    let ordinal = record.with_context(|| format!("the backup has no region {region_name}"))?.ordinal;

    let identity = target.request_admission(config, explicit, Some((cluster_id, ordinal))).await?;
    let node_id = identity.node_id();
    let (region, outcome) = restored_region(&mut contents, region_name, node_id, from_bucket)?;
    let group = GroupName::Region(region_name.clone());
    empty_storage(&layout)?
        .bootstrap_with_state(&group, node_id, region)
        .context("write the region's state")?;
    identity.save(&layout.identity_dir()).context("save the identity")?;
    Ok(Outcome { node_id: Some(node_id), has_joined: true, omitted_regions: Vec::new(), ..outcome })
}

fn restore_tags(store: &Store, contents: &Contents) -> Result<()> {
    for tag in contents.backup.tags.iter().flat_map(|tags| &tags.records) {
        if contents.blobs.check_image(tag.digest).is_ok() {
            store.import_name(tag).with_context(|| format!("restore the tag {}", tag.name))?;
        }
    }
    Ok(())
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
