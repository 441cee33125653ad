//! Bootstraps a cluster: creates its CA, its secrets, the first node's identity and the first API key. The
//! initial commands are written to a file, and the node proposes them on its first start.

use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use atoll_api::ids::{NodeId, OrganizationId, SnapshotId, UserId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::Resources;
use atoll_api::tokens::ApiKey;
use atoll_certs::ca::ClusterCa;
use atoll_certs::identity::{NodeIdentity, NodeKey};
use atoll_certs::seal::ClusterSecret;
use atoll_certs::ssh_host_key::SshHostKeySeed;
use atoll_common::clock::now_ms;
use atoll_common::config::{BASE_SNAPSHOT, Config, DEFAULT_RESOURCES, EXTRA_SNAPSHOTS};
use atoll_common::files::{private_dir, write_private};
use atoll_consensus::state::cluster::{
    ApiKeyRecord, ClusterCommand, ClusterIdentity, NodeCas, NodeRecord, OrganizationRecord, SnapshotRecord,
};
use atoll_consensus::version::COMMAND_VERSION;

use crate::membership::trust::SEALED_CA_KEY;

/// Larger defaults for the optional snapshots that run a desktop with a browser, or containers.
const OPTIONAL_SNAPSHOT_RESOURCES: Resources = Resources { cpu: 2, memory_gib: 4, disk_gib: 8 };
const DEFAULT_USER: &str = "daytona";
const E2B_USER: &str = "user";

/// Returns the default user and resources of one of [`EXTRA_SNAPSHOTS`].
pub fn optional_snapshot_defaults(name: &str) -> (&'static str, Resources) {
    match name.strip_suffix("-debian13").unwrap_or(name) {
        BASE_SNAPSHOT => (DEFAULT_USER, DEFAULT_RESOURCES),
        "atoll-e2b" => (E2B_USER, DEFAULT_RESOURCES),
        "atoll-e2b-desktop" => (E2B_USER, OPTIONAL_SNAPSHOT_RESOURCES),
        "atoll-e2b-interpreter" => (E2B_USER, Resources { memory_gib: 2, ..DEFAULT_RESOURCES }),
        _ => (DEFAULT_USER, OPTIONAL_SNAPSHOT_RESOURCES),
    }
}

/// The result of bootstrapping, shown once to the operator.
pub struct Bootstrapped {
    pub node_id: NodeId,
    pub api_key: ApiKey,
    pub organization_id: OrganizationId,
}

/// Fails if the data directory already contains a node identity.
pub fn ensure_uninitialized(config: &Config) -> Result<()> {
    if NodeIdentity::load(&config.layout().identity_dir())?.is_some() {
        bail!(
            "{} already contains a node. If it is still a cluster member, start its services or run `atoll node start`. \
             Otherwise, erase it with `atoll node reset`",
            config.data_dir.display()
        );
    }
    Ok(())
}

pub fn prepare_data_dir(config: &Config) -> Result<()> {
    ensure_uninitialized(config)?;
    let identity_dir = config.layout().identity_dir();
    private_dir(&config.data_dir).context("create the private data directory")?;
    std::fs::create_dir_all(identity_dir).context("create the identity directory")
}

/// Whether the sandboxes of a new cluster can reach private networks by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrivateNetworks {
    Denied,
    Open,
}

