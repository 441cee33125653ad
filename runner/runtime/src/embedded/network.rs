//! Sandbox networking: a veth pair per sandbox, outbound masquerading, and firewall rules that isolate
//! sandboxes from the host, its neighbours and each other.
//!
//! ```text
//!   sandbox eth0 10.88.0.2 ──veth── atl<node><slot> ┐
//!   sandbox eth0 10.88.0.3 ──veth── atl<node><slot> ┼─ host routes ─ rules ─ masquerade ─▶ uplink
//!                    atl<node> 10.88.0.1: resolver  ┘
//! ```
//!
//! The caller assigns each sandbox a slot, numbered from 0 (see [`Layout`]). All names derive from the node
//! ID, so a new process can recover them after a crash.
//!
//! Call [`Network::set_egress`] before a sandbox runs, because egress is unrestricted until then. Linked
//! sandboxes can also reach each other by ID and name, which the resolver learns from [`Network::register`].

mod anchor;
mod bandwidth;
mod carrier;
mod check;
mod conntrack;
mod denied;
mod elements;
mod guard;
mod inside;
mod interception;
mod iptables;
mod layout;
mod ledger;
pub mod link;
mod links;
mod listing;
mod monitor;
mod netlink;
mod nft;
mod policy_sets;
mod relay_reset;
mod relay_veth;
mod resolver;
mod restrictions;
mod route_watcher;
mod rules;
mod table_watcher;

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use atoll_api::egress::{EgressEvent, EgressLog, Ruleset};
use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::runner::RunnerEgress;
use atoll_api::sandbox::Link;
use ipnet::Ipv4Net;
use parking_lot::RwLock;
use tokio::net::TcpStream;

use self::interception::{Intercepted, Interception};
use self::link::{Lease, LinkError};
use self::monitor::Monitor;
use self::resolver::{Resolver, nameservers};
use self::restrictions::{Restriction, Restrictions};
use crate::runtime::{Finding, RuntimeError};

pub use denied::Denied;
pub use layout::{Layout, LayoutError};

#[derive(Debug, Clone)]
pub struct NetworkConfig {
    pub node_id: NodeId,
    /// The sandboxes' addresses, with a prefix of 8 to 24 bits. No other network of the host may overlap them,
    /// including those of other nodes on the same host.
    pub range: Ipv4Net,
    /// Upstream servers of the node's own resolver, which the sandboxes use. Empty: the nameservers of the host.
    pub nameservers: Vec<SocketAddr>,
    pub denied: Denied,
    /// The rate at which a sandbox may send, and at which it may receive.
    pub bytes_per_s: Option<NonZeroU64>,
    /// Whether to enable IP forwarding on the host. Without it, sandboxes reach only the resolver.
    pub enables_forwarding: bool,
}

impl NetworkConfig {
    pub fn new(node_id: NodeId) -> NetworkConfig {
        NetworkConfig {
            node_id,
            range: default_range(),
            nameservers: Vec::new(),
            denied: Denied::default(),
            bytes_per_s: None,
            enables_forwarding: true,
        }
    }
}

/// 10.88.0.0/16: 65,533 slots.
pub fn default_range() -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(10, 88, 0, 0), 16)
}

pub struct Network {
    layout: Layout,
    bytes_per_s: Option<NonZeroU64>,
    enables_forwarding: bool,
    /// If empty, the host's nameservers are used.
    configured_nameservers: Vec<SocketAddr>,
    nameservers: Arc<RwLock<Vec<SocketAddr>>>,
    restrictions: Arc<Restrictions>,
    monitor: Arc<Monitor>,
    resolver: tokio::sync::Mutex<Option<Resolver>>,
    interception: Interception,
}

impl Network {
    /// Validates the configuration without modifying the host.
    pub fn new(config: NetworkConfig) -> Result<Network, RuntimeError> {
        let layout = Layout::new(config.node_id, config.range)
            .map_err(|error| RuntimeError::Host(error.to_string()))?;
        let restrictions = Arc::new(Restrictions::new(layout, config.denied));
        Ok(Network {
            layout,
            bytes_per_s: config.bytes_per_s,
            enables_forwarding: config.enables_forwarding,
            nameservers: Arc::new(RwLock::new(config.nameservers.clone())),
            configured_nameservers: config.nameservers,
            monitor: Arc::new(Monitor::new(restrictions.clone())),
            restrictions,
            resolver: tokio::sync::Mutex::default(),
            interception: Interception::new(&layout),
        })
    }

