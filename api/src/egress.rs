//! Converts the public API's egress settings into rules that a runtime can enforce. The REST API and the
//! runtimes share this parser, so they accept the same input. It does no I/O: names are matched, never
//! resolved.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use crate::sandbox::Egress;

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
const LOCAL: &str = "localhost,127.0.0.1,::1";

/// The effective policy of an [`Egress`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Allowed {
    /// All destinations except the host, its network and other sandboxes.
    Everybody,
    Nobody,
    /// Only addresses in `networks` and addresses that `domains` resolved to. At least one list is non-empty.
    Only {
        networks: Vec<Network>,
        domains: Vec<Domain>,
    },
}

impl Allowed {
    /// Computes the policy. Fails only if `egress` was not produced by an [`EgressUpdate`].
    pub fn of(egress: &Egress) -> Result<Allowed, EgressError> {
        if egress.block_all {
            return Ok(Allowed::Nobody);
        }
        let networks = egress.cidrs.iter().map(|cidr| cidr.parse()).collect::<Result<Vec<_>, _>>()?;
        let domains = egress.domains.iter().map(|domain| domain.parse()).collect::<Result<Vec<_>, _>>()?;
        match networks.is_empty() && domains.is_empty() {
            true => Ok(Allowed::Everybody),
            false => Ok(Allowed::Only { networks, domains }),
        }
    }
}

/// A client's update to the egress settings. Fields that are `None` stay unchanged.
///
/// Lists are comma-separated. An empty list allows nothing, so an update that leaves no entries blocks all
/// traffic. Setting a non-empty list clears `block_all`, and setting `block_all` to false without a list
/// clears both lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change<'a> {
    pub block_all: Option<bool>,
    pub networks: Option<&'a str>,
    pub domains: Option<&'a str>,
    /// An empty string removes the proxy.
    pub proxy: Option<&'a str>,
}

impl Change<'_> {
    /// Returns `before` with this update applied. The result has each list twice: verbatim, and in the
    /// normalized form that is enforced (no host bits, lowercase names, no duplicates).
    pub fn applied_to(&self, before: &Egress) -> Result<Egress, EgressError> {
        let lists_given = self.networks.is_some() || self.domains.is_some();
        let proxy = match self.proxy {
            None => before.proxy.clone(),
            Some("") => None,
            Some(url) => Some(proxy_url(url)?),
        };
        if self.block_all == Some(false) && !lists_given {
            return Ok(Egress { proxy, ..Egress::default() });
        }
        let mut egress = Egress { proxy, ..before.clone() };
        if let Some(networks) = self.networks {
            egress.cidrs = list::<Network>("networkAllowList", networks)?;
            egress.cidrs_as_given = Some(networks.to_owned());
        }
        if let Some(domains) = self.domains {
            egress.domains = list::<Domain>("domainAllowList", domains)?;
            egress.domains_as_given = Some(domains.to_owned());
        }
        let nothing_listed = egress.cidrs.is_empty() && egress.domains.is_empty();
        if egress.proxy.is_some() && !nothing_listed {
            return Err(EgressError::ProxyBesideList);
        }
        egress.block_all = match self.block_all {
            Some(true) => true,
            _ if lists_given => nothing_listed,
            _ => before.block_all,
        };
        Ok(egress)
    }
}

fn proxy_url(url: &str) -> Result<String, EgressError> {
    let authority = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://")).unwrap_or_default();
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    let host = authority.rsplit('@').next().unwrap_or_default();
    let is_one = url.len() <= PROXY_BYTES_MAX
        && url.bytes().all(|byte| byte.is_ascii_graphic())
        && !host.is_empty()
        && !host.starts_with(':')
        && !authority.contains(['/', '?', '#']);
    if is_one { Ok(url.to_owned()) } else { Err(EgressError::NotAProxy) }
}

/// Sets the proxy variables in `env`. Existing values take precedence.
pub fn tell_proxy(url: &str, env: &mut BTreeMap<String, String>) {
    let proxies = PROXY_VARIABLES.into_iter().map(|names| (names, url));
    for (names, value) in proxies.chain([(NO_PROXY_VARIABLES, LOCAL)]) {
        let given = names.iter().find_map(|name| env.get(*name)).cloned();
        let value = given.unwrap_or_else(|| value.to_owned());
        env.extend(names.map(|name| (name.to_owned(), value.clone())));
    }
}

