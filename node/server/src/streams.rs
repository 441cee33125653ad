//! Dispatches incoming peer streams to their handlers, based on the stream header.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::NodeId;
use atoll_api::trace::SPANS;
use atoll_cluster::domain::Prober;
use atoll_cluster::membership::heartbeat::{
    Route, serve_activity, serve_activity_snapshot, serve_heartbeats,
};
use atoll_cluster::membership::peers::Peers;
use atoll_cluster::membership::reachability::serve_dial_back;
use atoll_cluster::owner::bucket_uploads::serve_bucket_uploads;
use atoll_cluster::owner::claims::Claims;
use atoll_cluster::owner::moves::{LocalMover, serve_drain};
use atoll_cluster::owner::restore_point_trigger::RestorePointTrigger;
use atoll_cluster::owner::trace_context::serve_trace_context;
use atoll_cluster::routing::directory::MeshDirectory;
use atoll_cluster::routing::local::LocalSandboxes;
use atoll_cluster::routing::region_links::RegionLinks;
use atoll_cluster::routing::tunnel::{TunnelExecutor, serve_tunnel};
use atoll_common::traces;
use atoll_consensus::{Consensus, RegionGroup};
use atoll_control::forward::{
    serve_backup, serve_backup_directory, serve_diagnostics, serve_forward, serve_removal, serve_replication,
    serve_status,
};
use atoll_control::plane::ControlPlane;
use atoll_images::store::Store;
use atoll_mesh::dial::{ByteStream, DialError};
use atoll_mesh::link::StreamHandler;
use atoll_mesh::stream::{StreamHeader, respond};
use atoll_mesh::tunnel::TunnelResponse;
use atoll_rest::events::remote::EventServer;
use atoll_store::blobs::BlobServer;
use atoll_store::build_logs::BuildLogs;
use atoll_store::replicator::serve_hold;
use tokio::runtime::Handle;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::{Instrument, debug, info_span};

/// How long a stopping node waits for open tunnels. Idle ones never end, and new requests wait meanwhile.
const TUNNEL_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The peer stream handler. Raft streams are served before `services` is set, because startup waits for the
/// replicated state.
pub struct Streams {
    pub consensus: Arc<Consensus>,
    pub peers: Arc<Peers>,
    pub region: RegionGroup,
    pub moves: LocalMover,
    pub tunnels: TunnelExecutor,
    /// Closed once the node is stopping.
    pub open_tunnels: TaskTracker,
    /// The runtime that drives peer connections.
    pub drivers: Handle,
    pub services: OnceLock<Services>,
}

pub struct Services {
    pub control: Arc<ControlPlane>,
    pub directory: Arc<MeshDirectory>,
    pub sandboxes: LocalSandboxes,
    pub blobs: BlobServer,
    pub store: Store,
    pub build_logs: BuildLogs,
    pub claims: Arc<Claims>,
    pub restore_point_trigger: Arc<RestorePointTrigger>,
    pub events: EventServer,
    pub domain: Arc<Prober>,
    pub region_links: Arc<RegionLinks>,
}

#[async_trait]
impl StreamHandler for Streams {
    async fn handle(&self, peer: NodeId, header: StreamHeader, stream: ByteStream) {
        let span = info_span!("stream", node_id = %self.peers.me(), %peer);
        let result = self.dispatch(peer, header, stream).instrument(span).await;
        if let Err(error) = result {
            debug!(%peer, %error, "stream ended with an error");
        }
    }
}

impl Streams {
    /// Lets the requests that other nodes have relayed finish. Those nodes retry new ones until this node is back.
    pub async fn drain_tunnels(&self) {
        self.open_tunnels.close();
        let _ = tokio::time::timeout(TUNNEL_DRAIN_TIMEOUT, self.open_tunnels.wait()).await;
    }

    async fn heartbeats(&self, peer: NodeId, route: Route, stream: ByteStream) -> anyhow::Result<()> {
        let served = serve_heartbeats(self.peers.clone(), self.region.clone(), peer, route, stream);
        AbortOnDropHandle::new(self.drivers.spawn(served)).await?
    }

