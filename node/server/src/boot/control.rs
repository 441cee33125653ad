//! Third stage: the control plane, connections into sandboxes, peer services and the controllers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use atoll_api::ids::NodeId;
use atoll_cluster::audit::AuditLog;
use atoll_cluster::context::NodeContext;
use atoll_cluster::domain::Prober;
use atoll_cluster::leader::preview_tokens::PreviewTokenRotator;
use atoll_cluster::leader::region::RegionController;
use atoll_cluster::leader::warm_pools::WarmPoolController;
use atoll_cluster::leader::webhooks::destination_policy::DestinationPolicy;
use atoll_cluster::leader::webhooks::dispatchers;
use atoll_cluster::leader::webhooks::sender::Sender;
use atoll_cluster::owner::Owner;
use atoll_cluster::owner::build_watcher::BuildWatcher;
use atoll_cluster::owner::captures::Captures;
use atoll_cluster::owner::claims::Claims;
use atoll_cluster::owner::disk_saver::DiskSaver;
use atoll_cluster::owner::egress_policies::EgressPolicies;
use atoll_cluster::owner::egress_proxy;
use atoll_cluster::owner::lease::LeaseController;
use atoll_cluster::owner::moves::Mover;
use atoll_cluster::owner::reply_gate::ReplyGate;
use atoll_cluster::owner::restore_point_trigger::RestorePointTrigger;
use atoll_cluster::owner::secrets::SandboxSecrets;
use atoll_cluster::owner::uploads::RestorePointUploader;
use atoll_cluster::routing::dialer::Dialer;
use atoll_cluster::routing::directory::MeshDirectory;
use atoll_cluster::routing::forward::Forwarder;
use atoll_cluster::routing::key_uses::KeyUses;
use atoll_cluster::routing::local::LocalSandboxes;
use atoll_cluster::routing::logins::Logins;
use atoll_cluster::routing::region_links::RegionLinks;
use atoll_common::config::RuntimeKind;
use atoll_consensus::ClusterGroup;
use atoll_consensus::state::cluster::ClusterState;
use atoll_control::Telemetry;
use atoll_control::plane::{ControlPlane, Dependencies};
use atoll_mesh::endpoint::MeshEndpoint;
use atoll_reconciler::Report;
use atoll_rest::events::EventBus;
use atoll_rest::events::remote::EventServer;
use atoll_store::blobs::BlobServer;
use atoll_store::bucket::Sweep;
use atoll_store::build_logs::BuildLogs;
use atoll_store::catalogue::{Builder, Catalogue, Puller};
use atoll_store::names::OwnImages;
use atoll_store::replication::Replication;
use atoll_store::replicator::Replicator;
use atoll_store::s3::Contexts;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::Process;
use super::replicas::Replicas;
use super::sandboxes::Sandboxes;
use crate::streams::Services;

/// How long a stopping node waits for the region to acknowledge its shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Control {
    node: NodeContext,
    pub(super) plane: Arc<ControlPlane>,
    pub(super) directory: Arc<MeshDirectory>,
    pub(super) dial: Arc<Dialer>,
    pub(super) domain_prober: Arc<Prober>,
    pub(super) region_links: Arc<RegionLinks>,
    pub(super) build_logs: BuildLogs,
    pub(super) contexts: Contexts,
    pub(super) replicator: Replicator,
    disks: Arc<DiskSaver>,
    pub(super) audit: AuditLog,
    /// Sandbox and snapshot events for this node's subscribers.
    pub(super) events: EventBus,
    /// When cancelled, requests that wait for a sandbox return its current state.
    pub(super) draining: CancellationToken,
    leaving: CancellationToken,
    lease_task: Mutex<Option<JoinHandle<()>>>,
}

