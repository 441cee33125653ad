//! Rate limiting in fixed one-minute windows, per organization or, without a valid credential, per client
//! address. Each node counts independently.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use atoll_api::ids::OrganizationId;
use atoll_common::config::RateLimits;
use atoll_ops::audit::client_of;
use http::{HeaderMap, HeaderName, HeaderValue, Method};

use super::errors::ApiError;

const MINUTE: Duration = Duration::from_secs(60);
/// The maximum number of tracked windows. At the limit, expired windows are evicted and new addresses share
/// one window.
const COUNTED_MAX: usize = 10_000;
const SWEEP_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum ThrottleKey {
    Organization(OrganizationId),
    Network(u128),
    Others,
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
    fn of(method: &Method, route: &str) -> Option<Kind> {
        const CREATES: [&str; 3] = ["/api/sandbox", "/api/v2/sandboxes", "/api/v2/sandboxes/from-snapshot"];
        const LISTS: [&str; 3] = ["/api/sandbox", "/api/sandbox/paginated", "/api/v2/sandboxes"];
        const ACTIONS: [&str; 9] =
            ["start", "stop", "pause", "resume", "restart", "resize", "recover", "archive", "fork"];
        let below = ["/api/sandbox/", "/api/v2/sandboxes/"].iter().find_map(|all| route.strip_prefix(all));
        let action = below.and_then(|below| below.split_once('/')).map(|(_, action)| action);
        match *method {
            Method::POST if CREATES.contains(&route) || action == Some("fork") => Some(Kind::SandboxCreate),
            Method::POST if action.is_some_and(|action| ACTIONS.contains(&action)) => {
                Some(Kind::SandboxLifecycle)
            }
            Method::DELETE if below.is_some_and(|below| !below.contains('/')) => Some(Kind::SandboxLifecycle),
            Method::GET if LISTS.contains(&route) => Some(Kind::SandboxList),
            _ => None,
        }
    }
}

/// The state of one rate limit after counting a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Standing {
    kind: Kind,
    limit: u32,
    remaining: u32,
    reset_s: u64,
    is_over: bool,
}

struct Window {
    began: Instant,
    count: u32,
}

#[derive(Default)]
struct Counted {
    windows: HashMap<(ThrottleKey, Kind), Window>,
    swept_at: Option<Instant>,
}

#[derive(Default)]
pub struct Throttle {
    limits: RateLimits,
    counted: Mutex<Counted>,
}

impl Throttle {
    pub fn new(limits: RateLimits) -> Throttle {
        Throttle { limits, counted: Mutex::default() }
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
    ) -> Vec<Standing> {
        let kinds = [Some(Kind::Authenticated), Kind::of(method, route)];
        self.count_for(ThrottleKey::Organization(organization_id), kinds.into_iter().flatten(), now)
    }

    /// Counts an unauthenticated request by the client address that the edge forwarded.
    pub(crate) fn count_stranger(&self, kind: Kind, headers: &HeaderMap, now: Instant) -> Vec<Standing> {
        if self.limit(kind).is_none() {
            return Vec::new();
        }
        let addresses = headers.get("x-forwarded-for").and_then(|value| value.to_str().ok());
        let who = match client_of(addresses.unwrap_or_default()).parse::<IpAddr>().map(|ip| ip.to_canonical())
        {
            Ok(IpAddr::V4(address)) => ThrottleKey::Network(address.to_ipv6_mapped().to_bits()),
            // An IPv6 client typically controls a whole /64.
            Ok(IpAddr::V6(address)) => ThrottleKey::Network(address.to_bits() >> 64 << 64),
            Err(_) => ThrottleKey::Others,
        };
        self.count_for(who, [kind].into_iter(), now)
    }

    fn count_for(&self, who: ThrottleKey, kinds: impl Iterator<Item = Kind>, now: Instant) -> Vec<Standing> {
        if self.limits.is_unset() {
            return Vec::new();
        }
        let limited = kinds.filter_map(|kind| Some((kind, self.limit(kind)?.get())));
        let Counted { windows, swept_at } = &mut *self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        if windows.len() >= COUNTED_MAX && swept_at.is_none_or(|at| now.duration_since(at) >= SWEEP_EVERY) {
            windows.retain(|_, window| now.duration_since(window.began) < MINUTE);
            *swept_at = Some(now);
        }
        let count = |(kind, limit): (Kind, u32)| {
            let has_no_place = windows.len() >= COUNTED_MAX && !windows.contains_key(&(who, kind));
            let who = if has_no_place && matches!(who, ThrottleKey::Network(_)) {
                ThrottleKey::Others
            } else {
                who
            };
            let window = windows.entry((who, kind)).or_insert(Window { began: now, count: 0 });
            if now.duration_since(window.began) >= MINUTE {
                *window = Window { began: now, count: 0 };
            }
            window.count = window.count.saturating_add(1);
            let left = MINUTE.saturating_sub(now.duration_since(window.began));
            Standing {
                kind,
                limit,
                remaining: limit.saturating_sub(window.count),
                // Round up so that a retry lands in the next window.
                reset_s: left.as_secs() + 1,
                is_over: window.count > limit,
            }
        };
        // A request rejected by one limit does not count against later limits.
        let mut standings: Vec<Standing> = Vec::new();
        for standing in limited.map(count) {
            standings.push(standing);
            if standing.is_over {
                break;
            }
        }
        standings
    }
}

