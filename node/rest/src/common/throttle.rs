//! Rate limiting in fixed one-minute windows, per organization or, without a valid credential, per client
//! address. Each node counts independently.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use atoll_api::ids::OrganizationId;
use atoll_common::config::RateLimits;
use atoll_ops::audit::client_address;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use parking_lot::Mutex;

use super::errors::ApiError;

const MINUTE: Duration = Duration::from_secs(60);
/// The maximum number of tracked windows. At the limit, expired windows are evicted and new addresses share
/// one window.
const MAX_WINDOWS: usize = 10_000;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum ThrottleKey {
    Organization(OrganizationId),
    Network(u128),
    Overflow,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Authenticated,
    SandboxCreate,
    SandboxLifecycle,
    SandboxList,
    Anonymous,
    FailedAuth,
}

impl Kind {
    /// Returns the name used in headers.
    fn name(self) -> &'static str {
        match self {
            Kind::Authenticated => "authenticated",
            Kind::SandboxCreate => "sandbox-create",
            Kind::SandboxLifecycle => "sandbox-lifecycle",
            Kind::SandboxList => "sandbox-list",
            Kind::Anonymous => "anonymous",
            Kind::FailedAuth => "failed-auth",
        }
    }

    /// Returns the route-specific limit, which applies in addition to the general one.
    fn for_route(method: &Method, route: &str) -> Option<Kind> {
        const CREATES: [&str; 3] = ["/api/sandbox", "/api/v2/sandboxes", "/api/v2/sandboxes/from-snapshot"];
        const LISTS: [&str; 3] = ["/api/sandbox", "/api/sandbox/paginated", "/api/v2/sandboxes"];
        const ACTIONS: [&str; 9] =
            ["start", "stop", "pause", "resume", "restart", "resize", "recover", "archive", "fork"];
        let subpath =
            ["/api/sandbox/", "/api/v2/sandboxes/"].iter().find_map(|prefix| route.strip_prefix(prefix));
        let action = subpath.and_then(|subpath| subpath.split_once('/')).map(|(_, action)| action);
        match *method {
            Method::POST if CREATES.contains(&route) || matches!(action, Some("fork" | "forks")) => {
                Some(Kind::SandboxCreate)
            }
            Method::POST
                if action
                    .is_some_and(|action| ACTIONS.contains(&action) || action.starts_with("checkpoints")) =>
            {
                Some(Kind::SandboxLifecycle)
            }
            Method::DELETE if subpath.is_some_and(|subpath| !subpath.contains('/')) => {
                Some(Kind::SandboxLifecycle)
            }
            Method::GET if LISTS.contains(&route) => Some(Kind::SandboxList),
            _ => None,
        }
    }
}

/// The state of one rate limit after counting a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LimitStatus {
    kind: Kind,
    limit: u32,
    remaining: u32,
    reset_s: u64,
    is_exceeded: bool,
}

struct Window {
    started_at: Instant,
    count: u32,
}

#[derive(Default)]
struct Counters {
    windows: HashMap<(ThrottleKey, Kind), Window>,
    swept_at: Option<Instant>,
}

#[derive(Default)]
pub struct Throttle {
    limits: RateLimits,
    counters: Mutex<Counters>,
}

impl Throttle {
    pub fn new(limits: RateLimits) -> Throttle {
        Throttle { limits, counters: Mutex::default() }
    }

    pub fn limits(&self) -> RateLimits {
        self.limits
    }

    fn limit(&self, kind: Kind) -> Option<NonZeroU32> {
        match kind {
            Kind::Authenticated => self.limits.authenticated,
            Kind::SandboxCreate => self.limits.sandbox_create,
            Kind::SandboxLifecycle => self.limits.sandbox_lifecycle,
            Kind::SandboxList => self.limits.sandbox_list,
            Kind::Anonymous => self.limits.anonymous,
            Kind::FailedAuth => self.limits.failed_auth,
        }
    }

    /// Counts a request against each configured limit that applies to it.
    pub(crate) fn count(
        &self,
        organization_id: OrganizationId,
        method: &Method,
        route: &str,
        now: Instant,
    ) -> Vec<LimitStatus> {
        let kinds = [Some(Kind::Authenticated), Kind::for_route(method, route)];
        self.count_for(ThrottleKey::Organization(organization_id), kinds.into_iter().flatten(), now)
    }