impl Control {
    /// Registers this node, and starts the controllers.
    pub(super) async fn start(
        &self,
        process: &Process,
        replicas: &Replicas,
        sandboxes: &Sandboxes,
        reports: mpsc::Receiver<Report>,
    ) -> Result<Arc<RegionController>> {
        let Process { config, tasks, cancel, .. } = process;
        let controller = Arc::new(RegionController::new(
            &self.node,
            config,
            sandboxes.layers.clone(),
            replicas.is_joining,
        ));
        controller.register(cancel).await?;
        let (task_controller, runtime, stop) =
            (controller.clone(), atoll_process::runner::remote(config), cancel.clone());
        process
            .tasks
            .spawn(async move { stop.run_until_cancelled(task_controller.offer_vm(&*runtime)).await });
        self.spawn_owner_tasks(process, replicas, sandboxes, reports);
        self.spawn_leader_tasks(process, replicas, sandboxes, controller.clone());
        spawn_webhook_tasks(process, replicas)?;
        let telemetry = Telemetry::new(&self.plane)?;
        tasks.spawn(telemetry.run(cancel.clone()));
        self.spawn_snapshot_tasks(process, sandboxes);
        tasks.spawn(watch_members(replicas.mesh.clone(), replicas.cluster.clone(), cancel.clone()));
        self.plane.end_upgrade_wait();
        self.region_links.set_serving(true);
        Ok(controller)
    }

    /// Creates the control plane and its dependencies, and starts serving peer requests.
    pub(super) fn new(process: &Process, replicas: &Replicas, sandboxes: &Sandboxes) -> Result<Control> {
        let Process { config, .. } = process;
        let Replicas { me, link, cluster, region, .. } = replicas;
        let node = replicas.context(config);
        let Sandboxes { runner, store, builds, blob_access, activity, .. } = sandboxes;
        let forwarder = Arc::new(Forwarder::new(&node));
        let region_links = forwarder.region_links.clone();
        process.tasks.spawn(process.cancel.clone().run_until_cancelled_owned(region_links.clone().run()));
        let key_uses = Arc::new(KeyUses::open(process.layout.key_uses_file()));
        let users = cluster.clone();
        let logins = node.settings.component(move |settings| Logins::configured(settings, &users))?;
        let directory = Arc::new(MeshDirectory::new(&node, forwarder.clone(), logins, key_uses.clone()));
        let (persisted_uses, task_cluster, stop) =
            (key_uses.clone(), cluster.clone(), process.cancel.clone());
        process.tasks.spawn(async move { persisted_uses.run_persistence(&task_cluster, stop).await });
        let claims = Arc::new(Claims::new(&node, runner.clone()));
        let restore_point_trigger = Arc::new(RestorePointTrigger {
            runner: runner.clone(),
            link: link.clone(),
            diff_marks: Arc::default(),
        });
        let (audit, audit_writer) = AuditLog::open(&process.layout.audit_dir(), process.cancel.clone())?;
        process.tasks.spawn(audit_writer);
        let draining = CancellationToken::new();
        let replicator = Replicator::new(*me, region.clone(), cluster.clone(), link.clone());
        let disks = Arc::new(DiskSaver::new(
            &node,
            replicator.clone(),
            restore_point_trigger.clone(),
            draining.clone(),
        ));
        let gate = (config.runtime.kind != RuntimeKind::Docker)
            .then(|| Arc::new(ReplyGate::new(&node, runner.clone(), disks.clone())));
        if let Some(gate) = gate.clone() {
            process.tasks.spawn(gate.run(process.cancel.clone()));
        }
        let local = LocalSandboxes { runner: runner.clone(), activity: activity.clone(), gate };
        let dial = Arc::new(Dialer::new(&node, directory.clone(), local.clone()));
        let domain_prober = Arc::new(Prober::new(*me, link.clone()));
        let dependencies = Dependencies {
            activity: activity.clone(),
            audit: audit.clone(),
            certificates: replicas.public.clone(),
            restore_point_trigger: restore_point_trigger.clone(),
            claims: claims.clone(),
            dial: dial.clone(),
            disks: disks.clone(),
            domain_prober: domain_prober.clone(),
            draining: draining.clone(),
            file_settings: atoll_common::config::Settings::from_config(config)?.shared().to_string(),
            forwarder,
            key_uses,
            layers: sandboxes.layers.clone(),
            mesh: replicas.mesh.clone(),
            mover: replicas.streams.moves.clone(),
            replicator: replicator.clone(),
            runner: runner.clone(),
            store: store.clone(),
            tasks: process.tasks.tracker.clone(),
            webhook_policy: webhook_allowlist(replicas),
        };
        let plane = Arc::new(ControlPlane::new(config, &node, dependencies)?);
        let build_logs = BuildLogs::new(
            cluster.clone(),
            link.clone(),
            builds.as_ref().map(|images| images.builds.clone()),
        );
        let events = EventBus::new(atoll_rest::EVENT_CHANNEL_CAPACITY);
        let services = Services {
            control: plane.clone(),
            directory: directory.clone(),
            domain: domain_prober.clone(),
            region_links: region_links.clone(),
            sandboxes: local,
            claims,
            restore_point_trigger,
            events: EventServer { home: config.region.clone(), events: events.clone() },
            blobs: BlobServer::new(store.clone(), blob_access.clone())
                .with_layers(sandboxes.layers.clone())
                .with_daemons(atoll_reconciler::daemons_dir(&process.layout.runner_dir())),
            store: store.clone(),
            build_logs: build_logs.clone(),
        };
        if replicas.streams.services.set(services).is_err() {
            bail!("peer services are already initialized");
        }
        let contexts = Contexts::new(store.clone());
        let (leaving, lease_task) = (CancellationToken::new(), Mutex::default());
        Ok(Control {
            node,
            plane,
            directory,
            dial,
            domain_prober,
            region_links,
            build_logs,
            contexts,
            replicator,
            disks,
            audit,
            events,
            draining,
            leaving,
            lease_task,
        })
    }

