//! Keeps egress logs in memory. Events come from the resolver, the firewall and the node's proxy.
//!
//! Nothing is allocated for a sandbox without a policy, and the firewall logs nothing until a policy asks for it.

mod history;
mod nflog;

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use atoll_api::egress::{Action, Decision, EgressEvent, EgressLog, Protocol, Reason, Ruleset, Verdict};
use atoll_api::ids::SandboxId;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use self::history::History;
use self::nflog::{Nflog, Packet};
use super::restrictions::{Restriction, Restrictions};
use crate::runtime::RuntimeError;

/// The reason for a denial that no egress rule explains.
pub(super) const ISOLATION: Decision<'static> = Decision::platform_denial("network isolation or limit");

pub(super) struct Monitor {
    restrictions: Arc<Restrictions>,
    histories: Mutex<HashMap<SandboxId, Arc<Mutex<History>>>>,
    /// The NFLOG socket and the task that reads it.
    collector: OnceCell<(Arc<Nflog>, JoinSet<()>)>,
}

/// Records the events of one sandbox, even if its address is reassigned meanwhile.
pub(super) struct Recorder {
    pub(super) rules: Arc<Ruleset>,
    history: Arc<Mutex<History>>,
}

impl Monitor {
    pub(super) fn new(restrictions: Arc<Restrictions>) -> Monitor {
        Monitor { restrictions, histories: Mutex::default(), collector: OnceCell::new() }
    }

    /// Starts collecting the firewall's events. Idempotent.
    pub(super) async fn start(self: &Arc<Self>) -> Result<(), RuntimeError> {
        let start = || async {
            let nflog = Arc::new(Nflog::bind().map_err(|error| {
                RuntimeError::Host(format!(
                    "cannot keep an egress log: {error}; load the kernel modules nfnetlink_log, nft_log and nft_limit"
                ))
            })?);
            self.restrictions.log_to(nflog.group).await?;
            let (monitor, socket, mut task) = (Arc::downgrade(self), nflog.clone(), JoinSet::new());
            let handle = move |packet| {
                if let Some(monitor) = monitor.upgrade() {
                    monitor.record_packet(packet);
                }
            };
            task.spawn(async move { socket.run(handle).await });
            Ok((nflog, task))
        };
        self.collector.get_or_try_init(start).await.map(drop)
    }

    /// Records pending firewall events. Call this before an address changes its sandbox or its rules.
    pub(super) fn flush(&self) {
        if let Some((nflog, _)) = self.collector.get() {
            nflog.drain(|packet| self.record_packet(packet));
        }
    }

    /// Returns `None` unless the sandbox keeps a log or the proxy needs its DNS answers.
    pub(super) fn recorder(&self, sandbox: Ipv4Addr) -> Option<Recorder> {
        let Restriction::Known(rules) = self.restrictions.restriction_for(sandbox)? else { return None };
        if !rules.logs() && !rules.restricts() && !rules.needs_interception() {
            return None;
        }
        let mut histories = self.histories.lock();
        let history = histories.entry(self.restrictions.sandbox_at(sandbox)?).or_default().clone();
        Some(Recorder { rules, history })
    }

    /// Appends an event from the proxy. Accepting the connection has already created the history.
    pub(super) fn append(&self, sandbox_id: SandboxId, event: EgressEvent) {
        if let Some(history) = self.histories.lock().get(&sandbox_id) {
            history.lock().record(event, now_us());
        }
    }

    pub(super) fn read(&self, sandbox_id: SandboxId, after_us: u64) -> EgressLog {
        self.flush();
        let history = self.histories.lock().get(&sandbox_id).cloned();
        history.map(|history| history.lock().read(after_us)).unwrap_or_default()
    }

    pub(super) fn remove(&self, sandbox_id: SandboxId) {
        // A pending event would create the history again.
        self.flush();
        self.histories.lock().remove(&sandbox_id);
    }

    fn record_packet(&self, Packet { action, protocol, from, to, port }: Packet) {
        let Some(recorder) = self.recorder(from) else { return };
        let host = recorder.history.lock().names(to).next().cloned();
        // The kernel reports only the outcome, so the rules are evaluated again to find the reason.
        let decision = recorder.rules.connection(host.as_deref(), to);
        let decision = match (action, decision.verdict) {
            (Action::Deny, Verdict::Allow) => ISOLATION,
            (Action::Deny, Verdict::Inspect) => Decision::NOT_HTTP,
            (Action::Allow, Verdict::Deny) => Decision {
                verdict: Verdict::Allow,
                reason: Reason::Other("address allowed earlier"),
                ..decision
            },
            _ => decision,
        };
        recorder.record(EgressEvent {
            host,
            address: Some(to),
            port,
            ..EgressEvent::new(protocol, &decision)
        });
    }
}

impl Recorder {
    pub(super) fn record_lookup(&self, name: &str, addresses: &[Ipv4Addr], decision: &Decision<'_>) {
        if decision.verdict != Verdict::Deny {
            let mut history = self.history.lock();
            addresses.iter().for_each(|address| history.add_answer(name, *address));
        }
        let (host, address) = (Some(name.to_owned()), addresses.first().copied());
        self.record(EgressEvent { host, address, ..EgressEvent::new(Protocol::Dns, decision) });
    }

    pub(super) fn names(&self, address: Ipv4Addr) -> Vec<String> {
        self.history.lock().names(address).cloned().collect()
    }

    fn record(&self, event: EgressEvent) {
        if self.rules.logs() {
            self.history.lock().record(event, now_us());
        }
    }
}

fn now_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_micros() as u64)
}
