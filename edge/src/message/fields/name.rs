//! The names of the header fields that the edge reads or writes.

/// Declares each name with the spelling that the edge sends.
macro_rules! names {
    ($($name:ident $text:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Name {
            $($name,)*
        }

        const ALL: &[(Name, &str)] = &[$((Name::$name, $text),)*];
    };
}

names! {
    Accept "accept",
    AccessControlAllowCredentials "access-control-allow-credentials",
    AccessControlAllowOrigin "access-control-allow-origin",
    AccessControlRequestHeaders "access-control-request-headers",
    AccessControlRequestMethod "access-control-request-method",
    Authorization "authorization",
    Connection "Connection",
    ContentLength "Content-Length",
    ContentSecurityPolicy "content-security-policy",
    Cookie "cookie",
    Date "Date",
    DisableCors "x-daytona-disable-cors",
    E2bAccessToken "x-access-token",
    E2bSandboxId "e2b-sandbox-id",
    E2bSandboxPort "e2b-sandbox-port",
    E2bTrafficToken "e2b-traffic-access-token",
    Expect "expect",
    FetchDest "sec-fetch-dest",
    FetchMode "sec-fetch-mode",
    FetchSite "sec-fetch-site",
    ForwardedFor "x-forwarded-for",
    ForwardedHost "x-forwarded-host",
    ForwardedPrefix "x-forwarded-prefix",
    ForwardedProto "x-forwarded-proto",
    Host "Host",
    Http2Settings "http2-settings",
    KeepAlive "keep-alive",
    Location "location",
    OrganizationId "x-daytona-organization-id",
    Origin "origin",
    PreviewToken "x-daytona-preview-token",
    ProxyAuthenticate "proxy-authenticate",
    ProxyAuthorization "proxy-authorization",
    ProxyConnection "proxy-connection",
    Referer "referer",
    RequestId "x-request-id",
    Route "x-atoll-route",
    SetCookie "Set-Cookie",
    SkipActivityUpdate "x-daytona-skip-last-activity-update",
    SkipPreviewWarning "x-daytona-skip-preview-warning",
    Te "te",
    TraceParent "traceparent",
    Trailer "trailer",
    TransferEncoding "Transfer-Encoding",
    TrustForwardedHost "x-daytona-trust-forwarded-host",
    Upgrade "upgrade",
    UpgradeInsecureRequests "upgrade-insecure-requests",
    UserAgent "user-agent",
    Vary "vary",
}

/// Bitsets of names, indexed by name length.
static BY_LENGTH: [u64; 36] = {
    let mut names = [0; 36];
    let mut index = 0;
    while index < ALL.len() {
        names[ALL[index].1.len()] |= ALL[index].0.bit();
        index += 1;
    }
    names
};

impl Name {
    /// Looks up a name, ignoring case.
    pub fn lookup(text: &[u8]) -> Option<Name> {
        let mut candidates = *BY_LENGTH.get(text.len())?;
        while candidates != 0 {
            let (name, known) = ALL[candidates.trailing_zeros() as usize];
            if known.as_bytes().eq_ignore_ascii_case(text) {
                return Some(name);
            }
            candidates &= candidates - 1;
        }
        None
    }

    pub const fn as_str(self) -> &'static str {
        ALL[self as usize].1
    }

    pub(super) const fn bit(self) -> u64 {
        1 << self as u32
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RequestId;
    use atoll_api::trace::TraceParent;

    use super::*;

    #[test]
    fn lookup_is_exact_and_case_insensitive() {
        for (name, text) in ALL {
            assert_eq!(Name::lookup(text.to_ascii_uppercase().as_bytes()), Some(*name));
            assert_eq!(Name::lookup(format!("{text}s").as_bytes()), None);
        }
        assert_eq!(Name::lookup(b"x_forwarded_for"), None);
        assert_eq!(Name::lookup(&[b'x'; 100]), None);
    }

    #[test]
    fn names_match_other_crates() {
        assert_eq!(Name::RequestId.as_str(), RequestId::HEADER);
        assert_eq!(Name::TraceParent.as_str(), TraceParent::HEADER);
    }
}
