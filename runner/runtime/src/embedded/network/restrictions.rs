//! Reconciles the kernel's firewall sets with the desired egress policies, links and intercepted ports. The
//! resolver reads the desired state. Changes are serialized, and the sets are reread after any change that
//! may have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

use atoll_api::egress::Ruleset;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Link;
use parking_lot::RwLock;

use super::denied::Denied;
use super::elements::{self, Change, Element, Set};
use super::layout::Layout;
use super::ledger::Ledger;
use super::links::{Links, Pair};
use super::listing::Listing;
use super::policy_sets::{Networks, is_proxy_only, permits};
use super::{blocking, link, nft, rules};
use crate::runtime::RuntimeError;

/// This many changes always fit in one netlink message of about 100 KiB. Larger batches go through `nft`.
const NETLINK_BATCH_MAX: usize = 256;

pub(super) struct Restrictions {
    layout: Layout,
    denied: Denied,
    /// Desired policies. Unrestricted sandboxes have no entry.
    desired: RwLock<BTreeMap<Ipv4Addr, Restriction>>,
    links: RwLock<Links>,
    intercepted: RwLock<BTreeSet<Port>>,
    rules: tokio::sync::Mutex<Rules>,
}

#[derive(Debug, Clone)]
pub(super) enum Restriction {
    Known(Arc<Ruleset>),
    /// A previous process restricted the sandbox, and we have not received its policy yet. Allowed addresses
    /// stay allowed, but no names resolve.
    Unknown,
}

/// A sandbox, and one of its [`atoll_api::runner::RunnerEgress::intercepted_ports`].
type Port = (Ipv4Addr, u16);

/// The state applied to the kernel. Its mutex serializes changes.
#[derive(Default)]
struct Rules {
    ledger: Ledger,
    linked: BTreeSet<Pair>,
    intercepted: BTreeSet<Port>,
    /// Each sandbox's `Blocked` and `Logged` elements.
    policy_elements: BTreeMap<Ipv4Addr, BTreeSet<Element>>,
    /// Each sandbox's pinned addresses that have HTTP rules.
    proxy_only: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    log_group: Option<u16>,
    /// Whether `ledger` matches the kernel's sets. False before [`Restrictions::reload`] and while a change is
    /// unconfirmed.
    in_sync: bool,
}

impl Restrictions {
    pub(super) fn new(layout: Layout, denied: Denied) -> Restrictions {
        Restrictions {
            layout,
            denied,
            desired: RwLock::default(),
            links: RwLock::default(),
            intercepted: RwLock::default(),
            rules: tokio::sync::Mutex::default(),
        }
    }

    /// Loads the rules again, and brings the sets to the desired state.
    pub(super) async fn reload(&self, uplinks: &BTreeSet<String>) -> Result<(), RuntimeError> {
        let mut rules = self.rules.lock().await;
        rules.in_sync = false;
        let listing = Listing::read(&self.layout).await?;
        let reconciled = self.reconcile(&mut rules, &listing);
        let log = rules.log_group.map(|group| rules::log_script(&self.layout, group)).unwrap_or_default();
        let script = rules::script(&self.layout, &self.denied, uplinks, &listing)
            + &log
            + &elements::script(&self.layout, &reconciled);
        nft::apply(&script).await?;
        rules.in_sync = true;
        Ok(())
    }

    /// Sends the packets of sandboxes that keep an egress log to an NFLOG group.
    pub(super) async fn log_to(&self, group: u16) -> Result<(), RuntimeError> {
        let mut rules = self.rules.lock().await;
        nft::apply(&rules::log_script(&self.layout, group)).await?;
        rules.log_group = Some(group);
        Ok(())
    }

    /// Removes all rules, and forgets links and desired state.
    pub(super) async fn remove(&self) -> Result<(), RuntimeError> {
        let mut rules = self.rules.lock().await;
        rules.in_sync = false;
        rules.ledger = Ledger::default();
        *self.links.write() = Links::default();
        self.intercepted.write().clear();
        self.desired.write().clear();
        nft::apply(&rules::removal_script(&self.layout)).await
    }

    /// After a change that may have failed, brings the sets to the desired state.
    async fn resync(&self, rules: &mut Rules) -> Result<(), RuntimeError> {
        if rules.in_sync {
            return Ok(());
        }
        let listing = Listing::read(&self.layout).await?;
        let changes = self.reconcile(rules, &listing);
        if !has_ledger_sets(&listing) {
            return Err(RuntimeError::Host(
                "the sandbox firewall rules are not in place; they are restored automatically, so check the runner's \
                 log if this persists"
                    .into(),
            ));
        }
        rules.in_sync = true;
        self.apply(rules, changes).await
    }

