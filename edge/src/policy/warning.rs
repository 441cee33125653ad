//! The warning page about untrusted content that browsers see once a day before a preview. It is shown if the
//! operator enables it, and always for previews that share the dashboard's origin.

use http::Method;
use http::header::{LOCATION, SET_COOKIE};

use crate::local_reply::{LocalReply, escaped, html};
use crate::message::Request;
use crate::message::fields::{self, Fields, Name};
use crate::message::target;
use crate::policy::cookie::Transport;
use crate::policy::initiator::Initiator;
use crate::policy::keys::EdgeKeys;

pub const ACCEPTED: &str = "daytona-preview-page-accepted";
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
    pub fn before(&self, request: &Request, target: &[u8]) -> Option<LocalReply> {
        let fields = &request.fields;
        let opens = fields.text(Name::FetchMode) == Some("navigate")
            || matches!(request.method, Method::GET | Method::HEAD);
        let is_page = opens
            && fields.text(Name::Accept).is_some_and(|accepts| accepts.contains("text/html"))
            && fields.text(Name::UserAgent).is_some_and(|agent| agent.contains("Mozilla"))
            && fields.text(Name::FetchDest).is_none_or(|dest| dest == "document")
            && !fields.has(Name::Upgrade);
        // An opt-out for tools with a browser user agent, and for proxies that show their own warning.
        let skips = fields.get(Name::SkipPreviewWarning) == Some(b"true");
        (is_page && !skips && !self.was_read(fields)).then(|| self.page(target))
    }

    /// Checks for the acceptance cookie. It is signed because other previews can set cookies for this host.
    fn was_read(&self, fields: &Fields) -> bool {
        let key = self.keys.cookie_key();
        let cookies = fields.all(Name::Cookie).filter_map(fields::ascii);
        let mut pairs =
            cookies.flat_map(|value| value.split(';')).filter_map(|pair| pair.trim().split_once('='));
        pairs.any(|(name, value)| name == ACCEPTED && key.has_signed_scope(&self.scope(), value))
    }

    fn scope(&self) -> String {
        format!("{}{}", self.host.to_ascii_lowercase(), self.prefix)
    }

    fn page(&self, target: &[u8]) -> LocalReply {
        let (host, prefix) = (escaped(self.host), self.prefix);
        let back = url::form_urlencoded::byte_serialize(target).collect::<String>();
        html(
            403,
            "Preview of a sandbox",
            &format!(
                "<p><strong>{host}{prefix}</strong> is served by a program in a user's sandbox. Do not enter \
                 passwords or keys unless you trust its owner.</p><form method=post \
                 action=\"{prefix}{ACCEPT_PATH}?{RETURN_TO}={back}\"><button>Continue</button></form>"
            ),
        )
    }

    /// Handles the warning form by setting the cookie and redirecting back. Returns `None` for any other
    /// request.
    pub fn accepted(
        &self,
        request: &Request,
        target: &[u8],
        page: Initiator,
        transport: Transport,
    ) -> Option<LocalReply> {
        let (path, _) = target::split_query(target);
        let is_asked_by_us = matches!(page, Initiator::Own | Initiator::User);
        if request.method != Method::POST || path != ACCEPT_PATH.as_bytes() || !is_asked_by_us {
            return None;
        }
        let (_, back) = target::take_query_parameter(target, RETURN_TO);
        let back = page_here(back);
        let (prefix, value) = (self.prefix, self.keys.cookie_key().sign_scope(&self.scope()));
        let secure = if transport == Transport::Tls { "; Secure" } else { "" };
        let cookie =
            format!("{ACCEPTED}={value}; Path={prefix}/; Max-Age={DAY_S}; HttpOnly; SameSite=Lax{secure}");
        let headers = vec![
            (LOCATION.as_str(), format!("{prefix}{back}")),
            (SET_COOKIE.as_str(), cookie),
            ("content-length", "0".to_owned()),
        ];
        Some(LocalReply { status: 303, headers, body: Vec::new() })
    }
}

/// Returns `return_to` if every browser treats it as a same-host path, and `/` otherwise.
pub fn page_here(back: Option<String>) -> String {
    let is_here = |back: &String| {
        let is_plain = back.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
        is_plain && back.starts_with('/') && !back.starts_with("//")
    };
    back.filter(is_here).unwrap_or_else(|| "/".to_owned())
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
    fn only_people_who_open_a_page_are_warned_and_once() {
        let keys = keys();
        let warning = Warning { host: "3000-x.p", prefix: "", keys: &keys };
        let with = |more: &[(&'static str, &str)]| Request::of("GET", &[&BROWSER, more].concat());
        let presented = warning.before(&with(&[]), b"/a?b=\"<c>").unwrap();
        let page = String::from_utf8(presented.body).unwrap();
        assert!(page.contains("redirect=%2Fa%3Fb%3D%22%3Cc%3E\"") && page.contains("3000-x.p"), "{page}");
        for more in [
            ("sec-fetch-dest", "image"),
            ("accept", "application/json"),
            ("user-agent", "python-requests/2"),
            ("upgrade", "websocket"),
            ("x-daytona-skip-preview-warning", "true"),
        ] {
            assert_eq!(warning.before(&with(&[more]), b"/"), None, "{more:?}");
        }
        assert_eq!(warning.before(&Request::of("POST", &BROWSER), b"/"), None);
        let form = Request::of("POST", &[&BROWSER[..], &[("sec-fetch-mode", "navigate")]].concat());
        assert!(warning.before(&form, b"/").is_some(), "a form submission is a navigation");

        let accept = format!("{ACCEPT_PATH}?redirect=%2F");
        let accepted = |warning: &Warning<'_>| {
            let reply = warning.accepted(
                &Request::of("POST", &[]),
                accept.as_bytes(),
                Initiator::Own,
                Transport::Tls,
            );
            header(&reply.unwrap(), "set-cookie").split(';').next().unwrap().to_owned()
        };
        let elsewhere = accepted(&Warning { host: "3000-y.p", ..warning });
        assert_eq!(warning.before(&with(&[("cookie", &accepted(&warning))]), b"/"), None);
        for forged in [&elsewhere, "daytona-preview-page-accepted=true", "daytona-preview-page-accepted-x=1"]
        {
            assert!(warning.before(&with(&[("cookie", forged)]), b"/").is_some(), "{forged}");
        }
    }

    #[test]
    fn who_goes_on_stays_in_the_place_and_has_read_the_page() {
        let keys = keys();
        let warning = Warning { host: "h", prefix: "/preview/x/3000", keys: &keys };
        let by = |page, target: &str| {
            let reply =
                warning.accepted(&Request::of("POST", &[]), target.as_bytes(), page, Transport::Plain)?;
            Some(header(&reply, "location"))
        };
        let asked = |back: &str| format!("{ACCEPT_PATH}?redirect={back}");
        assert_eq!(by(Initiator::Own, &asked("%2Fa%3Fb%3Dc")).as_deref(), Some("/preview/x/3000/a?b=c"));
        for elsewhere in ["https://evil", "//evil", "/%5Cevil", "%2F%2Fevil", "/%0Aevil", "", "evil"] {
            assert_eq!(
                by(Initiator::Own, &asked(elsewhere)).as_deref(),
                Some("/preview/x/3000/"),
                "{elsewhere}"
            );
        }
        assert_eq!(by(Initiator::Own, ACCEPT_PATH).as_deref(), Some("/preview/x/3000/"));
        assert_eq!(by(Initiator::Own, "/other"), None);
        assert_eq!(by(Initiator::Foreign, ACCEPT_PATH), None, "a foreign page must not accept for the user");
    }
}
