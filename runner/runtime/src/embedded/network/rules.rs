//! Generates the nftables script for a node's sandboxes. Per-sandbox policies live in sets (see
//! [`super::ledger`]), so policy changes and rule reloads do not affect each other.
//!
//! Established connections are not exempt: every packet is checked in both directions, so revoking access
//! takes effect immediately. `raw` runs before NAT, so ports that Docker publishes for other containers are
//! blocked too.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use atoll_api::egress::{Action, HTTP_PORTS};
use atoll_api::public_address::METADATA_ADDRESSES;
use ipnet::Ipv4Net;

use super::denied::Denied;
use super::elements::Set;
use super::guard::MARK;
use super::interception;
use super::layout::{DEVICE_PREFIX, Layout};
use super::listing::Listing;

/// How long a resolved address stays allowed after the last DNS response or the last packet to it. DNS TTLs
/// are shorter (see [`super::resolver`]).
pub(super) const PIN_TTL_S: u32 = 3600;
const PINS_MAX: u32 = 1 << 18;
/// Maximum conntrack entries per sandbox. Entries linger for up to two minutes after a connection closes. The
/// host's table (`nf_conntrack_max`, often 262144) is shared, and all new connections fail when it is full.
pub(super) const FLOWS_MAX: u32 = 8192;
/// Limits each sandbox's logged packets, for allowed and denied ones separately.
const LOG_RATE: &str = "100/second burst 500 packets";
/// Never a valid destination beyond the gateway: this host, loopback, link-local with the clouds' metadata services,
/// multicast, reserved and broadcast.
const BOGONS: &str = "0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 224.0.0.0/4, 240.0.0.0/4";
/// QUIC versions 1 and 2, the IETF's drafts, and Google's and Meta's versions.
const QUIC_VERSIONS: [&str; 5] =
    ["0x00000001", "0x6b3343cf", "0xff000000-0xff0000ff", "0x51303030-0x54303939", "0xfaceb000-0xfaceb0ff"];

