//! Last stage: everything that clients can connect to.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use anyhow::{Context, Result};
use atoll_api::ids::NodeId;
use atoll_certs::public_tls::edge_server_config;
use atoll_cluster::audit;
use atoll_cluster::membership::trust::{
    ListenerKeys, TrustController, cookie_key, objects_key, signing_secret,
};
use atoll_common::clock::now_ms;
use atoll_common::config::{Config, RuntimeKind};
use atoll_common::tenant_pool::TenantPool;
use atoll_common::traces;
use atoll_consensus::{ClusterGroup, RegionGroup};
use atoll_edge::{Edge, EdgeConfig, EdgeHandle, EdgeLimits, Traffic, TrustedProxies};
use atoll_ops::suspension;
use atoll_process::low_ports::LowPorts;
use atoll_reconciler::RunnerHandle;
use atoll_rest::events::remote::{EventSubscribers, RemoteEvents};
use atoll_rest::events::{publish_sandboxes, publish_snapshots};
use atoll_rest::{Component, Readiness};
use atoll_ssh::{SshConfig, SshHandle, SshServer};
use atoll_store::any_store::AnyStore;
use atoll_store::bucket::RemoteSources;
use atoll_store::gc::{GarbageCollector, Pressure};
use atoll_store::registry::{self, Registry, Uploads};
use atoll_store::retention::BlobRetention;
use atoll_store::s3::{Issuer, ObjectStorage};
use rustix::process::{Resource, getrlimit};
use tokio::net::UnixListener;

use super::control::Control;
use super::replicas::{Replicas, public_names};
use super::sandboxes::Sandboxes;
use super::{DRAIN_TIMEOUT, Process, reconfigure};
use crate::access_log::AccessLog;
use crate::backups::BackupScheduler;
use crate::domain::{DomainController, allow_preview_frames};
use crate::local_root::LocalRoot;
use crate::metrics::{Metrics, NodeCollector};
use crate::waking::WakingDialer;
use crate::{acme, mcp, traced};

/// File descriptors reserved for the log, snapshots, the mesh and the runtime.
const FILES_RESERVED: u64 = 2048;

pub(super) struct Listeners {
    edge: EdgeHandle,
    ssh: SshHandle,
    objects: Issuer,
    /// Whether the readiness check reports the node as up.
    serving: Arc<AtomicBool>,
    /// Opens the edge's ports again, for a node that was removed.
    start_removed_edge: Box<dyn FnOnce() -> Result<EdgeHandle> + Send>,
}

