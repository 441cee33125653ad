//! Converts the public API's egress settings into rules that a runtime can enforce. The REST API and the
//! runtimes share this parser, so they accept the same input. It does no I/O: names are matched, never
//! resolved.

mod includes;
mod log;
mod policy;
mod ruleset;
mod scope;
mod update;

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use crate::runner::RunnerEgress;
use crate::sandbox::Egress;

pub use includes::{INCLUDES_MAX, RuleSetName, RuleSets};
pub use log::{EgressEvent, EgressLog, Protocol, RuleSource};
pub use policy::{Action, EgressPolicy, PolicyError, RULES_MAX, Rule, Target};
pub use ruleset::{Decision, HTTP_PORTS, Reason, Ruleset, Verdict};
pub use scope::{HttpRequest, Scope};
pub use update::{PolicyUpdate, RulesUpdate};

/// The maximum number of entries in each allow list.
pub const ENTRIES_MAX: usize = 10;
/// The DNS limit.
const DOMAIN_CHARS_MAX: usize = 253;
const LABEL_CHARS_MAX: usize = 63;
/// The maximum size of an unparsed list. Fits ten names of maximum length plus whitespace.
const LIST_BYTES_MAX: usize = 4096;
const PROXY_BYTES_MAX: usize = 2048;
/// The proxy environment variables. Programs differ in whether they read the uppercase or lowercase name.
const PROXY_VARIABLES: [[&str; 2]; 2] = [["HTTP_PROXY", "http_proxy"], ["HTTPS_PROXY", "https_proxy"]];
const NO_PROXY_VARIABLES: [&str; 2] = ["NO_PROXY", "no_proxy"];
const NO_PROXY_HOSTS: &str = "localhost,127.0.0.1,::1";

/// The effect of the allow lists in an [`Egress`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllowedEgress {
    /// All destinations except the host, its network and other sandboxes.
    All,
    Nothing,
    /// Only addresses in `networks` and addresses that `domains` resolved to. At least one list is non-empty.
    Only {
        networks: Vec<Network>,
        domains: Vec<Domain>,
    },
}

impl AllowedEgress {
    /// Computes the policy. Fails only if `egress` was not produced by an [`EgressUpdate`].
    pub fn from_egress(egress: &RunnerEgress) -> Result<AllowedEgress, EgressError> {
        if egress.block_all {
            return Ok(AllowedEgress::Nothing);
        }
        let networks = egress.cidrs.iter().map(|cidr| cidr.parse()).collect::<Result<Vec<_>, _>>()?;
        let domains = egress.domains.iter().map(|domain| domain.parse()).collect::<Result<Vec<_>, _>>()?;
        match networks.is_empty() && domains.is_empty() {
            true => Ok(AllowedEgress::All),
            false => Ok(AllowedEgress::Only { networks, domains }),
        }
    }
}

/// A client's update to the egress settings. Fields that are `None` stay unchanged.
///
/// Lists are comma-separated. An empty list allows nothing, so an update that leaves no entries blocks all
/// traffic. Setting a non-empty list clears `block_all`, and setting `block_all` to false without a list
/// clears both lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressUpdate<'a> {
    pub block_all: Option<bool>,
    pub networks: Option<&'a str>,
    pub domains: Option<&'a str>,
    /// An empty string removes the proxy.
    pub proxy: Option<&'a str>,
}

impl EgressUpdate<'_> {
    /// Returns `before` with this update applied. The result has each list twice: verbatim, and in the
    /// normalized form that is enforced (no host bits, lowercase names, no duplicates).
    pub fn apply_to(&self, before: &Egress) -> Result<Egress, EgressError> {
        let lists_given = self.networks.is_some() || self.domains.is_some();
        let proxy = match self.proxy {
            None => before.proxy.clone(),
            Some("") => None,
            Some(url) => Some(parse_proxy_url(url)?),
        };
        if self.block_all == Some(false) && !lists_given {
            return Ok(Egress { proxy, policy: before.policy.clone(), ..Egress::default() });
        }
        let mut egress = Egress { proxy, ..before.clone() };
        if let Some(networks) = self.networks {
            egress.cidrs = parse_list::<Network>(ListKind::Networks, networks)?;
            egress.cidrs_as_given = Some(networks.to_owned());
        }
        if let Some(domains) = self.domains {
            egress.domains = parse_list::<Domain>(ListKind::Domains, domains)?;
            egress.domains_as_given = Some(domains.to_owned());
        }
        let nothing_listed = egress.cidrs.is_empty() && egress.domains.is_empty();
        if egress.proxy.is_some() && !nothing_listed {
            return Err(EgressError::ProxyWithAllowList);
        }
        egress.block_all = match self.block_all {
            Some(true) => true,
            _ if lists_given => nothing_listed,
            _ => before.block_all,
        };
        Ok(egress)
    }
}