    /// Returns the layout, which another process needs to call [`link::attach`].
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Creates or adopts the shared network resources, preserving existing restrictions. Call this first, and
    /// then periodically to restore rules that were flushed externally.
    pub async fn prepare(&self) -> Result<(), RuntimeError> {
        let Network { layout, bytes_per_s, enables_forwarding, .. } = *self;
        let routes = blocking(move || {
            let routes = link::step("list the host's routes", anchor::routes())?;
            if let Some(route) = anchor::overlapping(&layout, &routes) {
                return Ok(Err(overlap_error(&layout, route)));
            }
            anchor::ensure(&layout)?;
            if enables_forwarding {
                anchor::enable_forwarding()?;
            }
            bytes_per_s.map_or(Ok(()), |bytes_per_s| bandwidth::probe(&layout, bytes_per_s))?;
            Ok(Ok(routes))
        });
        let routes = routes.await??;
        self.restrictions.reload(&anchor::uplinks(&routes)).await?;
        blocking(move || link::step("add the sandboxes' XFRM policies", guard::ensure(&layout))).await?;
        iptables::ensure(&layout).await?;
        self.interception.ensure().await;
        self.ensure_resolver().await
    }

    /// Runs [`Network::prepare`] whenever an uplink route is added or removed. Returns only if routes cannot
    /// be watched.
    pub async fn watch_routes(&self) {
        let routes = match route_watcher::RouteWatcher::watch() {
            Ok(routes) => routes,
            Err(error) => {
                tracing::warn!(%error, "cannot watch the host's routes; changes will be noticed late");
                return;
            }
        };
        while routes.changed().await.is_ok() {
            if let Err(error) = self.prepare().await {
                tracing::warn!(%error, "cannot update the sandbox network after a host change");
            }
        }
    }

    /// Runs [`Network::prepare`] whenever the node's nftables table is deleted. Returns only if the table cannot be
    /// watched. Cancel this before [`Network::teardown`].
    pub async fn watch_table(&self) {
        let error = match table_watcher::TableWatcher::watch(&self.layout) {
            Ok(mut table) => loop {
                if let Err(error) = table.deleted().await {
                    break error;
                }
                // A teardown removes the node's route before its table, and must not be undone.
                let layout = self.layout;
                let ranges =
                    blocking(move || link::step("list the host's routes", guard::ranges(&layout))).await;
                if ranges.is_ok_and(|ranges| ranges.is_empty()) {
                    continue;
                }
                match self.prepare().await {
                    Ok(()) => tracing::info!("restored the firewall rules that another program deleted"),
                    Err(error) => tracing::warn!(%error, "cannot restore the deleted firewall rules"),
                }
            },
            Err(error) => error,
        };
        tracing::warn!(%error, "cannot watch nftables; deleted rules will be restored late");
    }

    async fn ensure_resolver(&self) -> Result<(), RuntimeError> {
        if self.configured_nameservers.is_empty() {
            let found = nameservers::from_host();
            *self.nameservers.write() = found;
        }
        let mut resolver = self.resolver.lock().await;
        if !resolver.as_ref().is_some_and(Resolver::is_running) {
            let gateway = self.layout.gateway();
            let started = Resolver::start(
                gateway,
                self.nameservers.clone(),
                self.restrictions.clone(),
                self.monitor.clone(),
            );
            let started = started.await.map_err(|error| {
                RuntimeError::Host(format!(
                    "cannot serve DNS for sandboxes on {gateway} port 53: {error}; configure any other nameserver on this \
                     host to exclude that address"
                ))
            });
            *resolver = Some(started?);
        }
        Ok(())
    }

    /// The content of `/etc/resolv.conf` in a sandbox.
    pub fn resolv_conf(&self) -> String {
        format!("nameserver {}\n", self.layout.gateway())
    }

    /// Connects a new network namespace, and limits its bandwidth.
    pub async fn attach(&self, slot: u16, netns: OwnedFd) -> Result<Lease, RuntimeError> {
        let (layout, bytes_per_s) = (self.layout, self.bytes_per_s);
        on_dedicated_thread(move || {
            let lease = link::attach(&layout, slot, netns.as_fd())?;
            if let Some(bytes_per_s) = bytes_per_s {
                bandwidth::limit(&layout, slot, netns.as_fd(), bytes_per_s)?;
            }
            Ok(lease)
        })
        .await
    }