fn list<T: FromStr<Err = EgressError> + fmt::Display>(
    field: &'static str,
    text: &str,
) -> Result<Vec<String>, EgressError> {
    if text.len() > LIST_BYTES_MAX {
        return Err(EgressError::TooLong { field });
    }
    let mut entries: Vec<String> = Vec::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let entry = entry.parse::<T>()?.to_string();
        if entries.contains(&entry) {
            continue;
        }
        if entries.len() == ENTRIES_MAX {
            return Err(EgressError::TooMany { field });
        }
        entries.push(entry);
    }
    Ok(entries)
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EgressError {
    #[error("networkAllowList: {0:?} is not an IPv4 network such as 10.1.0.0/16")]
    NotANetwork(String),
    #[error("domainAllowList: {0:?} is not a host name such as example.org or *.example.org")]
    NotADomain(String),
    #[error("{field}: at most {ENTRIES_MAX} entries are allowed")]
    TooMany { field: &'static str },
    #[error("{field}: must be at most {LIST_BYTES_MAX} bytes")]
    TooLong { field: &'static str },
    /// Omits the URL, which may contain a password.
    #[error("outboundProxyUrl must be like http://user:password@proxy.example.org:3128, with http or https")]
    NotAProxy,
    #[error(
        "outboundProxyUrl cannot be used with networkAllowList or domainAllowList: the proxy would reach what they exclude"
    )]
    ProxyBesideList,
}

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
        parsed.ok_or_else(|| EgressError::NotANetwork(shortened(text)))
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
    Below(String),
}

impl Domain {
    /// Returns whether `name` matches, ignoring case and a trailing dot.
    pub fn matches(&self, name: &str) -> bool {
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        match self {
            Domain::Host(host) => name == *host,
            Domain::Below(parent) => name
                .strip_suffix(parent.as_str())
                .is_some_and(|below| below.len() > 1 && below.ends_with('.')),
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
        let number_last =
            name.rsplit('.').next().is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit()));
        if name.len() > DOMAIN_CHARS_MAX || number_last || !name.split('.').all(label_ok) {
            return Err(EgressError::NotADomain(shortened(text)));
        }
        Ok(if text.starts_with("*.") { Domain::Below(name) } else { Domain::Host(name) })
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Domain::Host(host) => f.write_str(host),
            Domain::Below(parent) => write!(f, "*.{parent}"),
        }
    }
}