impl Listeners {
    pub(super) async fn open(
        process: &Process,
        replicas: &Replicas,
        sandboxes: &Sandboxes,
        control: &Control,
        pages: axum::Router,
    ) -> Result<Listeners> {
        let Process { config, layout, tasks, cancel } = process;
        let ssh_config = SshConfig::new(config.listen.ssh, *replicas.ssh_host_key.reveal());
        let dial = WakingDialer::new(control.dial.clone(), control.directory.clone(), control.plane.clone());
        let dial = Arc::new(dial);
        let ssh = SshServer::start(ssh_config, control.directory.clone(), dial.clone())
            .await
            .with_context(|| format!("listen for SSH on {}", config.listen.ssh))?;

        let serving = Arc::new(AtomicBool::new(false));
        let traffic = Traffic::default();
        let readiness = readiness(
            serving.clone(),
            replicas.cluster.clone(),
            replicas.region.clone(),
            sandboxes.runner.clone(),
        );
        let metrics = metrics(process, replicas, sandboxes, control, &traffic, readiness.clone());
        let remote = RemoteSources { nodes: sandboxes.peer_stores.clone(), bucket: sandboxes.bucket.clone() };
        let blobs = AnyStore { store: sandboxes.store.clone(), remote };
        let objects = Issuer::new(objects_key(&replicas.secrets.current()));
        let secrets = replicas.secrets.clone();
        let log = control.audit.clone();
        let logins = control.directory.logins.clone();
        let state = atoll_rest::RestParts {
            signing_secret: Arc::new(move || signing_secret(&secrets.current())),
            control: control.plane.clone(),
            directory: control.directory.clone(),
            login_client: Arc::new(move || logins().map(|logins| logins.client())),
            facts: Arc::new(replicas.cluster.clone()),
            build_logs: Arc::new(control.build_logs.clone()),
            objects: ObjectStorage::new(objects.clone(), control.contexts.clone()),
            issuer: objects.clone(),
            record_audit: Arc::new(move |entry| log.record(entry)),
            throttle: Arc::new(atoll_rest::Throttle::new(config.rate_limits)),
            readiness,
            metrics: Arc::new(move || metrics.text()),
            blobs: Arc::new(blobs),
            events: control.events.clone(),
            subscribers: spawn_event_tasks(process, replicas, control),
            listeners: TenantPool::new(atoll_rest::LISTENERS_MAX),
            shutdown: cancel.clone(),
            settings: Arc::new(rest_settings(config, replicas, &ssh)?),
        };
        let registry = registry(process, replicas, sandboxes, control);
        let api = bind_private_socket(&layout.api_socket())?;
        let state = atoll_rest::RestState::from(state);
        let mut router = atoll_rest::router(state.clone())
            .merge(atoll_e2b::router(state))
            .merge(registry::router(registry))
            .merge(acme::router(replicas.cluster.clone()))
            .merge(allow_preview_frames(pages, replicas.cluster.clone()))
            .merge(mcp::router(
                config.listen.http,
                &layout.api_socket(),
                control.directory.clone(),
                cancel.clone(),
            )?);
        if traces::is_enabled() {
            router = router.layer(axum::middleware::from_fn(traced::traced));
        }
        tasks.spawn(atoll_rest::serve(api, router, cancel.clone()));

        let edge_config = EdgeConfig {
            http: config.listen.http,
            https: config.listen.https,
            preview_domain: config.preview_domain.clone(),
            preview_warning: config.preview_warning,
            preview_tcp: config.preview_tcp,
            login_page: Some(reconfigure::login_page(login_page(config), replicas)),
            trusted_proxies: TrustedProxies {
                networks: config.trusted_proxies()?,
                trust_forwarded_host: config.trust_forwarded_host,
            },
            api_socket: layout.api_socket(),
            cookie_key: cookie_key(&replicas.secrets.current()),
            signing_secret: signing_secret(&replicas.secrets.current()),
            threads: None,
            limits: edge_limits(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)),
            traffic,
            traces: Arc::new(traced::EdgeTracer),
            audit_sink: Arc::new(audit::EdgeAuditLog {
                log: control.audit.clone(),
                cluster: replicas.cluster.clone(),
            }),
            access_log: access_log(process)?,
        };
        let tls = config.listen.https.map(|_| Arc::new(edge_server_config(replicas.public.clone())));
        let start_removed_edge = {
            let (config, tls) = (edge_config.clone(), tls.clone());
            let (directory, dial) = (control.directory.clone(), dial.clone());
            Box::new(move || Edge::start_removed(config, tls, directory, dial))
        };
        let edge = Edge::start(edge_config, tls, control.directory.clone(), dial).context("open the edge")?;
        let root = LocalRoot {
            node_name: config.name.clone(),
            http: mcp::connect_address(config.listen.http),
            cluster: replicas.cluster.clone(),
            keys: control.directory.local_keys.clone(),
            audit: control.audit.clone(),
        };
        let socket = bind_private_socket(&layout.root_socket())?;
        // Like scheduled backups, this must stop before the edge releases its port.
        tasks.spawn(control.draining.clone().run_until_cancelled_owned(root.serve(socket)));
        Ok(Listeners { edge, ssh, objects, serving, start_removed_edge })
    }

    /// Starts the controllers that need the listeners, and reports the node as up.
    pub(super) fn start_controllers(
        &self,
        process: &Process,
        replicas: &Replicas,
        control: &Control,
    ) -> Result<()> {
        let Process { config, layout, tasks, cancel } = process;
        let Listeners { edge, ssh, objects, serving, .. } = self;
        let trust = TrustController {
            me: replicas.me,
            cluster: replicas.cluster.clone(),
            secrets: replicas.secrets.clone(),
            layout: layout.clone(),
            mesh: replicas.mesh.clone(),
            public: replicas.public.clone(),
            public_names: public_names(config)?,
            keys: ListenerKeys { edge: edge.keys(), objects: objects.clone(), ssh: ssh.host_key().clone() },
        };
        tasks.spawn(trust.run(cancel.clone()));
        let domain = DomainController {
            me: replicas.me,
            cluster: replicas.cluster.clone(),
            region: replicas.region.clone(),
            prober: control.domain_prober.clone(),
            region_links: control.region_links.clone(),
            edge: edge.domain(),
            ports: LowPorts::new(config),
            https: config.listen.https,
        };
        tasks.spawn(domain.run(control.draining.clone()));
        // The CA validates domains through the edge, so start renewal only after the edge is listening.
        reconfigure::spawn_certificate_tasks(process, replicas, control);
        let backups = BackupScheduler {
            node_name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            http: mcp::connect_address(config.listen.http),
            cluster: replicas.cluster.clone(),
            control: control.plane.clone(),
            secrets: replicas.secrets.clone(),
            keys: control.directory.local_keys.clone(),
        };
        tasks.spawn(control.draining.clone().run_until_cancelled_owned(backups.run()));
        serving.store(true, Ordering::Release);
        Ok(())
    }

    pub(super) async fn close(self, control: &Control) {
        drain(self.edge, self.ssh, &self.serving, control).await;
    }

    /// Ends all client connections of a removed node. Returns an edge that rejects every request.
    pub(super) async fn reject_clients(self, control: &Control) -> Result<EdgeHandle> {
        drain(self.edge, self.ssh, &self.serving, control).await;
        (self.start_removed_edge)().context("reopen the edge")
    }
}

