//! Runs the egress proxy for the connections that the runner intercepts.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_api::egress::{EgressEvent, Ruleset};
use atoll_api::ids::SandboxId;
use atoll_certs::sandbox_authority::SandboxAuthority;
use atoll_certs::system_roots::SystemRoots;
use atoll_egress::{Destination, Guest, Proxy, Secret};
use atoll_reconciler::RunnerHandle;
use atoll_reconciler::build_host::SandboxBuildHost;
use atoll_runtime::{Incarnation, Outgoing};
use futures_util::future::{BoxFuture, join, join_all};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use super::egress_policies::EgressPolicies;
use super::secrets::SandboxSecrets;

/// Number of connections that can be accepted from the runner concurrently.
const ACCEPT_CONCURRENCY: usize = 4;
/// Each connection uses two file descriptors. Connections over the limit are closed.
const MAX_CONNECTIONS_PER_SANDBOX: usize = 512;
/// Retry delay when the runner cannot intercept connections or is too old to support it.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Log events beyond this many are dropped until the runner catches up.
const MAX_QUEUED_EVENTS: usize = 8192;
/// Keeps a batch below the runner's request size limit.
const MAX_EVENTS_PER_BATCH: usize = 1024;
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

struct EgressProxy {
    proxy: Proxy,
    secrets: Arc<SandboxSecrets>,
    policies: Arc<EgressPolicies>,
    builds: Option<SandboxBuildHost>,
    events: mpsc::Sender<(SandboxId, EgressEvent)>,
    connections: Mutex<HashMap<SandboxId, Weak<Semaphore>>>,
}

/// One incarnation of a sandbox, or a build step, as seen by [`Proxy`].
struct SandboxGuest {
    incarnation: Incarnation,
    rules: watch::Receiver<Arc<Ruleset>>,
    node: Arc<EgressProxy>,
}

pub fn run(
    secrets: Arc<SandboxSecrets>,
    policies: Arc<EgressPolicies>,
    builds: Option<SandboxBuildHost>,
    runner: RunnerHandle,
    roots: SystemRoots,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (events, queued) = mpsc::channel(MAX_QUEUED_EVENTS);
        let (proxy, connections) = (Proxy::new(roots.store), TaskTracker::new());
        let node =
            Arc::new(EgressProxy { proxy, secrets, policies, builds, events, connections: Mutex::default() });
        let accept_loop = async || {
            loop {
                match runner.outgoing().await {
                    Ok(outgoing) => {
                        let (connection, stop) = (node.clone().serve(outgoing), cancel.clone());
                        connections.spawn(async move { stop.run_until_cancelled(connection).await });
                    }
                    Err(error) => {
                        debug!(%error, "cannot accept intercepted connections; will retry");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        };
        let acceptors = join_all((0..ACCEPT_CONCURRENCY).map(|_| accept_loop()));
        cancel.run_until_cancelled(join(acceptors, send_events(&runner, queued))).await;
        connections.close();
        connections.wait().await;
    })
}

/// Sends log events to the runner, which keeps the logs.
async fn send_events(runner: &RunnerHandle, mut queued: mpsc::Receiver<(SandboxId, EgressEvent)>) {
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, MAX_EVENTS_PER_BATCH).await > 0 {
        if let Err(error) = runner.record_egress(std::mem::take(&mut batch)).await {
            debug!(%error, "cannot record egress events");
        }
        if queued.len() < MAX_EVENTS_PER_BATCH {
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }
}

impl EgressProxy {
    async fn serve(self: Arc<Self>, Outgoing { incarnation, to, names, stream }: Outgoing) {
        let sandbox_id = incarnation.sandbox_id;
        let Ok(_permit) = self.permits(sandbox_id).try_acquire_owned() else {
            debug!(%sandbox_id, "too many connections through the egress proxy");
            return;
        };
        let rules = match incarnation.is_build() {
            true => self.builds.as_ref().and_then(|builds| builds.egress_rules(incarnation)),
            false => Some(self.policies.subscribe(sandbox_id)),
        };
        let Some(rules) = rules else { return };
        let guest = Arc::new(SandboxGuest { incarnation, rules, node: self.clone() });
        if let Err(error) = self.proxy.serve(guest, Destination { address: to, names }, stream).await {
            debug!(%sandbox_id, %to, %error, "outbound sandbox connection failed");
        }
    }

    fn permits(&self, sandbox_id: SandboxId) -> Arc<Semaphore> {
        let mut connections = self.connections.lock();
        if let Some(permits) = connections.get(&sandbox_id).and_then(Weak::upgrade) {
            return permits;
        }
        connections.retain(|_, permits| permits.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS_PER_SANDBOX));
        connections.insert(sandbox_id, Arc::downgrade(&permits));
        permits
    }
}

impl Guest for SandboxGuest {
    fn authority(&self) -> Option<Arc<SandboxAuthority>> {
        match self.incarnation.is_build() {
            true => None,
            false => self.node.secrets.authority(self.incarnation.sandbox_id),
        }
    }

    fn secrets(&self) -> Vec<Secret> {
        self.node.secrets.unseal(self.incarnation)
    }

    fn rules(&self) -> watch::Receiver<Arc<Ruleset>> {
        self.rules.clone()
    }

    fn record(&self, event: EgressEvent) {
        if let Err(error) = self.node.events.try_send((self.incarnation.sandbox_id, event)) {
            debug!(%error, "dropped an egress event");
        }
    }
}