fn shortened(text: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 64;
    text.chars().take(SHOWN_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies the update and drops the verbatim lists.
    fn changed(before: &Egress, change: Change<'_>) -> Egress {
        let changed = change.applied_to(before).unwrap();
        Egress { cidrs_as_given: None, domains_as_given: None, ..changed }
    }

    fn only(cidrs: &[&str], domains: &[&str]) -> Egress {
        let owned = |list: &[&str]| list.iter().map(|entry| (*entry).to_owned()).collect();
        Egress { cidrs: owned(cidrs), domains: owned(domains), ..Egress::default() }
    }

    #[test]
    fn a_network_is_kept_without_its_host_bits() {
        for (text, normal) in [
            ("10.1.2.3/16", "10.1.0.0/16"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("255.255.255.255/1", "128.0.0.0/1"),
            ("192.0.2.7/32", "192.0.2.7/32"),
        ] {
            assert_eq!(text.parse::<Network>().unwrap().to_string(), normal);
        }
        for wrong in [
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
            assert!(matches!(wrong.parse::<Network>(), Err(EgressError::NotANetwork(_))), "{wrong}");
        }
    }

    #[test]
    fn a_network_contains_what_shares_its_prefix() {
        let network: Network = "10.1.0.0/16".parse().unwrap();
        assert!(network.contains(Ipv4Addr::new(10, 1, 255, 255)));
        assert!(!network.contains(Ipv4Addr::new(10, 2, 0, 0)));
        assert!("0.0.0.0/0".parse::<Network>().unwrap().contains(Ipv4Addr::new(1, 2, 3, 4)));
    }

    #[test]
    fn a_domain_matches_itself_and_a_star_only_what_is_below() {
        let host: Domain = "Example.ORG.".parse().unwrap();
        let below: Domain = "*.example.org".parse().unwrap();
        for (name, is_host, is_below) in [
            ("example.org", true, false),
            ("EXAMPLE.org.", true, false),
            ("a.example.org", false, true),
            ("a.b.example.org.", false, true),
            ("badexample.org", false, false),
            (".example.org", false, false),
            ("example.org.evil.net", false, false),
            ("", false, false),
        ] {
            assert_eq!((host.matches(name), below.matches(name)), (is_host, is_below), "{name}");
        }
    }

    #[test]
    fn what_is_no_host_name_is_refused() {
        let long = "a".repeat(64);
        for wrong in [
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
            assert!(matches!(wrong.parse::<Domain>(), Err(EgressError::NotADomain(_))), "{wrong}");
        }
    }

    #[test]
    fn a_list_is_normalized_bounded_and_says_what_is_wrong_with_it() {
        let change = Change { networks: Some(" 10.0.0.1/8, ,10.0.0.0/8"), ..Change::default() };
        assert_eq!(changed(&Egress::default(), change), only(&["10.0.0.0/8"], &[]));

        let eleven: Vec<String> = (0..11).map(|n| format!("10.{n}.0.0/16")).collect();
        let change = Change { networks: Some(&eleven.join(",")), ..Change::default() };
        let refused = change.applied_to(&Egress::default());
        assert_eq!(refused, Err(EgressError::TooMany { field: "networkAllowList" }));
    }

    #[test]
    fn what_a_change_leaves_out_stays() {
        let before = only(&["10.0.0.0/8"], &["a.org"]);

        let blocked = changed(&before, Change { block_all: Some(true), ..Change::default() });
        assert_eq!(blocked, Egress { block_all: true, ..before.clone() });
        assert_eq!(changed(&blocked, Change::default()), blocked);
        let change = Change { domains: Some("*.b.org"), ..Change::default() };
        assert_eq!(changed(&before, change), only(&["10.0.0.0/8"], &["*.b.org"]));
    }

    #[test]
    fn a_proxy_stays_until_it_is_replaced_or_removed() {
        let url = "http://user:word@proxy.example:3128";
        let with = |proxy| Change { proxy: Some(proxy), ..Change::default() };

        let proxied = changed(&Egress::default(), with(url));
        assert_eq!(proxied, Egress { proxy: Some(url.into()), ..Egress::default() });
        let blocked = changed(&proxied, Change { block_all: Some(true), ..Change::default() });
        assert_eq!(changed(&blocked, Change { block_all: Some(false), ..Change::default() }), proxied);
        assert_eq!(changed(&proxied, with("https://other/")).proxy.as_deref(), Some("https://other/"));
        assert_eq!(changed(&proxied, with("")), Egress::default());
        let listed = Change { domains: Some("a.org"), ..Change::default() };
        assert_eq!(listed.applied_to(&proxied), Err(EgressError::ProxyBesideList));
    }

    #[test]
    fn programs_hear_of_a_proxy_in_both_spellings_unless_the_user_says_otherwise() {
        let mut env = BTreeMap::from([("no_proxy".to_owned(), "db".to_owned())]);
        tell_proxy("http://p", &mut env);
        for (name, value) in
            [("HTTPS_PROXY", "http://p"), ("http_proxy", "http://p"), ("NO_PROXY", "db"), ("no_proxy", "db")]
        {
            assert_eq!(env[name], value, "{name}");
        }
    }

    #[test]
    fn what_is_no_proxy_is_refused() {
        let long = format!("http://{}", "a".repeat(PROXY_BYTES_MAX));
        for wrong in [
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
            let change = Change { proxy: Some(wrong), ..Change::default() };
            assert_eq!(change.applied_to(&Egress::default()), Err(EgressError::NotAProxy), "{wrong}");
        }
    }

    #[test]
    fn who_allows_somebody_lifts_a_block_and_who_lifts_it_by_name_lifts_the_lists_too() {
        let blocked = Egress { block_all: true, ..only(&["10.0.0.0/8"], &["a.org"]) };

        let allowed = Change { networks: Some("10.1.0.0/16"), ..Change::default() };
        assert_eq!(changed(&blocked, allowed), only(&["10.1.0.0/16"], &["a.org"]));
        let still = Change { block_all: Some(true), networks: Some("10.1.0.0/16"), ..Change::default() };
        assert!(changed(&blocked, still).block_all);
        let opened = Change { block_all: Some(false), ..Change::default() };
        assert_eq!(changed(&blocked, opened.clone()), Egress::default());
        assert_eq!(changed(&only(&["10.0.0.0/8"], &[]), opened), Egress::default());
    }

    #[test]
    fn an_empty_list_allows_nothing_and_opening_again_needs_a_word() {
        for change in [
            Change { networks: Some(""), ..Change::default() },
            Change { domains: Some(""), ..Change::default() },
            Change { block_all: Some(false), networks: Some(""), domains: Some(""), proxy: None },
        ] {
            let egress = changed(&Egress::default(), change);
            assert_eq!(Allowed::of(&egress), Ok(Allowed::Nobody));
            let opened = changed(&egress, Change { block_all: Some(false), ..Change::default() });
            assert_eq!(Allowed::of(&opened), Ok(Allowed::Everybody));
        }
        // An empty list does not affect the entries of the other list.
        let egress = changed(&only(&[], &["a.org"]), Change { networks: Some(""), ..Change::default() });
        assert_eq!(egress, only(&[], &["a.org"]));
    }

    #[test]
    fn a_list_is_shown_as_it_was_given_for_as_long_as_it_holds() {
        let (networks, domains) = ("192.168.1.0/16, 10.0.0.7/8,10.0.0.7/8", "Example.ORG.,*.a.org");
        let lists = Change { networks: Some(networks), domains: Some(domains), ..Change::default() };

        let given = lists.applied_to(&Egress::default()).unwrap();

        let shown = |egress: &Egress| (egress.cidrs_as_given.clone(), egress.domains_as_given.clone());
        assert_eq!(shown(&given), (Some(networks.to_owned()), Some(domains.to_owned())));
        assert_eq!(given.cidrs, ["192.168.0.0/16", "10.0.0.0/8"]);
        let blocked = Change { block_all: Some(true), ..Change::default() }.applied_to(&given).unwrap();
        assert_eq!(shown(&blocked), shown(&given));

        let nothing = Change { networks: Some(""), domains: Some(""), ..Change::default() };
        let nothing = nothing.applied_to(&given).unwrap();
        assert_eq!(shown(&nothing), (Some(String::new()), Some(String::new())));
        let opened = Change { block_all: Some(false), ..Change::default() }.applied_to(&nothing).unwrap();
        assert_eq!(opened, Egress::default());
    }

    #[test]
    fn an_endless_list_is_refused_whatever_is_in_it() {
        let spaces = " ".repeat(LIST_BYTES_MAX + 1);
        let change = Change { domains: Some(&spaces), ..Change::default() };
        let refused = change.applied_to(&Egress::default());
        assert_eq!(refused, Err(EgressError::TooLong { field: "domainAllowList" }));
    }

    #[test]
    fn an_egress_comes_to_everybody_nobody_or_whom_it_names() {
        assert_eq!(Allowed::of(&Egress::default()), Ok(Allowed::Everybody));
        let blocked = Egress { block_all: true, ..only(&["10.0.0.0/8"], &[]) };
        assert_eq!(Allowed::of(&blocked), Ok(Allowed::Nobody));
        let expected = Allowed::Only {
            networks: vec!["10.0.0.0/8".parse().unwrap()],
            domains: vec![Domain::Below("a.org".into())],
        };
        assert_eq!(Allowed::of(&only(&["10.0.0.0/8"], &["*.a.org"])), Ok(expected));
        assert!(Allowed::of(&only(&["nonsense"], &[])).is_err());
    }
}