    async fn dispatch(
        &self,
        peer: NodeId,
        header: StreamHeader,
        mut stream: ByteStream,
    ) -> anyhow::Result<()> {
        match header {
            StreamHeader::Raft { .. } | StreamHeader::RaftSnapshot { .. } | StreamHeader::Propose { .. } => {
                self.consensus.serve(peer, header, stream).await;
                Ok(())
            }
            StreamHeader::Heartbeat => self.heartbeats(peer, Route::Direct, stream).await,
            StreamHeader::RelayedHeartbeat => self.heartbeats(peer, Route::Relayed, stream).await,
            StreamHeader::Tunnel { sandbox_id, generation, target, request_id, idle_timer, trace } => {
                let _open = self.open_tunnels.token();
                if self.open_tunnels.is_closed() {
                    let refusal = DialError::Unreachable("its node is stopping".to_owned());
                    return Ok(respond(&mut stream, &TunnelResponse::Refused(refusal.into())).await?);
                }
                let sandboxes = self.services()?.sandboxes.clone();
                let span = info_span!("tunnel", %sandbox_id, %generation, %request_id);
                let traced = traces::continued(
                    trace,
                    || info_span!(target: SPANS, "tunnel", "otel.kind" = "server", "atoll.sandbox.id" = %sandbox_id),
                );
                let served = async move {
                    serve_tunnel(&sandboxes, sandbox_id, generation, target, idle_timer, stream).await
                };
                self.tunnels.run(served.instrument(span).instrument(traced)).await
            }
            StreamHeader::Forward { request_id, trace } => {
                let span = info_span!("forward", %request_id);
                serve_forward(&self.services()?.control, trace, stream).instrument(span).await
            }
            StreamHeader::Locate => self.services()?.directory.serve_locate(stream).await,
            StreamHeader::Watch => self.services()?.directory.serve_watch(stream).await,
            StreamHeader::DialBack => serve_dial_back(stream).await,
            StreamHeader::Claim => self.services()?.claims.serve(stream).await,
            StreamHeader::Activity => serve_activity(&self.services()?.sandboxes.activity, stream).await,
            StreamHeader::LastUses => {
                serve_activity_snapshot(&self.services()?.sandboxes.activity, stream).await
            }
            StreamHeader::KeyUses => self.services()?.directory.key_uses.serve(stream).await,
            StreamHeader::Status => serve_status(&self.services()?.control, stream).await,
            StreamHeader::Blob => self.services()?.blobs.serve(stream).await,
            StreamHeader::BuildLog => self.services()?.build_logs.serve(stream).await,
            StreamHeader::Hold => {
                let services = self.services()?;
                serve_hold(&services.store, &services.sandboxes.runner, stream).await
            }
            StreamHeader::Backup => serve_backup(&self.services()?.control, stream).await,
            StreamHeader::BackupDirectory => serve_backup_directory(&self.services()?.control, stream).await,
            StreamHeader::Removal => serve_removal(&self.services()?.control, stream).await,
            StreamHeader::Replication => serve_replication(&self.services()?.control, stream).await,
            StreamHeader::Diagnostics => serve_diagnostics(&self.services()?.control, stream).await,
            StreamHeader::RestorePoint => self.services()?.restore_point_trigger.serve(stream).await,
            StreamHeader::Domain => self.services()?.domain.serve(stream).await,
            StreamHeader::RegionProbe => self.services()?.region_links.serve(stream).await,
            StreamHeader::AccessList => self.services()?.region_links.revocations.serve(stream).await,
            StreamHeader::Drain => serve_drain(&self.moves, stream).await,
            StreamHeader::BucketUploads => serve_bucket_uploads(&self.moves, stream).await,
            StreamHeader::Events => self.services()?.events.serve(stream).await,
            StreamHeader::Cause => {
                serve_trace_context(self.services()?.sandboxes.runner.parent_spans(), stream).await
            }
        }
    }

    fn services(&self) -> anyhow::Result<&Services> {
        self.services.get().ok_or_else(|| anyhow::anyhow!("this node is still starting"))
    }
}
