//! The entry point of the control plane: applies the deadline and hands each operation to its handler or region.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::Caller;
use atoll_api::ids::{NodeId, RegionName, RegionOrdinal, RequestId};
use atoll_api::trace::SPANS;
use atoll_certs::public_tls::PublicCertificates;
use atoll_cluster::audit::AuditLog;
use atoll_cluster::context::NodeContext;
use atoll_cluster::domain::Prober;
use atoll_cluster::leader::webhooks::destination_policy::DestinationPolicy;
use atoll_cluster::mail::Mailer;
use atoll_cluster::owner::claims::Claims;
use atoll_cluster::owner::disk_saver::DiskSaver;
use atoll_cluster::owner::moves::LocalMover;
use atoll_cluster::owner::restore_point_trigger::RestorePointTrigger;
use atoll_cluster::routing::activity::Activity;
use atoll_cluster::routing::forward::Forwarder;
use atoll_cluster::routing::key_uses::KeyUses;
use atoll_cluster::settings::{EffectiveSettings, LiveSettings};
use atoll_common::config::Config;
use atoll_common::config::stored::MAIL_PASSWORD;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_images::store::Store;
use atoll_mesh::dial::Dial;
use atoll_mesh::endpoint::MeshEndpoint;
use atoll_ops::cluster::{ClusterOp, RemoveNode};
use atoll_ops::regional::RegionOp;
use atoll_ops::*;
use atoll_reconciler::RunnerHandle;
use atoll_store::layers::LayerCache;
use atoll_store::replication::Replication;
use atoll_store::replication::mirror::Mirror;
use atoll_store::replicator::Replicator;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, info_span};

use crate::catalogue::CatalogueHandler;
use crate::cluster::ClusterHandler;
use crate::cluster::node_memory::NodeMemory;
use crate::listing::regional::ListHandler;
use crate::organizations::members::MemberHandler;
use crate::organizations::quotas::UsageHandler;
use crate::records::Records;
use crate::region::RegionHandler;
use crate::requirements::{check_suspension, confirm_rejection};
use crate::sandboxes::access::AccessHandler;
use crate::sandboxes::daemons::Daemons;
use crate::sandboxes::egress::EgressHandler;
use crate::sandboxes::services::ServiceHandler;
use crate::sandboxes::settings::SettingsHandler;
use crate::volumes::buckets::{self, BucketHandler};
use crate::webhooks::OutboxHandler;
use crate::webhooks::endpoints::WebhookHandler;

/// The components that the control plane shares with the rest of the node.
pub struct Dependencies {
    pub activity: Arc<Activity>,
    pub audit: AuditLog,
    pub certificates: Arc<PublicCertificates>,
    pub restore_point_trigger: Arc<RestorePointTrigger>,
    pub claims: Arc<Claims>,
    pub disks: Arc<DiskSaver>,
    pub dial: Arc<dyn Dial>,
    pub domain_prober: Arc<Prober>,
    /// Cancelled on shutdown. Waiting operations then return the current state.
    pub draining: CancellationToken,
    pub file_settings: String,
    pub forwarder: Arc<Forwarder>,
    pub key_uses: Arc<KeyUses>,
    pub layers: Arc<LayerCache>,
    pub mesh: MeshEndpoint,
    pub mover: LocalMover,
    pub replicator: Replicator,
    pub runner: RunnerHandle,
    pub store: Store,
    pub tasks: TaskTracker,
    /// Restricts the addresses of webhook endpoints and telemetry collectors.
    pub webhook_policy: Arc<DestinationPolicy>,
}

pub struct ControlPlane {
    pub(crate) me: NodeId,
    pub(crate) home: RegionName,
    pub(crate) settings: Arc<LiveSettings>,
    pub(crate) cluster: ClusterGroup,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) records: Arc<Records>,
    pub(crate) daemons: Daemons,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) audit: AuditLog,
    pub(crate) tasks: TaskTracker,
    pub(crate) webhook_policy: Arc<DestinationPolicy>,
    node_memory: NodeMemory,
    /// Set if the cluster was outdated at startup, until this node has started its controllers.
    awaits_upgrade: AtomicBool,

    // The handlers of cluster-wide operations.
    pub(crate) bucket_handler: BucketHandler,
    catalogue_handler: CatalogueHandler,
    pub(crate) cluster_handler: ClusterHandler,
    member_handler: MemberHandler,
    pub(crate) webhook_handler: WebhookHandler,

    // The handlers of operations in this node's region.
    pub(crate) access_handler: AccessHandler,
    pub(crate) egress_handler: EgressHandler,
    pub(crate) list_handler: ListHandler,
    pub(crate) outbox_handler: OutboxHandler,
    pub(crate) region_handler: RegionHandler,
    pub(crate) service_handler: ServiceHandler,
    pub(crate) settings_handler: SettingsHandler,
    pub(crate) usage_handler: UsageHandler,
}