/// Fails if one of the limits is exceeded.
pub(crate) fn judge(standings: &[Standing]) -> Result<(), ApiError> {
    match standings.iter().find(|standing| standing.is_over) {
        None => Ok(()),
        Some(Standing { kind, limit, reset_s, .. }) => Err(ApiError::TooMany {
            kind: kind.name(),
            limit: *limit,
            retry_after_s: u32::try_from(*reset_s).unwrap_or(u32::MAX),
        }),
    }
}

/// Adds the public API's rate limit headers.
pub(crate) fn tell(standings: &[Standing], headers: &mut HeaderMap) {
    for Standing { kind, limit, remaining, reset_s, is_over } in standings {
        let mut set = |name: &str, value: u64| {
            let name = HeaderName::from_bytes(format!("{name}-{}", kind.name()).as_bytes());
            if let Ok(name) = name {
                headers.insert(name, HeaderValue::from(value));
            }
        };
        set("x-ratelimit-limit", (*limit).into());
        set("x-ratelimit-remaining", (*remaining).into());
        set("x-ratelimit-reset", *reset_s);
        if *is_over {
            set("retry-after", *reset_s);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limited(authenticated: u32, sandbox_create: u32) -> Throttle {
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
    fn a_request_counts_against_the_limits_that_it_falls_under() {
        for (method, route, kind) in [
            (Method::POST, "/api/sandbox", Some(Kind::SandboxCreate)),
            (Method::POST, "/api/sandbox/{sandboxIdOrName}/fork", Some(Kind::SandboxCreate)),
            (Method::POST, "/api/v2/sandboxes/from-snapshot", Some(Kind::SandboxCreate)),
            (Method::POST, "/api/sandbox/{sandboxIdOrName}/stop", Some(Kind::SandboxLifecycle)),
            (Method::DELETE, "/api/v2/sandboxes/{id}", Some(Kind::SandboxLifecycle)),
            (Method::DELETE, "/api/sandbox/{sandboxIdOrName}/ssh-access", None),
            (Method::GET, "/api/sandbox", Some(Kind::SandboxList)),
            (Method::GET, "/api/sandbox/{sandboxIdOrName}", None),
            (Method::POST, "/api/snapshots", None),
        ] {
            assert_eq!(Kind::of(&method, route), kind, "{method} {route}");
        }
    }

    #[test]
    fn each_organization_has_its_own_minute() {
        let (throttle, began) = (limited(3, 1), Instant::now());
        let create = |number, after_s| {
            let now = began + Duration::from_secs(after_s);
            throttle.count(organization(number), &Method::POST, "/api/sandbox", now)
        };
        assert!(judge(&create(1, 0)).is_ok());
        let refused = create(1, 20);
        assert_eq!(
            judge(&refused),
            Err(ApiError::TooMany { kind: "sandbox-create", limit: 1, retry_after_s: 41 })
        );
        assert!(judge(&create(2, 20)).is_ok(), "another organization");
        assert!(judge(&create(1, 61)).is_ok(), "another minute");

        let mut headers = HeaderMap::new();
        tell(&refused, &mut headers);
        let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(header("x-ratelimit-remaining-authenticated"), Some("1"));
        assert_eq!(header("x-ratelimit-limit-sandbox-create"), Some("1"));
        assert_eq!(header("retry-after-sandbox-create"), Some("41"));
        assert_eq!(header("retry-after-authenticated"), None);
    }

    #[test]
    fn strangers_are_told_apart_by_their_networks_as_long_as_there_is_room() {
        let (throttle, now) = (limited(1, 1), Instant::now());
        let passes = |address: &str| {
            let headers =
                HeaderMap::from_iter([("x-forwarded-for".parse().unwrap(), address.parse().unwrap())]);
            judge(&throttle.count_stranger(Kind::Anonymous, &headers, now)).is_ok()
        };
        assert!(passes("192.0.2.1") && passes("192.0.2.2") && !passes("::ffff:192.0.2.1"));
        assert!(passes("2001:db8::1") && !passes("2001:db8::2") && passes("2001:db8:0:1::1"));

        let passed =
            (0..2 * COUNTED_MAX).filter(|number| passes(&format!("2001:db8:1:{number:x}::"))).count();
        assert_eq!(passed, COUNTED_MAX - 3, "four windows were already in use, and the overflow shares one");
        assert_eq!(throttle.counted.lock().unwrap().windows.len(), COUNTED_MAX + 1);
    }

    #[test]
    fn what_is_counted_is_bounded_and_nothing_is_without_limits() {
        let (throttle, began) = (limited(1, 1), Instant::now());
        for number in 0..COUNTED_MAX as u128 + 10 {
            let now = began + Duration::from_secs(if number < 100 { 0 } else { 60 });
            throttle.count(organization(number), &Method::GET, "/api/sandbox", now);
        }
        assert!(throttle.counted.lock().unwrap().windows.len() <= COUNTED_MAX);
        assert_eq!(Throttle::default().count(organization(1), &Method::GET, "/api/sandbox", began), []);
    }
}