    /// Counts an unauthenticated request by the client address that the edge forwarded.
    pub(crate) fn count_unauthenticated(
        &self,
        kind: Kind,
        headers: &HeaderMap,
        now: Instant,
    ) -> Vec<LimitStatus> {
        if self.limit(kind).is_none() {
            return Vec::new();
        }
        let addresses = headers.get("x-forwarded-for").and_then(|value| value.to_str().ok());
        let key =
            match client_address(addresses.unwrap_or_default()).parse::<IpAddr>().map(|ip| ip.to_canonical())
            {
                Ok(IpAddr::V4(address)) => ThrottleKey::Network(address.to_ipv6_mapped().to_bits()),
                // An IPv6 client typically controls a whole /64.
                Ok(IpAddr::V6(address)) => ThrottleKey::Network(address.to_bits() >> 64 << 64),
                Err(_) => ThrottleKey::Overflow,
            };
        self.count_for(key, [kind].into_iter(), now)
    }

    fn count_for(
        &self,
        key: ThrottleKey,
        kinds: impl Iterator<Item = Kind>,
        now: Instant,
    ) -> Vec<LimitStatus> {
        if self.limits.is_unset() {
            return Vec::new();
        }
        let limited = kinds.filter_map(|kind| Some((kind, self.limit(kind)?.get())));
        let Counters { windows, swept_at } = &mut *self.counters.lock();
        if windows.len() >= MAX_WINDOWS && swept_at.is_none_or(|at| now.duration_since(at) >= SWEEP_INTERVAL)
        {
            windows.retain(|_, window| now.duration_since(window.started_at) < MINUTE);
            *swept_at = Some(now);
        }
        let count = |(kind, limit): (Kind, u32)| {
            let is_full = windows.len() >= MAX_WINDOWS && !windows.contains_key(&(key, kind));
            let key =
                if is_full && matches!(key, ThrottleKey::Network(_)) { ThrottleKey::Overflow } else { key };
            let window = windows.entry((key, kind)).or_insert(Window { started_at: now, count: 0 });
            if now.duration_since(window.started_at) >= MINUTE {
                *window = Window { started_at: now, count: 0 };
            }
            window.count = window.count.saturating_add(1);
            let left = MINUTE.saturating_sub(now.duration_since(window.started_at));
            LimitStatus {
                kind,
                limit,
                remaining: limit.saturating_sub(window.count),
                // Round up so that a retry lands in the next window.
                reset_s: left.as_secs() + 1,
                is_exceeded: window.count > limit,
            }
        };
        // A request rejected by one limit does not count against later limits.
        let mut statuses: Vec<LimitStatus> = Vec::new();
        for status in limited.map(count) {
            statuses.push(status);
            if status.is_exceeded {
                break;
            }
        }
        statuses
    }
}

/// Fails if one of the limits is exceeded.
pub(crate) fn check(statuses: &[LimitStatus]) -> Result<(), ApiError> {
    match statuses.iter().find(|status| status.is_exceeded) {
        None => Ok(()),
        Some(LimitStatus { kind, limit, reset_s, .. }) => Err(ApiError::RateLimited {
            kind: kind.name(),
            limit: *limit,
            retry_after_s: u32::try_from(*reset_s).unwrap_or(u32::MAX),
        }),
    }
}