async fn drain(edge: EdgeHandle, ssh: SshHandle, serving: &AtomicBool, control: &Control) {
    serving.store(false, Ordering::Release);
    // Complete pending waits while the listeners are still open.
    control.draining.cancel();
    edge.shutdown(DRAIN_TIMEOUT).await;
    ssh.shutdown(DRAIN_TIMEOUT).await;
}

/// Returns the preview login URL, preferring advertised addresses over listen addresses.
fn login_page(config: &Config) -> String {
    let (advertised, local) = (config.advertise.clone(), config.addresses());
    let base = advertised.https.or(advertised.http).map(String::from).or(local.https).unwrap_or(local.http);
    format!("{base}/dashboard/preview")
}

fn access_log(process: &Process) -> Result<Option<Arc<dyn atoll_edge::AccessLog>>> {
    let Some(path) = &process.config.access_log else { return Ok(None) };
    let (log, writer) = AccessLog::open(path, process.cancel.clone())?;
    process.tasks.spawn(writer);
    Ok(Some(Arc::new(log)))
}

/// Starts the event publishers, and the relay for other regions that runs while there are local subscribers.
fn spawn_event_tasks(process: &Process, replicas: &Replicas, control: &Control) -> EventSubscribers {
    let Process { config, tasks, cancel, .. } = process;
    let Replicas { cluster, region, link, .. } = replicas;
    let (events, subscribers) = (&control.events, EventSubscribers::default());
    let home = config.region.clone();
    let remote = RemoteEvents {
        home: home.clone(),
        cluster: cluster.clone(),
        link: link.clone(),
        subscribers: subscribers.clone(),
        events: events.clone(),
    };
    tasks.spawn(remote.run(cancel.clone()));
    tasks.spawn(publish_sandboxes(home, region.clone(), cluster.clone(), events.clone(), cancel.clone()));
    tasks.spawn(publish_snapshots(cluster.clone(), events.clone(), cancel.clone()));
    subscribers
}

type ReadinessCheck = Arc<dyn Fn() -> Readiness + Send + Sync>;

fn metrics(
    process: &Process,
    replicas: &Replicas,
    sandboxes: &Sandboxes,
    control: &Control,
    traffic: &Traffic,
    readiness: ReadinessCheck,
) -> Metrics {
    let components = move || {
        let components = readiness().components.into_iter();
        components.map(|component| (component.name, component.down.is_none())).collect()
    };
    let collector = NodeCollector {
        me: replicas.me,
        started_at: SystemTime::now(),
        version: env!("CARGO_PKG_VERSION"),
        layout: process.layout.clone(),
        consensus: (*replicas.consensus).clone(),
        region: replicas.region.clone(),
        peers: replicas.peers.clone(),
        runner: sandboxes.runner.clone(),
        bucket: sandboxes.bucket.clone(),
        public: replicas.public.clone(),
        components: Box::new(components),
        replication: control.replication(),
    };
    Metrics::new(collector, traffic)
}