fn parse_proxy_url(url: &str) -> Result<String, EgressError> {
    let authority = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://")).unwrap_or_default();
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    let host = authority.rsplit('@').next().unwrap_or_default();
    let is_valid = url.len() <= PROXY_BYTES_MAX
        && url.bytes().all(|byte| byte.is_ascii_graphic())
        && !host.is_empty()
        && !host.starts_with(':')
        && !authority.contains(['/', '?', '#']);
    if is_valid { Ok(url.to_owned()) } else { Err(EgressError::InvalidProxy) }
}

/// Sets the proxy variables in `env`. Existing values take precedence.
pub fn set_proxy_env(url: &str, env: &mut BTreeMap<String, String>) {
    let proxies = PROXY_VARIABLES.into_iter().map(|names| (names, url));
    for (names, value) in proxies.chain([(NO_PROXY_VARIABLES, NO_PROXY_HOSTS)]) {
        let existing = names.iter().find_map(|name| env.get(*name)).cloned();
        let value = existing.unwrap_or_else(|| value.to_owned());
        env.extend(names.map(|name| (name.to_owned(), value.clone())));
    }
}

fn parse_list<T: FromStr<Err = EgressError> + fmt::Display>(
    list: ListKind,
    text: &str,
) -> Result<Vec<String>, EgressError> {
    if text.len() > LIST_BYTES_MAX {
        return Err(EgressError::TooLong(list));
    }
    let mut entries: Vec<String> = Vec::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let entry = entry.parse::<T>()?.to_string();
        if entries.contains(&entry) {
            continue;
        }
        if entries.len() == ENTRIES_MAX {
            return Err(EgressError::TooMany(list));
        }
        entries.push(entry);
    }
    Ok(entries)
}

/// An API's names for the fields of an [`EgressUpdate`].
#[derive(Debug, Clone, Copy)]
pub struct EgressFields {
    pub networks: &'static str,
    pub domains: &'static str,
    pub proxy: &'static str,
}

const V1_FIELDS: EgressFields =
    EgressFields { networks: "networkAllowList", domains: "domainAllowList", proxy: "outboundProxyUrl" };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListKind {
    Networks,
    Domains,
}

/// An invalid egress setting. Its `Display` form names the fields of API v1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EgressError {
    InvalidNetwork(String),
    InvalidDomain(String),
    TooMany(ListKind),
    TooLong(ListKind),
    /// Omits the URL, which may contain a password.
    InvalidProxy,
    ProxyWithAllowList,
}

impl EgressError {
    /// Returns the message for an API that has these fields.
    pub fn describe(&self, fields: EgressFields) -> String {
        let EgressFields { networks, domains, proxy } = fields;
        let field = |list: &ListKind| match list {
            ListKind::Networks => networks,
            ListKind::Domains => domains,
        };
        match self {
            Self::InvalidNetwork(text) => {
                format!("{networks}: {text:?} is not an IPv4 network such as 10.1.0.0/16")
            }
            Self::InvalidDomain(text) => {
                format!("{domains}: {text:?} is not a host name such as example.org or *.example.org")
            }
            Self::TooMany(list) => format!("{}: at most {ENTRIES_MAX} entries are allowed", field(list)),
            Self::TooLong(list) => format!("{}: must be at most {LIST_BYTES_MAX} bytes", field(list)),
            Self::InvalidProxy => format!(
                "{proxy} must be like http://user:password@proxy.example.org:3128, with http or https"
            ),
            Self::ProxyWithAllowList => format!(
                "{proxy} cannot be used with {networks} or {domains}: the proxy would reach what they exclude"
            ),
        }
    }
}

impl fmt::Display for EgressError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(V1_FIELDS))
    }
}

impl std::error::Error for EgressError {}

/// An IPv4 network. Written `10.1.0.0/16`, without host bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Network {
    address: Ipv4Addr,
    prefix_bits: u8,
}

impl Network {
    /// Returns the network address.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Returns the prefix length, from 0 to 32.
    pub fn prefix_bits(&self) -> u8 {
        self.prefix_bits
    }

    pub fn contains(&self, address: Ipv4Addr) -> bool {
        address.to_bits() & mask(self.prefix_bits) == self.address.to_bits()
    }
}