/// Returns a script that creates or refreshes the table, preserving the elements of per-sandbox sets.
/// `uplinks` are the devices that lead off this host.
pub(super) fn script(
    layout: &Layout,
    denied: &Denied,
    uplinks: &BTreeSet<String>,
    listing: &Listing,
) -> String {
    let table = layout.table();
    let (our_devices, gateway, range) =
        (format!("\"{}*\"", layout.anchor()), layout.gateway(), layout.range());
    let [restricted, allowed, pinned, linked, intercepted] =
        [Set::Restricted, Set::Allowed, Set::Pinned, Set::Linked, Set::Intercepted]
            .map(|set| format!("@{}", set.name()));
    // A set with a single key uses `typeof`. With `type`, nft 1.1.2 and later store a description of the key that
    // crashes older versions in the same network namespace, such as the host's or kube-proxy's.
    let mut script = format!(
        "add table inet {table}\n\
         add set inet {table} {} {{ typeof ip saddr; }}\n\
         add set inet {table} {} {{ type ipv4_addr . ipv4_addr; flags interval; }}\n\
         add set inet {table} {} {{ type ipv4_addr . ipv4_addr; size {PINS_MAX}; flags dynamic,timeout; timeout {PIN_TTL_S}s; }}\n\
         add set inet {table} {} {{ type ipv4_addr . ipv4_addr; }}\n\
         add set inet {table} {} {{ type ipv4_addr . inet_service; }}\n\
         add set inet {table} flows {{ typeof ip saddr; size 65535; flags dynamic; }}\n\
         add set inet {table} denied {{ typeof ip daddr; flags interval; }}\n\
         add set inet {table} mesh_ports {{ typeof udp dport; }}\n\
         add set inet {table} uplinks {{ typeof meta oifname; }}\n",
        Set::Restricted.name(),
        Set::Allowed.name(),
        Set::Pinned.name(),
        Set::Linked.name(),
        Set::Intercepted.name(),
    );
    let [blocked, proxy_only, logged] = [
        (Set::Blocked, "type ipv4_addr . ipv4_addr; flags interval"),
        (Set::ProxyOnly, "type ipv4_addr . ipv4_addr"),
        (Set::Logged, "typeof ip saddr"),
    ]
    .map(|(set, definition)| {
        let _ = writeln!(script, "add set inet {table} {} {{ {definition}; }}", set.name());
        format!("@{}", set.name())
    });
    let mut elements = |set: &str, elements: Vec<String>| {
        if listing.matches(set, &elements) {
            return;
        }
        let _ = writeln!(script, "flush set inet {table} {set}");
        if !elements.is_empty() {
            let _ = writeln!(script, "add element inet {table} {set} {{ {} }}", elements.join(", "));
        }
    };
    elements("uplinks", quoted(uplinks));
    elements("denied", denied.effective(range).iter().map(Ipv4Net::to_string).collect());
    elements("mesh_ports", denied.mesh_ports.iter().map(u16::to_string).collect());
    let metadata = METADATA_ADDRESSES.map(|address| address.to_string()).join(", ");

    let mut chain = |name: &str, hook: &str, rules: &[String]| {
        let _ = writeln!(script, "add chain inet {table} {name} {hook}\nflush chain inet {table} {name}");
        for rule in rules {
            let _ = writeln!(script, "add rule inet {table} {name} {rule}");
        }
    };
    // Filled by `log_script`.
    chain("log_allow", "", &[]);
    chain("log_deny", "", &[]);
    // Rejected at once, so that clients do not wait for a timeout.
    chain(
        "refuse",
        "",
        &strings(&[
            &format!("ip saddr {logged} jump log_deny"),
            "meta l4proto tcp reject with tcp reset",
            "meta nfproto ipv4 reject with icmp type admin-prohibited",
            "drop",
        ]),
    );
    chain(
        "limited",
        "",
        &[
            format!("ip saddr . ip daddr {allowed} ip saddr . ip daddr != {blocked} accept"),
            format!(
                "ct state established ip saddr . ip daddr {pinned} update {pinned} {{ ip saddr . ip daddr timeout {PIN_TTL_S}s }} accept"
            ),
            format!("ip saddr . ip daddr {pinned} accept"),
            "goto refuse".into(),
        ],
    );
    chain(
        "limited_replies",
        "",
        &[
            format!("ip daddr . ip saddr {proxy_only} drop"),
            format!("ip daddr . ip saddr {allowed} ip daddr . ip saddr != {blocked} accept"),
            format!("meta l4proto != tcp ip daddr . ip saddr {pinned} accept"),
            // Allow ICMP errors from intermediate routers.
            "ct state related icmp type { destination-unreachable, time-exceeded } accept".into(),
            "drop".into(),
        ],
    );
    // These rules use no set, whose key description could crash an older `nft`.
    chain("refuse_quic", "", &QUIC_VERSIONS.map(|version| format!("@th,72,32 {version} goto refuse")));
    chain(
        "limited_direct",
        "",
        &[
            format!("ip saddr . ip daddr {proxy_only} goto refuse"),
            format!("ip saddr . ip daddr {allowed} ip saddr . ip daddr != {blocked} accept"),
            // Only pinned addresses remain, at which these protocols could select another site.
            "meta l4proto tcp goto refuse".into(),
            // The first bit of a QUIC packet marks a long header, which has the version.
            "meta l4proto udp @th,64,1 1 jump refuse_quic".into(),
            "goto limited".into(),
        ],
    );
    let flow_limit = format!("ct state new add @flows {{ ip saddr ct count over {FLOWS_MAX} }} goto refuse");
    chain("to_linked", "", &[flow_limit.clone(), "accept".into()]);
    chain(
        "from_sandbox",
        "",
        &[
            // Linked sandboxes can reach each other regardless of their egress policies. This covers both
            // directions.
            format!("ip saddr . ip daddr {linked} goto to_linked"),
            // Sandboxes of this node, and of any other node on this host, whichever runtime runs them.
            format!("oifname \"{DEVICE_PREFIX}*\" goto refuse"),
            "udp dport @mesh_ports goto refuse".into(),
            // Unrelated containers and virtual machines on this host.
            "oifname != @uplinks meta oifkind { \"bridge\", \"veth\", \"dummy\" } goto refuse".into(),
            "tcp flags syn tcp option maxseg size set rt mtu".into(),
            flow_limit,
            format!("ip saddr {restricted} goto limited_direct"),
            "accept".into(),
        ],
    );
    chain(
        "to_sandbox",
        "",
        &[
            "ct state != { established, related } drop".into(),
            format!("ip daddr {restricted} goto limited_replies"),
            "accept".into(),
        ],
    );
    chain(
        "entry",
        "{ type filter hook prerouting priority raw; policy accept; }",
        &[
            format!("iifname != {our_devices} accept"),
            "meta nfproto != ipv4 drop".into(),
            // Reverse path check: drop packets with a spoofed source address.
            "fib saddr . iif oif missing drop".into(),
            // Root has CAP_NET_RAW, which permits IP options such as source routes and CIPSO labels.
            "ip hdrlength != 5 drop".into(),
            format!("ip daddr {gateway} udp dport 53 accept"),
            format!("ip daddr {gateway} tcp dport 53 accept"),
            "fib daddr type != unicast goto refuse".into(),
            format!("ip daddr {{ {BOGONS}, {metadata} }} goto refuse"),
            "ip daddr @denied goto refuse".into(),
        ],
    );
    let [udp_port, tcp_port] =
        ["udp", "tcp"].map(|protocol| format!("ip saddr . {protocol} dport {intercepted}"));
    let tcp_by_name = format!("meta l4proto tcp ip saddr . ip daddr {pinned}");
    let intercept_rule = |condition: &str, verdict: &str| -> Vec<String> {
        if uplinks.is_empty() {
            return Vec::new();
        }
        // `nft` does not take `@uplinks` here.
        let via_uplink = format!("fib daddr oifname {{ {} }}", quoted(uplinks).join(", "));
        vec![format!("iifname {our_devices} {condition} {via_uplink} {verdict}")]
    };
    // Repeat the checks of `forward`, which these packets bypass. Rejecting QUIC makes clients fall back to
    // TCP.
    let [http, https] = HTTP_PORTS;
    chain(
        "intercept",
        "",
        &[
            format!("tcp dport != {{ {http}, {https} }} ip saddr . ip daddr {proxy_only} goto refuse"),
            format!("ip saddr {restricted} goto limited"),
        ],
    );
    chain(
        "before_interception",
        "{ type filter hook prerouting priority mangle; policy accept; }",
        &[
            intercept_rule(&udp_port, "goto refuse"),
            intercept_rule(&tcp_port, "goto intercept"),
            intercept_rule(&tcp_by_name, "goto intercept"),
            // Redirected connections stay redirected, even if their port is no longer intercepted.
            vec![format!(
                "iifname {our_devices} meta l4proto tcp ct status dnat ct reply ip saddr {gateway} ct reply proto-src {} goto intercept",
                interception::PORT
            )],
        ]
        .concat(),
    );
    let redirect = format!("dnat ip to {gateway}:{}", interception::PORT);
    chain(
        "interception",
        "{ type nat hook prerouting priority dstnat; policy accept; }",
        &[intercept_rule(&tcp_port, &redirect), intercept_rule(&tcp_by_name, &redirect)].concat(),
    );
    // Only packets for the resolver and intercepted connections get this far. Over the limit they are dropped silently, so that clients retry.
    chain(
        "arrive",
        "{ type filter hook input priority filter - 10; policy accept; }",
        &[format!(
            "iifname {our_devices} ct state new add @flows {{ ip saddr ct count over {FLOWS_MAX} }} drop"
        )],
    );
    chain(
        "forward",
        "{ type filter hook forward priority filter - 10; policy accept; }",
        &[
            format!("iifname {our_devices} goto from_sandbox"),
            format!("oifname {our_devices} goto to_sandbox"),
        ],
    );
    chain(
        "translate",
        "{ type nat hook postrouting priority srcnat; policy accept; }",
        &[
            // A NAT chain sees only the first packet of each connection.
            format!("ip saddr {logged} oifname != \"{DEVICE_PREFIX}*\" jump log_allow"),
            format!("ip saddr {range} oifname != \"{DEVICE_PREFIX}*\" masquerade"),
        ],
    );
    // The kernel checks the policies of `guard` before the forward hook and after the input hook. The mark is set
    // last, so that no other table clears it, and does not stay on forwarded packets.
    for (hook, priority, old, new) in
        [("prerouting", 1000, 0, MARK), ("input", 1000, 0, MARK), ("forward", -1000, MARK, 0)]
    {
        chain(
            &format!("guard_{hook}"),
            &format!("{{ type filter hook {hook} priority {priority}; policy accept; }}"),
            &["saddr", "daddr"]
                .map(|address| format!("ip {address} {range} meta mark {old} meta mark set {new}")),
        );
    }
    script
}

/// Returns a script that sends logged packets to an NFLOG group. It is separate from [`script`], so that a host
/// needs the kernel's log modules only if a sandbox keeps an egress log.
pub(super) fn log_script(layout: &Layout, group: u16) -> String {
    let table = layout.table();
    let script = |action: Action| {
        format!(
            "add set inet {table} rate_{action} {{ typeof ip saddr; size 65535; flags dynamic,timeout; timeout 10s; }}\n\
             flush chain inet {table} log_{action}\n\
             add rule inet {table} log_{action} update @rate_{action} {{ ip saddr limit rate {LOG_RATE} }} \
             log prefix \"{action}\" group {group}\n"
        )
    };
    [Action::Allow, Action::Deny].map(script).concat()
}

/// Returns a script that deletes the table if it exists.
pub(super) fn removal_script(layout: &Layout) -> String {
    let table = layout.table();
    format!("add table inet {table}\ndelete table inet {table}\n")
}

fn quoted(devices: &BTreeSet<String>) -> Vec<String> {
    devices.iter().map(|device| format!("\"{device}\"")).collect()
}

fn strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}