pub fn init_cluster(
    config: &Config,
    private_networks: PrivateNetworks,
    isolation: Isolation,
) -> Result<Bootstrapped> {
    let layout = config.layout();
    prepare_data_dir(config)?;
    let denies_private_networks = private_networks == PrivateNetworks::Denied;
    if denies_private_networks {
        config.deny_private_networks_by_default()?;
    }
    let cluster_id = uuid::Uuid::new_v4();
    let now_ms = now_ms();
    let now = SystemTime::now();
    let ca = ClusterCa::generate(cluster_id, now);
    let secret = ClusterSecret::generate();
    let key = NodeKey::generate();
    let node_id = key.node_id();
    let chain = ca.sign_node(&key.csr(), node_id, now).context("sign the node's certificate")?;
    let identity = key.certify(&chain, now).context("create the first node's identity")?;
    secret.save(&layout.cluster_secret()).context("save the cluster secret")?;
    std::fs::write(layout.ca_certificate(), ca.certificate().to_pem()).context("write the CA certificate")?;

    let api_key = ApiKey::from_random(rand::random());
    let organization_id = OrganizationId(uuid::Uuid::new_v4());
    let user_id = UserId(uuid::Uuid::new_v4());
    let mut commands = vec![
        ClusterCommand::Bootstrap {
            identity: ClusterIdentity {
                cluster_id,
                ca_certificate_pem: ca.certificate().to_pem(),
                sealed_ca_key: secret.seal(SEALED_CA_KEY, ca.private_key_pem().as_bytes()),
                sealed_ssh_host_key: SshHostKeySeed::generate().seal(&secret),
                denies_private_networks,
                created_at_ms: now_ms,
            },
        },
        ClusterCommand::AdmitNode { token_hash: None, node_id, node: node_record(config, now_ms), now_ms },
        ClusterCommand::PutOrganization {
            organization_id,
            organization: OrganizationRecord {
                name: "Default".into(),
                created_by: user_id,
                created_at_ms: now_ms,
                default_region: None,
                suspension: None,
                default_queue_minutes: None,
                settings: Default::default(),
            },
        },
        ClusterCommand::PutApiKey {
            key_hash: api_key.hash(),
            key: ApiKeyRecord {
                name: "founder".into(),
                organization_id,
                user_id,
                hint: hint(&api_key),
                may_administer: true,
                created_at_ms: now_ms,
                expires_at_ms: None,
                permissions: None,
                last_used_at_ms: None,
                issuer_key: None,
            },
        },
        ClusterCommand::PutSnapshot {
            name: config.default_snapshot.clone(),
            snapshot: SnapshotRecord {
                default_user: DEFAULT_USER.into(),
                ..SnapshotRecord::preloaded(
                    SnapshotId(uuid::Uuid::new_v4()),
                    config.runtime.image.as_str().into(),
                    DEFAULT_RESOURCES,
                    now_ms,
                )
            },
        },
        ClusterCommand::SetDefaultIsolation { isolation, minimum: None },
    ];
    // An optional snapshot is registered only if its image was built before bootstrap.
    for name in EXTRA_SNAPSHOTS.into_iter().filter(|name| *name != config.default_snapshot) {
        if config.runtime.seeds.iter().any(|seed| seed.ends_with(format!("{name}.oci")) && seed.exists()) {
            let (user, resources) = optional_snapshot_defaults(name);
            let base =
                SnapshotRecord::preloaded(SnapshotId(uuid::Uuid::new_v4()), name.into(), resources, now_ms);
            let snapshot = SnapshotRecord { default_user: user.into(), ..base };
            commands.push(ClusterCommand::PutSnapshot { name: name.into(), snapshot });
        }
    }
    let bytes = atoll_api::wire::encode(&commands).context("encode the bootstrap commands")?;
    write_private(&layout.bootstrap_file(), &bytes).context("write the bootstrap commands")?;
    // Saving the identity is the commit point. Until then, bootstrap can be retried.
    identity.save(&layout.identity_dir()).context("save the identity")?;
    Ok(Bootstrapped { node_id, api_key, organization_id })
}

/// Returns the bootstrap commands if this node has not proposed them yet.
pub fn pending_commands(config: &Config) -> Result<Option<Vec<ClusterCommand>>> {
    let path = config.layout().bootstrap_file();
    match std::fs::read(&path) {
        Ok(bytes) => {
            Ok(Some(atoll_api::wire::decode(&bytes).with_context(|| format!("read {}", path.display()))?))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

pub fn mark_complete(config: &Config) -> Result<()> {
    std::fs::remove_file(config.layout().bootstrap_file()).context("remove the bootstrap commands")
}

pub fn node_record(config: &Config, now_ms: u64) -> NodeRecord {
    NodeRecord {
        name: config.name.clone(),
        region: config.region.clone(),
        zone: config.zone.clone(),
        addresses: config.addresses(),
        capacity: config.capacity(),
        command_version: COMMAND_VERSION,
        joined_at_ms: now_ms,
        cordoned: false,
        cas: NodeCas::default(),
        is_joining: false,
    }
}

/// A shortened key, enough for users to tell their keys apart.
pub fn hint(key: &ApiKey) -> String {
    let text = key.reveal();
    format!("{}…{}", &text[..3], &text[text.len() - 3..])
}