/// Creates the registry and starts the store's garbage collector, which also expires abandoned uploads.
fn registry(
    process: &Process,
    replicas: &Replicas,
    sandboxes: &Sandboxes,
    control: &Control,
) -> Arc<Registry> {
    let Process { config, tasks, cancel, .. } = process;
    let Sandboxes { store, builds, peer_stores, blob_access, .. } = sandboxes;
    let cluster = replicas.cluster.clone();
    let registry = Arc::new(Registry {
        directory: control.directory.clone(),
        suspension: Box::new(move |id| {
            cluster.read(|state| suspension::denial(state.organizations.get(&id)?, now_ms()))
        }),
        store: store.clone(),
        peers: peer_stores.clone(),
        blob_access: blob_access.clone(),
        uploads: Uploads::new(replicas.me),
        replicator: Some(control.replicator.clone()),
        tasks: tasks.tracker.clone(),
    });
    let collector = GarbageCollector {
        home: config.region.clone(),
        store: store.clone(),
        layers: sandboxes.layers.clone(),
        peers: peer_stores.clone(),
        registry: registry.clone(),
        cluster: replicas.cluster.clone(),
        region: replicas.region.clone(),
        builds: builds.as_ref().map(|images| images.host.clone()),
        pressure: Pressure::new(config.store_budget_bytes(), config.runtime.blob_prune_interval()),
        last_known_in_use: Default::default(),
    };
    tasks.spawn(collector.run(cancel.clone()));
    // The Docker runtime deletes unused images, and loads them from their blobs again.
    if config.runtime.kind != RuntimeKind::Docker {
        let interval = config.runtime.blob_prune_interval();
        let retention =
            BlobRetention { store: store.clone(), replicator: control.replicator.clone(), interval };
        tasks.spawn(retention.run(cancel.clone()));
    }
    tasks.spawn(atoll_store::scrub::run(store.clone(), sandboxes.layers.clone(), cancel.clone()));
    registry
}

/// A client uses up to four descriptors: its own connection, both ends of one to the API, and one into a sandbox.
fn edge_limits(files_max: u64) -> EdgeLimits {
    let limits = EdgeLimits::default();
    let affordable = usize::try_from(files_max.saturating_sub(FILES_RESERVED) / 4).unwrap_or(usize::MAX);
    EdgeLimits { connections_max: limits.connections_max.min(affordable.max(64)), ..limits }
}

fn rest_settings(config: &Config, replicas: &Replicas, ssh: &SshHandle) -> Result<atoll_rest::RestSettings> {
    let addresses = config.addresses();
    let (ssh_host, ssh_port) =
        addresses.ssh.rsplit_once(':').map_or((addresses.ssh.as_str(), 22), |(host, port)| {
            (host, port.parse().unwrap_or(config.listen.ssh.port()))
        });
    let host_key = ssh.host_key().clone();
    let (settings, e2b_settings) = (replicas.settings.clone(), replicas.settings.clone());
    Ok(atoll_rest::RestSettings {
        e2b_image_key: Arc::new(move || e2b_settings.current().config.e2b_image_key.clone()),
        node_id: replicas.me,
        login: Arc::new(move || reconfigure::oidc_config(&settings.current().config)),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        preview_domain: config.preview_domain.clone(),
        preview_paths: config.uses_preview_paths(),
        preview_warning: config.preview_warning,
        default_snapshot: config.default_snapshot.clone(),
        http_base: addresses.http.parse().context("advertise.http")?,
        https_base: addresses.https.as_deref().map(str::parse).transpose().context("advertise.https")?,
        ssh_host: ssh_host.to_owned(),
        ssh_port,
        ssh_host_key: Arc::new(move || host_key.openssh()),
    })
}

/// Only this node's own edge may connect here, because what it reports about the client is trusted.
fn bind_private_socket(path: &Path) -> Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("remove the old {}", path.display()));
        }
        _ => {}
    }
    let listener = UnixListener::bind(path).with_context(|| format!("listen on {}", path.display()))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .context("make the API socket private")?;
    Ok(listener)
}

fn readiness(
    serving: Arc<AtomicBool>,
    cluster: ClusterGroup,
    region: RegionGroup,
    runner: RunnerHandle,
) -> ReadinessCheck {
    let down = |name: &str, down: Option<String>| Component { name: name.to_owned(), down, warning: None };
    Arc::new(move || {
        let no_leader = |leader: Option<NodeId>| leader.is_none().then(|| "no leader is known".to_owned());
        let starting =
            (!serving.load(Ordering::Acquire)).then(|| match cluster.read(|state| state.outdated()) {
                Some(_) => "waiting for the cluster's upgrade".to_owned(),
                None => "starting or stopping".to_owned(),
            });
        // A region works without the others, so a load balancer must keep its nodes.
        let cluster_component = if cluster.read(|state| state.active_regions().count() > 1) {
            let warning = no_leader(cluster.leader().filter(|_| !cluster.is_cut_off()));
            Component { warning, ..down("cluster", None) }
        } else {
            down("cluster", no_leader(cluster.leader()))
        };
        Readiness {
            components: vec![
                down("node", starting),
                cluster_component,
                down("region", no_leader(region.leader())),
                down("runtime", runner.status().unready_reason()),
            ],
        }
    })
}