impl ControlPlane {
    pub fn new(
        config: &Config,
        node: &NodeContext,
        dependencies: Dependencies,
    ) -> anyhow::Result<ControlPlane> {
        let Dependencies { activity, dial, draining, layers, runner, webhook_policy, .. } = &dependencies;
        let records = Arc::new(Records::new(node, activity.clone(), draining.clone()));
        let daemons = Daemons::new(records.clone(), dial.clone());
        let mirror = Mirror::new(config, node.home.clone(), dependencies.replicator.clone());
        let cluster = node.cluster.clone();
        let live_mailer = node.settings.component(move |settings| mailer(settings, &cluster))?;
        Ok(ControlPlane {
            bucket_handler: BucketHandler::new(node, buckets::destination_policy(config)?, records.clone()),
            catalogue_handler: CatalogueHandler::new(node, layers.clone(), mirror),
            cluster_handler: ClusterHandler::new(node, &dependencies, webhook_policy.clone()),
            member_handler: MemberHandler::new(node.cluster.clone(), live_mailer),
            webhook_handler: WebhookHandler::new(node, webhook_policy.clone()),
            access_handler: AccessHandler::new(records.clone(), node.secrets.clone()),
            egress_handler: EgressHandler::new(records.clone(), node.peers.clone(), runner.clone()),
            list_handler: ListHandler::new(records.clone()),
            outbox_handler: OutboxHandler::new(records.clone()),
            region_handler: RegionHandler::new(config, node, &dependencies, records.clone(), daemons.clone()),
            service_handler: ServiceHandler::new(records.clone(), daemons.clone()),
            settings_handler: SettingsHandler::new(records.clone(), node.peers.clone()),
            usage_handler: UsageHandler::new(records.clone()),
            me: node.me,
            home: node.home.clone(),
            settings: node.settings.clone(),
            cluster: node.cluster.clone(),
            secrets: node.secrets.clone(),
            records,
            daemons,
            forwarder: dependencies.forwarder,
            audit: dependencies.audit,
            tasks: dependencies.tasks,
            webhook_policy: dependencies.webhook_policy,
            node_memory: NodeMemory::default(),
            awaits_upgrade: AtomicBool::new(node.cluster.read(|state| state.outdated().is_some())),
        })
    }

    /// Returns whether this node performs only the operations that an administrator needs to finish the upgrade.
    pub fn awaits_upgrade(&self) -> bool {
        self.awaits_upgrade.load(Ordering::Relaxed)
    }

    pub fn end_upgrade_wait(&self) {
        self.awaits_upgrade.store(false, Ordering::Relaxed);
    }

    fn require_upgrade(&self) -> Result<(), OpError> {
        if !self.awaits_upgrade() {
            return Ok(());
        }
        Err(match self.cluster.read(|state| state.outdated()) {
            Some(outdated) => {
                OpError::unavailable(format!("the cluster's upgrade is not finished: {outdated}"), 5)
            }
            None => OpError::unavailable("this node is starting", 1),
        })
    }

    pub fn mirror(&self) -> Mirror {
        self.catalogue_handler.mirror.clone()
    }

    /// Returns the replication controllers of the region's disks and of the cluster's images.
    pub fn replication(&self) -> [Arc<Replication>; 2] {
        [self.cluster_handler.disk_replication.clone(), self.cluster_handler.image_replication.clone()]
    }
}

pub(crate) fn mailer(settings: &EffectiveSettings, cluster: &ClusterGroup) -> anyhow::Result<Option<Mailer>> {
    let Some(mail) = &settings.config.mail else { return Ok(None) };
    let own = settings.config.addresses();
    let mailer = Mailer::new(mail, settings.stored.get(MAIL_PASSWORD), &own.https.unwrap_or(own.http))?;
    Ok(Some(if mail.link_base.is_some() { mailer } else { mailer.with_cluster_domain(cluster.clone()) }))
}

