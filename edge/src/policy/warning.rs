//! The warning page about untrusted content that browsers see once a day before a preview. It is shown if the
//! operator enables it, and always for previews that share the dashboard's origin.

use http::Method;
use http::header::{LOCATION, SET_COOKIE};

use crate::local_reply::{LocalReply, escape_html, html};
use crate::message::Request;
use crate::message::fields::{self, Fields, Name};
use crate::message::target;
use crate::policy::cookie::Transport;
use crate::policy::initiator::Initiator;
use crate::policy::keys::EdgeKeys;

pub const ACCEPTED_COOKIE: &str = "daytona-preview-page-accepted";
const ACCEPT_PATH: &str = "/accept-daytona-preview-warning";
const RETURN_TO: &str = "redirect";
const DAY_S: u32 = 24 * 3600;

/// The warning page for one preview.
pub struct Warning<'a> {
    /// The public host that the client requested.
    pub host: &'a str,
    /// The preview's path prefix. Empty for host-based previews.
    pub prefix: &'a str,
    pub keys: &'a EdgeKeys,
}

impl Warning<'_> {
    /// Returns the warning page if it should be shown instead of forwarding the request.
    pub fn intercept(&self, request: &Request, target: &[u8]) -> Option<LocalReply> {
        let fields = &request.fields;
        let is_navigation = fields.text(Name::FetchMode) == Some("navigate")
            || matches!(request.method, Method::GET | Method::HEAD);
        let is_page = is_navigation
            && fields.text(Name::Accept).is_some_and(|accepts| accepts.contains("text/html"))
            && fields.text(Name::UserAgent).is_some_and(|agent| agent.contains("Mozilla"))
            && fields.text(Name::FetchDest).is_none_or(|dest| dest == "document")
            && !fields.has(Name::Upgrade);
        // An opt-out for tools with a browser user agent, and for proxies that show their own warning.
        let skips = fields.get(Name::SkipPreviewWarning) == Some(b"true");
        (is_page && !skips && !self.is_accepted(fields)).then(|| self.page(target))
    }

    /// Checks for the acceptance cookie. It is signed because other previews can set cookies for this host.
    fn is_accepted(&self, fields: &Fields) -> bool {
        let key = self.keys.cookie_key();
        let cookies = fields.all(Name::Cookie).filter_map(fields::ascii);
        let mut pairs =
            cookies.flat_map(|value| value.split(';')).filter_map(|pair| pair.trim().split_once('='));
        pairs.any(|(name, value)| name == ACCEPTED_COOKIE && key.verify_scope(&self.scope(), value))
    }

    fn scope(&self) -> String {
        format!("{}{}", self.host.to_ascii_lowercase(), self.prefix)
    }

    fn page(&self, target: &[u8]) -> LocalReply {
        let (host, prefix) = (escape_html(self.host), self.prefix);
        let return_to = url::form_urlencoded::byte_serialize(target).collect::<String>();
        html(
            403,
            "Preview of a sandbox",
            &format!(
                "<p><strong>{host}{prefix}</strong> is served by a program in a user's sandbox. Do not enter \
                 passwords or keys unless you trust its owner.</p><form method=post \
                 action=\"{prefix}{ACCEPT_PATH}?{RETURN_TO}={return_to}\"><button>Continue</button></form>"
            ),
        )
    }

    /// Handles the warning form by setting the cookie and redirecting back. Returns `None` for any other
    /// request.
    pub fn handle_accept(
        &self,
        request: &Request,
        target: &[u8],
        initiator: Initiator,
        transport: Transport,
    ) -> Option<LocalReply> {
        let (path, _) = target::split_query(target);
        let is_trusted = matches!(initiator, Initiator::SameOrigin | Initiator::User);
        if request.method != Method::POST || path != ACCEPT_PATH.as_bytes() || !is_trusted {
            return None;
        }
        let (_, return_to) = target::take_query_parameter(target, RETURN_TO);
        let return_to = safe_return_path(return_to);
        let (prefix, value) = (self.prefix, self.keys.cookie_key().sign_scope(&self.scope()));
        let secure = if transport == Transport::Tls { "; Secure" } else { "" };
        let cookie = format!(
            "{ACCEPTED_COOKIE}={value}; Path={prefix}/; Max-Age={DAY_S}; HttpOnly; SameSite=Lax{secure}"
        );
        let headers = vec![
            (LOCATION.as_str(), format!("{prefix}{return_to}")),
            (SET_COOKIE.as_str(), cookie),
            ("content-length", "0".to_owned()),
        ];
        Some(LocalReply { status: 303, headers, body: Vec::new() })
    }
}

