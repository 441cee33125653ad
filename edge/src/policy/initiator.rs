//! Determines which page made a browser send a request. All previews below one domain are the same site to a
//! browser, so `SameSite` does not keep one sandbox's page from sending the user's cookies to another
//! sandbox.

use atoll_api::preview_host::{PreviewHost, PreviewHostError, PreviewSubject};

use crate::message::fields::{Fields, Name};
use crate::message::validation::parse_host;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Initiator {
    /// A non-browser client, or a top-level navigation by the user.
    User,
    /// A page on the requested host.
    Own,
    /// Another port of the same sandbox.
    SameSandbox,
    /// A page that is not a preview. Browsers attach only cookies that are marked for cross-site use.
    Elsewhere,
    /// A page from another sandbox, or of unknown origin.
    Foreign,
}

impl Initiator {
    /// Classifies a request. `public_host` is the host that the client requested.
    pub fn of(fields: &Fields, public_host: &str, preview: &PreviewHost, domain: &str) -> Initiator {
        let site = fields.text(Name::FetchSite);
        // Pages cannot forge this header. Check it first, because a page may hide its origin even from its
        // own host.
        if site == Some("same-origin") {
            return Initiator::Own;
        }
        let source = match (fields.text(Name::Origin), fields.text(Name::Referer)) {
            (Some(origin), _) => origin,
            (None, _) if is_opened_by_a_person(fields) => return Initiator::User,
            // Requests for scripts, images and frames have no `Origin`.
            (None, Some(referer)) => referer,
            (None, None) if matches!(site, Some("same-site" | "cross-site")) => return Initiator::Foreign,
            (None, None) => return Initiator::User,
        };
        let host = source.split_once("://").and_then(|(_, rest)| parse_host(rest.split('/').next()?));
        let Some(host) = host else { return Initiator::Foreign };
        if parse_host(public_host).is_some_and(|public_host| public_host.name == host.name) {
            return Initiator::Own;
        }
        let is_named = matches!(preview.subject, PreviewSubject::Sandbox(_));
        match PreviewHost::parse(&host.name, domain) {
            Ok(page) if is_named && page.subject == preview.subject => Initiator::SameSandbox,
            Err(PreviewHostError::NotPreview) => Initiator::Elsewhere,
            _ => Initiator::Foreign,
        }
    }

    /// Returns whether the initiator may read responses to requests that carry the user's cookies.
    pub fn may_send_cookies(self) -> bool {
        matches!(self, Initiator::Own | Initiator::SameSandbox | Initiator::Elsewhere)
    }
}

/// Detects a top-level navigation from the fetch metadata. Older browsers, and all browsers on plain HTTP,
/// only indicate that they want a document.
pub fn is_opened_by_a_person(fields: &Fields) -> bool {
    match fields.get(Name::FetchMode) {
        Some(mode) => {
            mode == b"navigate" && fields.get(Name::FetchDest).is_none_or(|dest| dest == b"document")
        }
        None => fields.has(Name::UpgradeInsecureRequests),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOMAIN: &str = "p.example";
    const ID: &str = "00000000-0000-8000-8000-000000000000";
    const OTHER_ID: &str = "00000000-0000-8000-8000-000000000001";

    #[test]
    fn a_request_is_for_the_page_that_its_browser_names() {
        let own = format!("https://8000-{ID}.{DOMAIN}:8443");
        let sibling = format!("https://3000-{ID}.{DOMAIN}");
        let foreign = format!("https://8000-{OTHER_ID}.{DOMAIN}");
        let (script, link) = (("sec-fetch-mode", "no-cors"), ("sec-fetch-mode", "navigate"));
        let evil = format!("{own}.evil");
        for (given, expected) in [
            (vec![], Initiator::User),
            (vec![("origin", own.as_str())], Initiator::Own),
            (vec![("origin", &sibling)], Initiator::SameSandbox),
            (vec![("origin", &foreign)], Initiator::Foreign),
            (vec![("origin", &evil)], Initiator::Foreign),
            (vec![("origin", "https://shop.example")], Initiator::Elsewhere),
            (vec![("origin", "null")], Initiator::Foreign),
            (vec![("origin", "")], Initiator::Foreign),
            (vec![("referer", &foreign), link], Initiator::User),
            (vec![("referer", &foreign), link, ("sec-fetch-dest", "document")], Initiator::User),
            (vec![("referer", &foreign), link, ("sec-fetch-dest", "iframe")], Initiator::Foreign),
            (vec![("referer", &foreign), ("upgrade-insecure-requests", "1")], Initiator::User),
            (vec![("referer", &foreign)], Initiator::Foreign),
            (vec![("origin", "null"), ("sec-fetch-site", "same-origin")], Initiator::Own),
            (vec![("referer", &foreign), script], Initiator::Foreign),
            (vec![("referer", &own), script], Initiator::Own),
            (vec![("sec-fetch-site", "same-site"), script], Initiator::Foreign),
            (vec![("sec-fetch-site", "same-origin"), script], Initiator::Own),
        ] {
            let host = format!("8000-{ID}.{DOMAIN}:8443");
            let preview = PreviewHost::parse(&parse_host(&host).unwrap().name, DOMAIN).unwrap();
            assert_eq!(Initiator::of(&Fields::of(&given), &host, &preview, DOMAIN), expected, "{given:?}");
        }
    }
}