#[async_trait]
impl Control for ControlPlane {
    async fn perform(&self, caller: &Caller, request_id: &RequestId, op: Op) -> Result<OpResponse, OpError> {
        if !matches!(
            op,
            Op::Cluster(
                ClusterOp::ClusterStatus(_)
                    | ClusterOp::HoldVersion(_)
                    | ClusterOp::RemoveNode(RemoveNode { force: true, .. })
            )
        ) {
            self.require_upgrade()?;
        }
        let span = info_span!(target: SPANS, "verb", "otel.name" = op.name());
        with_op_timeout(op.timeout_ms(), async {
            confirm_rejection(&self.cluster, || check_suspension(&self.cluster, caller, &op)).await?;
            match op {
                Op::Region(op) => self.route(caller, request_id, op).await,
                Op::Catalogue(op) => Box::pin(self.catalogue_handler.perform(caller, op)).await,
                Op::Cluster(op) => Box::pin(self.cluster_handler.perform(caller, op)).await,
                Op::Member(op) => Box::pin(self.member_handler.perform(caller, op)).await,
                Op::Webhook(op) => Box::pin(self.webhooks(caller, request_id, op)).await,
            }
        })
        .instrument(span)
        .await
    }

    fn set_stable_target(&self, caller: &Caller, op: &mut Op) {
        if let Some(target) = self.open_target(caller, op) {
            *target = self.stable_region(caller);
        }
    }

    async fn largest_node_memory_mib(&self, region: Option<&RegionName>) -> Option<u64> {
        self.node_memory.largest_mib(&self.cluster_handler, region).await
    }
}

async fn with_op_timeout(
    timeout_ms: u64,
    operation: impl Future<Output = Result<OpResponse, OpError>>,
) -> Result<OpResponse, OpError> {
    let deadline = Duration::from_millis(timeout_ms);
    let timed_out = |_| Err(OpError::TimedOut(format!("no response within {} s", deadline.as_secs())));
    tokio::time::timeout(deadline, operation).await.unwrap_or_else(timed_out)
}

impl ControlPlane {
    /// Executes an operation forwarded from another region. Never forwards it again.
    pub async fn perform_forwarded(&self, caller: &Caller, op: RegionOp) -> Result<OpResponse, OpError> {
        self.require_upgrade()?;
        // Outbox operations authorize the caller again, whose key or organization may be new.
        if matches!(op, RegionOp::Outbox(_)) {
            self.cluster.catch_up().await;
        }
        with_op_timeout(op.timeout_ms(), self.perform_local(caller, op)).await
    }

    pub(crate) async fn perform_in(
        &self,
        region: &RegionName,
        caller: &Caller,
        request_id: &RequestId,
        op: RegionOp,
    ) -> Result<OpResponse, OpError> {
        if *region == self.home {
            self.perform_local(caller, op).await
        } else {
            self.forwarder.forward(region, caller, request_id, op).await
        }
    }

    /// Executes an operation on a named sandbox. A name does not identify its region, so this tries the local
    /// region and then all others concurrently.
    pub(crate) async fn perform_by_name(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: RegionOp,
    ) -> Result<OpResponse, OpError> {
        let local_error = match self.perform_local(caller, op.clone()).await {
            Err(error @ OpError::NotFound(_)) => error,
            response => return response,
        };
        let others = self.other_regions();
        let requests =
            others.iter().map(|region| self.forwarder.forward(region, caller, request_id, op.clone()));
        let mut unreachable = None;
        for response in join_all(requests).await {
            match response {
                Err(OpError::NotFound(_)) => {}
                Err(error @ OpError::Unavailable { .. }) => unreachable = Some(error),
                response => return response,
            }
        }
        // Report "not found" only if every region responded.
        Err(unreachable.unwrap_or(local_error))
    }

    pub(crate) fn other_regions(&self) -> Vec<RegionName> {
        self.cluster
            .read(|state| state.active_regions().filter(|region| **region != self.home).cloned().collect())
    }

    pub(crate) fn region_by_ordinal(&self, ordinal: RegionOrdinal) -> Option<RegionName> {
        self.cluster.read(|state| state.region_by_ordinal(ordinal).map(|(name, _)| name.clone()))
    }
}

pub fn not_found(reference: &dyn std::fmt::Display) -> OpError {
    OpError::NotFound(format!("Sandbox {reference} not found"))
}