/// Adds the public API's rate limit headers.
pub(crate) fn add_headers(statuses: &[LimitStatus], headers: &mut HeaderMap) {
    for LimitStatus { kind, limit, remaining, reset_s, is_exceeded } in statuses {
        let mut set = |name: &str, value: u64| {
            let name = HeaderName::from_bytes(format!("{name}-{}", kind.name()).as_bytes());
            if let Ok(name) = name {
                headers.insert(name, HeaderValue::from(value));
            }
        };
        set("x-ratelimit-limit", (*limit).into());
        set("x-ratelimit-remaining", (*remaining).into());
        set("x-ratelimit-reset", *reset_s);
        if *is_exceeded {
            set("retry-after", *reset_s);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn throttle_with(authenticated: u32, sandbox_create: u32) -> Throttle {
        Throttle::new(RateLimits {
            authenticated: NonZeroU32::new(authenticated),
            sandbox_create: NonZeroU32::new(sandbox_create),
            anonymous: NonZeroU32::new(1),
            ..RateLimits::default()
        })
    }

    fn organization(number: u128) -> OrganizationId {
        OrganizationId(uuid::Uuid::from_u128(number))
    }

    #[test]
    fn routes_map_to_limit_kinds() {
        for (method, route, kind) in [
            (Method::POST, "/api/sandbox", Some(Kind::SandboxCreate)),
            (Method::POST, "/api/sandbox/{sandboxIdOrName}/fork", Some(Kind::SandboxCreate)),
            (Method::POST, "/api/sandbox/{sandboxIdOrName}/forks", Some(Kind::SandboxCreate)),
            (Method::POST, "/api/sandbox/{sandboxIdOrName}/checkpoints", Some(Kind::SandboxLifecycle)),
            (Method::POST, "/api/v2/sandboxes/from-snapshot", Some(Kind::SandboxCreate)),
            (Method::POST, "/api/sandbox/{sandboxIdOrName}/stop", Some(Kind::SandboxLifecycle)),
            (Method::DELETE, "/api/v2/sandboxes/{id}", Some(Kind::SandboxLifecycle)),
            (Method::DELETE, "/api/sandbox/{sandboxIdOrName}/ssh-access", None),
            (Method::GET, "/api/sandbox", Some(Kind::SandboxList)),
            (Method::GET, "/api/sandbox/{sandboxIdOrName}", None),
            (Method::POST, "/api/snapshots", None),
        ] {
            assert_eq!(Kind::for_route(&method, route), kind, "{method} {route}");
        }
    }

    #[test]
    fn each_organization_has_its_own_window() {
        let (throttle, started_at) = (throttle_with(3, 1), Instant::now());
        let create = |number, after_s| {
            let now = started_at + Duration::from_secs(after_s);
            throttle.count(organization(number), &Method::POST, "/api/sandbox", now)
        };
        assert!(check(&create(1, 0)).is_ok());
        let rejected = create(1, 20);
        assert_eq!(
            check(&rejected),
            Err(ApiError::RateLimited { kind: "sandbox-create", limit: 1, retry_after_s: 41 })
        );
        assert!(check(&create(2, 20)).is_ok(), "another organization");
        assert!(check(&create(1, 61)).is_ok(), "another minute");

        let mut headers = HeaderMap::new();
        add_headers(&rejected, &mut headers);
        let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(header("x-ratelimit-remaining-authenticated"), Some("1"));
        assert_eq!(header("x-ratelimit-limit-sandbox-create"), Some("1"));
        assert_eq!(header("retry-after-sandbox-create"), Some("41"));
        assert_eq!(header("retry-after-authenticated"), None);
    }

    #[test]
    fn anonymous_clients_are_keyed_by_network_until_table_is_full() {
        let (throttle, now) = (throttle_with(1, 1), Instant::now());
        let passes = |address: &str| {
            let headers =
                HeaderMap::from_iter([("x-forwarded-for".parse().unwrap(), address.parse().unwrap())]);
            check(&throttle.count_unauthenticated(Kind::Anonymous, &headers, now)).is_ok()
        };
        assert!(passes("192.0.2.1") && passes("192.0.2.2") && !passes("::ffff:192.0.2.1"));
        assert!(passes("2001:db8::1") && !passes("2001:db8::2") && passes("2001:db8:0:1::1"));

        let passed =
            (0..2 * MAX_WINDOWS).filter(|number| passes(&format!("2001:db8:1:{number:x}::"))).count();
        assert_eq!(passed, MAX_WINDOWS - 3, "four windows were already in use, and the overflow shares one");
        assert_eq!(throttle.counters.lock().windows.len(), MAX_WINDOWS + 1);
    }

    #[test]
    fn windows_are_bounded_and_unused_without_limits() {
        let (throttle, started_at) = (throttle_with(1, 1), Instant::now());
        for number in 0..MAX_WINDOWS as u128 + 10 {
            let now = started_at + Duration::from_secs(if number < 100 { 0 } else { 60 });
            throttle.count(organization(number), &Method::GET, "/api/sandbox", now);
        }
        assert!(throttle.counters.lock().windows.len() <= MAX_WINDOWS);
        assert_eq!(Throttle::default().count(organization(1), &Method::GET, "/api/sandbox", started_at), []);
    }
}