    pub(super) fn replication(&self) -> [Arc<Replication>; 2] {
        self.plane.replication()
    }

    /// Notifies the region of the shutdown while this node can still receive the response.
    pub(super) async fn leave(&self) {
        self.region_links.set_serving(false);
        self.leaving.cancel();
        let lease_task = self.lease_task.lock().take();
        if let Some(lease_task) = lease_task {
            let _ = tokio::time::timeout(LEAVE_TIMEOUT, lease_task).await;
        }
    }

    /// Starts the owner tasks, which pass placements to the runner and propose its reports to the region.
    fn spawn_owner_tasks(
        &self,
        process: &Process,
        replicas: &Replicas,
        sandboxes: &Sandboxes,
        reports: mpsc::Receiver<Report>,
    ) {
        let Process { config, tasks, cancel, .. } = process;
        let secrets =
            SandboxSecrets::new(replicas.region.clone(), replicas.cluster.clone(), replicas.secrets.clone());
        let secrets = Arc::new(secrets);
        let egress_policies =
            Arc::new(EgressPolicies::new(replicas.region.clone(), replicas.cluster.clone()));
        tasks.spawn(egress_proxy::run(
            secrets.clone(),
            egress_policies.clone(),
            sandboxes.builds.as_ref().map(|images| images.host.clone()),
            sandboxes.runner.clone(),
            sandboxes.roots.clone(),
            cancel.clone(),
        ));
        let captures = Captures::new(
            replicas.cluster.clone(),
            self.replicator.clone(),
            sandboxes.store.clone(),
            sandboxes.bucket.as_ref(),
            self.disks.diff_marks().clone(),
        );
        let owner = Arc::new(Owner::new(
            &self.node,
            sandboxes.runner.clone(),
            sandboxes.activity.clone(),
            captures,
            self.disks.clone(),
            secrets,
            egress_policies,
        ));
        tasks.spawn(owner.clone().sync_assignments(cancel.clone()));
        tasks.spawn(owner.clone().enforce_idle_timeouts(cancel.clone()));
        tasks.spawn(owner.clone().prune_activity(cancel.clone()));
        tasks.spawn(owner.clone().save_in_background(cancel.clone()));
        tasks.spawn(owner.clone().keep_deferred_history(cancel.clone()));
        tasks.spawn(owner.clone().keep_superseded_disks(cancel.clone()));
        tasks.spawn(owner.clone().report_suspensions(cancel.clone()));
        tasks.spawn(owner.clone().evict_idle_sandboxes(config.disk_filling_check(), cancel.clone()));
        tasks.spawn(owner.clone().report_disk_pressure(cancel.clone()));
        tasks.spawn(owner.clone().report_unresponsive(cancel.clone()));
        tasks.spawn(owner.clone().collect_incidents(cancel.clone()));
        tasks.spawn(owner.clone().confirm_restore_points(cancel.clone()));
        tasks.spawn(self.plane.clone().move_left_behind_sandboxes(cancel.clone()));
        tasks.spawn(owner.clone().propose_reports(reports, cancel.clone()));
        let uploads = RestorePointUploader {
            me: replicas.me,
            region: replicas.region.clone(),
            store: sandboxes.store.clone(),
            bucket: sandboxes.bucket.clone(),
        };
        tasks.spawn(uploads.run(cancel.clone()));
        let moves = Mover {
            owner: owner.clone(),
            peers: replicas.peers.clone(),
            replicator: self.replicator.clone(),
            cursor: Arc::default(),
            failed_with_memory: Default::default(),
        };
        let _ = replicas.streams.moves.set(Arc::new(moves));
        let supports_restore_points = config.runtime.kind != RuntimeKind::Docker;
        let leasing = LeaseController::new(
            owner,
            replicas.grants.clone(),
            replicas.settings.clone(),
            supports_restore_points,
        );
        let leasing = tasks.spawn(leasing.run(self.leaving.clone()));
        *self.lease_task.lock() = Some(leasing);
        let build_watcher = BuildWatcher::new(&self.node, self.build_logs.clone());
        tasks.spawn(build_watcher.run(cancel.clone()));
    }