fn mask(prefix_bits: u8) -> u32 {
    u32::MAX.checked_shl(32 - u32::from(prefix_bits)).unwrap_or(0)
}

impl FromStr for Network {
    type Err = EgressError;

    /// Parses CIDR notation and clears the host bits, as firewalls do.
    fn from_str(text: &str) -> Result<Network, EgressError> {
        let parsed = text.split_once('/').and_then(|(address, prefix)| {
            let address: Ipv4Addr = address.parse().ok()?;
            let digits = matches!(prefix.len(), 1..=2) && prefix.bytes().all(|b| b.is_ascii_digit());
            let prefix_bits: u8 = prefix.parse().ok().filter(|bits| digits && *bits <= 32)?;
            let address = Ipv4Addr::from_bits(address.to_bits() & mask(prefix_bits));
            Some(Network { address, prefix_bits })
        });
        parsed.ok_or_else(|| EgressError::InvalidNetwork(truncate(text)))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_bits)
    }
}

/// A host name or a `*.` wildcard, stored in lowercase.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Domain {
    Host(String),
    /// Matches all subdomains, but not the domain itself.
    Wildcard(String),
}

impl Domain {
    /// Returns whether `name` matches, ignoring case and a trailing dot.
    pub fn matches(&self, name: &str) -> bool {
        let name = name.strip_suffix('.').unwrap_or(name);
        match self {
            Domain::Host(host) => name.eq_ignore_ascii_case(host),
            Domain::Wildcard(parent) => name
                .split_at_checked(name.len().saturating_sub(parent.len()))
                .filter(|(subdomain, _)| subdomain.len() > 1 && subdomain.ends_with('.'))
                .is_some_and(|(_, suffix)| suffix.eq_ignore_ascii_case(parent)),
        }
    }
}

impl FromStr for Domain {
    type Err = EgressError;

    fn from_str(text: &str) -> Result<Domain, EgressError> {
        let name = text.strip_prefix("*.").unwrap_or(text);
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        let label_ok = |label: &str| {
            (1..=LABEL_CHARS_MAX).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        // Reject IP addresses. They are never resolved, and belong in the network list.
        let has_numeric_tld =
            name.rsplit('.').next().is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit()));
        if name.len() > DOMAIN_CHARS_MAX || has_numeric_tld || !name.split('.').all(label_ok) {
            return Err(EgressError::InvalidDomain(truncate(text)));
        }
        Ok(if text.starts_with("*.") { Domain::Wildcard(name) } else { Domain::Host(name) })
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Domain::Host(host) => f.write_str(host),
            Domain::Wildcard(parent) => write!(f, "*.{parent}"),
        }
    }
}