    /// Adds the relay veth pair to an attached sandbox that will use gVisor's network stack. Blocking.
    pub(super) fn add_relay_veth(&self, netns: BorrowedFd<'_>) -> Result<(), RuntimeError> {
        // As in `on_dedicated_thread`, the thread that enters the namespace is not reused.
        std::thread::scope(|scope| {
            let create = move || inside::with_netns(netns, relay_veth::create);
            let thread = std::thread::Builder::new().name("attach".into()).spawn_scoped(scope, create);
            let thread =
                thread.map_err(|error| RuntimeError::Host(format!("cannot start a thread: {error}")))?;
            let created = thread
                .join()
                .map_err(|_| RuntimeError::Host("attaching a sandbox was interrupted".into()))?;
            created.map_err(host_error)
        })
    }

    /// Gives the kernel the address that gVisor's network stack took over, so that [`Network::check_dns`] works.
    /// Only for a test sandbox, because both stacks then receive each packet.
    pub(super) async fn reclaim_address(&self, slot: u16, netns: OwnedFd) -> Result<(), RuntimeError> {
        let (layout, address) = (self.layout, self.address(slot)?);
        on_dedicated_thread(move || inside::configure(&layout, address, netns.as_fd())).await
    }

    /// Resets the connections to the relay of a sandbox that has exited.
    pub(super) async fn reset_relay(&self, netns: OwnedFd) -> Result<(), RuntimeError> {
        on_dedicated_thread(move || inside::with_netns(netns.as_fd(), relay_reset::reset_all)).await
    }

    /// Frees the slot by removing its veth pair, tracked connections, links and restrictions. Idempotent.
    pub async fn detach(&self, slot: u16) -> Result<(), RuntimeError> {
        let layout = self.layout;
        blocking(move || link::detach(&layout, slot)).await?;
        let address = self.address(slot)?;
        let cleared =
            blocking(move || link::step("clear conntrack entries", conntrack::clear(&layout, address)));
        if let Err(error) = cleared.await {
            tracing::warn!(%error, %address, "the next sandbox at this address inherits tracked connections");
        }
        self.monitor.flush();
        self.restrictions.forget(address).await
    }

    /// Registers the slot's sandbox for [`Network::connect`].
    ///
    /// Adopted sandboxes must be registered before [`Network::prepare`]. Otherwise it would disconnect linked
    /// sandboxes and let intercepted traffic bypass the node; see [`Network::expect_interception`].
    pub fn register(
        &self,
        slot: u16,
        sandbox_id: SandboxId,
        link: Option<&Link>,
    ) -> Result<(), RuntimeError> {
        self.restrictions.register(self.address(slot)?, sandbox_id, link);
        Ok(())
    }

    /// Lets linked sandboxes reach each other. Call it before a linked sandbox runs.
    pub async fn connect(&self) -> Result<(), RuntimeError> {
        self.restrictions.connect().await
    }

    /// Restores the policy and intercepted ports that a previous process received through [`Network::set_egress`].
    pub fn expect_interception(&self, slot: u16, egress: &RunnerEgress) -> Result<(), RuntimeError> {
        let address = self.address(slot)?;
        self.restrictions.set_intercepted(address, egress.intercepted_ports());
        let rules = ruleset(egress)?;
        // The table may be gone, and must not return without the sandbox's restrictions.
        if !rules.is_empty() {
            self.restrictions.set_restriction(address, Some(Restriction::Known(rules)));
        }
        Ok(())
    }

    /// Waits for the next intercepted connection and returns it with its source slot and original
    /// destination.
    pub async fn accept_intercepted(&self) -> Result<(u16, SocketAddrV4, TcpStream), RuntimeError> {
        loop {
            let Intercepted { from, to, stream } = self.interception.accept().await?;
            if let Some(slot) = self.layout.slot(from) {
                return Ok((slot, to, stream));
            }
        }
    }

    /// Replaces the sandbox's egress policy for both new and existing connections. Call this before a
    /// restricted sandbox runs, and again when adopting it. Returns `Spec` if `egress` is malformed.
    pub async fn set_egress(&self, slot: u16, egress: &RunnerEgress) -> Result<(), RuntimeError> {
        let rules = ruleset(egress)?;
        if rules.logs() {
            self.monitor.start().await?;
        }
        self.monitor.flush();
        let address = self.address(slot)?;
        self.restrictions.set_intercepted(address, egress.intercepted_ports());
        self.restrictions.intercept().await?;
        match rules.is_empty() {
            true => self.restrictions.unrestrict(address).await,
            false => self.restrictions.restrict(address, rules).await,
        }
    }