    /// Starts the tasks of a region's leader. Each of them checks whether this node is the leader.
    fn spawn_leader_tasks(
        &self,
        process: &Process,
        replicas: &Replicas,
        sandboxes: &Sandboxes,
        controller: Arc<RegionController>,
    ) {
        let Process { tasks, cancel, .. } = process;
        tasks.spawn(controller.run(cancel.clone()));
        for replication in self.replication() {
            tasks.spawn(replication.run(cancel.clone()));
        }
        tasks.spawn(self.plane.mirror().run(cancel.clone()));
        let warm_pools = Arc::new(WarmPoolController::new(&self.node));
        tasks.spawn(warm_pools.run(cancel.clone()));
        let tokens = PreviewTokenRotator::new(&self.node);
        tasks.spawn(tokens.run(cancel.clone()));
        if let Some(bucket) = &sandboxes.bucket {
            tasks.spawn(bucket.clone().publish_index(replicas.region.clone(), cancel.clone()));
            tasks.spawn(Sweep::run(bucket.clone(), replicas.region.clone(), cancel.clone()));
        }
    }

    fn spawn_snapshot_tasks(&self, process: &Process, sandboxes: &Sandboxes) {
        let Process { config, tasks, cancel, .. } = process;
        let Sandboxes { store, passwords, builds, peer_stores, .. } = sandboxes;
        let own = OwnImages::new(store.clone(), peer_stores.clone());
        let puller = Puller::new(store.clone(), passwords.clone(), own);
        let builds = builds.as_ref().map(|images| images.builds.clone());
        let builder = Builder::new(builds, self.contexts.clone(), self.replicator.clone(), &puller);
        let catalogue = Arc::new(Catalogue::new(
            config.region.clone(),
            sandboxes.layers.clone(),
            self.replicator.clone(),
            puller,
            builder,
        ));
        tasks.spawn(catalogue.run(cancel.clone()));
        tasks.spawn(self.contexts.clone().expire(cancel.clone()));
    }
}

/// Closes connections to removed nodes immediately, and allows redialing nodes whose address has changed.
async fn watch_members(mesh: MeshEndpoint, cluster: ClusterGroup, cancel: CancellationToken) {
    let members = |state: &ClusterState| -> (BTreeMap<NodeId, String>, usize) {
        let addresses = state.nodes.iter().map(|(node_id, node)| (*node_id, node.addresses.mesh.clone()));
        (addresses.collect(), state.removed_nodes.len())
    };
    let mut changes = cluster.changes();
    let mut known = cluster.read(members);
    loop {
        changes.borrow_and_update();
        let current = cluster.read(members);
        if current != known {
            info!(nodes = current.0.len(), removed = current.1, "membership changed; rechecking connections");
            known = current;
            mesh.recheck();
        }
        tokio::select! {
            _ = cancel.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

fn webhook_allowlist(replicas: &Replicas) -> Arc<DestinationPolicy> {
    let settings = replicas.settings.clone();
    let allow = Arc::new(move || settings.current().config.webhooks.networks().unwrap_or_default());
    Arc::new(DestinationPolicy { allow, setting: "[webhooks] allow" })
}

/// Starts webhook delivery for the Raft groups that this node leads.
fn spawn_webhook_tasks(process: &Process, replicas: &Replicas) -> Result<()> {
    let Process { tasks, cancel, .. } = process;
    let Replicas { cluster, region, secrets, .. } = replicas;
    let sender = Arc::new(Sender::new(webhook_allowlist(replicas))?);
    for worker in dispatchers(cluster, region, secrets, sender, cancel) {
        tasks.spawn(worker);
    }
    Ok(())
}