    /// Returns the changes that bring the kernel's sets to the desired state.
    fn reconcile(&self, rules: &mut Rules, listing: &Listing) -> Vec<Change> {
        let mut changes = match has_ledger_sets(listing) {
            true => rules.ledger.adopt(listing, Instant::now()),
            false => rules.ledger.refill(),
        };
        // The other sets are rebuilt instead of adopted, since all running sandboxes are registered.
        rules.policy_elements.clear();
        rules.proxy_only.clear();
        rules.linked.clear();
        rules.intercepted.clear();
        changes.extend(rules.link(self.pairs()));
        changes.extend(rules.intercept(self.intercepted_ports()));
        let mut desired = self.desired.write();
        for address in rules.ledger.restricted() {
            desired.entry(address).or_insert(Restriction::Unknown);
        }
        for (address, restriction) in desired.iter() {
            if let Restriction::Known(allowed) = restriction {
                changes.extend(rules.restrict(*address, allowed));
            }
        }
        let rebuilt = [Set::Linked, Set::Intercepted, Set::Blocked, Set::ProxyOnly, Set::Logged];
        let outdated =
            rebuilt.into_iter().filter(|set| !listing.matches(&set.name(), &added_to(*set, &changes)));
        outdated.map(Change::Flush).chain(changes.iter().cloned()).collect()
    }

    /// Applies an egress policy. The resolver's view is updated first, so that it fails closed.
    pub(super) async fn restrict(
        &self,
        address: Ipv4Addr,
        allowed: Arc<Ruleset>,
    ) -> Result<(), RuntimeError> {
        let mut rules = self.rules.lock().await;
        self.set_restriction(address, Some(Restriction::Known(allowed.clone())));
        self.resync(&mut rules).await?;
        let changes = rules.restrict(address, &allowed);
        self.apply(&mut rules, changes).await
    }

    pub(super) async fn unrestrict(&self, address: Ipv4Addr) -> Result<(), RuntimeError> {
        let mut rules = self.rules.lock().await;
        self.resync(&mut rules).await?;
        let changes = rules.unrestrict(address);
        self.apply(&mut rules, changes).await?;
        self.set_restriction(address, None);
        Ok(())
    }

    /// Registers a running or starting sandbox. Its links take effect on the next [`Restrictions::connect`].
    pub(super) fn register(&self, address: Ipv4Addr, sandbox_id: SandboxId, link: Option<&Link>) {
        self.links.write().insert(address, sandbox_id, link);
    }

    /// Lets sandboxes that share a private network reach each other, and disconnects those that no longer do.
    pub(super) async fn connect(&self) -> Result<(), RuntimeError> {
        let mut rules = self.rules.lock().await;
        self.resync(&mut rules).await?;
        let changes = rules.link(self.pairs());
        self.apply(&mut rules, changes).await
    }

    /// Replaces the sandbox's intercepted ports. Takes effect on the next [`Restrictions::intercept`].
    pub(super) fn set_intercepted(&self, address: Ipv4Addr, ports: &[u16]) {
        let mut intercepted = self.intercepted.write();
        intercepted.retain(|(other, _)| *other != address);
        intercepted.extend(ports.iter().map(|port| (address, *port)));
    }

    pub(super) async fn intercept(&self) -> Result<(), RuntimeError> {
        let mut rules = self.rules.lock().await;
        let ports = self.intercepted_ports();
        if rules.in_sync && rules.intercepted == ports {
            return Ok(());
        }
        self.resync(&mut rules).await?;
        let changes = rules.intercept(ports);
        self.apply(&mut rules, changes).await
    }

    fn intercepted_ports(&self) -> BTreeSet<Port> {
        self.intercepted.read().clone()
    }

    /// Removes links and restrictions, so that the next sandbox at this address inherits none.
    pub(super) async fn forget(&self, address: Ipv4Addr) -> Result<(), RuntimeError> {
        self.set_intercepted(address, &[]);
        self.intercept().await?;
        self.links.write().remove(address);
        self.connect().await?;
        self.unrestrict(address).await
    }

    /// Resolves a sandbox name within the private network of `source`.
    pub(super) fn find_linked(&self, source: Ipv4Addr, name: &str) -> Option<Ipv4Addr> {
        self.links.read().find(source, name)
    }

    pub(super) fn sandbox_at(&self, address: Ipv4Addr) -> Option<SandboxId> {
        self.links.read().sandbox_at(address)
    }

    pub(super) async fn pinned_name(&self, sandbox: Ipv4Addr, address: Ipv4Addr) -> Option<String> {
        let rules = self.rules.lock().await;
        rules.ledger.pins(sandbox).find(|(to, _)| *to == address).map(|(_, name)| name.to_owned())
    }

    fn pairs(&self) -> BTreeSet<Pair> {
        self.links.read().pairs()
    }