    /// Returns the names that the sandbox resolved to `address`, newest first. Empty if its policy needs no names.
    pub async fn resolved_names(&self, slot: u16, address: Ipv4Addr) -> Vec<String> {
        let Some(sandbox) = self.layout.address(slot) else { return Vec::new() };
        match self.monitor.recorder(sandbox).map(|recorder| recorder.names(address)) {
            // Pins outlive the recorded answers, for example across a restart.
            Some(names) if names.is_empty() => {
                Vec::from_iter(self.restrictions.pinned_name(sandbox, address).await)
            }
            names => names.unwrap_or_default(),
        }
    }

    /// Returns the sandbox's egress events after the given time.
    pub fn egress_log(&self, sandbox_id: SandboxId, after_us: u64) -> EgressLog {
        self.monitor.read(sandbox_id, after_us)
    }

    pub(super) fn record_egress(&self, sandbox_id: SandboxId, event: EgressEvent) {
        self.monitor.append(sandbox_id, event);
    }

    pub(super) fn remove_egress_log(&self, sandbox_id: SandboxId) {
        self.monitor.remove(sandbox_id);
    }

    /// Reports network problems for the operator, without modifying the host.
    pub async fn check(&self) -> Result<Vec<Finding>, RuntimeError> {
        check::check(self.layout, &self.configured_nameservers).await
    }

    /// Resolves a registered sandbox's ID from its own network namespace. The resolver answers that query itself.
    pub(super) async fn check_dns(&self, netns: OwnedFd, sandbox_id: SandboxId) -> Result<(), RuntimeError> {
        let gateway = self.layout.gateway();
        let looked_up = on_dedicated_thread(move || {
            inside::with_netns(netns.as_fd(), || Ok(check::dns::look_up(gateway, &sandbox_id.to_string())))
        });
        looked_up.await?.map_err(|error| {
            RuntimeError::Host(format!(
                "the sandbox cannot resolve names at {gateway}: {error}; allow traffic from and to the devices \
                 {}* in the host's firewall",
                layout::DEVICE_PREFIX
            ))
        })
    }

    /// Removes everything that is named after the node: veth pairs, rules, devices.
    pub async fn teardown(&self) -> Result<(), RuntimeError> {
        let layout = self.layout;
        *self.resolver.lock().await = None;
        self.interception.stop();
        let anchor = blocking(move || {
            let ranges = link::step("list the host's routes", guard::ranges(&layout))?;
            anchor::remove(&layout)?;
            link::step("remove the sandboxes' XFRM policies", ranges.into_iter().try_for_each(guard::remove))
        })
        .await;
        let restrictions = self.restrictions.remove().await;
        anchor.and(restrictions).and(iptables::remove(&layout).await)
    }

    fn address(&self, slot: u16) -> Result<Ipv4Addr, RuntimeError> {
        let layout = &self.layout;
        let address = layout.address(slot).ok_or_else(|| LinkError::NoSuchSlot(layout.range(), slot));
        address.map_err(host_error)
    }
}

fn ruleset(egress: &RunnerEgress) -> Result<Arc<Ruleset>, RuntimeError> {
    Ruleset::new(egress).map(Arc::new).map_err(|error| RuntimeError::Spec(error.to_string()))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, LinkError> + Send + 'static,
) -> Result<T, RuntimeError> {
    let result = tokio::task::spawn_blocking(work).await;
    result
        .map_err(|error| RuntimeError::Host(format!("setting up the network was interrupted: {error}")))?
        .map_err(host_error)
}

/// Runs `work` on a throwaway thread, which must not be reused if it gets stuck in a sandbox's namespace.
async fn on_dedicated_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, link::LinkError> + Send + 'static,
) -> Result<T, RuntimeError> {
    let (sender, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("attach".into())
        .spawn(move || drop(sender.send(work())))
        .map_err(|error| RuntimeError::Host(format!("cannot start a thread: {error}")))?;
    result
        .await
        .map_err(|_| RuntimeError::Host("attaching a sandbox was interrupted".into()))?
        .map_err(host_error)
}

fn host_error(error: LinkError) -> RuntimeError {
    RuntimeError::Host(format!(
        "{error}; sandboxes' networks need root and a kernel with veth and bridge devices"
    ))
}

fn overlap_error(layout: &Layout, route: &anchor::Route) -> RuntimeError {
    RuntimeError::Host(format!(
        "the sandboxes' network range {} overlaps {} on {}: give the node another range. If the device belongs to a previous \
         node, run `atoll node reset` with that node's configuration",
        layout.range(),
        route.to,
        route.device
    ))
}