/// Returns `return_to` if every browser treats it as a same-host path, and `/` otherwise.
pub fn safe_return_path(return_to: Option<String>) -> String {
    let is_local = |return_to: &String| {
        let is_plain = return_to.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
        is_plain && return_to.starts_with('/') && !return_to.starts_with("//")
    };
    return_to.filter(is_local).unwrap_or_else(|| "/".to_owned())
}

#[cfg(test)]
mod tests {
    use atoll_api::file_link::SigningSecret;

    use super::*;
    use crate::policy::cookie::CookieKey;

    const BROWSER: [(&str, &str); 2] = [("accept", "text/html,*/*"), ("user-agent", "Mozilla/5.0 (X11)")];

    fn keys() -> EdgeKeys {
        EdgeKeys::new(CookieKey::new([7; 32]), SigningSecret::new([8; 32]))
    }

    fn header(reply: &LocalReply, name: &str) -> String {
        reply.headers.iter().find(|(found, _)| *found == name).unwrap().1.clone()
    }

    #[test]
    fn warning_is_shown_for_browser_navigation_until_accepted() {
        let keys = keys();
        let warning = Warning { host: "3000-x.p", prefix: "", keys: &keys };
        let with = |extra: &[(&'static str, &str)]| Request::for_test("GET", &[&BROWSER, extra].concat());
        let reply = warning.intercept(&with(&[]), b"/a?b=\"<c>").unwrap();
        let page = String::from_utf8(reply.body).unwrap();
        assert!(page.contains("redirect=%2Fa%3Fb%3D%22%3Cc%3E\"") && page.contains("3000-x.p"), "{page}");
        for extra in [
            ("sec-fetch-dest", "image"),
            ("accept", "application/json"),
            ("user-agent", "python-requests/2"),
            ("upgrade", "websocket"),
            ("x-daytona-skip-preview-warning", "true"),
        ] {
            assert_eq!(warning.intercept(&with(&[extra]), b"/"), None, "{extra:?}");
        }
        assert_eq!(warning.intercept(&Request::for_test("POST", &BROWSER), b"/"), None);
        let form = Request::for_test("POST", &[&BROWSER[..], &[("sec-fetch-mode", "navigate")]].concat());
        assert!(warning.intercept(&form, b"/").is_some(), "a form submission is a navigation");

        let accept = format!("{ACCEPT_PATH}?redirect=%2F");
        let accepted = |warning: &Warning<'_>| {
            let reply = warning.handle_accept(
                &Request::for_test("POST", &[]),
                accept.as_bytes(),
                Initiator::SameOrigin,
                Transport::Tls,
            );
            header(&reply.unwrap(), "set-cookie").split(';').next().unwrap().to_owned()
        };
        let foreign = accepted(&Warning { host: "3000-y.p", ..warning });
        assert_eq!(warning.intercept(&with(&[("cookie", &accepted(&warning))]), b"/"), None);
        for forged in [&foreign, "daytona-preview-page-accepted=true", "daytona-preview-page-accepted-x=1"] {
            assert!(warning.intercept(&with(&[("cookie", forged)]), b"/").is_some(), "{forged}");
        }
    }

    #[test]
    fn accepting_warning_redirects_within_preview() {
        let keys = keys();
        let warning = Warning { host: "h", prefix: "/preview/x/3000", keys: &keys };
        let location_for = |initiator, target: &str| {
            let reply = warning.handle_accept(
                &Request::for_test("POST", &[]),
                target.as_bytes(),
                initiator,
                Transport::Plain,
            )?;
            Some(header(&reply, "location"))
        };
        let accept_url = |return_to: &str| format!("{ACCEPT_PATH}?redirect={return_to}");
        assert_eq!(
            location_for(Initiator::SameOrigin, &accept_url("%2Fa%3Fb%3Dc")).as_deref(),
            Some("/preview/x/3000/a?b=c")
        );
        for foreign in ["https://evil", "//evil", "/%5Cevil", "%2F%2Fevil", "/%0Aevil", "", "evil"] {
            assert_eq!(
                location_for(Initiator::SameOrigin, &accept_url(foreign)).as_deref(),
                Some("/preview/x/3000/"),
                "{foreign}"
            );
        }
        assert_eq!(location_for(Initiator::SameOrigin, ACCEPT_PATH).as_deref(), Some("/preview/x/3000/"));
        assert_eq!(location_for(Initiator::SameOrigin, "/other"), None);
        assert_eq!(
            location_for(Initiator::Foreign, ACCEPT_PATH),
            None,
            "a foreign page must not accept for the user"
        );
    }
}