    /// Allows the sandbox to reach the addresses that `name` resolved to. Fails if the name is no longer
    /// allowed.
    pub(super) async fn pin(
        &self,
        sandbox: Ipv4Addr,
        name: &str,
        targets: &[Ipv4Addr],
    ) -> Result<(), RuntimeError> {
        let mut rules = self.rules.lock().await;
        self.resync(&mut rules).await?;
        let ruleset = match self.restriction_for(sandbox) {
            Some(Restriction::Known(ruleset)) if targets.iter().all(|to| permits(&ruleset, name, *to)) => {
                ruleset
            }
            // The sandbox is unrestricted.
            None => return Ok(()),
            Some(_) => return Err(RuntimeError::Spec("the name is not allowed any more".into())),
        };
        let now = Instant::now();
        let fresh: Vec<Ipv4Addr> =
            targets.iter().copied().filter(|to| !rules.ledger.is_pinned(sandbox, name, *to, now)).collect();
        let changes = rules.ledger.pin(sandbox, name, &fresh, now);
        let mut changes =
            changes.ok_or_else(|| RuntimeError::Spec("the sandbox has too many pinned addresses".into()))?;
        if !changes.is_empty() && ruleset.has_http_rules() {
            changes.extend(rules.update_proxy_only(sandbox, &ruleset));
        }
        self.apply(&mut rules, changes).await
    }

    async fn apply(&self, rules: &mut Rules, changes: Vec<Change>) -> Result<(), RuntimeError> {
        if changes.is_empty() {
            return Ok(());
        }
        // Stays false if this future is dropped before the change is confirmed.
        rules.in_sync = false;
        let layout = self.layout;
        match changes.len() <= NETLINK_BATCH_MAX {
            true => {
                blocking(move || {
                    link::step("change a sandbox's network policy", elements::apply(&layout, &changes))
                })
                .await?;
            }
            false => nft::apply(&elements::script(&layout, &changes)).await?,
        }
        rules.in_sync = true;
        Ok(())
    }

    pub(super) fn restriction_for(&self, sandbox: Ipv4Addr) -> Option<Restriction> {
        self.desired.read().get(&sandbox).cloned()
    }

    /// Sets the desired policy without changing the kernel's sets.
    pub(super) fn set_restriction(&self, address: Ipv4Addr, restriction: Option<Restriction>) {
        let mut desired = self.desired.write();
        match restriction {
            Some(restriction) => drop(desired.insert(address, restriction)),
            None => drop(desired.remove(&address)),
        }
    }
}

impl Rules {
    fn restrict(&mut self, address: Ipv4Addr, ruleset: &Ruleset) -> Vec<Change> {
        let Networks { allowed, blocked } = Networks::of(ruleset);
        let mut changes = self.ledger.restrict(address, &allowed, |name, to| permits(ruleset, name, to));
        let blocked = blocked.into_iter().map(|network| Element::Blocked(address, network));
        let elements = blocked.chain(ruleset.logs().then_some(Element::Logged(address))).collect();
        changes.extend(diff_and_replace(self.policy_elements.entry(address).or_default(), elements, |it| it));
        changes.extend(self.update_proxy_only(address, ruleset));
        changes
    }

    fn unrestrict(&mut self, address: Ipv4Addr) -> Vec<Change> {
        let mut changes = self.ledger.unrestrict(address);
        changes.extend(self.policy_elements.remove(&address).into_iter().flatten().map(Change::Delete));
        let proxy_only = self.proxy_only.remove(&address).into_iter().flatten();
        changes.extend(proxy_only.map(|to| Change::Delete(Element::ProxyOnly(address, to))));
        changes
    }

    fn update_proxy_only(&mut self, address: Ipv4Addr, ruleset: &Ruleset) -> Vec<Change> {
        let pins = self.ledger.pins(address).filter(|(to, name)| is_proxy_only(ruleset, name, *to));
        let desired = pins.map(|(to, _)| to).collect();
        diff_and_replace(self.proxy_only.entry(address).or_default(), desired, |to| {
            Element::ProxyOnly(address, to)
        })
    }

    fn link(&mut self, pairs: BTreeSet<Pair>) -> Vec<Change> {
        diff_and_replace(&mut self.linked, pairs, |(from, to)| Element::Linked(from, to))
    }

    fn intercept(&mut self, ports: BTreeSet<Port>) -> Vec<Change> {
        diff_and_replace(&mut self.intercepted, ports, |(from, port)| Element::Intercepted(from, port))
    }
}

fn diff_and_replace<T: Clone + Ord>(
    current: &mut BTreeSet<T>,
    desired: BTreeSet<T>,
    element: impl Fn(T) -> Element,
) -> Vec<Change> {
    let removed = current.difference(&desired).map(|item| Change::Delete(element(item.clone())));
    let added = desired.difference(current).map(|item| Change::Add(element(item.clone())));
    let changes = removed.chain(added).collect();
    *current = desired;
    changes
}

fn has_ledger_sets(listing: &Listing) -> bool {
    [Set::Restricted, Set::Allowed, Set::Pinned].iter().all(|set| listing.has_set(&set.name()))
}

fn added_to(set: Set, changes: &[Change]) -> Vec<String> {
    let added = changes.iter().filter_map(|change| match change {
        Change::Add(element) if element.set() == set => Some(element.to_string()),
        _ => None,
    });
    added.collect()
}