fn truncate(text: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 64;
    text.chars().take(SHOWN_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies the update and drops the verbatim lists.
    fn apply(before: &Egress, change: EgressUpdate<'_>) -> Egress {
        let changed = change.apply_to(before).unwrap();
        Egress { cidrs_as_given: None, domains_as_given: None, ..changed }
    }

    fn allowed(egress: &Egress) -> Result<AllowedEgress, EgressError> {
        AllowedEgress::from_egress(&egress.clone().into())
    }

    fn allow_lists(cidrs: &[&str], domains: &[&str]) -> Egress {
        let owned = |list: &[&str]| list.iter().map(|entry| (*entry).to_owned()).collect();
        Egress { cidrs: owned(cidrs), domains: owned(domains), ..Egress::default() }
    }

    #[test]
    fn network_parsing_clears_host_bits() {
        for (text, normal) in [
            ("10.1.2.3/16", "10.1.0.0/16"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("255.255.255.255/1", "128.0.0.0/1"),
            ("192.0.2.7/32", "192.0.2.7/32"),
        ] {
            assert_eq!(text.parse::<Network>().unwrap().to_string(), normal);
        }
        for invalid in [
            "",
            "10.0.0.0",
            "10.0.0.0/",
            "10.0.0.0/33",
            "10.0.0.0/+8",
            "10.0.0.0/008",
            "10.0.0/8",
            "::/0",
            "a/8",
        ] {
            assert!(matches!(invalid.parse::<Network>(), Err(EgressError::InvalidNetwork(_))), "{invalid}");
        }
    }

    #[test]
    fn network_contains_addresses_with_its_prefix() {
        let network: Network = "10.1.0.0/16".parse().unwrap();
        assert!(network.contains(Ipv4Addr::new(10, 1, 255, 255)));
        assert!(!network.contains(Ipv4Addr::new(10, 2, 0, 0)));
        assert!("0.0.0.0/0".parse::<Network>().unwrap().contains(Ipv4Addr::new(1, 2, 3, 4)));
    }

    #[test]
    fn wildcard_matches_only_subdomains() {
        let host: Domain = "Example.ORG.".parse().unwrap();
        let wildcard: Domain = "*.example.org".parse().unwrap();
        for (name, matches_host, matches_wildcard) in [
            ("example.org", true, false),
            ("EXAMPLE.org.", true, false),
            ("a.example.org", false, true),
            ("a.b.example.org.", false, true),
            ("badexample.org", false, false),
            (".example.org", false, false),
            ("example.org.evil.net", false, false),
            ("", false, false),
        ] {
            assert_eq!(
                (host.matches(name), wildcard.matches(name)),
                (matches_host, matches_wildcard),
                "{name}"
            );
        }
    }

    #[test]
    fn invalid_domains_are_rejected() {
        let long = "a".repeat(64);
        for invalid in [
            "",
            "*",
            "*.",
            "a..b",
            "-a.org",
            "a-.org",
            "a b",
            "a.*.org",
            "10.0.0.1",
            "http://a.org",
            "a/b",
            "é.org",
            &long,
        ] {
            assert!(matches!(invalid.parse::<Domain>(), Err(EgressError::InvalidDomain(_))), "{invalid}");
        }
    }

    #[test]
    fn list_is_normalized_and_limited() {
        let change = EgressUpdate { networks: Some(" 10.0.0.1/8, ,10.0.0.0/8"), ..EgressUpdate::default() };
        assert_eq!(apply(&Egress::default(), change), allow_lists(&["10.0.0.0/8"], &[]));

        let eleven: Vec<String> = (0..11).map(|n| format!("10.{n}.0.0/16")).collect();
        let change = EgressUpdate { networks: Some(&eleven.join(",")), ..EgressUpdate::default() };
        let result = change.apply_to(&Egress::default());
        assert_eq!(result, Err(EgressError::TooMany(ListKind::Networks)));
    }

    #[test]
    fn omitted_fields_stay_unchanged() {
        let before = allow_lists(&["10.0.0.0/8"], &["a.org"]);

        let blocked = apply(&before, EgressUpdate { block_all: Some(true), ..EgressUpdate::default() });
        assert_eq!(blocked, Egress { block_all: true, ..before.clone() });
        assert_eq!(apply(&blocked, EgressUpdate::default()), blocked);
        let change = EgressUpdate { domains: Some("*.b.org"), ..EgressUpdate::default() };
        assert_eq!(apply(&before, change), allow_lists(&["10.0.0.0/8"], &["*.b.org"]));
    }

    #[test]
    fn proxy_persists_until_replaced_or_removed() {
        let url = "http://user:word@proxy.example:3128";
        let with = |proxy| EgressUpdate { proxy: Some(proxy), ..EgressUpdate::default() };

        let proxied = apply(&Egress::default(), with(url));
        assert_eq!(proxied, Egress { proxy: Some(url.into()), ..Egress::default() });
        let blocked = apply(&proxied, EgressUpdate { block_all: Some(true), ..EgressUpdate::default() });
        assert_eq!(
            apply(&blocked, EgressUpdate { block_all: Some(false), ..EgressUpdate::default() }),
            proxied
        );
        assert_eq!(apply(&proxied, with("https://other/")).proxy.as_deref(), Some("https://other/"));
        assert_eq!(apply(&proxied, with("")), Egress::default());
        let listed = EgressUpdate { domains: Some("a.org"), ..EgressUpdate::default() };
        assert_eq!(listed.apply_to(&proxied), Err(EgressError::ProxyWithAllowList));
    }

    #[test]
    fn proxy_env_sets_both_cases_and_keeps_user_values() {
        let mut env = BTreeMap::from([("no_proxy".to_owned(), "db".to_owned())]);
        set_proxy_env("http://p", &mut env);
        for (name, value) in
            [("HTTPS_PROXY", "http://p"), ("http_proxy", "http://p"), ("NO_PROXY", "db"), ("no_proxy", "db")]
        {
            assert_eq!(env[name], value, "{name}");
        }
    }

    #[test]
    fn invalid_proxy_urls_are_rejected() {
        let long = format!("http://{}", "a".repeat(PROXY_BYTES_MAX));
        for invalid in [
            " ",
            "proxy:3128",
            "socks5://p",
            "http://",
            "http://:80",
            "http://u@",
            "http://p/x",
            "http://p q",
            &long,
        ] {
            let change = EgressUpdate { proxy: Some(invalid), ..EgressUpdate::default() };
            assert_eq!(change.apply_to(&Egress::default()), Err(EgressError::InvalidProxy), "{invalid}");
        }
    }

    #[test]
    fn allow_list_clears_block_and_unblocking_clears_lists() {
        let blocked = Egress { block_all: true, ..allow_lists(&["10.0.0.0/8"], &["a.org"]) };

        let allowed = EgressUpdate { networks: Some("10.1.0.0/16"), ..EgressUpdate::default() };
        assert_eq!(apply(&blocked, allowed), allow_lists(&["10.1.0.0/16"], &["a.org"]));
        let keep_blocked =
            EgressUpdate { block_all: Some(true), networks: Some("10.1.0.0/16"), ..EgressUpdate::default() };
        assert!(apply(&blocked, keep_blocked).block_all);
        let opened = EgressUpdate { block_all: Some(false), ..EgressUpdate::default() };
        assert_eq!(apply(&blocked, opened.clone()), Egress::default());
        assert_eq!(apply(&allow_lists(&["10.0.0.0/8"], &[]), opened), Egress::default());
    }

    #[test]
    fn empty_list_blocks_all_until_unblocked() {
        for change in [
            EgressUpdate { networks: Some(""), ..EgressUpdate::default() },
            EgressUpdate { domains: Some(""), ..EgressUpdate::default() },
            EgressUpdate { block_all: Some(false), networks: Some(""), domains: Some(""), proxy: None },
        ] {
            let egress = apply(&Egress::default(), change);
            assert_eq!(allowed(&egress), Ok(AllowedEgress::Nothing));
            let opened = apply(&egress, EgressUpdate { block_all: Some(false), ..EgressUpdate::default() });
            assert_eq!(allowed(&opened), Ok(AllowedEgress::All));
        }
        // An empty list does not affect the entries of the other list.
        let egress = apply(
            &allow_lists(&[], &["a.org"]),
            EgressUpdate { networks: Some(""), ..EgressUpdate::default() },
        );
        assert_eq!(egress, allow_lists(&[], &["a.org"]));
    }

    #[test]
    fn verbatim_lists_are_preserved() {
        let (networks, domains) = ("192.168.1.0/16, 10.0.0.7/8,10.0.0.7/8", "Example.ORG.,*.a.org");
        let lists =
            EgressUpdate { networks: Some(networks), domains: Some(domains), ..EgressUpdate::default() };

        let given = lists.apply_to(&Egress::default()).unwrap();

        let verbatim = |egress: &Egress| (egress.cidrs_as_given.clone(), egress.domains_as_given.clone());
        assert_eq!(verbatim(&given), (Some(networks.to_owned()), Some(domains.to_owned())));
        assert_eq!(given.cidrs, ["192.168.0.0/16", "10.0.0.0/8"]);
        let blocked =
            EgressUpdate { block_all: Some(true), ..EgressUpdate::default() }.apply_to(&given).unwrap();
        assert_eq!(verbatim(&blocked), verbatim(&given));

        let nothing = EgressUpdate { networks: Some(""), domains: Some(""), ..EgressUpdate::default() };
        let nothing = nothing.apply_to(&given).unwrap();
        assert_eq!(verbatim(&nothing), (Some(String::new()), Some(String::new())));
        let opened =
            EgressUpdate { block_all: Some(false), ..EgressUpdate::default() }.apply_to(&nothing).unwrap();
        assert_eq!(opened, Egress::default());
    }

    #[test]
    fn oversized_list_is_rejected() {
        let spaces = " ".repeat(LIST_BYTES_MAX + 1);
        let change = EgressUpdate { domains: Some(&spaces), ..EgressUpdate::default() };
        let result = change.apply_to(&Egress::default());
        assert_eq!(result, Err(EgressError::TooLong(ListKind::Domains)));
    }

    #[test]
    fn egress_maps_to_effective_policy() {
        assert_eq!(allowed(&Egress::default()), Ok(AllowedEgress::All));
        let blocked = Egress { block_all: true, ..allow_lists(&["10.0.0.0/8"], &[]) };
        assert_eq!(allowed(&blocked), Ok(AllowedEgress::Nothing));
        let expected = AllowedEgress::Only {
            networks: vec!["10.0.0.0/8".parse().unwrap()],
            domains: vec![Domain::Wildcard("a.org".into())],
        };
        assert_eq!(allowed(&allow_lists(&["10.0.0.0/8"], &["*.a.org"])), Ok(expected));
        assert!(allowed(&allow_lists(&["nonsense"], &[])).is_err());
    }
}
